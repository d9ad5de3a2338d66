//! The revision, the person and the time of each VM's releases.
//!
//! The invariants are:
//!
//! 1. A VM's record changes only with its declaration, and nothing that runs a VM reads it.
//! 2. A release has only a revision that declares the VM in that way. Otherwise its revision is unknown.
//! 3. The release that an instance runs is found from its placement, so no rollout or rollback has to maintain it.
//! 4. A record has the declared release, [`RECENT_RELEASES`] more, and those that an instance runs or can return to.

use std::collections::BTreeSet;

use blixard_model::author::{AUTHORS_SINCE, Author, Release, bounded};
use blixard_model::command::{Command, LogEntry};
use blixard_model::format;
use blixard_model::health::Health;
use blixard_model::manifest::VmSpec;
use blixard_model::types::{Hash, InstanceId, StorePath, Timestamp, VmName};
use serde::{Deserialize, Serialize};

use super::earlier_releases::KnownRelease;
use crate::state::packed::Packed;
use crate::state::{Placement, State};

/// The number of replaced releases that a VM keeps, so that their revisions are known if a manifest restores them.
const RECENT_RELEASES: usize = 2;

/// The releases of one VM.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReleaseRecord {
    /// Oldest first. This field comes first, because a row that began with a digest could look like a level marker.
    replaced: Vec<Replaced>,
    declared: Declaration,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Declaration {
    spec: Digest,
    release: Release,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Replaced {
    declaration: Declaration,
    /// The runners of the replicas that this release had reached when it was replaced.
    runners: BTreeSet<Digest>,
    /// Present for a VM with volumes, because the snapshot of the data that this release has left records it.
    spec: Option<VmSpec>,
}

/// Tells the specs or the runners of one VM apart.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
struct Digest([u8; 6]);

impl Digest {
    fn of(value: &impl Serialize) -> Self {
        let hash = Hash::of(&format::encode_row(value)).half().to_le_bytes();
        Self(*hash.first_chunk().expect("half of a hash is longer than a digest"))
    }
}

/// The release that an instance runs instead of the declared one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum OtherRelease {
    Recorded(Release),
    /// It was declared below feature level 12, or after the backup from which the cluster was restored.
    Unknown,
}

impl ReleaseRecord {
    pub const fn declared(&self) -> &Release {
        &self.declared.release
    }

    /// Returns the replaced releases, oldest first.
    pub(super) fn replaced(&self) -> impl Iterator<Item = KnownRelease> {
        self.replaced.iter().map(|replaced| KnownRelease {
            spec: replaced.spec.clone(),
            origin: Some(replaced.declaration.release.clone()),
        })
    }

    /// Returns how a spec that has been replaced came into the cluster.
    pub(super) fn origin_of(&self, spec: &VmSpec) -> Option<Release> {
        self.with_spec(Digest::of(spec)).cloned()
    }

    /// Returns the newest replaced release with this spec.
    fn with_spec(&self, spec: Digest) -> Option<&Release> {
        let found = self.replaced.iter().rfind(|replaced| replaced.declaration.spec == spec);
        found.map(|replaced| &replaced.declaration.release)
    }

    /// Returns the newest replaced release that has used this runner.
    fn with_runner(&self, runner: Digest) -> Option<&Release> {
        let found = self.replaced.iter().rfind(|replaced| replaced.runners.contains(&runner));
        found.map(|replaced| &replaced.declaration.release)
    }
}

impl State {
    /// Returns the record of a VM, unless its declaration has not changed since feature level 12.
    pub fn release_record(&self, name: &VmName) -> Option<ReleaseRecord> {
        self.releases.get(name).map(Packed::value)
    }

    /// Returns the VMs that have a record.
    pub fn vms_with_releases(&self) -> impl Iterator<Item = &VmName> {
        self.releases.keys()
    }

    /// Returns the release that an instance runs, if it is placed and that is not `declared`. `record` is its VM's.
    pub fn other_release(&self, id: &InstanceId, declared: &VmSpec, record: &ReleaseRecord) -> Option<OtherRelease> {
        let placement = self.placement(id)?;
        if self.runs_spec(id, placement, declared) {
            return None;
        }

        // Releases may share a runner, as if they differ only in their memory, so the whole spec is the better evidence.
        let last_good = self.rollout(&id.vm).map(|rollout| &rollout.last_good);
        let last_good = last_good.filter(|spec| has_runner(placement, spec) && placement.matches_spec(id, spec));
        let release = last_good
            .and_then(|spec| record.with_spec(Digest::of(spec)))
            .or_else(|| record.with_runner(Digest::of(running_runner(placement))));
        Some(release.cloned().map_or(OtherRelease::Unknown, OtherRelease::Recorded))
    }

    /// Returns whether a placed instance runs its VM's `declared` spec, or gets it without a restart.
    fn runs_spec(&self, id: &InstanceId, placement: &Placement, declared: &VmSpec) -> bool {
        let is_held_back = self.awaits_update(id) || self.uses_previous_spec(id);
        has_runner(placement, declared) && (!is_held_back || placement.matches_spec(id, declared))
    }

    /// Records that `author` declares a VM as `spec`, or removes it. Call this before the VM changes.
    pub(super) fn record_release(&mut self, name: &VmName, spec: Option<&VmSpec>, author: &Author, at: Timestamp) {
        if self.level() < Some(AUTHORS_SINCE) {
            return;
        }
        let Some(spec) = spec else {
            if self.releases.remove(name).is_some() {
                self.dirty.releases.insert(name.clone());
            }
            return;
        };
        let before = self.vm(name).map(|vm| vm.spec);
        if before.as_ref() == Some(spec) {
            return;
        }

        let spec = Digest::of(spec);
        let record = self.release_record(name);
        let remembered = record.as_ref().and_then(|record| record.with_spec(spec)?.revision.as_ref());
        let revision = author.revision_of(name).or(remembered).cloned();
        let declared = Declaration { spec, release: Release { at, person: author.person.clone(), revision } };

        let mut replaced = Vec::new();
        if let Some(record) = record
            && let Some(before) = before
        {
            let runners = self.reached_runners(name, &before);
            let spec = (before.disk_mib > 0).then_some(before);
            replaced = record.replaced;
            replaced.push(Replaced { declaration: record.declared, runners, spec });
            self.forget_unused_releases(name, &mut replaced);
        }

        self.releases.insert(name.clone(), Packed::of(&ReleaseRecord { replaced, declared }));
        self.dirty.releases.insert(name.clone());
    }

    /// Returns the runners of the replicas that a VM's `declared` spec has reached. Without a rollout, those are all.
    fn reached_runners(&self, name: &VmName, declared: &VmSpec) -> BTreeSet<Digest> {
        let mut runners = BTreeSet::new();
        for (id, runner) in declared.instances(name).zip(&declared.runners) {
            match self.placement(&id) {
                Some(placement) if self.runs_spec(&id, placement, declared) => {
                    runners.extend([runner, &placement.unit.runner].map(Digest::of));
                }
                _ if !self.uses_previous_spec(&id) => _ = runners.insert(Digest::of(runner)),
                _ => {}
            }
        }
        runners
    }

    /// Drops the older releases, unless an instance runs one or a rollback returns to it.
    fn forget_unused_releases(&self, name: &VmName, replaced: &mut Vec<Replaced>) {
        if replaced.len() <= RECENT_RELEASES {
            return;
        }
        let rollback_runners = self.rollback_spec(name).map_or_default(|spec| spec.runners);
        let placements = self.instances_of(name).filter_map(|(_, instance)| instance.placement.as_deref());
        let mut in_use: BTreeSet<_> = placements.map(running_runner).chain(&rollback_runners).map(Digest::of).collect();

        // Only the newest release with a runner is ever shown for it.
        let mut kept = Vec::new();
        for (age, release) in replaced.drain(..).rev().enumerate() {
            let unexplained = in_use.len();
            in_use.retain(|runner| !release.runners.contains(runner));
            if age < RECENT_RELEASES || in_use.len() < unexplained {
                kept.push(release);
            }
        }
        replaced.extend(kept.into_iter().rev());
    }

    /// Returns the author of an entry. A user's name is that of the audit action, which the API has authenticated.
    pub(in crate::state) fn author_of(&self, entry: &LogEntry) -> Author {
        if self.level() < Some(AUTHORS_SINCE) {
            return Author::default();
        }
        let mut author = match &entry.command {
            Command::OfferManifestHash { author, .. } => author.clone(),
            _ => Author::default(),
        };
        if let Some(action) = entry.request.as_ref().and_then(|request| request.action.as_ref()) {
            author.person = bounded(&action.user);
        }
        author
    }

    /// Completes the author of the manifest `hash` from other offers of it. A host that boots knows no person, and no
    /// rollback knows a revision.
    pub(super) fn complete_author(&self, hash: Hash, given: &Author) -> Author {
        let mut author = given.clone();

        let pending = self.pending_manifests.values().filter(|pending| pending.manifest.hash() == hash);
        let pending: Vec<_> = pending.map(|pending| &pending.author).collect();
        if author.person.is_empty()
            && !self.was_applied(hash)
            && let Some(known) = pending.iter().find(|known| !known.person.is_empty())
        {
            author.person.clone_from(&known.person);
        }

        let recorded = self.manifests.values().rev().filter(|record| record.hash == hash).map(|record| &record.author);
        if author.revision.is_none()
            && let Some(known) = pending.into_iter().chain(recorded).find(|known| known.revision.is_some())
        {
            author.revision.clone_from(&known.revision);
            author.vms.clone_from(&known.vms);
        }
        author
    }
}

/// Returns the runner of the guest. One that is starting counts as the new guest, which may never become ready.
fn running_runner(placement: &Placement) -> &StorePath {
    // A full disk pauses a guest and postpones its update.
    let is_postponed = placement.health() == Health::WaitingForDisk;
    // After a live update, the first replaced runner is only that of the hypervisor.
    match placement.replaced_runners.first() {
        Some(replaced) if is_postponed && !placement.in_place => replaced,
        _ => &placement.unit.runner,
    }
}

/// Returns whether the guest runs from its runner in `spec`, or from an equivalent one.
fn has_runner(placement: &Placement, spec: &VmSpec) -> bool {
    let running = running_runner(placement);
    if *running == placement.unit.runner {
        return placement.has_runner_of(spec);
    }
    spec.runners.get(usize::from(placement.unit.instance.replica)) == Some(running)
}

#[cfg(test)]
mod tests;
