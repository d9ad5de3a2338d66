//! The cluster's record of standbys: their assignment, the reports on their copies, and their promotion. The protocol
//! is described in [`blixard_model::replication`].

use blixard_model::command::{MAX_MESSAGE_CHARS, Reply, VolumeDirectory};
use blixard_model::manifest::VmSpec;
use blixard_model::migration::MigrationFailure;
use blixard_model::refusal::{CopyRefusal, Refusal};
use blixard_model::replication::{
    CONTINUITY_SINCE, CopyMode, CopyReport, CopyState, Fate, Standby, StandbyDecision, VolumeHandover,
};
use blixard_model::types::{Attempt, Generation, InstanceId, NodeId, Resources, Timestamp};
use blixard_model::unit::Volumes;

use crate::state::dispatch::EntryStamp;
use crate::state::{CopyEvent, EpochPhase, Instance, InstanceEvent, State};

fn refuse(id: &InstanceId, why: CopyRefusal) -> Refusal {
    Refusal::Copy { instance: id.clone(), why }
}

/// How the previous primary becomes the standby after a promotion.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::state) enum Succession {
    Resync,
    /// Its volumes equal the promoted copy, unless it reports otherwise.
    InSync,
}

impl State {
    pub fn standby(&self, id: &InstanceId) -> Option<&Standby> {
        self.instances.get(id)?.standby()
    }

    /// Returns whether an instance's standby has every acknowledged write, or a copy that an operator has accepted.
    pub fn has_current_copy(&self, id: &InstanceId) -> bool {
        let standby = self.failover_standby(id);
        standby.is_some_and(|standby| standby.copy.is_current() && !self.is_confirmed_dead(standby.node))
    }

    /// Returns the standby of an instance, if its copy exists only for a move.
    pub(in crate::state) fn move_target(&self, id: &InstanceId) -> Option<NodeId> {
        self.standby(id).filter(|standby| standby.mode == CopyMode::Move).map(|standby| standby.node)
    }

    /// Returns whether an operator has confirmed that `node` is dead, and it has not returned.
    pub fn is_confirmed_dead(&self, node: NodeId) -> bool {
        !self.is_alive(node)
            && self.nodes.get(&node).is_some_and(|member| member.lease.phase == EpochPhase::ConfirmedDead)
    }

    /// Returns what is reserved for an instance on `node` as its standby.
    pub fn standby_reservation(&self, id: &InstanceId, node: NodeId) -> Resources {
        self.standby_on(id, node).map_or_default(|standby| standby.reserved)
    }

    /// See [`Instance::standby_on`].
    pub fn standby_on(&self, id: &InstanceId, node: NodeId) -> Option<&Standby> {
        self.instances.get(id)?.standby_on(node)
    }

    /// Returns the spec with which an instance would start, even if its VM is stopped.
    pub fn next_spec(&self, id: &InstanceId) -> Option<VmSpec> {
        self.desired_spec(id).or_else(|| self.volume_spec(id))
    }

    /// Returns the attempt that begins at the log entry `index`. A recovered cluster uses indexes again, so the tag of
    /// its epoch keeps its attempts apart from those that hosts remember.
    pub(in crate::state) fn attempt_at(&self, index: u64) -> Attempt {
        let tag = self.cluster.as_ref().map_or(0, |cluster| cluster.epoch.tag);
        Attempt(index.wrapping_add(u64::from(tag) << 32))
    }

    /// Returns whether a placement with `spec` would give up a promoted copy before it is installed.
    pub fn awaits_installation(&self, id: &InstanceId, spec: &VmSpec) -> bool {
        spec.disk_mib == 0 && self.instances.get(id).is_some_and(|instance| instance.incoming_copy().is_some())
    }

    /// Returns the mode to which an instance's standby can change now, if the declaration requires `declared`.
    ///
    /// Only a new attempt syncs every write. That change waits while the instance may have to continue from the copy.
    pub fn attainable_mode(&self, id: &InstanceId, standby: &Standby, declared: CopyMode) -> CopyMode {
        let is_needed = standby.handover == Some(VolumeHandover::OlderCopy) || !self.has_reachable_primary(id);
        if declared == CopyMode::SyncedReplica && is_needed { standby.mode } else { declared }
    }

    /// Returns whether an instance is waiting to leave `node` until its volumes are copied, and they can be. It may have
    /// stopped already.
    pub fn is_sending_volumes(&self, node: NodeId) -> bool {
        self.copies_on(node).any(|id| {
            let is_sent = |standby: &Standby| {
                let is_target = || {
                    let leaves =
                        self.is_evacuating(node) && self.is_desired(id) && !self.accepts_downtime(node, &id.vm);
                    leaves && self.is_alive(standby.node) && self.check_active(standby.node).is_ok()
                };
                standby.copy.is_behind()
                    && standby.faulty_since.is_none()
                    && (standby.handover.is_some() || is_target())
            };
            self.standby(id).is_some_and(|standby| standby.node != node && is_sent(standby))
        })
    }

    /// Returns whether an instance has stopped on `node` for its standby, whose copy is not sealed yet. Until then, the
    /// copy may still turn out to need the volumes on `node`. A worker's assignment suffices for this.
    pub fn is_handing_over(&self, node: NodeId) -> bool {
        self.copies_on(node).filter_map(|id| self.instances.get(id)).any(|instance| {
            let is_awaited = |standby: &Standby| {
                instance.transit().to == Some(standby.node)
                    && standby.copy != CopyState::Sealed
                    && standby.faulty_since.is_none()
                    && self.is_alive(standby.node)
                    && self.check_active(standby.node).is_ok()
            };
            instance.placement.is_none()
                && instance.volumes_on() == Some(node)
                && instance.standby().is_some_and(is_awaited)
        })
    }

    pub(super) fn has_reachable_primary(&self, id: &InstanceId) -> bool {
        self.instances.get(id).and_then(Instance::volumes_on).is_some_and(|primary| self.is_alive(primary))
    }

    /// Returns the instances whose only reachable current copy is their standby's on `node`.
    pub fn sole_copies_on(&self, node: NodeId) -> impl Iterator<Item = &InstanceId> {
        self.copies_on(node).filter(move |id| self.is_current_copy_on(id, node) && !self.has_reachable_primary(id))
    }

    /// Returns the mode that the declaration requires of an instance's standby, and its reservation.
    pub fn standby_terms(&self, id: &InstanceId) -> Option<(CopyMode, Resources)> {
        let spec = self.volume_spec(id)?;
        Some((spec.volumes.copy_mode(), self.request(&spec)))
    }

    /// Returns whether the free resources of `node` cover `growth`, whether or not the node is reachable.
    pub fn has_room(&self, node: NodeId, growth: Resources) -> bool {
        let info = self.node_info(node);
        info.is_some_and(|info| growth.fits_in(info.resources.saturating_sub(self.used(node))))
    }

    /// Returns the primary of an instance whose volumes can be copied.
    fn primary_of(&self, id: &InstanceId) -> Result<NodeId, Refusal> {
        if self.volumes_on(id).is_some()
            && let Some(instance) = self.instances.get(id)
            && let Some(primary) = instance.volumes_on()
            && instance.volumes().exist
        {
            if instance.incoming_copy().is_some() {
                return Err(refuse(id, CopyRefusal::Installing));
            }
            return Ok(primary);
        }
        Err(refuse(id, CopyRefusal::NoVolumes))
    }

    pub(super) fn set_standby(&mut self, id: &InstanceId, standby: Option<Standby>) {
        self.update_instance(id, |extras| extras.standby = standby.map(Box::new));
    }

    pub(super) fn record_copy_event(&mut self, id: &InstanceId, node: NodeId, what: CopyEvent) {
        self.record_instance_event(id, node, InstanceEvent::Copy(what));
    }

    pub(in crate::state) fn decide_standby(
        &mut self,
        id: &InstanceId,
        decision: StandbyDecision,
        next: Attempt,
    ) -> Result<Reply, Refusal> {
        let primary = self.primary_of(id)?;
        let (mode, request) = self.standby_terms(id).expect("an instance with volumes is declared");
        let stale = || refuse(id, CopyRefusal::Stale);

        match (decision, self.standby(id).copied()) {
            (StandbyDecision::Assign(_) | StandbyDecision::Release, _) if self.migrates_to_standby(id) => {
                return Err(stale());
            }
            (StandbyDecision::Assign(node), current) => {
                // If the primary has become unreachable since the decision, the current standby has the only copy.
                let must_keep_current = current.is_some_and(|current| {
                    current.node == node || current.handover.is_some() || !self.is_alive(primary)
                });
                if node == primary || must_keep_current {
                    return Err(stale());
                }
                self.assign_standby(id, node, (mode == CopyMode::Move).then_some(VolumeHandover::Drain), next)?;
            }
            (_, None) => return Err(stale()),
            (StandbyDecision::Update, Some(standby)) => self.update_standby(id, standby, mode, request, next),
            (StandbyDecision::Release, Some(standby)) => self.release_standby(id, standby, mode, next),
            (StandbyDecision::Promote(attempt), Some(standby)) => {
                self.check_none_absent()?;
                let is_sealed = standby.attempt == attempt && standby.copy == CopyState::Sealed;
                if self.instances[id].placement.is_some() || !is_sealed {
                    return Err(stale());
                }
                self.check_capacity(standby.node, Resources::default())?;

                let instance = self.instances.get_mut(id).expect("the instance has a standby");
                instance.generation = Generation(instance.generation.0 + 1);
                let since = instance.generation;
                self.promote(id, since, next, self.succession_after_stop(id));
            }
        }
        Ok(Reply::Done)
    }

    /// Adapts a standby to the `declared` mode and to the reservation `request`, as far as that is possible now.
    fn update_standby(
        &mut self,
        id: &InstanceId,
        mut standby: Standby,
        declared: CopyMode,
        request: Resources,
        next: Attempt,
    ) {
        if self.has_room(standby.node, request.saturating_sub(standby.reserved)) {
            standby.reserved = request;
        }

        let was_synced = standby.mode == CopyMode::SyncedReplica;
        standby.mode = self.attainable_mode(id, &standby, declared);

        // Only a new attempt syncs every write, so a change to that mode ends the current attempt.
        if standby.mode == CopyMode::SyncedReplica && !was_synced {
            self.invalidate_copy(id, standby, next);
        } else {
            self.set_standby(id, Some(standby));
        }
    }

    fn assign_standby(
        &mut self,
        id: &InstanceId,
        node: NodeId,
        handover: Option<VolumeHandover>,
        attempt: Attempt,
    ) -> Result<(), Refusal> {
        let (mode, reserved) = self.standby_terms(id).expect("an instance with volumes is declared");
        self.check_schedulable(node)?;
        if let Some(previous) = self.instances[id].previous_standby().filter(|previous| previous.node == node).copied()
        {
            self.reinstate(id, Standby { handover, ..previous });
            return Ok(());
        }
        self.check_capacity(node, reserved)?;
        if mode != CopyMode::Move {
            self.keep_as_previous(id);
        }
        let standby = Standby {
            node,
            mode,
            reserved,
            attempt,
            copy: CopyState::OutOfSync,
            complete_at: None,
            handover,
            faulty_since: None,
            continues: None,
        };
        self.set_standby(id, Some(standby));
        self.record_copy_event(id, node, CopyEvent::Assigned);
        Ok(())
    }

    /// Ends a move, and drops the standby unless `mode` is that of a replica or the primary is unreachable. A previous
    /// standby that is still needed takes its place.
    pub(in crate::state) fn release_standby(
        &mut self,
        id: &InstanceId,
        standby: Standby,
        mode: CopyMode,
        next: Attempt,
    ) {
        if mode == CopyMode::Move && self.has_reachable_primary(id) {
            self.drop_previous(id);
            self.set_standby(id, None);
            self.record_copy_event(id, standby.node, CopyEvent::Dropped);
            self.release_superseded(id);
        } else if let Some(previous) = self.previous_standby(id).copied() {
            self.reinstate(id, previous);
        } else if standby.handover == Some(VolumeHandover::OlderCopy) {
            // The sealed copy is not current.
            self.invalidate_copy(id, standby, next);
        } else {
            self.set_standby(id, Some(Standby { handover: None, ..standby }));
        }
    }

    /// Ends a running instance's move to `node`, and keeps the copy unless the previous standby has a better one.
    pub(in crate::state) fn end_move(&mut self, id: &InstanceId, node: NodeId) {
        if let Some(standby) = self.standby(id).filter(|standby| standby.node == node).copied() {
            match self.previous_standby(id).copied() {
                Some(previous) => self.reinstate(id, previous),
                None => self.set_standby(id, Some(Standby { handover: None, ..standby })),
            }
        }
    }

    pub(in crate::state) fn invalidate_copy(&mut self, id: &InstanceId, standby: Standby, attempt: Attempt) {
        if standby.copy.is_current() {
            self.record_copy_event(id, standby.node, CopyEvent::OutOfSync);
        }
        let handover = standby.handover.filter(|handover| *handover != VolumeHandover::OlderCopy);
        self.set_standby(
            id,
            Some(Standby { attempt, copy: CopyState::OutOfSync, handover, continues: None, ..standby }),
        );
    }

    /// Returns whether a user's move only waits for a replica to be sealed, and could end with a start on the primary.
    /// A forced move may be a failover from a failed disk.
    pub fn awaits_seal(&self, instance: &Instance, standby: &Standby) -> bool {
        self.level() >= Some(CONTINUITY_SINCE)
            && instance.placement.is_none()
            && instance.volumes_on().is_some_and(|primary| self.check_active(primary).is_ok())
            && standby.copy == CopyState::InSync
            && standby.mode != CopyMode::Move
            && matches!(standby.handover, Some(VolumeHandover::Move { force: false, .. }))
    }

    /// Applies a host's report. One that is stale, or not that host's to make, is ignored.
    pub(in crate::state) fn report_copy(
        &mut self,
        node: NodeId,
        id: &InstanceId,
        attempt: Attempt,
        report: &CopyReport,
        stamp: EntryStamp,
    ) -> Reply {
        let Some(instance) = self.instances.get(id) else { return Reply::Done };
        let is_primary = instance.volumes_on() == Some(node);
        let is_placed = instance.placement.is_some();

        if *report == CopyReport::Installed && is_primary && instance.incoming_copy() == Some(attempt) {
            self.confirm_installation(id);
            return Reply::Done;
        }
        if let Some(previous) = instance.previous_standby().filter(|previous| previous.attempt == attempt) {
            self.report_previous(node, id, *previous, report, stamp.attempt);
            return Reply::Done;
        }

        let standby = instance.standby().filter(|standby| standby.attempt == attempt);
        let Some(standby) = standby.copied() else { return Reply::Done };
        let is_standby = standby.node == node;
        let is_behind = standby.copy.is_behind();
        let may_fail = (is_behind && standby.may_fail(is_placed)) || self.awaits_seal(instance, &standby);

        match report {
            CopyReport::InSync if is_primary && is_behind => self.confirm_in_sync(id, node, standby, stamp.at),
            CopyReport::Precopied if is_primary && is_behind => {
                self.set_standby(id, Some(Standby { copy: CopyState::Precopied, ..standby }));
            }
            CopyReport::Faulty(is_faulty) if is_primary && is_behind => {
                let faulty_since = if *is_faulty { standby.faulty_since.or(Some(stamp.at)) } else { None };
                self.set_standby(id, Some(Standby { faulty_since, ..standby }));
            }
            CopyReport::Invalidate if is_primary || is_standby => self.invalidate_copy(id, standby, stamp.attempt),
            CopyReport::Reopen if is_primary && is_placed && standby.copy.is_current() => {
                // The hypervisor of a migration may have the sealed copy, so that copy cannot be continued.
                if self.migration(id).is_some() {
                    self.invalidate_copy(id, standby, stamp.attempt);
                } else {
                    self.set_standby(id, Some(standby.reopened(stamp.attempt)));
                }
            }
            CopyReport::Failed(why) if is_primary && may_fail => {
                let why: String = why.chars().take(MAX_MESSAGE_CHARS).collect();
                self.abort_migration(id, MigrationFailure::Error(why.clone()), stamp.at);
                self.record_copy_event(id, standby.node, CopyEvent::MoveFailed(why));
                self.release_standby(id, standby, standby.mode, stamp.attempt);
            }
            CopyReport::Sealed if is_standby && !is_behind => {
                self.set_standby(id, Some(Standby { copy: CopyState::Sealed, ..standby }));
            }
            CopyReport::Holds(complete_at) if is_standby && is_behind => {
                self.set_standby(id, Some(Standby { complete_at: *complete_at, ..standby }));
            }
            _ => {}
        }
        Reply::Done
    }

    /// Records that the copy of `standby` equals the volumes on `primary`, and releases the copies that it replaces.
    fn confirm_in_sync(&mut self, id: &InstanceId, primary: NodeId, standby: Standby, at: Timestamp) {
        self.record_copy_event(id, standby.node, CopyEvent::InSync);
        let standby = Standby { copy: CopyState::InSync, complete_at: None, faulty_since: None, ..standby };
        self.set_standby(id, Some(standby));

        self.drop_previous(id);
        self.restart_reboot_timeout(primary, at);
        self.release_superseded(id);
    }

    fn confirm_installation(&mut self, id: &InstanceId) {
        self.update_instance(id, |extras| extras.incoming_copy = None);
        if self.standby(id).is_none() {
            self.release_superseded(id);
        }
        self.drop_if_removed(id);
    }

    /// Starts moving an instance with its volumes. A move to the primary cancels a move in progress.
    pub(in crate::state) fn move_volumes(
        &mut self,
        id: &InstanceId,
        to: NodeId,
        handover: VolumeHandover,
        stamp: EntryStamp,
    ) -> Result<Reply, Refusal> {
        self.check_none_absent()?;
        let primary = self.primary_of(id)?;

        match self.standby(id).copied() {
            Some(standby) if to == primary && standby.handover.is_some() => {
                self.release_standby(id, standby, standby.mode, stamp.attempt);
            }
            _ if to == primary => {
                return Err(Refusal::MoveToSameNode { instance: id.clone(), node: self.node_ref(to) });
            }
            Some(standby) if standby.handover == Some(VolumeHandover::OlderCopy) => {
                return Err(refuse(id, CopyRefusal::Installing));
            }
            _ if !self.is_alive(primary) && !self.is_current_copy_on(id, to) => {
                return Err(refuse(id, CopyRefusal::PrimaryUnreachable(self.node_ref(primary))));
            }
            Some(standby) if standby.node == to => {
                self.check_schedulable(to)?;
                self.check_capacity(to, Resources::default())?;
                self.set_standby(id, Some(Standby { handover: Some(handover), ..standby }));
            }
            _ => self.assign_standby(id, to, Some(handover), stamp.attempt)?,
        }

        self.abort_migration(id, MigrationFailure::Cancelled, stamp.at);
        Ok(Reply::Done)
    }

    fn is_current_copy_on(&self, id: &InstanceId, node: NodeId) -> bool {
        self.standby_on(id, node).is_some_and(|standby| standby.copy.is_current())
    }

    /// Lets an unplaced instance continue from its standby's last complete copy, which must be that of `complete_at`.
    pub(in crate::state) fn accept_copy(
        &mut self,
        id: &InstanceId,
        complete_at: Timestamp,
        attempt: Attempt,
    ) -> Result<Reply, Refusal> {
        self.check_none_absent()?;
        self.primary_of(id)?;
        let standby = self.standby(id).copied().ok_or_else(|| refuse(id, CopyRefusal::NoCompleteCopy))?;
        let why = match standby.complete_at {
            _ if self.instances[id].placement.is_some() => CopyRefusal::MayBeRunning,
            _ if standby.handover == Some(VolumeHandover::OlderCopy) => CopyRefusal::Installing,
            _ if standby.copy.is_current() || self.previous_standby(id).is_some() => CopyRefusal::Current,
            None => CopyRefusal::NoCompleteCopy,
            Some(held) if held != complete_at => CopyRefusal::OtherDate,
            Some(_) => {
                self.check_capacity(standby.node, Resources::default())?;
                self.record_copy_event(id, standby.node, CopyEvent::OlderCopyAccepted);
                self.drop_previous(id);
                let handover = Some(VolumeHandover::OlderCopy);
                self.set_standby(id, Some(Standby { attempt, copy: CopyState::Restoring, handover, ..standby }));
                return Ok(Reply::Done);
            }
        };
        Err(refuse(id, why))
    }

    /// Returns whether an unplaced instance may start on `node` from a sealed copy.
    pub fn is_promotable(&self, id: &InstanceId, node: NodeId) -> bool {
        let instance = self.instances.get(id).filter(|instance| instance.placement.is_none());
        let standby = instance.and_then(|instance| instance.standby());
        standby.is_some_and(|standby| (standby.node, standby.copy) == (node, CopyState::Sealed))
    }

    /// Returns how the primary of a stopped instance becomes the standby. A forced move may be leaving a failed disk.
    pub(in crate::state) fn succession_after_stop(&self, id: &InstanceId) -> Succession {
        let primary = self.instances.get(id).and_then(Instance::volumes_on);
        let is_planned = match self.standby(id).and_then(|standby| standby.handover) {
            Some(VolumeHandover::Move { force, .. }) => !force,
            Some(VolumeHandover::OlderCopy) => false,
            Some(VolumeHandover::Drain) | None => primary.is_some_and(|primary| self.is_evacuating(primary)),
        };
        let is_equal = is_planned && self.has_reachable_primary(id) && self.instances[id].incoming_copy().is_none();
        if is_equal && self.level() >= Some(CONTINUITY_SINCE) { Succession::InSync } else { Succession::Resync }
    }

    /// Makes the standby the primary, with volumes of generation `since`. A replicated VM's previous primary becomes
    /// the standby, because its volumes differ least.
    pub(in crate::state) fn promote(
        &mut self,
        id: &InstanceId,
        since: Generation,
        attempt: Attempt,
        succession: Succession,
    ) {
        let instance = self.instances.get_mut(id).expect("the caller has found the instance");
        let standby = instance.standby().copied().expect("the caller has found the standby");
        let previous = instance.volumes_on().expect("a standby has a primary");
        let volumes = instance.volumes();

        let continues = (succession == Succession::InSync).then_some(standby.attempt);
        let next = (standby.mode != CopyMode::Move).then(|| Standby {
            node: previous,
            reserved: Resources::default(),
            attempt,
            copy: if continues.is_some() { CopyState::InSync } else { CopyState::OutOfSync },
            continues,
            complete_at: None,
            handover: None,
            faulty_since: None,
            mode: standby.mode,
        });

        instance.update_extras(|extras| {
            extras.volumes_on = Some(standby.node);
            extras.history.volumes = Volumes { since, exist: true };
            extras.standby = next.map(Box::new);
            extras.incoming_copy = Some(standby.attempt);
        });
        self.dirty.instances.insert(id.clone());

        let directory = self.directory_entry(previous, id, volumes.since);
        // An existing record may still be that of earlier volumes, so its generation is set too.
        directory.since = volumes.since;
        directory.abandoned = standby.handover == Some(VolumeHandover::OlderCopy);
        directory.fate = if directory.abandoned { Fate::Kept } else { Fate::Superseded };

        let from = self.nodes[&previous].name.clone();
        self.record_copy_event(id, standby.node, CopyEvent::Promoted(from));
    }

    /// Decides on the volumes that an instance's standby would have replaced, because it is dropped for good.
    pub(in crate::state) fn retire_standby(&mut self, id: &InstanceId) {
        match self.standby(id) {
            Some(_) if self.has_reachable_primary(id) => self.release_superseded(id),
            Some(_) => self.abandon_superseded(id),
            None => {}
        }
    }

    /// Lets all nodes remove the volumes that an instance has left behind.
    fn release_superseded(&mut self, id: &InstanceId) {
        self.change_superseded(id, |directory| directory.fate = Fate::Removable);
    }

    /// Makes all nodes set aside the volumes that an instance has left behind. They may be all that remains of its data.
    pub(super) fn abandon_superseded(&mut self, id: &InstanceId) {
        self.change_superseded(id, |directory| (directory.fate, directory.abandoned) = (Fate::Kept, true));
    }

    fn change_superseded(&mut self, id: &InstanceId, change: impl Fn(&mut VolumeDirectory)) {
        let name = id.to_string();
        for (node, directories) in &mut self.directories {
            let superseded = directories.iter_mut().find(|found| found.fate == Fate::Superseded && found.name == name);
            if let Some(directory) = superseded {
                change(directory);
                self.dirty.directories.insert(*node);
            }
        }
    }

    /// Drops the standbys on a node that is no longer a member.
    pub(in crate::state) fn drop_standbys_on(&mut self, node: NodeId) {
        let own = self.copies_on(node).filter(|id| self.standby_on(id, node).is_some());
        for id in own.cloned().collect::<Vec<_>>() {
            match self.instances[&id].previous_standby().copied() {
                Some(previous) if previous.node == node => self.drop_previous(&id),
                Some(previous) => self.reinstate(&id, previous),
                None => {}
            }
            if self.standby_on(&id, node).is_none() {
                continue;
            }
            if self.instances[&id].incoming_copy().is_none() {
                self.retire_standby(&id);
            }
            self.set_standby(&id, None);
        }
    }

    /// Marks all copies as out of sync, because a recovered or restored state may lack the entries that said so.
    pub(in crate::state) fn invalidate_all_copies(&mut self) {
        let attempt = self.attempt_at(0);
        for instance in self.instances.values_mut().filter(|instance| instance.standby().is_some()) {
            instance.update_extras(|extras| {
                let standby = extras.standby.as_mut().expect("the instance has a standby");
                standby.attempt = attempt;
                standby.copy = CopyState::OutOfSync;
                standby.handover = None;
                standby.continues = None;
                extras.previous_standby = None;
            });
        }
    }
}

#[cfg(test)]
mod tests;
