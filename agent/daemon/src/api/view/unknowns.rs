//! What a prediction assumes because no host has confirmed it.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::state::State;
use blixard_model::command::{RunnerPresence, RunnersDigest};
use blixard_model::types::{InstanceId, Need, NodeId};

use crate::api::handlers::runners::MAX_TRACKED_INSTANCES;

/// Maximum number of names in one line, and of lines about hosts.
const MAX_NAMES: usize = 5;

/// The hosts that are predicted to start an instance, and are not known to have its runner.
pub struct Unknowns {
    /// The runners that a current report covers.
    digest: RunnersDigest,
    is_tracked: bool,
    unexamined: BTreeSet<String>,
    absent: BTreeMap<String, BTreeSet<String>>,
}

impl Unknowns {
    /// Starts a list for predictions from `state`.
    pub fn as_of(state: &State) -> Self {
        Self {
            digest: state.runners_digest(),
            is_tracked: state.instances().len() <= MAX_TRACKED_INSTANCES,
            unexamined: BTreeSet::new(),
            absent: BTreeMap::new(),
        }
    }

    /// Records that the prediction starts an instance on `node`.
    pub fn add_start(&mut self, state: &State, id: &InstanceId, node: NodeId) {
        let Some(inventory) = state.runner_inventory(node).filter(|inventory| inventory.examined == self.digest) else {
            self.unexamined.insert(state.name_of(node));
            return;
        };
        let spec = (!inventory.absent.is_empty()).then(|| state.desired_spec(id)).flatten();
        let runner = spec.as_ref().and_then(|spec| spec.runners.get(usize::from(id.replica)));
        if runner.is_some_and(|runner| state.runner_presence(node, runner) == RunnerPresence::Absent) {
            self.absent.entry(state.name_of(node)).or_default().insert(id.to_string());
        }
    }

    pub fn lines(&self) -> Vec<String> {
        let why = if self.is_tracked {
            "no report covers them yet".to_owned()
        } else {
            format!("hosts report them for up to {MAX_TRACKED_INSTANCES} instances")
        };
        let unexamined = (!self.unexamined.is_empty())
            .then(|| format!("whether the runners are on {}; {why}", list(&self.unexamined)));
        let absent = self.absent.iter().take(MAX_NAMES);
        let absent =
            absent.map(|(host, instances)| format!("whether {host} can fetch the runner of {}", list(instances)));
        unexamined.into_iter().chain(absent).collect()
    }
}

/// Returns what the forecast of a manifest assumes. `unchecked` are the needs that are new to the cluster.
pub fn of_manifest(before: &State, after: &State, unchecked: &BTreeSet<Need>) -> Vec<String> {
    let mut assumptions = Vec::new();
    if !unchecked.is_empty() {
        let needs: BTreeSet<_> = unchecked.iter().map(ToString::to_string).collect();
        assumptions.push(format!("whether the hosts have {}; assuming that all do", list(&needs)));
    }

    if before.runners_digest() != after.runners_digest() {
        let updated = after.instances().keys().filter(|id| has_new_runner(before, after, id));
        let vms: BTreeSet<_> = updated.map(|id| id.vm.to_string()).collect();
        if !vms.is_empty() {
            assumptions.push(format!(
                "whether the hosts have or can fetch the runners of {}; assuming that all do",
                list(&vms)
            ));
        }
    }
    assumptions
}

/// Returns whether an instance runs `after` from a runner that it was not placed with `before`.
fn has_new_runner(before: &State, after: &State, id: &InstanceId) -> bool {
    let Some(new) = after.running_placement(id) else { return false };
    let old = before.instances().get(id).and_then(|instance| instance.placement.as_ref());
    old.is_none_or(|old| old.unit.runner != new.unit.runner)
}

/// Returns what a forecast assumes about the guests from disk images whose new runners this host lacks.
pub fn of_images(instances: &BTreeSet<String>) -> Option<String> {
    (!instances.is_empty())
        .then(|| format!("whether {} must restart; copy the new runners to this host to find out", list(instances)))
}

fn list(names: &BTreeSet<String>) -> String {
    let shown: Vec<_> = names.iter().take(MAX_NAMES).map(String::as_str).collect();
    match names.len() - shown.len() {
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}
