//! The manifest history: applying a manifest, and pending manifests that await an operator's decision.

use std::collections::{BTreeMap, BTreeSet};

use blixard_model::author::Author;
use blixard_model::command::{ManifestOrigin, ManifestReply, Reply};
use blixard_model::format::{self, VALUES_SINCE};
use blixard_model::manifest::{
    AdoptionPolicy, Difference, InvalidField, Manifest, VmSpec, differences, firewalls, networks, nodes, services,
};
use blixard_model::refusal::Refusal;
use blixard_model::runner_history::ChoiceNumber;
use blixard_model::types::{Hash, NodeId, Timestamp, VmName};
use serde::{Deserialize, Serialize};

use crate::state::replay::LegacyText as _;
use crate::state::replay::levels::LONG_HISTORY_SINCE;
use crate::state::{ClusterEvent, NodeEvent, Owner, State, Vm};

/// The number of recent manifests whose records are listed with their changes.
pub const MAX_LISTED_MANIFESTS: usize = 256;
/// Maximum number of history records, which are used to recognise a manifest that a host offers again.
const MAX_HISTORY: usize = 10_000;
/// The number of recent manifests stored in full, for rollback.
const MAX_FULL_MANIFESTS: usize = 8;
/// Maximum number of diff lines stored per record.
const MAX_DIFF_LINES: usize = 100;
/// Maximum length of the source of a manifest in an event. Longer text is truncated.
const MAX_ORIGIN_CHARS: usize = 100;

/// A manifest in the state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StoredManifest {
    /// The whole manifest if it has no `content`. Otherwise the history omits the VMs, and a pending manifest is empty.
    pub(in crate::state) inline: Manifest,
    /// The manifest's hash, if it is stored in parts.
    #[serde(default, with = "format::since_7")]
    pub(super) content: Option<Hash>,
}

impl StoredManifest {
    pub fn hash(&self) -> Hash {
        self.content.unwrap_or_else(|| self.inline.hash())
    }
}

/// The last uploaded manifest that conflicts with a CLI-owned VM. Every host offers it, and only the first offer should
/// have to decode it. This is a cache: it is not stored, changes no result, and is cleared when a VM or that upload
/// changes.
#[derive(Clone, Debug, Default)]
pub(in crate::state) struct KnownConflict(Option<(Hash, Refusal)>);

impl KnownConflict {
    pub(super) fn forget(&mut self, manifest: Hash) {
        self.0.take_if(|(hash, _)| *hash == manifest);
    }

    fn of(&self, manifest: Hash) -> Option<&Refusal> {
        self.0.as_ref().filter(|(hash, _)| *hash == manifest).map(|(_, refusal)| refusal)
    }
}

impl PartialEq for KnownConflict {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}
impl Eq for KnownConflict {}

/// The record of a current or previously applied manifest.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ManifestRecord {
    pub hash: Hash,
    pub at: Timestamp,
    pub from: ManifestOrigin,
    /// The changes that the manifest made, one per line, if it was applied below feature level 7.
    pub legacy_diff: Vec<String>,
    /// The full manifest, kept only for the newest records, for rollback.
    pub manifest: Option<StoredManifest>,
    /// The changes that the manifest made, if it was applied at feature level 7 or later.
    #[serde(default, with = "format::since_7")]
    pub differences: Vec<Difference>,
    /// Whether a user applied this manifest, and no host has offered it. Before feature level 11, that is not known.
    #[serde(default, with = "format::since_11")]
    pub is_undeclared: bool,
    /// Who made the manifest current, and its revision. It is kept while the record is listed.
    #[serde(default, with = "format::since_12")]
    pub author: Author,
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
    pub manifest: StoredManifest,
    pub since: Timestamp,
    #[serde(default, with = "format::since_12")]
    pub author: Author,
    /// Whether the host has seen the manifest current, although a restore may have removed it from the history.
    #[serde(default, with = "format::since_12")]
    was_current: bool,
}

impl State {
    pub(in crate::state) fn offer_manifest(
        &mut self,
        index: u64,
        manifest: &Manifest,
        from: &ManifestOrigin,
        author: &Author,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        validate(manifest)?;
        let hash = manifest.hash();
        let host = self.offering_host(from)?;
        if self.is_current_manifest(hash) {
            return Ok(self.confirm_manifest(from, host, hash));
        }
        if let Some(node) = self.waiting_host(hash, from) {
            let stored = StoredManifest { inline: manifest.clone(), content: None };
            return Ok(self.hold_manifest(node, stored, from, author, at));
        }
        let reply = self.set_current_manifest(index, manifest, None, from.clone(), author, at)?;
        self.clear_pending_manifests(host);
        Ok(reply)
    }

    /// Like [`Self::offer_manifest`], if the manifest's parts have been uploaded.
    pub(in crate::state) fn offer_manifest_hash(
        &mut self,
        index: u64,
        hash: Hash,
        from: &ManifestOrigin,
        author: &Author,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        let host = self.offering_host(from)?;

        let reply = if self.is_current_manifest(hash) {
            self.confirm_manifest(from, host, hash)
        } else if let Some(node) = self.waiting_host(hash, from) {
            self.hold_uploaded_manifest(node, hash, from, author, at)?
        } else {
            self.apply_uploaded_manifest(index, hash, from, host, author, at)?
        };

        self.expire_manifest_uploads(at);
        Ok(reply)
    }

    /// Makes the manifest `hash` the pending one of `node`, or requests its content if that is incomplete.
    fn hold_uploaded_manifest(
        &mut self,
        node: NodeId,
        hash: Hash,
        from: &ManifestOrigin,
        author: &Author,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        if !self.manifest_contents.is_verified(hash) {
            let Some(manifest) = self.assemble_manifest(hash) else {
                return Ok(self.request_manifest_content(hash, at));
            };
            validate(&manifest)?;
        }
        let stored = StoredManifest { inline: Manifest::default(), content: Some(hash) };
        Ok(self.hold_manifest(node, stored, from, author, at))
    }

    /// Makes the manifest `hash` current, or requests its content if that is incomplete. `host` is the offering host.
    fn apply_uploaded_manifest(
        &mut self,
        index: u64,
        hash: Hash,
        from: &ManifestOrigin,
        host: Option<NodeId>,
        author: &Author,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        if let Some(conflict) = self.known_conflict.of(hash) {
            return Err(conflict.clone());
        }
        let Some(manifest) = self.assemble_manifest(hash) else { return Ok(self.request_manifest_content(hash, at)) };
        validate(&manifest)?;

        let result = self.set_current_manifest(index, &manifest, Some(hash), from.clone(), author, at);
        self.known_conflict = match &result {
            // A refused subnet or address is not cached, because it depends on the hosts, whose changes do not clear
            // this cache.
            Ok(_) | Err(Refusal::InvalidManifest { .. }) => KnownConflict(None),
            Err(conflict) => KnownConflict(Some((hash, conflict.clone()))),
        };
        let reply = result?;

        self.clear_pending_manifests(host);
        Ok(reply)
    }

    /// Returns whether an offer by hash decodes the manifest, or hashes pending manifests that are not stored in parts.
    pub(in crate::state) fn is_offer_expensive(&self, hash: Hash, from: &ManifestOrigin) -> bool {
        if self.is_current_manifest(hash) {
            return false;
        }
        if self.pending_manifests.values().any(|pending| pending.manifest.content.is_none()) {
            return true;
        }
        let is_decided = match self.waiting_host(hash, from) {
            Some(_) => self.manifest_contents.is_verified(hash),
            None => self.known_conflict.of(hash).is_some(),
        };
        !is_decided && self.manifest_contents.size(hash).is_some()
    }

    /// Returns the offering host if its manifest must stay pending.
    fn waiting_host(&self, hash: Hash, from: &ManifestOrigin) -> Option<NodeId> {
        let ManifestOrigin::Host { node, activated, authority, carried, number } = *from else { return None };
        let is_explicit = activated && (authority || self.is_current_since(carried));
        let waits = if self.is_lost_manifest(number) {
            false
        } else if self.was_applied(hash) {
            !is_explicit
        } else if number > ChoiceNumber::default() {
            // A restore has lost this manifest, and a later one is current again.
            !(activated && authority)
        } else {
            self.lacks_host_majority(hash, node)
        };
        waits.then_some(node)
    }

    fn hold_manifest(
        &mut self,
        node: NodeId,
        manifest: StoredManifest,
        from: &ManifestOrigin,
        author: &Author,
        at: Timestamp,
    ) -> Reply {
        let hash = manifest.hash();
        self.record_offer(hash);
        let author = self.complete_author(hash, author);
        let was_current = from.number() > ChoiceNumber::default();
        self.pending_manifests.insert(node, PendingManifest { manifest, since: at, author, was_current });
        self.dirty.pending_manifests.insert(node);
        self.record_node_event(node, NodeEvent::ManifestPending { manifest: hash });
        self.update_manifest_references();
        Reply::Manifest { result: ManifestReply::Held, hash }
    }

    /// Returns a stored manifest in full. This takes time in proportion to [`Self::manifest_size`].
    pub fn load_manifest(&self, stored: &StoredManifest) -> Manifest {
        match stored.content {
            Some(hash) => self.assemble_manifest(hash).expect("the content of a stored manifest is complete"),
            None => stored.inline.clone(),
        }
    }

    /// Returns the encoded size of a manifest that is stored in parts.
    pub fn manifest_size(&self, stored: &StoredManifest) -> Option<usize> {
        self.manifest_contents.size(stored.content?)
    }

    pub fn manifest_applied_at(&self) -> Option<Timestamp> {
        self.manifests.last_key_value().map(|(_, record)| record.at)
    }

    /// Returns the current manifest in full.
    pub fn load_current_manifest(&self) -> Option<Manifest> {
        Some(self.load_manifest(self.current_manifest()?.manifest.as_ref()?))
    }

    /// Returns the current manifest, possibly without its VMs.
    pub(in crate::state) fn manifest_outline(&self) -> Option<&Manifest> {
        Some(&self.current_manifest()?.manifest.as_ref()?.inline)
    }

    fn offering_host(&self, from: &ManifestOrigin) -> Result<Option<NodeId>, Refusal> {
        match from {
            ManifestOrigin::Host { node, .. } => self.member(*node).map(|_| Some(*node)),
            ManifestOrigin::User(_) => Ok(None),
        }
    }

    pub(in crate::state) fn is_current_manifest(&self, hash: Hash) -> bool {
        self.current_manifest().is_some_and(|current| current.hash == hash)
    }

    /// Handles an offer of the current manifest.
    fn confirm_manifest(&mut self, from: &ManifestOrigin, host: Option<NodeId>, hash: Hash) -> Reply {
        if let ManifestOrigin::Host { number, .. } = *from {
            // After a restore, this manifest may have been current again, and so be newer than others that were lost.
            if self.is_lost_manifest(number) {
                self.number_manifest(hash, number);
            }
            self.record_offer(hash);
        }
        self.clear_pending_manifests(host);
        Reply::Manifest { result: ManifestReply::Equal, hash }
    }

    /// Records that a host has offered a manifest, so that the history keeps it.
    fn record_offer(&mut self, hash: Hash) {
        let newest = self.manifests.iter_mut().rev().find(|(_, record)| record.hash == hash);
        if let Some((index, record)) = newest
            && record.is_undeclared
        {
            record.is_undeclared = false;
            self.dirty.manifests.insert(*index);
        }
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

    /// Returns whether the manifest with this hash is in the history, or a host that declares it has seen it current.
    pub fn was_applied(&self, hash: Hash) -> bool {
        self.manifests.values().any(|record| record.hash == hash)
            || self.pending_manifests.values().any(|pending| pending.was_current && pending.manifest.hash() == hash)
    }

    /// Returns whether the manifest with this hash was current, and has been replaced.
    pub fn is_earlier_manifest(&self, hash: Hash) -> bool {
        self.was_applied(hash) && !self.is_current_manifest(hash)
    }

    /// Returns whether only users have applied manifests since the one with this hash. No host has declared a newer one.
    pub fn was_overridden(&self, hash: Hash) -> bool {
        let mut later = self.manifests.values().rev().take_while(|record| record.hash != hash);
        self.was_applied(hash) && later.all(|record| matches!(record.from, ManifestOrigin::User(_)))
    }

    /// Returns whether the manifest that was current at the log index `entry` is still current.
    fn is_current_since(&self, entry: u64) -> bool {
        self.manifests.keys().next_back().is_some_and(|current| *current <= entry)
    }

    pub(in crate::state) fn accept_manifest(
        &mut self,
        index: u64,
        node: NodeId,
        caller: &Author,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        let Some(PendingManifest { manifest: stored, author, .. }) = self.pending_manifests.get(&node) else {
            return Err(Refusal::NoPendingManifest { node: self.node_ref(node) });
        };
        let from = ManifestOrigin::Host {
            node,
            activated: true,
            authority: false,
            carried: 0,
            number: ChoiceNumber::default(),
        };

        // A new manifest stays the work of the person who deployed it, but nobody else has asked to restore an earlier one.
        let mut author = author.clone();
        if author.person.is_empty() || self.was_applied(stored.hash()) {
            author.person.clone_from(&caller.person);
        }
        self.set_current_manifest(index, &self.load_manifest(stored), stored.content, from, &author, at)
    }

    pub(in crate::state) fn roll_back_manifest(
        &mut self,
        index: u64,
        from: &str,
        caller: &Author,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        let current = self.current_manifest().map(|current| current.hash);
        let earlier = self.manifests.values().rev().find(|record| Some(record.hash) != current);
        let stored = earlier.and_then(|record| record.manifest.as_ref()).ok_or(Refusal::NoEarlierManifest)?;
        let from = ManifestOrigin::User(from.to_owned());
        self.set_current_manifest(index, &self.load_manifest(stored), stored.content, from, caller, at)
    }

    /// Returns the cluster and host settings in which `manifest` differs from the current manifest.
    pub fn settings_diff(&self, manifest: &Manifest) -> Vec<Difference> {
        let mut lines = self.settings().differences(&manifest.cluster);
        lines.extend(nodes::differences(self.declared_nodes(), &manifest.nodes));
        let empty = Manifest::default();
        let current = self.manifest_outline().unwrap_or(&empty);
        lines.extend(networks::differences(current, manifest));
        lines.extend(services::differences(self.services(), &manifest.services));
        lines.extend(firewalls::differences(current, manifest));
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

    /// Makes `manifest` current and clears all pending offers of it. `content` is its hash if it is stored in parts.
    fn set_current_manifest(
        &mut self,
        index: u64,
        manifest: &Manifest,
        content: Option<Hash>,
        from: ManifestOrigin,
        author: &Author,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        self.check_owners(manifest)?;
        self.check_subnets(manifest)?;
        self.set_service_addresses(self.service_addresses_for(manifest)?);

        let inline = if content.is_some() { manifest.without_vms() } else { manifest.clone() };
        let stored = StoredManifest { inline, content };
        let hash = stored.hash();
        let author = self.complete_author(hash, author);

        let (before, after) = self.changed_vms(manifest);
        let settings = self.settings_diff(manifest).into_iter();
        let changes = settings.chain(differences(&before, &after)).take(MAX_DIFF_LINES);
        let (legacy_diff, differences) = if self.level() < Some(VALUES_SINCE) {
            (changes.map(|change| change.legacy_text()).collect(), Vec::new())
        } else {
            (Vec::new(), changes.collect())
        };

        let origin = self.describe_origin(&from).chars().take(MAX_ORIGIN_CHARS).collect();
        let is_lost = self.is_lost_manifest(from.number());
        let choice = self.choose_manifest(hash, &from, at);
        let offering: Vec<_> = self.hosts_offering(hash).collect();
        let is_undeclared =
            self.level() >= Some(LONG_HISTORY_SINCE) && matches!(from, ManifestOrigin::User(_)) && offering.is_empty();

        // Insert the record first: its settings determine how the VMs are updated.
        let record = ManifestRecord {
            hash,
            at,
            from,
            legacy_diff,
            manifest: Some(stored),
            differences,
            is_undeclared,
            author: author.clone(),
        };
        self.manifests.insert(index, record);
        self.dirty.manifests.insert(index);

        for name in before.keys().chain(after.keys()).collect::<BTreeSet<_>>() {
            // A VM that a user stopped stays stopped.
            let running = self.vm_header(name).is_none_or(|vm| vm.running);
            let vm = after.get(name).map(|spec| Vm { owner: Owner::Manifest, running, spec: (*spec).clone() });
            // After a restore, the manifest of `deploy --vm` also brings back what others had deployed before it.
            let is_of_others = is_lost && !author.vms.is_empty() && !author.vms.contains(name);
            let own_author = if is_of_others { &Author::default() } else { &author };
            self.record_release(name, after.get(name).copied(), own_author, at);
            self.declare_vm(name, vm.as_ref(), choice, at);
            if is_lost {
                self.skip_restored_spec(name);
            }
        }

        self.record_cluster_event(ClusterEvent::ManifestApplied {
            manifest: hash,
            from: origin,
            author: author.into(),
        });
        self.trim_history();
        self.clear_pending_manifests(offering);
        self.update_manifest_references();
        self.expire_manifest_uploads(at);
        Ok(Reply::Manifest { result: ManifestReply::Applied, hash })
    }

    /// Returns the VMs with data that the manifest `hash` would change or remove. If the state no longer has that
    /// manifest in full, returns all VMs with data.
    ///
    /// This takes time in proportion to the sizes of both manifests.
    pub fn changed_vms_with_data(&self, hash: Hash) -> Vec<VmName> {
        let recorded = self.manifests.values().filter(|record| record.hash == hash);
        let pending = self.pending_manifests.values().map(|pending| &pending.manifest);
        let mut stored = recorded.filter_map(|record| record.manifest.as_ref()).chain(pending);
        let manifest = stored.find(|stored| stored.hash() == hash).map(|stored| self.load_manifest(stored));

        let (changed, _) = self.changed_vms(&manifest.unwrap_or_default());
        changed.into_iter().filter(|(_, spec)| spec.has_data()).map(|(name, _)| name).collect()
    }

    /// Returns the current and the new declarations of the VMs that `manifest` adds, changes or removes.
    fn changed_vms<'a>(&self, manifest: &'a Manifest) -> (BTreeMap<VmName, VmSpec>, BTreeMap<VmName, &'a VmSpec>) {
        let declared = self.manifest_vms().map(|(name, vm)| (name, vm.value().spec));
        let changed = declared.filter(|(name, spec)| manifest.vms.get(name) != Some(spec));
        let before: BTreeMap<_, _> = changed.map(|(name, spec)| (name.clone(), spec)).collect();
        let after = manifest.vms.iter().filter(|(name, _)| before.contains_key(name) || !self.vms.contains_key(name));
        let after = after.map(|(name, spec)| (name.clone(), spec)).collect();
        (before, after)
    }

    /// Trims the history after one record was added.
    fn trim_history(&mut self) {
        let keeps_declared = self.level() >= Some(LONG_HISTORY_SINCE);
        if let Some((&index, unlisted)) = self.manifests.iter_mut().nth_back(MAX_LISTED_MANIFESTS) {
            // A host offers its manifest at every start. If the cluster had forgotten it, it would be applied as new.
            if keeps_declared && !unlisted.is_undeclared {
                unlisted.legacy_diff = Vec::new();
                unlisted.differences = Vec::new();
                unlisted.author = Author::default();
            } else {
                self.manifests.remove(&index);
            }
            self.dirty.manifests.insert(index);
        }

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

    pub(in crate::state) fn clear_pending_manifests(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        let cleared: Vec<_> = nodes.into_iter().filter(|node| self.pending_manifests.remove(node).is_some()).collect();
        if !cleared.is_empty() {
            self.dirty.pending_manifests.extend(cleared);
            self.update_manifest_references();
        }
    }
}

fn validate(manifest: &Manifest) -> Result<(), Refusal> {
    manifest.validate().map_err(|InvalidField { path, reason }| Refusal::InvalidManifest { path, reason })
}
