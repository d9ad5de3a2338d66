//! The relay of a primary, around the real `Guard`.

use blixard_model::replication::{CopyReport, CopyState, Denial, Guard, PrimaryOrder, ReplicationOrder};
use blixard_model::types::{Attempt, NodeId};

use super::disk::{BLOCKS, Proof};
use super::guest::{Process, RunState};
use super::host::Part;
use super::mutations::Mutation;
use super::network::{Hello, Request, Response};
use super::world::{World, index_of};

/// The number of steps without a response after which the primary gives up on the standby.
const TIMEOUT_STEPS: u32 = 15;

#[derive(Clone, Debug)]
pub struct Primary {
    pub guard: Guard,
    pub link: Option<Link>,
    pub standby: NodeId,
    attempt: Attempt,
    /// Whether the relay knows that the copy equals the volumes, apart from writes in flight.
    pub is_equal: bool,
    /// Whether the standby has refused a connection because it has sealed its copy.
    is_sealed: bool,
    /// The outcome of the attempt's last pass, if the guard does not report it.
    outcome: Option<CopyReport>,
    silent_steps: u32,
    /// The proof that the standby will have once it has closed its copy.
    expected: Proof,
    /// Whether the standby has confirmed writes since its last background sync.
    has_unsynced_writes: bool,
}

/// The primary's end of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Link {
    pub connection: u32,
    /// The process that could change the volumes when the connection began.
    process: Option<u32>,
    /// Reveals a process that has started and exited since.
    stamp: u32,
    /// The version of the volumes that the standby was told of.
    fork: u32,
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

/// One of a host's [`Primary`] values.
#[derive(Clone, Copy)]
struct Feed {
    host: usize,
    index: usize,
}

impl World {
    fn primary(&mut self, feed: Feed) -> &mut Primary {
        &mut self.hosts[feed.host].relay.primaries[feed.index]
    }

    fn feeds(&self, host: usize) -> impl Iterator<Item = Feed> + use<> {
        (0..self.hosts[host].relay.primaries.len()).map(move |index| Feed { host, index })
    }

    fn change_guard(&mut self, feed: Feed, change: impl FnOnce(&mut Guard)) {
        change(&mut self.primary(feed).guard);
        self.store_guards(feed.host);
    }

    fn store_guards(&mut self, host: usize) {
        let guards: Vec<_> = self.hosts[host].relay.primaries.iter().map(|primary| primary.guard).collect();
        if self.hosts[host].run.guards != guards {
            self.note(|| format!("node{}: {guards:?}", host + 1));
            self.hosts[host].run.guards = guards;
        }
    }

    /// Reads the orders, and returns the one for a primary.
    pub fn read_primary_order(&mut self, host: usize) -> Option<PrimaryOrder> {
        let own = &mut self.hosts[host];
        let process = own.process.as_ref().map(|process| process.id);
        if own.run.writer.take_if(|writer| Some(*writer) != process).is_some() {
            own.relay.primaries.iter_mut().for_each(|primary| primary.is_equal = false);
            own.relay.handoff = None;
        }
        let Some(ReplicationOrder::Primary(order)) = own.run.order.clone() else {
            self.end_primary_role(host);
            return None;
        };
        let mut before = std::mem::take(&mut own.relay.primaries);
        let is_new_role = before.is_empty();
        for order in order.with_successor() {
            let known = before.iter().position(|primary| primary.standby == order.standby).map(|at| before.remove(at));
            let primary = match known {
                Some(primary) if primary.attempt == order.attempt => primary,
                Some(Primary { guard, is_equal, .. }) => Primary { is_equal, ..self.new_primary(order, guard) },
                None if is_new_role => self.recover_primary(host, order),
                None => self.new_primary(order, Guard::Free),
            };
            self.hosts[host].relay.primaries.push(primary);
        }
        self.store_guards(host);
        Some(order)
    }

    fn new_primary(&self, order: &PrimaryOrder, mut guard: Guard) -> Primary {
        guard.observe(order);
        if self.mutation == Mutation::DropsGuaranteeWhenContinued && order.continues.is_some() {
            guard = Guard::Free;
        }
        let PrimaryOrder { standby, attempt, .. } = *order;
        Primary {
            guard,
            link: None,
            standby,
            attempt,
            is_equal: false,
            is_sealed: false,
            outcome: None,
            silent_steps: 0,
            expected: Proof::default(),
            has_unsynced_writes: false,
        }
    }

    fn recover_primary(&mut self, host: usize, order: &PrimaryOrder) -> Primary {
        let own = &mut self.hosts[host];
        let is_equal =
            own.relay.handoff.take().is_some_and(|handoff| Some(handoff) == order.continues.zip(Some(own.stamp)));
        let stored = own.run.guards.iter().copied().map(Some).chain(own.run.guards.is_empty().then_some(None));
        let mut recovered = stored.map(|stored| Guard::recover(self.mutation.change_stored_guard(stored), order));
        let guard = recovered.find(|guard| !guard.may_diverge()).unwrap_or(Guard::Free);

        let stored = own.run.proofs.iter().find(|(standby, _)| *standby == order.standby).map(|(_, proof)| *proof);
        let has_unsynced_writes = stored.is_some() && self.mutation != Mutation::ForgetsUnsyncedWrites;
        Primary {
            is_equal,
            expected: stored.unwrap_or_default(),
            has_unsynced_writes,
            ..self.new_primary(order, guard)
        }
    }

    fn end_primary_role(&mut self, host: usize) {
        let own = &mut self.hosts[host];
        own.run.proofs.clear();
        if let Some(primary) = std::mem::take(&mut own.relay.primaries).first() {
            let is_equal = primary.is_equal || self.mutation == Mutation::VouchesAfterCrash;
            let has_left = own.guest().is_none_or(|guest| guest.state == RunState::Sent);
            let vouches = is_equal && has_left && matches!(primary.guard, Guard::Held(_));
            own.relay.handoff = vouches.then_some((primary.attempt, own.stamp));
        }
        if !own.uses_copy() && !matches!(own.run.order, Some(ReplicationOrder::Install { .. })) {
            // Without a standby, the mirror is detached.
            own.process.iter_mut().filter_map(Process::guest).for_each(|guest| guest.is_mirrored = false);
            own.run.guards.fill(Guard::Free);
        }
    }

    /// Serves a launcher or a restore job. Returns whether it may continue.
    pub fn request_divergence(&mut self, host: usize) -> bool {
        self.read_primary_order(host);
        self.end_guarantees(host, |_| true);
        self.hosts[host].relay.primaries.iter().all(|primary| self.mutation.may_diverge(primary.guard))
    }

    /// Requests the end of the guarantees for which `is_due`.
    pub fn end_guarantees(&mut self, host: usize, is_due: impl Fn(&Primary) -> bool) {
        for feed in self.feeds(host) {
            if !self.primary(feed).guard.may_diverge() && is_due(self.primary(feed)) {
                self.give_up(feed);
            }
        }
    }

    fn give_up(&mut self, feed: Feed) {
        self.change_guard(feed, Guard::invalidate);
        let primary = self.primary(feed);
        primary.link = None;
        primary.silent_steps = 0;
    }

    /// Takes one step for each standby, and returns the report to publish.
    pub fn run_primary(&mut self, host: usize, order: &PrimaryOrder) -> Option<(Attempt, CopyReport)> {
        let mut report = None;
        for (feed, order) in self.feeds(host).zip(order.with_successor()) {
            if self.is_alive(feed) {
                report = report.or(self.run_feed(feed, order));
            }
        }

        let own = &mut self.hosts[host];
        if self.checker.has_rollbacks && !own.relay.primaries.is_empty() {
            own.run.proofs = own.relay.primaries.iter().map(|primary| (primary.standby, primary.expected)).collect();
        }
        report
    }

    /// Returns false once a fault has killed the relay.
    fn is_alive(&self, feed: Feed) -> bool {
        feed.index < self.hosts[feed.host].relay.primaries.len()
    }

    fn run_feed(&mut self, feed: Feed, order: &PrimaryOrder) -> Option<(Attempt, CopyReport)> {
        let host = feed.host;
        let process = self.hosts[host].process.as_ref().map(|process| process.id);
        let guard = self.primary(feed).guard;
        let link = self.primary(feed).link;
        match link {
            Some(link) if matches!(guard, Guard::Prepared(_)) => {
                if (link.process, link.stamp) == (process, self.hosts[host].stamp)
                    || self.mutation == Mutation::SkipsProcessCheck
                {
                    self.change_guard(feed, Guard::hold);
                    self.primary(feed).is_equal = true;
                } else {
                    self.give_up(feed);
                }
            }
            // The relay does not notice a start or an exit at once.
            Some(link) if link.process != process && !self.fails(70) => self.primary(feed).link = None,
            Some(link) => self.use_link(feed, order, link),
            None => self.connect(feed, order),
        }
        let primary = self.hosts[host].relay.primaries.get(feed.index)?;
        let outcome = primary.outcome.clone().filter(|outcome| match outcome {
            CopyReport::Precopied => order.copy == CopyState::OutOfSync,
            _ => order.may_fail,
        });
        let reopens = primary.is_sealed && order.is_placed && matches!(primary.guard, Guard::Held(_));
        let is_faulty = self.hosts[index_of(order.standby)].has_failed_disk();
        let fault = (order.copy.is_behind() && order.is_faulty != is_faulty).then_some(CopyReport::Faulty(is_faulty));
        let own = reopens.then_some(CopyReport::Reopen).or(outcome).or(fault);
        primary.guard.report(order.copy).or(own.map(|report| (order.attempt, report)))
    }

    fn connect(&mut self, feed: Feed, order: &PrimaryOrder) {
        let host = feed.host;
        let can_mirror = self.can_mirror();
        let guard = self.primary(feed).guard;
        let is_precopied = self.primary(feed).outcome == Some(CopyReport::Precopied);
        let is_behind = order.copy.is_behind();
        let own = &mut self.hosts[host];
        let process = own.process.as_ref().map(|process| process.id);
        let resumes = matches!(guard, Guard::Held(_));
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
            if own.directory.is_some_and(|directory| directory.is_shortened) {
                self.end_guarantees(host, |_| true);
            }
            self.fork_if_shortened(host);
        }
        let own = &self.hosts[host];
        let stamp = own.stamp;
        let fork = own.directory.expect("the host has the volumes").fork;
        let connection = self.network.connect(own.id, order.standby, Hello { attempt: order.attempt, resumes, fork });
        self.primary(feed).link = Some(Link { connection, process, stamp, fork, phase: Phase::Connecting });
        self.send_waiting_writes(feed);
    }

    fn send_waiting_writes(&mut self, feed: Feed) {
        let mutation = self.mutation;
        let Some(connection) = self.primary(feed).open_connection(mutation) else { return };
        let guest = self.hosts[feed.host].guest().filter(|guest| guest.is_mirrored);
        for write in guest.into_iter().flat_map(|guest| &guest.writes) {
            self.network.send(connection, Request::Write(write.block, write.number));
        }
    }

    fn use_link(&mut self, feed: Feed, order: &PrimaryOrder, link: Link) {
        let standby = &self.hosts[index_of(order.standby)];
        let is_reachable = self.hosts[feed.host].has(Part::StorageNetwork) && standby.has(Part::StorageNetwork);
        let is_held = standby.relay.session.is_some_and(|session| session.connection == link.connection);
        let connection = self.network.connections.get_mut(&link.connection).expect("the primary holds the connection");
        let responses = if is_reachable { std::mem::take(&mut connection.responses) } else { [].into() };
        let is_closed = is_reachable && connection.is_accepted && !is_held && responses.is_empty();
        let is_waiting = !connection.requests.is_empty() || !connection.responses.is_empty();
        self.primary(feed).silent_steps += u32::from(is_waiting || is_closed);
        if is_closed || self.fails(2) {
            self.primary(feed).link = None;
        } else if self.primary(feed).silent_steps > TIMEOUT_STEPS {
            self.give_up(feed);
        } else if let Phase::Copying(block) = link.phase {
            self.copy_block(feed, link, block);
        }
        for response in responses {
            if self.is_alive(feed) && self.primary(feed).link.is_some() {
                self.receive(feed, order, response);
            }
        }
    }

    fn set_phase(&mut self, feed: Feed, phase: Phase) {
        self.primary(feed).link.as_mut().expect("the connection is open").phase = phase;
    }

    fn copy_block(&mut self, feed: Feed, link: Link, block: usize) {
        let Some(directory) = self.hosts[feed.host].directory else { return self.give_up(feed) };
        if block < BLOCKS {
            self.network.send(link.connection, Request::Block(block, directory.image.cache[block]));
            self.set_phase(feed, Phase::Copying(block + 1));
        } else if directory.is_shortened || directory.fork != link.fork {
            // The copy is a mixture, which must not replace the last complete one.
            self.primary(feed).link = None;
        } else if link.process.is_some() && !self.can_mirror() {
            let primary = self.primary(feed);
            primary.link = None;
            primary.outcome = Some(CopyReport::Precopied);
        } else {
            self.network.send(link.connection, Request::Complete);
            self.set_phase(feed, Phase::Completing);
        }
    }

    /// Begins a resync, or continues a guarantee if the copy proves that it has the confirmed writes.
    fn open_link(&mut self, feed: Feed, proof: Proof) {
        let mutation = self.mutation;
        let primary = self.primary(feed);
        let is_behind = proof.position < primary.expected.position && mutation != Mutation::IgnoresPosition;
        let may_lack_last_writes = primary.has_unsynced_writes
            && proof.closed != primary.expected.closed
            && mutation != Mutation::TrustsUnclosedCopy;
        primary.expected = Proof { position: proof.position, closed: primary.link.map(|link| link.connection) };

        if primary.guard.may_diverge() {
            self.set_phase(feed, Phase::Copying(0));
        } else if is_behind || may_lack_last_writes {
            return self.give_up(feed);
        } else {
            self.set_phase(feed, Phase::Mirroring);
            self.checker.undetected_rollback = None;
        }
        self.send_waiting_writes(feed);
    }

    fn receive(&mut self, feed: Feed, order: &PrimaryOrder, response: Response) {
        let is_connecting = self.primary(feed).link.is_some_and(|link| link.phase == Phase::Connecting);
        if !matches!(response, Response::Denied(_)) {
            self.primary(feed).silent_steps = 0;
        }
        match response {
            Response::Admitted(proof) => self.open_link(feed, proof),
            Response::Synced(position) => {
                let primary = self.primary(feed);
                primary.expected.position = position;
                primary.has_unsynced_writes = false;
            }
            Response::Denied(Denial::Unexpected) => self.primary(feed).link = None,
            Response::Denied(Denial::Sealed) if order.is_placed && is_connecting => {
                let primary = self.primary(feed);
                primary.is_sealed = true;
                primary.link = None;
            }
            Response::Denied(_) => self.give_up(feed),
            Response::DiskError => {
                self.primary(feed).outcome = order.may_fail.then(|| CopyReport::Failed("the disk is full".to_owned()));
                self.give_up(feed);
            }
            Response::Written(number) => {
                self.primary(feed).has_unsynced_writes = self.checker.has_rollbacks;
                let writes = self.hosts[feed.host].guest_mut().into_iter().flat_map(|guest| &mut guest.writes);
                writes.filter(|write| write.number == number).for_each(|write| write.confirmed_by.push(order.standby));
            }
            Response::Completed => {
                self.set_phase(feed, Phase::Mirroring);
                self.change_guard(feed, |guard| guard.prepare(order.attempt));
                if self.fails(10) {
                    self.fail(feed.host, Part::Relay, 1);
                }
            }
        }
    }
}
