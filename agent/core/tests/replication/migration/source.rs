//! The source's relay: sends the guest, puts it on hold, and resumes it after a failure.

use blixard_model::migration::{MigrationFailure, MigrationReport};
use blixard_model::types::{Attempt, NodeId, StorePath};

use super::{Hold, Message, Mutation, Position, Stream, TIMEOUT_STEPS, error};
use crate::guest::RunState;
use crate::operator::vm;
use crate::world::World;

impl World {
    /// Returns whether the launcher refuses to boot the guest.
    pub fn refuses_start(&self, host: usize) -> bool {
        self.hosts[host].run.hold.is_some() && self.migrations.mutation != Mutation::LauncherIgnoresHold
    }

    /// Returns whether the relay is reading its hypervisor's stream.
    pub fn is_sending(&self, host: usize) -> bool {
        self.hosts[host].relay.migrator.as_ref().is_some_and(|migrator| migrator.position == Position::Streaming)
    }

    /// Returns the runner that the guest booted from.
    pub(super) fn check(&self, host: usize) -> Result<StorePath, MigrationFailure> {
        let guest = self.hosts[host].guest().ok_or_else(|| error("the guest is not running"))?;
        let is_wrong = self.migrations.mutation == Mutation::ReportsOtherRunner;
        Ok(if is_wrong { vm("other").runners[0].clone() } else { guest.booted.clone() })
    }

    pub(super) fn send(
        &mut self,
        host: usize,
        position: Position,
        attempt: Attempt,
        to: NodeId,
    ) -> Result<(), MigrationFailure> {
        let mutation = self.migrations.mutation;
        let is_held = self.hosts[host].run.hold.is_some();
        let result = match position {
            Position::Start if is_held && mutation == Mutation::RelayIgnoresHold => {
                Err(error("the relay has restarted"))
            }
            // An earlier process may have confirmed the pause.
            Position::Start if is_held => {
                self.advance(host, Position::AwaitingDecision);
                Ok(())
            }
            Position::AwaitingDecision => self.await_decision(host),
            _ => self.transfer(host, position, attempt, to),
        };
        if result.is_err() && (position != Position::AwaitingDecision || mutation == Mutation::ResumesOnHold) {
            self.resume(host);
        }
        result
    }

    fn transfer(
        &mut self,
        host: usize,
        position: Position,
        attempt: Attempt,
        to: NodeId,
    ) -> Result<(), MigrationFailure> {
        match position {
            Position::Start => self.open_stream(host, attempt, to)?,
            Position::Connecting => {
                self.check_stream(host)?;
                if self.is_connected(host) && self.stream(host).is_accepted {
                    self.advance(host, Position::Streaming);
                }
            }
            Position::Streaming => self.pass_stream(host)?,
            Position::Holding => {
                let has_quorum = self.hosts[host].reaches_cluster() && self.round >= self.stalled_until;
                // The last confirmation of the quorum may still be recent.
                if !has_quorum && self.fails(40) {
                    return Err(MigrationFailure::NoQuorum);
                }
                let is_skipped = self.migrations.mutation == Mutation::SkipsHold;
                self.set_hold(host, (!is_skipped).then_some(Hold::Sent(attempt)));
                self.advance(host, Position::Confirming);
            }
            _ => {
                if self.migrations.mutation != Mutation::ConfirmsWithoutCheck {
                    self.check_process(host)?;
                    let sent = self.hosts[host].guest().filter(|guest| guest.state == RunState::Sent);
                    sent.ok_or_else(|| error("the hypervisor has not completed the migration"))?;
                }
                self.stream(host).messages.push_back(Message::End);
                self.advance(host, Position::AwaitingDecision);
            }
        }
        Ok(())
    }

    fn open_stream(&mut self, host: usize, attempt: Attempt, to: NodeId) -> Result<(), MigrationFailure> {
        let booted = self.hosts[host].guest().ok_or_else(|| error("the guest is not running"))?.booted.clone();
        let number = self.next_serial();
        let own = &self.hosts[host];
        let from = own.id;
        let process = own.process.as_ref().map(|process| process.id);
        self.hosts[host].run.was_sending = true;
        let stream = Stream { from, to, attempt, booted, is_accepted: false, messages: [].into() };
        self.migrations.streams.insert(number, stream);
        let migrator = self.migrator(host);
        migrator.stream = Some(number);
        migrator.process = process;
        self.advance(host, Position::Connecting);
        Ok(())
    }

    /// Copies memory, pauses the guest at some point, and sends the rest once its writes have completed.
    fn pass_stream(&mut self, host: usize) -> Result<(), MigrationFailure> {
        self.check_process(host)?;
        self.check_stream(host)?;
        if !self.is_connected(host) {
            return Ok(());
        }
        let converges = self.random.percent(50);
        let fails_at_end = self.fails(8);
        let guest = self.hosts[host].guest_mut().expect("the hypervisor is the same");
        match guest.state {
            RunState::Running if converges => guest.state = RunState::Draining,
            RunState::Running if fails_at_end => return Err(MigrationFailure::NotConverged(30)),
            RunState::Draining if guest.writes.is_empty() => {
                // A hypervisor can send everything, and still resume the guest.
                guest.state = if fails_at_end { RunState::Running } else { RunState::Sent };
                let message = Message::Guest(guest.clone());
                self.stream(host).messages.push_back(message);
                self.advance(host, Position::Holding);
            }
            _ => {}
        }
        Ok(())
    }

    fn await_decision(&mut self, host: usize) -> Result<(), MigrationFailure> {
        match self.migrator(host) {
            migrator if migrator.steps > TIMEOUT_STEPS => Err(MigrationFailure::TimedOut),
            migrator if migrator.stream.is_some() => self.check_stream(host),
            _ => Ok(()),
        }
    }

    pub(super) fn release(&mut self, host: usize) {
        match self.migrations.mutation {
            Mutation::ReleasesWithoutResuming => self.set_hold(host, None),
            Mutation::KeepsHoldAfterAbort => self.resume_guest(host),
            _ => self.resume(host),
        }
        self.finish(host, MigrationReport::Released);
    }

    /// Resumes a guest that an earlier process has sent, but not put on hold.
    pub(super) fn resume_unconfirmed(&mut self, host: usize) {
        if self.hosts[host].run.was_sending && self.hosts[host].run.hold.is_none() {
            self.resume(host);
        }
    }

    /// Resumes a guest that the migration has paused, and removes the hold.
    pub(super) fn resume(&mut self, host: usize) {
        if self.hosts[host].guest().is_some_and(|guest| guest.state != RunState::Arrived) {
            self.resume_guest(host);
        }
        self.set_hold(host, None);
    }
}
