//! Live migrations in the simulation: one hypervisor executes the guest, and a failed migration does not restart it.
//!
//! The guest has a replicated volume, a volume that moves with it, or none. The two roles of the relay follow
//! `blixard_relay::migration` step by step, so that a fault can occur between any two of their effects.

use std::collections::{BTreeMap, VecDeque};
use std::mem::discriminant;

use blixard_core::reconcile::migration_orders;
use blixard_core::state::State;
use blixard_model::migration::{MigrationFailure, MigrationOrder, MigrationReport, MigrationStep};
use blixard_model::types::{Attempt, NodeId, StorePath};
use blixard_model::unit::IncomingGuest;

use super::guest::{RunState, WritingGuest};
use super::host::Part;
use super::world::{DB, World, index_of};

mod history;
mod invariants;
mod mutations;
mod seeds;
mod source;
mod target;

use invariants::Checker;
use mutations::Mutation;

/// The number of steps after which a relay gives up on its peer.
const TIMEOUT_STEPS: u32 = 25;

/// The part of the world that concerns only migrations.
#[derive(Default)]
pub struct Migrations {
    /// Whether the hosts report that the runner can migrate. Otherwise every move is a restart.
    pub is_enabled: bool,
    pub mutation: Mutation,
    checker: Checker,
    /// The connections by number. One is open at an end while the relay there holds its number.
    streams: BTreeMap<u32, Stream>,
}

#[derive(Clone, Debug)]
pub enum Hold {
    Sent(Attempt),
    Incoming(IncomingGuest),
}

impl Hold {
    pub fn attempt(&self) -> Attempt {
        match self {
            Self::Sent(attempt) | Self::Incoming(IncomingGuest { attempt, .. }) => *attempt,
        }
    }
}

struct Stream {
    from: NodeId,
    to: NodeId,
    attempt: Attempt,
    booted: StorePath,
    /// Whether the target has accepted the connection.
    is_accepted: bool,
    messages: VecDeque<Message>,
}

enum Message {
    /// The last part of the hypervisor's stream.
    Guest(WritingGuest),
    /// The source's confirmation that the guest is on hold.
    End,
}

/// The relay's thread for one step of a migration.
#[derive(Clone, Debug)]
pub struct Migrator {
    order: MigrationOrder,
    position: Position,
    /// The hypervisor's process.
    process: Option<u32>,
    stream: Option<u32>,
    /// The number of steps at this position.
    steps: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Position {
    Start,
    Connecting,
    Streaming,
    Holding,
    Confirming,
    AwaitingDecision,
    AwaitingSource,
    Loading,
    Sealing,
    Installing,
    Reporting,
    Done,
}

fn error(message: &str) -> MigrationFailure {
    MigrationFailure::Error(message.to_owned())
}

impl World {
    pub fn write_migration_order(&mut self, host: usize, view: &State) {
        let node = self.hosts[host].id;
        let order = self.migrations.mutation.change_order(node, view, migration_orders(node, view).remove(&DB));
        if order != self.hosts[host].run.migration {
            self.note(|| format!("node{node} has the order {order:?}"));
        }
        self.hosts[host].run.migration = order;
    }

    pub fn run_migrator(&mut self, host: usize) {
        self.follow_order(host);
        let Some(migrator) = self.hosts[host].relay.migrator.as_mut().filter(|one| one.position != Position::Done)
        else {
            return;
        };
        migrator.steps += 1;
        let order = migrator.order.clone();
        let position = migrator.position;
        let result = match order.step {
            MigrationStep::Check => self.check(host).map(|booted| self.finish(host, MigrationReport::Checked(booted))),
            MigrationStep::Send { to, .. } => self.send(host, position, order.attempt, to),
            MigrationStep::Release => {
                self.release(host);
                Ok(())
            }
            MigrationStep::Receive { from, .. } => self.receive_guest(host, position, &order, from),
            MigrationStep::Activate { is_installed } => {
                self.activate(host, position, order.attempt, is_installed);
                Ok(())
            }
        };
        if let Err(failure) = result {
            self.migrator(host).stream = None;
            self.finish(host, MigrationReport::Failed(failure));
        }
    }

    /// Ends the current step if the order is for another.
    fn follow_order(&mut self, host: usize) {
        let order = self.hosts[host].run.migration.clone();
        let migrator = self.hosts[host].relay.migrator.as_mut();
        let kind = |order: &MigrationOrder| (order.attempt, discriminant(&order.step));
        match (migrator, &order) {
            (Some(migrator), Some(order)) if kind(&migrator.order) == kind(order) => {
                return migrator.order = order.clone();
            }
            // The relay does not look at its order during these steps.
            (Some(Migrator { position: Position::Holding | Position::Confirming | Position::Sealing, .. }), _) => {
                return;
            }
            (Some(Migrator { position: Position::Connecting | Position::Streaming, .. }), _) => self.resume(host),
            (None, _) => self.resume_unconfirmed(host),
            _ => {}
        }
        let own = &mut self.hosts[host];
        own.run.was_sending = false;
        if order.is_none() {
            own.run.migration_report = None;
        }
        own.relay.migrator =
            order.map(|order| Migrator { order, position: Position::Start, process: None, stream: None, steps: 0 });
    }

    fn migrator(&mut self, host: usize) -> &mut Migrator {
        self.hosts[host].relay.migrator.as_mut().expect("the relay has a migration's order")
    }

    fn advance(&mut self, host: usize, position: Position) {
        self.note(|| format!("node{} is at {position:?}", host + 1));
        let migrator = self.migrator(host);
        migrator.position = position;
        migrator.steps = 0;
    }

    fn publish(&mut self, host: usize, report: MigrationReport) {
        self.note(|| format!("node{} reports {report:?}", host + 1));
        self.hosts[host].run.migration_report = Some((self.migrator(host).order.attempt, report));
    }

    fn finish(&mut self, host: usize, report: MigrationReport) {
        self.publish(host, report);
        self.migrator(host).position = Position::Done;
    }

    fn set_hold(&mut self, host: usize, hold: Option<Hold>) {
        self.hosts[host].run.hold = hold;
        self.hosts[host].is_dirty = true;
    }

    fn stream(&mut self, host: usize) -> &mut Stream {
        let number = self.migrator(host).stream.expect("the relay is connected");
        self.migrations.streams.get_mut(&number).expect("streams are never removed")
    }

    /// Returns whether the two ends of the relay's stream can reach each other.
    fn is_connected(&mut self, host: usize) -> bool {
        let Stream { from, to, .. } = *self.stream(host);
        [from, to].iter().all(|node| self.hosts[index_of(*node)].has(Part::StorageNetwork))
    }

    /// Fails if the relay has waited for too long, or can see that its peer has closed the stream.
    fn check_stream(&mut self, host: usize) -> Result<(), MigrationFailure> {
        let Migrator { stream, steps, .. } = self.migrator(host).clone();
        let is_connected = self.is_connected(host);
        let ends =
            self.hosts.iter().filter(|host| host.relay.migrator.as_ref().is_some_and(|one| one.stream == stream));
        let is_closed = ends.count() < 2 && is_connected && self.stream(host).is_accepted;
        if is_closed || steps > TIMEOUT_STEPS { Err(error("the connection was lost")) } else { Ok(()) }
    }

    /// Fails if the hypervisor with which the step began has exited.
    fn check_process(&mut self, host: usize) -> Result<(), MigrationFailure> {
        let is_same = self.hosts[host].process.as_ref().map(|process| process.id) == self.migrator(host).process;
        if is_same { Ok(()) } else { Err(error("the hypervisor has exited")) }
    }

    pub fn resume_guest(&mut self, host: usize) {
        if let Some(guest) = self.hosts[host].guest_mut().filter(|guest| guest.state != RunState::Running) {
            guest.state = RunState::Running;
            self.note(|| format!("node{} resumes the guest", host + 1));
            // A suspended hypervisor reads the request when it resumes.
            if !self.hosts[host].is_suspended() {
                self.execute(host);
            }
        }
    }

    pub fn end_suspension(&mut self, host: usize) {
        self.hosts[host].is_dirty = true;
        if self.migrations.mutation == Mutation::ResumesAfterSuspension {
            self.resume_guest(host);
        }
    }
}
