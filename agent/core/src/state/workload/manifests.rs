//! The manifest history: applying a manifest, and pending manifests that await an operator's decision.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::command::{ManifestOrigin, ManifestReply, Reply};
use crate::format::{self, VALUES_SINCE};
use crate::manifest::{AdoptionPolicy, Difference, InvalidField, Manifest, differences, nodes};
use crate::refusal::Refusal;
use crate::state::cluster::nodes::not_a_member;
use crate::state::{ClusterEvent, NodeEvent, Owner, State, Vm};
use crate::types::{Hash, NodeId, Timestamp};

/// Maximum number of history records, which are used to recognise a manifest that a host offers again.
const MAX_HISTORY: usize = 256;
/// The number of recent manifests stored in full, for rollback.
const MAX_FULL_MANIFESTS: usize = 8;
/// Maximum number of diff lines stored per record.
const MAX_DIFF_LINES: usize = 100;
/// Maximum length of the source of a manifest in an event. Longer text is truncated.
const MAX_ORIGIN_CHARS: usize = 100;

/// The record of a current or previously applied manifest.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ManifestRecord {
    pub hash: Hash,
    pub at: Timestamp,
    pub from: ManifestOrigin,
    /// The changes that the manifest made, one per line, if it was applied below feature level 7.
    pub legacy_diff: Vec<String>,
    /// The full manifest, kept only for the newest records, for rollback.
    pub manifest: Option<Manifest>,
    /// The changes that the manifest made, if it was applied at feature level 7 or later.
    #[serde(default, with = "format::since_7")]
    pub differences: Vec<Difference>,
}

impl ManifestRecord {
    /// Returns the changes that the manifest made, one per line.
    pub fn diff_lines(&self) -> Vec<String> {
        self.legacy_diff.iter().cloned().chain(self.differences.iter().map(ToString::to_string)).collect()
    }
}

/// A manifest that a host offered but that was not applied, because it was superseded earlier or too few hosts declare
/// it. An operator can accept it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PendingManifest {
    pub manifest: Manifest,
    pub since: Timestamp,
}

impl State {
    pub(in crate::state) fn offer_manifest(
        &mut self,
        index: u64,
        manifest: &Manifest,
        from: &ManifestOrigin,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        manifest.validate().map_err(|InvalidField { path, reason }| Refusal::InvalidManifest { path, reason })?;
        let hash = manifest.hash();
        let host = self.offering_host(from)?;
        if self.is_current_manifest(hash) {
            return Ok(self.confirm_manifest(host, hash));
        }
        let seen = self.was_applied(hash);
        let explicit = match from {
            ManifestOrigin::Host { activated, authority, carried, .. } => {
                *activated && (*authority || self.is_current_since(*carried))
            }
            ManifestOrigin::User(_) => true,
        };
        let waits = |node| if seen { !explicit } else { self.lacks_host_majority(hash, node) };
        if let Some(node) = host.filter(|node| waits(*node)) {
            self.pending_manifests.insert(node, PendingManifest { manifest: manifest.clone(), since: at });
            self.dirty.pending_manifests.insert(node);
            self.record_node_event(node, NodeEvent::ManifestPending { manifest: hash });
            return Ok(Reply::Manifest { result: ManifestReply::Held, hash });
        }
        let reply = self.set_current_manifest(index, (manifest, hash), from.clone(), at)?;
        if let Some(node) = host {
            self.clear_pending_manifest(node);
        }
        Ok(reply)
    }

    /// Like [`Self::offer_manifest`] if the history or a pending manifest has the content.
    pub(in crate::state) fn offer_manifest_hash(
        &mut self,
        index: u64,
        hash: Hash,
        from: &ManifestOrigin,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        let host = self.offering_host(from)?;
        if self.is_current_manifest(hash) {
            return Ok(self.confirm_manifest(host, hash));
        }
        let recorded =
            self.manifests.values().filter(|record| record.hash == hash).find_map(|record| record.manifest.clone());
        let pending = || self.hosts_offering(hash).next().map(|node| self.pending_manifests[&node].manifest.clone());
        match recorded.or_else(pending) {
            Some(manifest) => self.offer_manifest(index, &manifest, from, at),
            None => Ok(Reply::Manifest { result: ManifestReply::Unknown, hash }),
        }
    }

    fn offering_host(&self, from: &ManifestOrigin) -> Result<Option<NodeId>, Refusal> {
        match from {
            ManifestOrigin::Host { node, .. } if !self.nodes.contains_key(node) => Err(not_a_member(*node)),
            ManifestOrigin::Host { node, .. } => Ok(Some(*node)),
            ManifestOrigin::User(_) => Ok(None),
        }
    }

    pub(in crate::state) fn is_current_manifest(&self, hash: Hash) -> bool {
        self.current_manifest().is_some_and(|current| current.hash == hash)
    }

    /// Handles an offer of the current manifest.
    fn confirm_manifest(&mut self, host: Option<NodeId>, hash: Hash) -> Reply {
        if let Some(node) = host {
            self.clear_pending_manifest(node);
        }
        Reply::Manifest { result: ManifestReply::Equal, hash }
    }

    /// Returns whether a new manifest still lacks a majority of hosts, counting `node` and earlier offers.
    fn lacks_host_majority(&self, hash: Hash, node: NodeId) -> bool {
        let others = self.hosts_offering(hash).filter(|host| *host != node).count();
        self.current_manifest().is_some()
            && self.settings().adopt == AdoptionPolicy::MostHosts
            && 2 * (others + 1) <= self.nodes.len()
    }

    /// Returns the hosts whose pending manifest has this hash.
    pub fn hosts_offering(&self, hash: Hash) -> impl Iterator<Item = NodeId> {
        let same = self.pending_manifests.iter().filter(move |(_, pending)| pending.manifest.hash() == hash);
        same.map(|(node, _)| *node)
    }

    /// Returns whether the manifest with this hash is in the history.
    pub fn was_applied(&self, hash: Hash) -> bool {
        self.manifests.values().any(|record| record.hash == hash)
    }

    /// Returns whether the manifest that was current at the log index `entry` is still current.
    fn is_current_since(&self, entry: u64) -> bool {
        self.manifests.keys().next_back().is_some_and(|current| *current <= entry)
    }

    pub(in crate::state) fn accept_manifest(
        &mut self,
        index: u64,
        node: NodeId,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        let Some(pending) = self.pending_manifests.get(&node).cloned() else {
            return Err(Refusal::NoPendingManifest { node: self.node_ref(node) });
        };
        let from = ManifestOrigin::Host { node, activated: true, authority: false, carried: 0 };
        self.set_current_manifest(index, (&pending.manifest, pending.manifest.hash()), from, at)
    }

    pub(in crate::state) fn roll_back_manifest(
        &mut self,
        index: u64,
        from: &str,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        let current = self.current_manifest().map(|current| current.hash);
        let earlier = self.manifests.values().rev().find(|record| Some(record.hash) != current);
        let Some((manifest, hash)) = earlier.and_then(|record| Some((record.manifest.clone()?, record.hash))) else {
            return Err(Refusal::NoEarlierManifest);
        };
        self.set_current_manifest(index, (&manifest, hash), ManifestOrigin::User(from.to_owned()), at)
    }

    /// Returns the cluster and host settings in which `manifest` differs from the current manifest.
    pub fn settings_diff(&self, manifest: &Manifest) -> Vec<Difference> {
        let mut lines = self.settings().differences(&manifest.cluster);
        lines.extend(nodes::differences(self.declared_nodes(), &manifest.nodes));
        lines
    }

    /// Returns the name of the user or host that offered a manifest, noting if the offer was made at boot.
    ///
    /// `apply` stores this text in an event at every feature level, so it is frozen.
    pub fn describe_origin(&self, from: &ManifestOrigin) -> String {
        match from {
            ManifestOrigin::Host { node, activated: false, .. } => format!("{}, at boot", self.name_of(*node)),
            ManifestOrigin::Host { node, .. } => self.name_of(*node),
            ManifestOrigin::User(who) => who.clone(),
        }
    }

    /// Makes `manifest` current and clears all pending offers of it.
    fn set_current_manifest(
        &mut self,
        index: u64,
        (manifest, hash): (&Manifest, Hash),
        from: ManifestOrigin,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        self.check_owners(manifest)?;
        let before = self.manifest_vms().map(|(name, vm)| (name.clone(), vm.value().spec)).collect();
        let settings = self.settings_diff(manifest).into_iter();
        let changes = settings.chain(differences(&before, &manifest.vms)).take(MAX_DIFF_LINES);
        let (legacy_diff, differences) = if self.level() < Some(VALUES_SINCE) {
            (changes.map(|change| change.legacy_text()).collect(), Vec::new())
        } else {
            (Vec::new(), changes.collect())
        };
        let who = self.describe_origin(&from).chars().take(MAX_ORIGIN_CHARS).collect();
        let record = ManifestRecord { hash, at, from, legacy_diff, manifest: Some(manifest.clone()), differences };
        // Insert the record first: its settings determine how the VMs are updated.
        self.manifests.insert(index, record);
        self.dirty.manifests.insert(index);
        self.replace_vms(manifest, at);
        self.record_cluster_event(ClusterEvent::ManifestApplied { manifest: hash, from: who });
        self.trim_history();
        for node in self.hosts_offering(hash).collect::<Vec<_>>() {
            self.clear_pending_manifest(node);
        }
        Ok(Reply::Manifest { result: ManifestReply::Applied, hash })
    }

    /// Replaces the manifest-owned VMs. The caller has checked that `manifest` conflicts with no CLI-owned VM.
    fn replace_vms(&mut self, manifest: &Manifest, at: Timestamp) {
        let removed = self.manifest_vms().map(|(name, _)| name).filter(|name| !manifest.vms.contains_key(name));
        let mut changes: BTreeMap<_, _> = removed.map(|name| (name.clone(), None)).collect();
        for (name, spec) in &manifest.vms {
            let before = self.vm(name);
            if before.as_ref().is_none_or(|vm| vm.spec != *spec) {
                // A VM that a user stopped stays stopped.
                let running = before.is_none_or(|vm| vm.running);
                changes.insert(name.clone(), Some(Vm { owner: Owner::Manifest, running, spec: spec.clone() }));
            }
        }
        for (name, vm) in changes {
            self.set_vm(&name, vm.as_ref(), at);
        }
    }

    fn trim_history(&mut self) {
        while self.manifests.len() > MAX_HISTORY {
            let (oldest, _) = self.manifests.pop_first().expect("the history is not empty");
            self.dirty.manifests.insert(oldest);
        }
        let full = self.manifests.iter().rev().filter(|(_, record)| record.manifest.is_some());
        for index in full.skip(MAX_FULL_MANIFESTS).map(|(index, _)| *index).collect::<Vec<_>>() {
            self.manifests.get_mut(&index).expect("the record was listed above").manifest = None;
            self.dirty.manifests.insert(index);
        }
    }

    fn clear_pending_manifest(&mut self, node: NodeId) {
        if self.pending_manifests.remove(&node).is_some() {
            self.dirty.pending_manifests.insert(node);
        }
    }
}
