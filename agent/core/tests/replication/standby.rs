//! The relay of a standby, around the real `CopyRecord`, and its installation and removal of volumes.

use blixard_model::replication::{
    CopyContent, CopyMode, CopyReport, CopyState, Denial, Guard, ReplicationOrder, StandbyOrder, StandbyStep,
};
use blixard_model::types::{Attempt, Generation, NodeId, Timestamp};

use super::disk::{BLOCKS, Directory, Proof, StandbyCopy};
use super::host::Part;
use super::mutations::Mutation;
use super::network::{Hello, Request, Response};
use super::world::{World, index_of};

const SYNC_INTERVAL_ROUNDS: u64 = 6;

/// The standby's end of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Session {
    pub connection: u32,
    attempt: Attempt,
    fork: u32,
    syncs_writes: bool,
    used_at: Timestamp,
}

impl World {
    pub fn run_relay(&mut self, host: usize) {
        if !self.hosts[host].has(Part::Relay) || !self.hosts[host].can_use_disk() {
            return;
        }
        let boot = self.hosts[host].boot();
        let ignores_boot = self.mutation == Mutation::IgnoresBoot;
        let now = self.now();
        if let Some(copy) =
            self.hosts[host].copy.as_mut().filter(|copy| !ignores_boot && copy.record.has_lost_writes(boot))
        {
            copy.record.lose_writes(now);
        }
        if self.mutation != Mutation::TrustsCopyRecord && self.hosts[host].copy.is_some_and(|copy| copy.is_damaged) {
            self.hosts[host].relay.session = None;
            self.hosts[host].set_copy_aside();
        }
        let primary = self.read_primary_order(host);
        let order = self.hosts[host].run.order.clone();
        let standby = if let Some(ReplicationOrder::Standby(order)) = &order { Some(order) } else { None };
        if self.hosts[host]
            .relay
            .session
            .is_some_and(|session| standby.is_none_or(|own| own.attempt != session.attempt))
        {
            self.end_session(host);
        }
        // Before the agent has its first view, a missing order means nothing.
        if self.hosts[host].view.is_some()
            && !matches!(order, Some(ReplicationOrder::Standby(_) | ReplicationOrder::Install { .. }))
        {
            if self.mutation == Mutation::DeletesFormerCopy {
                self.hosts[host].copy = None;
            }
            self.hosts[host].set_copy_aside();
        }
        let report = match (&order, primary) {
            (_, Some(order)) => self.run_primary(host, &order),
            (Some(ReplicationOrder::Standby(order)), _) => {
                self.run_standby(host, order).map(|report| (order.attempt, report))
            }
            (Some(ReplicationOrder::Install { attempt, since }), _) => self.install(host, *attempt, *since),
            (Some(ReplicationOrder::Remove { since }), _) => {
                self.take_directory(host, *since);
                None
            }
            _ => None,
        };
        self.hosts[host].run.report = report;
        if self.hosts[host].has(Part::Relay) {
            self.serve_held_guest(host);
        }
        self.serve(host, standby);
        self.sync_in_background(host);
        self.run_migrator(host);
    }

    fn copy(&mut self, host: usize) -> &mut StandbyCopy {
        self.hosts[host].copy.get_or_insert_default()
    }

    fn take_directory(&mut self, host: usize, since: Generation) -> Option<Directory> {
        let host = &mut self.hosts[host];
        let directory = host.directory.filter(|directory| directory.since == since)?;
        if directory.is_shortened || directory.is_disputed {
            host.set_directory_aside();
        }
        host.is_dirty = true;
        host.directory.take()
    }

    fn install(&mut self, host: usize, attempt: Attempt, since: Generation) -> Option<(Attempt, CopyReport)> {
        let own = &mut self.hosts[host];
        let is_free = own.process.is_none() || own.uses_copy();
        if let Some(copy) = own.copy.take_if(|copy| copy.record.is_sealed(attempt) && is_free) {
            own.process.iter_mut().for_each(|process| process.uses_copy = false);
            own.set_directory_aside();
            own.directory = Some(Directory::new(since, copy.image, copy.fork));
        }
        own.directory.filter(|directory| directory.since == since)?;
        own.run.guards = vec![Guard::Held(attempt)];
        Some((attempt, CopyReport::Installed))
    }

    fn run_standby(&mut self, host: usize, order: &StandbyOrder) -> Option<CopyReport> {
        let own = &self.hosts[host];
        let has_base = own.directory.is_some_and(|directory| Some(directory.since) == order.base);
        if has_base && order.continues.is_some() && own.process.is_some() {
            return None;
        }
        if let Some(base) = order.base.and_then(|since| self.take_directory(host, since)) {
            let is_temporary = order.mode == CopyMode::Move;
            let mut copy = StandbyCopy { image: base.image, fork: base.fork, is_temporary, ..StandbyCopy::default() };
            copy.image.sync();
            copy.record.complete(None, self.now());
            let own = &mut self.hosts[host];
            if let Some((attempt, _)) = own.relay.handoff.take().filter(|(_, stamp)| *stamp == own.stamp) {
                copy.record.attempt = attempt;
            }
            self.end_session(host);
            self.hosts[host].copy = Some(copy);
        }
        self.copy(host).is_temporary &= order.mode == CopyMode::Move;
        let step = self.copy(host).record.step(order)?;
        if step == StandbyStep::Reopen {
            self.copy(host).record.reopen(order.attempt);
            return None;
        }
        let StandbyStep::Report(report) = step else {
            self.seal(host, order.attempt);
            if order.copy == CopyState::Restoring {
                // A former standby may have a newer copy.
                self.copy(host).fork = self.next_serial();
            }
            return None;
        };
        Some(report)
    }

    fn seal(&mut self, host: usize, attempt: Attempt) {
        if self.mutation == Mutation::SealsWithoutSync {
            self.hosts[host].relay.session = None;
            return self.copy(host).record.seal(attempt);
        }
        self.end_session(host);
        self.hosts[host].relay.handoff = Some((attempt, self.hosts[host].stamp));
        let copy = self.copy(host);
        for (block, old) in copy.image.cache.iter_mut().zip(std::mem::take(&mut copy.undo)) {
            if copy.record.content == CopyContent::Partial
                && let Some(old) = old
            {
                *block = old;
            }
        }
        copy.image.sync();
        copy.record.seal(attempt);
        let copy = *copy;
        self.note(|| format!("node{} seals {copy:?}", host + 1));
    }

    fn end_session(&mut self, host: usize) {
        let Some(session) = self.hosts[host].relay.session.take() else { return };
        let copy = self.copy(host);
        copy.image.sync();
        copy.record.close(session.used_at);
        copy.proof.closed = Some(session.connection);
    }

    /// Only the histories with rollbacks sync this way, because it makes the loss of unsynced writes rarer.
    fn sync_in_background(&mut self, host: usize) {
        let is_due = self.checker.has_rollbacks && self.round.is_multiple_of(SYNC_INTERVAL_ROUNDS);
        if !is_due {
            return;
        }

        let Some(session) = self.hosts[host].relay.session else { return };
        let copy = self.copy(host);
        copy.image.sync();
        copy.proof.position += 1;
        let position = copy.proof.position;
        self.network.respond(session.connection, Response::Synced(position));
    }

    /// Reads from each connection to this host, and forgets those that both ends have closed.
    fn serve(&mut self, host: usize, order: Option<&StandbyOrder>) {
        let node = self.hosts[host].id;
        let own = self.network.connections.iter().filter(|(_, connection)| connection.standby == node);
        for (number, from) in own.map(|(number, connection)| (*number, connection.primary)).collect::<Vec<_>>() {
            let peer = &self.hosts[index_of(from)];
            let is_open =
                peer.relay.primaries.iter().filter_map(|primary| primary.link).any(|link| link.connection == number);
            // Requests that have left the primary arrive although it is gone, and may take long.
            let is_delayed = if is_open { !peer.has(Part::StorageNetwork) } else { self.fails(85) };
            if is_delayed || !self.hosts[host].has(Part::StorageNetwork) {
                continue;
            }
            if !is_open && self.fails(40) {
                self.network.connections.get_mut(&number).expect("it was just listed").requests.clear();
            }
            for _ in 0..2 {
                self.read_request(host, number, from, order);
            }
            if !is_open && self.network.connections[&number].requests.is_empty() {
                if self.hosts[host].relay.session.is_some_and(|session| session.connection == number) {
                    self.end_session(host);
                }
                self.network.connections.remove(&number);
            }
        }
    }

    fn read_request(&mut self, host: usize, number: u32, from: NodeId, order: Option<&StandbyOrder>) {
        let connection = self.network.connections.get_mut(&number).expect("the connection exists");
        let Some(request) = connection.requests.pop_front() else { return };
        connection.is_accepted = true;
        let now = self.now();
        let boot = self.hosts[host].boot();
        let session = self.hosts[host].relay.session.as_mut().filter(|session| session.connection == number);
        let fork = session.as_ref().map_or(0, |session| session.fork);
        let syncs_writes = session.map(|session| {
            session.used_at = now;
            session.syncs_writes
        });
        let response = match (request, syncs_writes) {
            (Request::Hello(hello), _) => {
                let admitted = self.admit(host, number, from, hello, order);
                admitted.map_or_else(Response::Denied, Response::Admitted)
            }
            (_, None) => return,
            // A migration seals the copy during a session.
            _ if self.copy(host).record.content == CopyContent::Sealed => {
                self.end_session(host);
                Response::Denied(Denial::Sealed)
            }
            (Request::Block(..) | Request::Write(..), _) if !self.hosts[host].has(Part::Space) => {
                self.end_session(host);
                Response::DiskError
            }
            (Request::Block(block, value), _) => return self.write(host, block, value),
            (Request::Write(block, value), Some(syncs_writes)) => {
                self.write(host, block, value);
                if syncs_writes {
                    self.copy(host).image.sync();
                }
                Response::Written(value)
            }
            (Request::Complete, Some(syncs_writes)) => {
                let copy = self.copy(host);
                copy.image.sync();
                copy.record.complete((!syncs_writes).then_some(boot), now);
                copy.undo = [None; BLOCKS];
                copy.fork = fork;
                Response::Completed
            }
        };
        self.network.respond(number, response);
    }

    fn admit(
        &mut self,
        host: usize,
        connection: u32,
        from: NodeId,
        hello: Hello,
        order: Option<&StandbyOrder>,
    ) -> Result<Proof, Denial> {
        let Hello { attempt, resumes, fork } = hello;
        let order = order.ok_or(Denial::Unexpected)?;
        self.copy(host).record.admit(order, from, attempt, resumes)?;
        self.end_session(host);
        let now = self.now();
        let boot = self.hosts[host].boot();
        let syncs_writes = order.mode == CopyMode::SyncedReplica;
        if !resumes && self.copy(host).fork != fork && self.copy(host).is_worth_keeping() {
            self.hosts[host].set_copy_aside();
        }
        let copy = self.copy(host);
        copy.is_temporary = order.mode == CopyMode::Move && !copy.is_worth_keeping();
        // A relay that was killed has not synced.
        copy.image.sync();
        if resumes {
            copy.record.complete((!syncs_writes).then_some(boot), now);
        } else {
            copy.record.begin(attempt, boot);
        }
        let proof = copy.proof;
        copy.proof.closed = None;
        self.hosts[host].relay.session = Some(Session { connection, attempt, fork, syncs_writes, used_at: now });
        Ok(proof)
    }

    fn write(&mut self, host: usize, block: usize, value: u32) {
        let keeps_undo_log = self.mutation != Mutation::SkipsUndoLog;
        let copy = self.copy(host);
        if keeps_undo_log && copy.record.content == CopyContent::Partial && copy.record.held_at().is_some() {
            copy.undo[block].get_or_insert(copy.image.cache[block]);
        }
        copy.image.cache[block] = value;
    }
}
