//! The relay of a primary, around the real `Guard`.

use blixard_core::replication::{CopyReport, CopyState, Denial, Guard, Order, PrimaryOrder};
use blixard_core::types::Attempt;

use super::disk::BLOCKS;
use super::guest::Process;
use super::host::Part;
use super::mutations::Mutation;
use super::network::{Request, Response};
use super::world::{World, index_of};

/// The number of steps without a response after which the primary gives up on the standby.
const TIMEOUT_STEPS: u32 = 15;

#[derive(Clone, Debug)]
pub struct Primary {
    pub guard: Guard,
    pub link: Option<Link>,
    attempt: Attempt,
    /// The outcome of the attempt's last pass, if the guard does not report it.
    outcome: Option<CopyReport>,
    silent_steps: u32,
}

/// The primary's end of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Link {
    pub connection: u32,
    /// The process that could change the volumes when the connection began.
    process: Option<u32>,
    /// Reveals a process that has started and exited since.
    stamp: u32,
    phase: Phase,
}

impl Primary {
    /// Returns the connection that carries the guest's writes.
    pub fn open_connection(&self, mutation: Mutation) -> Option<u32> {
        let is_open = |link: &Link| link.phase != Phase::Connecting || mutation == Mutation::WritesBeforeAdmission;
        self.link.filter(is_open).map(|link| link.connection)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Connecting,
    /// The next block of the resync.
    Copying(usize),
    Completing,
    Mirroring,
}

impl World {
    fn primary(&mut self, host: usize) -> &mut Primary {
        self.hosts[host].relay.primary.as_mut().expect("the relay has a primary's order")
    }

    /// Changes the guard, and stores it.
    fn change_guard(&mut self, host: usize, change: impl FnOnce(&mut Guard)) {
        let guard = &mut self.primary(host).guard;
        change(guard);
        let guard = *guard;
        if self.hosts[host].run.guard.replace(guard) != Some(guard) {
            self.note(|| format!("node{}: {guard:?}", host + 1));
        }
    }

    /// Reads the orders, and returns the one for a primary.
    pub fn read_primary_order(&mut self, host: usize) -> Option<PrimaryOrder> {
        let own = &mut self.hosts[host];
        let Some(Order::Primary(order)) = own.run.order.clone() else {
            // Without a standby, the mirror is detached.
            own.process.iter_mut().filter_map(Process::guest).for_each(|guest| guest.is_mirrored = false);
            own.run.guard.iter_mut().for_each(|guard| guard.observe(None));
            own.relay.primary = None;
            return None;
        };
        let attempt = order.attempt;
        if own.relay.primary.as_ref().is_none_or(|primary| primary.attempt != attempt) {
            let guard = own.relay.primary.take().map_or_else(
                || Guard::recover(self.mutation.change_stored_guard(own.run.guard), Some(attempt)),
                |primary| primary.guard,
            );
            own.relay.primary = Some(Primary { guard, link: None, attempt, outcome: None, silent_steps: 0 });
            self.change_guard(host, |guard| guard.observe(Some(attempt)));
        }
        Some(order)
    }

    /// Serves a launcher or a restore job. Returns whether it may continue.
    pub fn request_divergence(&mut self, host: usize) -> bool {
        self.read_primary_order(host);
        if !self.primary(host).guard.may_diverge() {
            self.give_up(host);
        }
        let guard = self.primary(host).guard;
        self.mutation.may_diverge(guard)
    }

    pub fn give_up(&mut self, host: usize) {
        self.change_guard(host, Guard::invalidate);
        let primary = self.primary(host);
        (primary.link, primary.silent_steps) = (None, 0);
    }

    /// Takes one step, and returns the report to publish.
    pub fn run_primary(&mut self, host: usize, order: &PrimaryOrder) -> Option<(Attempt, CopyReport)> {
        let (process, guard) = (self.hosts[host].process.as_ref().map(|process| process.id), self.primary(host).guard);
        let link = self.primary(host).link;
        match link {
            Some(link) if matches!(guard, Guard::Prepared(_)) => {
                if (link.process, link.stamp) == (process, self.hosts[host].stamp)
                    || self.mutation == Mutation::SkipsProcessCheck
                {
                    self.change_guard(host, Guard::hold);
                } else {
                    self.give_up(host);
                }
            }
            // The relay does not notice a start or an exit at once.
            Some(link) if link.process != process && !self.fails(70) => self.primary(host).link = None,
            Some(link) => self.use_link(host, order, link),
            None => self.connect(host, order),
        }
        let primary = self.hosts[host].relay.primary.as_ref()?;
        let outcome = primary.outcome.clone().filter(|outcome| match outcome {
            CopyReport::Precopied => order.copy == CopyState::OutOfSync,
            _ => order.may_fail,
        });
        let is_faulty = self.hosts[index_of(order.standby)].has_failed_disk();
        let fault = (order.copy.is_behind() && order.is_faulty != is_faulty).then_some(CopyReport::Faulty(is_faulty));
        primary.guard.report(order.copy).or(outcome.or(fault).map(|outcome| (order.attempt, outcome)))
    }

    fn connect(&mut self, host: usize, order: &PrimaryOrder) {
        let (can_mirror, guard) = (self.can_mirror(), self.primary(host).guard);
        let is_precopied = self.primary(host).outcome == Some(CopyReport::Precopied);
        let is_behind = order.copy.is_behind();
        let own = &mut self.hosts[host];
        let (process, resumes) = (own.process.as_ref().map(|process| process.id), matches!(guard, Guard::Held(_)));
        match own.process.as_mut().map(Process::guest) {
            // A launcher or a restore job is about to change the volumes.
            Some(None) => return,
            Some(Some(guest)) if can_mirror && !guest.is_mirrored => return guest.is_mirrored = true,
            Some(Some(_)) if can_mirror => {}
            Some(Some(_)) if is_precopied || order.copy == CopyState::Precopied => return,
            // The standby may be sealing its copy.
            None if resumes => return,
            Some(Some(_)) | None => {}
        }
        let has_volumes =
            own.directory.is_some_and(|directory| directory.since == order.since && (resumes || !directory.is_missing));
        if !(has_volumes && order.address.is_some() && (resumes || (guard.may_diverge() && is_behind))) {
            return;
        }
        if !resumes {
            self.fork_if_shortened(host);
        }
        let own = &self.hosts[host];
        let stamp = own.stamp;
        let fork = own.directory.expect("the host has the volumes").fork;
        let connection =
            self.network.connect(own.id, order.standby, Request::Hello { attempt: order.attempt, resumes, fork });
        self.primary(host).link = Some(Link { connection, process, stamp, phase: Phase::Connecting });
        self.send_waiting_writes(host);
    }

    fn send_waiting_writes(&mut self, host: usize) {
        let mutation = self.mutation;
        let Some(connection) = self.primary(host).open_connection(mutation) else { return };
        let guest = self.hosts[host].process.iter_mut().filter_map(Process::guest).filter(|guest| guest.is_mirrored);
        for write in guest.flat_map(|guest| &guest.writes) {
            self.network.send(connection, Request::Write(write.block, write.number));
        }
    }

    fn use_link(&mut self, host: usize, order: &PrimaryOrder, link: Link) {
        let standby = &self.hosts[index_of(order.standby)];
        let is_reachable = self.hosts[host].has(Part::StorageNetwork) && standby.has(Part::StorageNetwork);
        let is_held = standby.relay.session.is_some_and(|session| session.connection == link.connection);
        let connection = self.network.connections.get_mut(&link.connection).expect("the primary holds the connection");
        let responses = if is_reachable { std::mem::take(&mut connection.responses) } else { [].into() };
        let is_closed = is_reachable && connection.is_accepted && !is_held && responses.is_empty();
        let is_waiting = !connection.requests.is_empty() || !connection.responses.is_empty();
        self.primary(host).silent_steps += u32::from(is_waiting || is_closed);
        if is_closed || self.fails(2) {
            self.primary(host).link = None;
        } else if self.primary(host).silent_steps > TIMEOUT_STEPS {
            self.give_up(host);
        } else if let Phase::Copying(block) = link.phase {
            self.copy_block(host, link, block);
        }
        for response in responses {
            if self.hosts[host].relay.primary.as_ref().is_some_and(|primary| primary.link.is_some()) {
                self.receive(host, order, response);
            }
        }
    }

    fn set_phase(&mut self, host: usize, phase: Phase) {
        self.primary(host).link.as_mut().expect("the connection is open").phase = phase;
    }

    fn copy_block(&mut self, host: usize, link: Link, block: usize) {
        let Some(directory) = self.hosts[host].directory else { return self.give_up(host) };
        if block < BLOCKS {
            self.network.send(link.connection, Request::Block(block, directory.image.cache[block]));
            self.set_phase(host, Phase::Copying(block + 1));
        } else if directory.is_shortened {
            // The copy is a mixture, which must not replace the last complete one.
            self.primary(host).link = None;
        } else if link.process.is_some() && !self.can_mirror() {
            let primary = self.primary(host);
            (primary.link, primary.outcome) = (None, Some(CopyReport::Precopied));
        } else {
            self.network.send(link.connection, Request::Complete);
            self.set_phase(host, Phase::Completing);
        }
    }

    fn receive(&mut self, host: usize, order: &PrimaryOrder, response: Response) {
        let is_free = self.primary(host).guard.may_diverge();
        if !matches!(response, Response::Denied(_)) {
            self.primary(host).silent_steps = 0;
        }
        match response {
            Response::Admitted => {
                self.set_phase(host, if is_free { Phase::Copying(0) } else { Phase::Mirroring });
                self.send_waiting_writes(host);
            }
            Response::Denied(Denial::Unexpected) => self.primary(host).link = None,
            Response::Denied(_) => self.give_up(host),
            Response::DiskError => {
                self.primary(host).outcome = order.may_fail.then(|| CopyReport::Failed("the disk is full".to_owned()));
                self.give_up(host);
            }
            Response::Written(number) => {
                let guest = self.hosts[host].process.iter_mut().filter_map(Process::guest);
                guest
                    .flat_map(|guest| &mut guest.writes)
                    .for_each(|write| write.is_confirmed |= write.number == number);
            }
            Response::Completed => {
                self.set_phase(host, Phase::Mirroring);
                self.change_guard(host, |guard| guard.prepare(order.attempt));
                if self.fails(10) {
                    self.fail(host, Part::Relay, 1);
                }
            }
        }
    }
}
