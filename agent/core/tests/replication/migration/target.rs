//! The target's launcher and relay: they receive the guest, request the handover, and resume the guest after it.

use blixard_model::migration::{MigrationFailure, MigrationOrder, MigrationReport};
use blixard_model::replication;
use blixard_model::types::{Attempt, NodeId};

use super::{Hold, Message, Mutation, Position, error};
use crate::disk::{BLOCKS, Expected};
use crate::guest::{RunState, Stage, WritingGuest};
use crate::world::World;

impl World {
    /// Starts the hypervisor that waits for the guest.
    pub fn launch_target(&mut self, host: usize) {
        let fails = self.fails(4);
        let own = &mut self.hosts[host];
        let Some(Hold::Incoming(incoming)) = &own.run.hold else {
            return self.set_stage(host, Stage::Launching { may_diverge: false });
        };
        if fails || (incoming.has_copy && own.copy.is_none()) {
            return self.exit(host);
        }
        own.process.as_mut().expect("the launcher is running").uses_copy = incoming.has_copy;
        own.is_dirty = true;
        if self.migrations.mutation == Mutation::BootsOnTarget {
            return self.boot_guest(host, Expected::exactly([0; BLOCKS]));
        }
        self.set_stage(host, Stage::Waiting { has_begun: false });
    }

    pub(super) fn receive_guest(
        &mut self,
        host: usize,
        position: Position,
        order: &MigrationOrder,
        from: NodeId,
    ) -> Result<(), MigrationFailure> {
        match position {
            Position::Start => self.await_hypervisor(host, order.attempt),
            Position::AwaitingSource => self.await_source(host, order.attempt, from),
            Position::Loading => self.load(host),
            _ => {
                order.copy.map_or(Ok(()), |attempt| self.seal_for_migration(host, attempt))?;
                self.check_process(host)?;
                // A released relay attaches no mirror before the handover.
                let is_mirrored = order.copy.is_some() && self.spec.volumes.is_replicated() && !self.fails(25);
                let is_attached = is_mirrored && self.migrations.mutation != Mutation::SwapsWithoutMirror;
                self.hosts[host].guest_mut().into_iter().for_each(|guest| guest.is_mirrored = is_attached);
                self.finish(
                    host,
                    if is_mirrored { MigrationReport::ReceivedMirrored } else { MigrationReport::Received },
                );
                if self.migrations.mutation == Mutation::ResumesBeforeHandover {
                    self.resume_guest(host);
                }
                Ok(())
            }
        }
    }

    fn await_hypervisor(&mut self, host: usize, attempt: Attempt) -> Result<(), MigrationFailure> {
        let own = &self.hosts[host];
        let is_own = matches!(&own.run.hold, Some(Hold::Incoming(incoming)) if incoming.attempt == attempt);
        if !is_own {
            return Ok(());
        }

        match own.process.as_ref().map(|process| (process.id, &process.stage)) {
            Some((id, Stage::Waiting { has_begun: false })) => {
                self.migrator(host).process = Some(id);
                self.publish(host, MigrationReport::Ready);
                self.advance(host, Position::AwaitingSource);
                Ok(())
            }
            Some((_, Stage::Waiting { .. } | Stage::Running(_))) => Err(error("the target's relay was restarted")),
            _ => Ok(()),
        }
    }

    fn await_source(&mut self, host: usize, attempt: Attempt, from: NodeId) -> Result<(), MigrationFailure> {
        let to = self.hosts[host].id;
        let mut waiting = self.migrations.streams.iter().filter(|(_, stream)| !stream.is_accepted);
        let found = waiting.rfind(|(_, stream)| (stream.from, stream.to, stream.attempt) == (from, to, attempt));
        let Some((&number, _)) = found else { return Ok(()) };
        self.migrator(host).stream = Some(number);
        if !self.is_connected(host) {
            self.migrator(host).stream = None;
            return Ok(());
        }
        self.stream(host).is_accepted = true;
        self.check_process(host)?;
        let booted = self.stream(host).booted.clone();
        if !matches!(&self.hosts[host].run.hold, Some(Hold::Incoming(incoming)) if incoming.booted == booted) {
            return Err(error("the guest has restarted"));
        }
        self.set_stage(host, Stage::Waiting { has_begun: true });
        self.advance(host, Position::Loading);
        Ok(())
    }

    fn load(&mut self, host: usize) -> Result<(), MigrationFailure> {
        self.check_process(host)?;
        // What has left the source may arrive although the source is gone.
        let is_delivered = if self.is_connected(host) { !self.fails(30) } else { self.fails(15) };
        match is_delivered.then(|| self.stream(host).messages.pop_front()).flatten() {
            Some(Message::Guest(guest)) => {
                self.set_stage(
                    host,
                    Stage::Running(WritingGuest { state: RunState::Arrived, is_mirrored: false, ..guest }),
                );
                self.hosts[host].lost_boot = None;
                if self.migrations.mutation == Mutation::SkipsConfirmation {
                    self.advance(host, Position::Sealing);
                }
            }
            Some(Message::End) => self.advance(host, Position::Sealing),
            None if self.stream(host).messages.is_empty() => self.check_stream(host)?,
            None => {}
        }
        Ok(())
    }

    fn seal_for_migration(&mut self, host: usize, attempt: Attempt) -> Result<(), MigrationFailure> {
        let own = &mut self.hosts[host];
        let mutation = self.migrations.mutation;
        let Some(replication::ReplicationOrder::Standby(order)) = &own.run.order else {
            return Err(MigrationFailure::CopyOutOfSync);
        };
        let Some(copy) = &mut own.copy else {
            return Err(MigrationFailure::CopyOutOfSync);
        };
        if !copy.record.may_seal(order, attempt) {
            return Err(MigrationFailure::CopyOutOfSync);
        }
        if mutation != Mutation::SealsWithoutSync {
            copy.image.sync();
        }
        if mutation != Mutation::SkipsSeal {
            copy.record.seal(attempt);
        }
        own.relay.handoff = Some((attempt, own.stamp));
        Ok(())
    }

    pub(super) fn activate(&mut self, host: usize, position: Position, attempt: Attempt, is_installed: bool) {
        let is_held = self.hosts[host].run.hold.as_ref().map(Hold::attempt) == Some(attempt);
        let report = MigrationReport::Activated { pause_ms: None };
        match position {
            Position::Start if self.migrations.mutation == Mutation::ReportsActivationFirst => {
                self.finish(host, report);
            }
            Position::Start => {
                if is_held {
                    self.resume_guest(host);
                }
                self.advance(host, Position::Installing);
            }
            Position::Installing if is_installed => {
                if is_held {
                    self.set_hold(host, None);
                }
                self.advance(host, Position::Reporting);
            }
            Position::Reporting => self.finish(host, report),
            _ => {}
        }
    }
}
