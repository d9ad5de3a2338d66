//! What each applied entry means: whether a user has asked for a release with it, and which release is now due.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::state::{RolloutPhase, State};
use blixard_model::command::{Command, ManifestOrigin, ManifestReply};
use blixard_model::types::{Hash, NodeId, StorePath, VmName};

use super::invariants::vm_index;
use super::releases::{Declaration, NAMES};
use super::requests::{Cause, Requests};

/// What people and hosts have done with manifests, as only the simulation knows it.
#[derive(Clone, Default)]
pub struct Intent {
    pub requests: Requests,
    /// For each VM, the runners that someone has asked for, or that are new, if nothing has changed its target since.
    pub due: [Option<Vec<StorePath>>; 2],
    /// The manifests that the cluster's history contains. A restore takes this back.
    pub known: BTreeSet<Hash>,
    /// The releases that have ever been declared.
    seen: BTreeSet<usize>,
    /// The manifests that a live switch has offered while they were new to the cluster.
    switched: BTreeSet<Hash>,
    /// The manifest that each host has offered last.
    offered: BTreeMap<NodeId, Hash>,
}

/// The cluster's reply to a command about a manifest.
pub struct ManifestEvent<'a> {
    pub command: &'a Command,
    pub hash: Hash,
    pub result: ManifestReply,
    /// Whether the offering host had seen this manifest as the current one, so that it is not new after a restore.
    pub is_repeated: bool,
    pub hosts: usize,
    /// Whether some host has not reported its guests since a restore. No plan can then show a step back, and a release
    /// that a host boots with may be older than what the others run.
    pub has_absent_hosts: bool,
    pub declared: [Declaration; 2],
    /// The declarations that were current until now.
    pub replaced: [Declaration; 2],
}

impl Intent {
    pub fn follow_manifest(&mut self, event: &ManifestEvent) {
        let cause = match event.command {
            Command::OfferManifest { from: ManifestOrigin::Host { node, activated, .. }, .. } => {
                self.follow_offer(event, *node, *activated)
            }
            _ => Some(Cause::Manifest),
        };
        if event.result != ManifestReply::Applied {
            return;
        }

        // A live switch that has to wait for more hosts is a request too, but the boot that completes it owes nothing.
        let was_switched = self.switched.remove(&event.hash);
        self.known.insert(event.hash);
        for (vm, declared) in event.declared.iter().enumerate() {
            if let Some(cause) = if was_switched { Some(Cause::Manifest) } else { cause } {
                self.requests.record(&NAMES[vm], declared.release.all_runners(), cause);
            }
            let is_new = self.seen.insert(declared.release.runners);
            if declared.release != event.replaced[vm].release {
                let is_asked = cause == Some(Cause::Manifest);
                let is_due = if event.has_absent_hosts { is_new && is_asked } else { is_new || is_asked };
                self.due[vm] = is_due.then(|| declared.release.all_runners().to_vec());
            }
        }
    }

    /// Records a host's offer, and returns its cause. An outdated manifest that nobody has asked for has none.
    fn follow_offer(&mut self, event: &ManifestEvent, node: NodeId, is_live: bool) -> Option<Cause> {
        self.offered.insert(node, event.hash);
        if event.is_repeated || self.known.contains(&event.hash) {
            let declaring = self.offered.values().filter(|hash| **hash == event.hash).count();
            return (is_live && 2 * declaring > event.hosts).then_some(Cause::Manifest);
        }
        if is_live {
            self.switched.insert(event.hash);
        }
        Some(if is_live { Cause::Manifest } else { Cause::Boot })
    }

    /// Follows a `vm update` or a `vm rollback` of a VM whose rollout was in the phase `before`.
    pub fn follow_control(&mut self, state: &State, name: &VmName, is_back: bool, before: Option<RolloutPhase>) {
        let declared = state.vm(name).expect("the command was not refused").spec;
        let target = state.rollout(name).map_or(&declared, |rollout| rollout.target(&declared));

        let undoes_rollback = matches!(before, Some(RolloutPhase::RollingBack | RolloutPhase::RolledBack));
        let cause = if is_back || undoes_rollback { Cause::Rollback } else { Cause::Update };
        self.requests.record(name, &target.runners, cause);
        if cause == Cause::Rollback {
            self.due[vm_index(name)] = Some(target.runners.clone());
        }
    }

    /// Follows a restore of the cluster to a state whose history has the manifests `known`.
    pub fn follow_restore(&mut self, known: BTreeSet<Hash>) {
        self.known = known;
        self.due = [None, None];
    }
}
