//! The cluster's record of live migrations, and the handover. The protocol is described in [`blixard_model::migration`].

use std::num::NonZeroU32;

use blixard_model::command::Reply;
use blixard_model::manifest::LiveMode;
use blixard_model::migration::{
    AttemptPhase, InstanceMigrations, Migration, MigrationDecision, MigrationFailure, MigrationOutcome,
    MigrationReport, MigrationRequest,
};
use blixard_model::refusal::{MigrationRefusal, Refusal};
use blixard_model::replication::{CopyState, VolumeHandover};
use blixard_model::types::{Attempt, Failover, Generation, InstanceId, NodeId, Resources, Timestamp};

use crate::state::dispatch::EntryStamp;
use crate::state::storage::standby::Succession;
use crate::state::{InstanceEvent, MigrationEvent, Placement, State};

fn refuse(id: &InstanceId, why: MigrationRefusal) -> Refusal {
    Refusal::Migration { instance: id.clone(), why }
}

impl State {
    pub fn migration(&self, id: &InstanceId) -> Option<&Migration> {
        self.instances.get(id)?.migrations()?.current.as_ref()
    }

    pub fn migration_request(&self, id: &InstanceId) -> Option<MigrationRequest> {
        self.instances.get(id)?.migrations()?.request
    }

    pub fn last_migration(&self, id: &InstanceId) -> Option<&MigrationOutcome> {
        self.instances.get(id)?.migrations()?.last.as_ref()
    }

    /// Returns whether an instance is migrating, or a user has requested that.
    pub fn is_migrating(&self, id: &InstanceId) -> bool {
        self.migration(id).is_some() || self.migration_request(id).is_some()
    }

    /// Returns whether a migration relies on the instance's standby, and so on what is reserved for that.
    pub fn migrates_to_standby(&self, id: &InstanceId) -> bool {
        self.migration(id).is_some_and(|migration| migration.phase.is_undecided() && migration.copy.is_some())
    }

    /// Returns the mode that the drain of `node` requests.
    pub fn drain_live_mode(&self, node: NodeId) -> LiveMode {
        let reboots = self.rolling_reboot().filter(|reboots| reboots.current == Some(node));
        let own = self.nodes.get(&node).map_or_default(|member| member.live_mode);
        own.or(reboots.map_or_default(|reboots| reboots.live_mode))
    }

    /// Returns why a migration can no longer be handed over.
    pub fn handover_failure(&self, id: &InstanceId, migration: &Migration) -> Option<MigrationFailure> {
        let failover = self.running_placement(id).map(|placement| placement.unit.failover);
        let has_lease = failover == Some(Failover::Manual) || self.check_armed(migration.to, migration.epoch).is_ok();
        let copy = self.standby(id).filter(|standby| standby.node == migration.to && standby.copy.is_current());
        if failover.is_none() {
            Some(MigrationFailure::Stopped)
        } else if !has_lease || self.is_evacuating(migration.to) || !self.is_alive(migration.to) {
            Some(MigrationFailure::TargetUnavailable)
        } else if migration.next_runner.is_some() && self.is_back_at_its_runner(id) {
            Some(MigrationFailure::Cancelled)
        } else {
            let is_current = migration.copy.is_none() || migration.copy == copy.map(|standby| standby.attempt);
            (!is_current).then_some(MigrationFailure::CopyOutOfSync)
        }
    }

    /// Returns the placement of an instance that is not stopping.
    pub fn running_placement(&self, id: &InstanceId) -> Option<&Placement> {
        self.placement(id).filter(|placement| !placement.stopping)
    }

    fn update_migrations(&mut self, id: &InstanceId, change: impl FnOnce(&mut InstanceMigrations)) {
        self.update_instance(id, |extras| {
            let mut record = extras.migrations.take().unwrap_or_default();
            change(&mut record);
            extras.migrations = Some(record).filter(|record| **record != InstanceMigrations::default());
        });
    }

    fn record_migration_event(&mut self, id: &InstanceId, what: MigrationEvent) {
        if let Some(placement) = self.placement(id) {
            self.record_instance_event(id, placement.node, InstanceEvent::Migration(what));
        }
    }

    /// Records the mode of the drain of `node`, which may be about to start, or else of the rolling reboot.
    pub(in crate::state) fn set_drain_live_mode(&mut self, node: Option<NodeId>, mode: LiveMode) -> Reply {
        if let Some((node, member)) = node.and_then(|node| Some((node, self.nodes.get_mut(&node)?))) {
            member.live_mode = mode;
            self.dirty.nodes.insert(node);
        } else if let (None, Some(reboots)) = (node, &mut self.rolling_reboot) {
            reboots.live_mode = mode;
            self.dirty.rolling_reboot = true;
        }
        Reply::Done
    }

    /// Records a user's request, and starts copying any volumes. A request for the source cancels a migration.
    pub(in crate::state) fn request_migration(
        &mut self,
        id: &InstanceId,
        to: NodeId,
        bandwidth_mib: Option<NonZeroU32>,
        stamp: EntryStamp,
    ) -> Result<Reply, Refusal> {
        self.check_none_absent()?;
        let placement = self.running_placement(id).ok_or_else(|| refuse(id, MigrationRefusal::NotRunning))?;
        let request = self.migration_request(id);

        if to == placement.node {
            if request.is_none() {
                return Err(Refusal::MoveToSameNode { instance: id.clone(), node: self.node_ref(to) });
            }
            self.fail_move(id, MigrationFailure::Cancelled, stamp);
            return Ok(Reply::Done);
        }

        match request {
            Some(request) if request.to == to => return Ok(Reply::Done),
            None if self.migration(id).is_none() => {}
            _ => return Err(refuse(id, MigrationRefusal::InProgress)),
        }

        if placement.request.disk_mib > 0 {
            self.move_volumes(id, to, VolumeHandover::Move { force: false, bandwidth_mib }, stamp)?;
        } else {
            self.check_schedulable(to)?;
            self.check_capacity(to, placement.reserved)?;
        }

        self.update_migrations(id, |record| {
            record.request = Some(MigrationRequest { to, bandwidth_mib });
            record.last = None;
            record.keeps_runner = false;
        });
        Ok(Reply::Done)
    }

    pub(in crate::state) fn decide_migration(
        &mut self,
        id: &InstanceId,
        decision: &MigrationDecision,
        stamp: EntryStamp,
    ) -> Result<Reply, Refusal> {
        match decision {
            MigrationDecision::Start { generation, to } => self.start_migration(id, *generation, *to, stamp)?,
            MigrationDecision::Abort(failure) => self.fail_move(id, failure.clone(), stamp),
        }
        Ok(Reply::Done)
    }

    fn start_migration(
        &mut self,
        id: &InstanceId,
        generation: Generation,
        to: NodeId,
        stamp: EntryStamp,
    ) -> Result<(), Refusal> {
        self.check_none_absent()?;

        let stale = || refuse(id, MigrationRefusal::Stale);
        let placement = self.running_placement(id).ok_or_else(stale)?;
        let spec = self.volume_spec(id).ok_or_else(stale)?;
        let from = placement.node;
        let has_other_request = self.migration_request(id).is_some_and(|request| request.to != to);
        if placement.unit.generation != generation || from == to || has_other_request || self.migration(id).is_some() {
            return Err(stale());
        }

        // An instance with volumes can migrate only to a standby whose copy is in sync.
        let has_volumes = self.instances[id].volumes_on().is_some();
        let in_sync = self.standby(id).filter(|standby| standby.node == to && standby.copy == CopyState::InSync);
        let copy = if has_volumes { Some(in_sync.ok_or_else(stale)?.attempt) } else { None };

        let reserved = placement.reserved.saturating_sub(self.standby_reservation(id, to));
        self.check_schedulable(to)?;
        self.check_capacity(to, reserved)?;
        self.check_anti_affinity(id, to)?;
        let epoch = self.nodes[&to].lease.epoch;
        if placement.unit.failover == Failover::Automatic {
            self.check_armed(to, epoch)?;
        }

        let next_runner = self.next_runner_on(id, to).cloned();

        // The target's fence never admits a generation again once it has been stopped there, so every attempt needs a
        // new generation.
        let instance = self.instances.get_mut(id).expect("the instance is placed");
        instance.generation = Generation(instance.generation.0 + 1);

        let migration = Migration {
            attempt: stamp.attempt,
            from,
            to,
            generation: instance.generation,
            epoch,
            reserved,
            copy,
            policy: spec.migration,
            booted: None,
            phase: AttemptPhase::Checking,
            phase_since: stamp.at,
            started_at: stamp.at,
            next_runner,
        };
        self.update_migrations(id, |record| record.current = Some(migration));
        self.record_migration_event(id, MigrationEvent::Started { to: self.nodes[&to].name.clone() });
        Ok(())
    }

    /// Applies a host's report. One that is stale, or not that host's to make, is ignored.
    pub(in crate::state) fn report_migration(
        &mut self,
        node: NodeId,
        id: &InstanceId,
        attempt: Attempt,
        report: &MigrationReport,
        stamp: EntryStamp,
    ) -> Reply {
        let Some(migration) = self.migration(id).filter(|migration| migration.attempt == attempt).cloned() else {
            return Reply::Done;
        };
        let is_source = node == migration.from;
        let is_target = node == migration.to;

        match (migration.phase, report) {
            (AttemptPhase::Checking, MigrationReport::Checked(runner)) if is_source => {
                let booted = Some(runner.clone());
                let next = Migration { phase: AttemptPhase::Preparing, phase_since: stamp.at, booted, ..migration };
                self.update_migrations(id, |record| record.current = Some(next));
            }
            (AttemptPhase::Preparing, MigrationReport::Ready) if is_target => {
                let next = Migration { phase: AttemptPhase::Copying, phase_since: stamp.at, ..migration };
                self.update_migrations(id, |record| record.current = Some(next));
            }
            (AttemptPhase::Copying, MigrationReport::Received | MigrationReport::ReceivedMirrored) if is_target => {
                let succession =
                    if *report == MigrationReport::Received { Succession::Resync } else { Succession::InSync };
                match self.handover_failure(id, &migration) {
                    Some(failure) => self.fail_move(id, failure, stamp),
                    None => self.hand_over(id, migration, succession, stamp),
                }
            }
            (AttemptPhase::Activating, &MigrationReport::Activated { pause_ms }) if is_target => {
                let total_ms = stamp.at.0.saturating_sub(migration.started_at.0);
                self.update_migrations(id, |record| {
                    record.current = None;
                    record.last = Some(MigrationOutcome::Completed { pause_ms, total_ms });
                });
                self.record_migration_event(id, MigrationEvent::Completed { pause_ms, total_ms });
            }
            (AttemptPhase::Aborting, MigrationReport::Released) if is_source => {
                self.update_migrations(id, |record| record.current = None);
                // The target may have sealed the copy, or still be about to, so this attempt cannot continue.
                if let Some(standby) = self.standby(id)
                    && migration.copy == Some(standby.attempt)
                {
                    self.invalidate_copy(id, *standby, stamp.attempt);
                }
            }
            // The other host's report of the same failure must not end a request that continues.
            (AttemptPhase::Aborting, MigrationReport::Failed(_)) if migration.next_runner.is_some() => {}
            (_, MigrationReport::Failed(failure)) if is_source || is_target => {
                self.fail_move(id, failure.clone(), stamp);
            }
            _ => {}
        }
        Reply::Done
    }

    /// Moves the placement, and any volumes, to the migration's target, which then has to activate the guest.
    fn hand_over(&mut self, id: &InstanceId, migration: Migration, succession: Succession, stamp: EntryStamp) {
        let Migration { from, to, generation, epoch, copy, .. } = migration;

        let placement = self.instances.get_mut(id).and_then(|instance| instance.placement.as_mut());
        let placement = placement.expect("a migrating instance is placed");
        placement.node = to;
        placement.epoch = epoch;
        placement.unit.generation = generation;
        placement.placed_at = stamp.at;
        placement.is_provisional = false;

        if let Some(next_runner) = migration.next_runner.clone() {
            self.replace_runner(id, next_runner);
        }
        self.update_scheduling(id, |record| *record = record.after_placement(to));
        if copy.is_some() {
            self.promote(id, generation, stamp.attempt, succession);
        }

        let current = Migration {
            phase: AttemptPhase::Activating,
            phase_since: stamp.at,
            reserved: Resources::default(),
            ..migration
        };
        self.update_migrations(id, |record| {
            *record = InstanceMigrations { current: Some(current), ..InstanceMigrations::default() }
        });
        self.record_migration_event(id, MigrationEvent::HandedOver { from: self.nodes[&from].name.clone() });

        self.restart_reboot_timeout(from, stamp.at);
        self.compare_runners(&id.vm);
    }

    /// Like [`Self::abort_migration`], and also ends the move of volumes that a user's request has started.
    ///
    /// If a new hypervisor may be the cause, only the attempt ends, and the next one keeps the old hypervisor.
    pub(in crate::state) fn fail_move(&mut self, id: &InstanceId, failure: MigrationFailure, stamp: EntryStamp) {
        let request = self.migration_request(id);
        let requested = request.map(|request| request.to);
        let is_retried = matches!(failure, MigrationFailure::Error(_) | MigrationFailure::TimedOut)
            && self.migration(id).is_some_and(|one| {
                one.next_runner.is_some() && matches!(one.phase, AttemptPhase::Preparing | AttemptPhase::Copying)
            });
        self.abort_migration(id, failure, stamp.at);
        if is_retried {
            self.update_migrations(id, |record| {
                *record =
                    InstanceMigrations { request, current: record.current.take(), last: None, keeps_runner: true };
            });
        } else if let Some(standby) = self.standby(id).filter(|standby| Some(standby.node) == requested) {
            self.release_standby(id, *standby, standby.mode, stamp.attempt);
        }
    }

    /// Like [`Self::fail_move`], for an instance that stops. The copy stays until the leader releases it, because the
    /// volumes may have been lost with their host.
    pub(in crate::state) fn abort_migration_for_stop(&mut self, id: &InstanceId, at: Timestamp) {
        if let Some(request) = self.migration_request(id) {
            self.end_move(id, request.to);
        }
        self.abort_migration(id, MigrationFailure::Stopped, at);
    }

    /// Ends an instance's request, and its migration unless that is decided already.
    pub(in crate::state) fn abort_migration(&mut self, id: &InstanceId, failure: MigrationFailure, at: Timestamp) {
        let is_undecided = self.migration(id).is_some_and(|migration| migration.phase.is_undecided());
        if !is_undecided && self.migration_request(id).is_none() {
            return;
        }
        self.record_migration_event(id, MigrationEvent::Failed(failure.clone()));
        self.update_migrations(id, |record| {
            let before = if let Some(MigrationOutcome::Failed { count, .. }) = record.last { count } else { 0 };
            let count =
                before.saturating_add(u8::from(record.request.is_none() && failure != MigrationFailure::Cancelled));
            // The source sends nothing in earlier phases.
            let sending = record.current.take().filter(|migration| migration.phase == AttemptPhase::Copying);
            let current = sending.map(|migration| Migration {
                phase: AttemptPhase::Aborting,
                phase_since: at,
                reserved: Resources::default(),
                ..migration
            });
            *record = InstanceMigrations {
                request: None,
                current,
                last: Some(MigrationOutcome::Failed { failure, count, at }),
                ..*record
            };
        });
    }

    /// Forgets the migrations of an instance whose guest is known not to run any more.
    pub(in crate::state) fn forget_migrations(&mut self, id: &InstanceId) {
        self.abort_migration_for_stop(id, Timestamp::default());
        self.update_migrations(id, |record| *record = InstanceMigrations::default());
    }

    /// Lets the next drain of `node` try to migrate its instances again.
    pub(in crate::state) fn reset_migration_failures(&mut self, node: NodeId) {
        let has_failed = |id: &&InstanceId| matches!(self.last_migration(id), Some(MigrationOutcome::Failed { .. }));
        for id in self.placed_on(node).filter(has_failed).cloned().collect::<Vec<_>>() {
            self.update_migrations(&id, |record| record.last = None);
        }
    }

    /// Forgets all migrations, because a recovered or restored state may lack the entries that decided them. A guest on
    /// hold is then killed.
    pub(in crate::state) fn forget_all_migrations(&mut self) {
        for instance in self.instances.values_mut().filter(|instance| instance.migrations().is_some()) {
            instance.update_extras(|extras| extras.migrations = None);
        }
    }
}

#[cfg(test)]
mod tests;
