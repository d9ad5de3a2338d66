//! The manifest history, and the pending manifests with their changes.

use std::collections::BTreeMap;

use blixard_core::predict::plan;
use blixard_core::state::{State, StoredManifest};
use blixard_proto::api as proto;

/// With more instances or a larger encoded manifest, a comparison takes too long for a read of the state.
const MAX_READ_INSTANCES: usize = 20_000;
const MAX_READ_BYTES: usize = 2 << 20;
/// The number of changes that are listed for such a manifest, which many hosts may declare.
const MAX_LARGE_DIFF_LINES: usize = 100;

pub fn history(state: &State) -> Vec<proto::Head> {
    let heads = state.manifests().values().map(|record| proto::Head {
        hash: record.hash.to_string(),
        at: record.at.0,
        from: state.describe_origin(&record.from),
        diff: record.diff_lines(),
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
        proto::Held { node: state.name_of(*node), hash: hash.to_string(), since: pending.since.0, diff }
    });
    held.collect()
}
