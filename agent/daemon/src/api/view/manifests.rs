//! The manifest history, and the pending manifests with their changes and problems.

use std::collections::BTreeMap;

use blixard_core::predict::plan;
use blixard_core::predict::rollback::Rollback;
use blixard_core::state::{MAX_LISTED_MANIFESTS, State, StoredManifest};
use blixard_model::types::{Hash, NodeId, NodeName};
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};

use super::releases;

/// With more instances or a larger encoded manifest, a comparison takes too long for a read of the state.
const MAX_READ_INSTANCES: usize = 20_000;
const MAX_READ_BYTES: usize = 2 << 20;
/// The number of changes that are listed for such a manifest, which many hosts may declare.
const MAX_LARGE_DIFF_LINES: usize = 100;
/// The number of VMs that the reason for a waiting rollback names.
const MAX_NAMED_VMS: usize = 5;

pub fn history(state: &State) -> Vec<proto::Head> {
    let unlisted = state.manifests().len().saturating_sub(MAX_LISTED_MANIFESTS);
    let heads = state.manifests().values().skip(unlisted).map(|record| proto::Head {
        hash: record.hash.to_string(),
        at: record.at.0,
        from: state.describe_origin(&record.from),
        diff: record.diff_lines(),
        release: releases::of_manifest(&record.author, record.at),
    });
    heads.collect()
}

/// Returns the pending manifests, without the changes of large ones.
pub fn pending(state: &State) -> Vec<proto::Held> {
    list(state, |stored| {
        if is_large(state, stored) {
            return vec!["the manifest is large; run `blixard manifest ls` to see its changes".to_owned()];
        }
        plan::lines(state, &state.load_manifest(stored))
    })
}

/// Returns the pending manifests with their changes. Needs a copy of the state if [`has_large_pending`].
pub fn compare_pending(state: &State) -> Vec<proto::Held> {
    list(state, |stored| {
        let mut lines = plan::lines(state, &state.load_manifest(stored));
        if is_large(state, stored) && lines.len() > MAX_LARGE_DIFF_LINES {
            let more = lines.split_off(MAX_LARGE_DIFF_LINES).len();
            lines.push(format!("and {more} more"));
        }
        lines
    })
}

/// Returns whether switching `host` to the manifest `hash` may roll the cluster back. Needs a copy of the state if that
/// is an earlier manifest.
pub fn rollback_plan(state: &State, host: &NodeName, hash: Hash) -> proto::RollbackPlan {
    let rollback = state.node_named(host).and_then(|(node, _)| Rollback::of(state, node, hash));
    proto::RollbackPlan { is_earlier: rollback.is_some(), wait_reason: rollback.as_ref().and_then(wait_reason) }
}

/// Returns why a rollback waits for more hosts, if it does.
fn wait_reason(rollback: &Rollback) -> Option<String> {
    if !rollback.waits() {
        return None;
    }
    let Rollback { vms_with_data, declaring_hosts, hosts, .. } = rollback;
    let declared = format!("only {declaring_hosts} of {hosts} hosts have returned to it");
    if vms_with_data.is_empty() {
        return Some(declared);
    }
    let mut names: Vec<_> = vms_with_data.iter().take(MAX_NAMED_VMS).map(ToString::to_string).collect();
    if vms_with_data.len() > MAX_NAMED_VMS {
        names.push(format!("and {} more", vms_with_data.len() - MAX_NAMED_VMS));
    }
    Some(format!("{declared}, and it would change or remove VMs with data ({})", names.join(", ")))
}

/// Returns a problem for each host whose manifest has not been applied.
pub fn problems(state: &State) -> impl Iterator<Item = Problem> {
    // Many hosts may declare the same manifest.
    let mut causes = BTreeMap::new();
    state.pending_manifests().iter().map(move |(node, pending)| {
        let stored = &pending.manifest;
        let cause = causes.entry(stored.hash()).or_insert_with(|| PendingCause::of(state, *node, stored));
        cause.problem(&state.name_of(*node))
    })
}

/// Why a manifest is pending.
enum PendingCause {
    Overridden,
    Earlier { wait_reason: Option<String> },
    New { declaring_hosts: usize, hosts: usize },
}

impl PendingCause {
    fn of(state: &State, node: NodeId, stored: &StoredManifest) -> Self {
        let hash = stored.hash();
        if state.was_overridden(hash) {
            Self::Overridden
        } else if !state.was_applied(hash) {
            Self::New { declaring_hosts: state.hosts_offering(hash).count(), hosts: state.nodes().len() }
        } else if is_large(state, stored) {
            Self::Earlier { wait_reason: None }
        } else {
            Self::Earlier { wait_reason: Rollback::of(state, node, hash).as_ref().and_then(wait_reason) }
        }
    }

    fn problem(&self, host: &str) -> Problem {
        let accept = format!("`blixard manifest accept {host}`");
        let (code, message, hint) = match self {
            Self::Overridden => (
                ProblemCode::ManifestOverridden,
                format!("{host} declares a manifest that a user has since replaced"),
                format!("to keep that change, add it to the hosts' configuration; to undo it, run {accept}"),
            ),
            Self::Earlier { wait_reason } => (
                ProblemCode::ManifestOutdated,
                match wait_reason {
                    Some(reason) => format!("{host} declares an earlier manifest, which was not applied: {reason}"),
                    None => format!("{host} declares an earlier manifest, which was not applied"),
                },
                format!(
                    "review it with `blixard manifest ls`, then switch {host} to the current configuration, or undo the \
                     later changes with {accept}"
                ),
            ),
            Self::New { declaring_hosts, hosts } => (
                ProblemCode::ManifestPending,
                format!(
                    "{host} declares a new manifest, which is pending until most hosts declare it ({declaring_hosts} of \
                     {hosts})"
                ),
                format!("switch the other hosts, or run {accept}"),
            ),
        };
        Problem::new(code, Subject::Host(host), message, hint)
    }
}

pub fn has_large_pending(state: &State) -> bool {
    let mut sizes = BTreeMap::new();
    let mut stored = state.pending_manifests().values().map(|pending| &pending.manifest);
    stored.any(|stored| *sizes.entry(stored.hash()).or_insert_with(|| is_large(state, stored)))
}

fn is_large(state: &State, stored: &StoredManifest) -> bool {
    state.instances().len() > MAX_READ_INSTANCES || state.manifest_size(stored) > Some(MAX_READ_BYTES)
}

/// Lists the pending manifests, and calls `diff` once for each distinct one.
fn list(state: &State, diff: impl Fn(&StoredManifest) -> Vec<String>) -> Vec<proto::Held> {
    let mut diffs = BTreeMap::new();
    let held = state.pending_manifests().iter().map(|(node, pending)| {
        let hash = pending.manifest.hash();
        let diff = diffs.entry(hash).or_insert_with(|| diff(&pending.manifest)).clone();
        let release = releases::of_manifest(&pending.author, pending.since);
        proto::Held { node: state.name_of(*node), hash: hash.to_string(), since: pending.since.0, diff, release }
    });
    held.collect()
}
