//! The primary's data path: the guest's writes on their way out, and the standbys' responses on their way back.

use std::io;
use std::time::Instant;

use blixard_model::replication::Guard;
use blixard_sys::error_chain;

use super::Primary;
use super::guest::ChangeTracking;
use super::link::RequestPurpose;
use super::nbd::{Kind, NbdServer};
use super::replica::{PendingWrite, PrimaryReplica};
use super::source::SourceImages;
use crate::qemu::Activity;
use crate::wire::{Durability, Receipt, ReplicationRequest, ReplicationResponse};

/// No further writes are read while a standby has not acknowledged this many bytes, or requests.
const MAX_PENDING_BYTES: u64 = 8 << 20;
const MAX_PENDING_REQUESTS: usize = 1024;

impl PrimaryReplica {
    fn accepts_writes(&self) -> bool {
        match self.connection.link().filter(|link| link.is_open) {
            Some(link) => link.guest_bytes < MAX_PENDING_BYTES && link.pending.len() < MAX_PENDING_REQUESTS,
            None => self.guard.may_diverge(),
        }
    }

    /// Returns when there is work that no socket announces.
    pub fn next_step(&self) -> Option<Instant> {
        let link = self.connection.link()?;
        let resync = link.resync.as_ref().and_then(|resync| resync.next_step(&self.dirty, link.tracking));
        resync.or_else(|| link.verification.as_ref()?.next_step())
    }

    /// Returns the part of the state whose changes need a tick.
    fn phase(&self) -> (Guard, bool, Option<bool>) {
        (self.guard, self.is_precopied, self.connection.link().map(|link| link.is_open))
    }

    /// Sends a guest's write, and returns true. Without a connection, leaves it to the next resync.
    fn pass_on(&mut self, pending: &PendingWrite, data: &[u8], source: Option<&mut SourceImages>) -> bool {
        let write = pending.write;
        let (link, source) = match (self.connection.link_mut().filter(|link| link.is_open), source) {
            (Some(link), Some(source)) => (link, source),
            (_, source) => {
                self.skip(write, source.as_deref());
                return false;
            }
        };

        let request = match write.kind {
            Kind::Data => ReplicationRequest::Write(write.extent),
            // The image has kept the data, and so does the copy.
            Kind::Discard if !source.is_discarded(write.extent) => ReplicationRequest::Ping,
            Kind::Discard | Kind::Zeros => ReplicationRequest::Zero(write.extent),
        };
        link.guest_bytes += data.len() as u64;

        // Zeros can cover any size, so their number says nothing about the standby's work.
        let is_behind = write.kind == Kind::Data
            && self.guard.may_diverge()
            && link.resync.as_ref().is_some_and(|resync| resync.may_write_behind(link.pending.len(), Instant::now()));
        let purpose = if is_behind {
            RequestPurpose::WriteBehind { chunks: source.chunks_of(write.extent), bytes: write.extent.bytes }
        } else {
            RequestPurpose::Guest(pending.clone())
        };
        link.send(request, data, purpose);

        self.unsynced.insert(source.chunks_of(write.extent));
        if let Some(resync) = &mut link.resync {
            resync.record_write();
        }
        if let Some(verification) = &mut link.verification {
            verification.record_write(source.chunks_of(write.extent));
        }
        true
    }
}

impl Primary<'_> {
    /// Returns whether a write that is read now can be passed on or acknowledged. Otherwise it waits in its socket.
    pub(super) fn accepts_writes(&self) -> bool {
        self.replicas.iter().all(PrimaryReplica::accepts_writes)
    }

    /// Moves data in both directions. Returns whether a connection or a guarantee has changed.
    pub(super) fn transfer(&mut self) -> bool {
        let phases = |primary: &Self| {
            let is_connected = primary.guest.server.as_ref().is_some_and(NbdServer::has_clients);
            (
                is_connected,
                primary.replicas.first().map(PrimaryReplica::phase),
                primary.replicas.get(1).map(PrimaryReplica::phase),
            )
        };
        let before = phases(self);

        for index in 0..self.replicas.len() {
            if let Err(error) = self.receive_responses(index) {
                self.lose_link(index, &error);
            }
        }
        self.receive_writes();
        if let Some(server) = &mut self.guest.server {
            server.flush();
        }

        // The guest's writes leave before the next chunk is read.
        self.flush_links();
        for index in 0..self.replicas.len() {
            if let Err(error) = self.step_resync(index) {
                self.replicas[index].fail(error_chain(&error));
            }
        }
        self.step_verification();
        self.flush_links();

        phases(self) != before
    }

    pub(super) fn flush_links(&mut self) {
        for index in 0..self.replicas.len() {
            if let Some(Err(error)) = self.replicas[index].connection.link_mut().map(|link| link.channel.flush()) {
                self.lose_link(index, &error);
            }
        }
    }

    fn lose_link(&mut self, index: usize, error: &io::Error) {
        // A standby closes the connection when it seals its copy, which may precede the tick that notices QEMU's exit.
        if self.state.mirrors.as_ref().is_some_and(|mirrors| self.worker.activity() != Activity::Qemu(mirrors.pid)) {
            self.replicas[index].disconnect();
        } else {
            self.replicas[index].lose_link(error, self.worker.settings().stall_timeout);
        }
    }

    fn receive_writes(&mut self) {
        let accepts_writes = self.accepts_writes();
        let Some(server) = &mut self.guest.server else { return };
        server.accept();
        if !accepts_writes {
            return;
        }
        let mut received = Vec::new();
        server.receive(|ticket, write, data| {
            let pending = PendingWrite::new(ticket, write);
            for replica in &mut self.replicas {
                let is_sent = replica.pass_on(&pending, data, self.source.as_mut());
                self.checkpoints.is_due |= is_sent;
                self.watermarks.is_due |= is_sent;
            }
            received.push(pending);
        });
        for pending in received {
            pending.complete(Some(server));
        }
    }

    fn receive_responses(&mut self, index: usize) -> io::Result<()> {
        let Some(link) = self.replicas[index].connection.link_mut() else { return Ok(()) };
        link.channel.receive()?;
        while let Some(link) = self.replicas[index].connection.link_mut() {
            let Some((response, payload)) = link.channel.next()? else { break };
            let receipt = Receipt::decode(payload);
            match response {
                ReplicationResponse::Denied(denial) => {
                    self.replicas[index].handle_denial(denial, self.worker.settings().stall_timeout);
                }
                ReplicationResponse::Failed(message) => self.replicas[index].handle_failure(&message),
                response => self.complete_request(index, response, receipt)?,
            }
        }
        Ok(())
    }

    /// Completes the oldest pending request of a replica, to which `response` belongs.
    fn complete_request(&mut self, index: usize, response: ReplicationResponse, receipt: Receipt) -> io::Result<()> {
        let replica = &mut self.replicas[index];
        let Some(link) = replica.connection.link_mut() else { return Ok(()) };

        let is_expected = match link.pending.front() {
            Some((_, RequestPurpose::Hello(_))) => matches!(response, ReplicationResponse::Welcome(_)),
            Some((_, RequestPurpose::Compare(_))) => matches!(
                response,
                ReplicationResponse::Done | ReplicationResponse::Differs | ReplicationResponse::PagesDiffer(_)
            ),
            Some((_, RequestPurpose::Patch(_) | RequestPurpose::Verify(_))) => {
                matches!(response, ReplicationResponse::Done | ReplicationResponse::Differs)
            }
            Some(_) => response == ReplicationResponse::Done,
            None => false,
        };
        if !is_expected {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the standby sent an unexpected response"));
        }

        if link.is_open
            && let Some(Durability::Synced(requests)) = receipt.durability
        {
            replica.unsynced.confirm(requests, link.sent);
            replica.position = receipt.proof.map_or_default(|proof| proof.position);
        }

        let (sent_at, purpose) = link.pending.pop_front().expect("the request was checked above");
        if let (Some(resync), RequestPurpose::Guest(_) | RequestPurpose::WriteBehind { .. }) =
            (&mut link.resync, &purpose)
        {
            resync.write_behind.complete(sent_at, Instant::now());
        }

        let differs = response == ReplicationResponse::Differs;
        match (purpose, response) {
            (RequestPurpose::Hello(lineage), ReplicationResponse::Welcome(content)) => {
                self.open_link(index, lineage, content, receipt);
                self.send_changed_history(index);
            }
            (RequestPurpose::Guest(pending), _) => {
                if pending.write.kind == Kind::Data {
                    link.guest_bytes -= pending.write.extent.bytes;
                }
                pending.complete(self.guest.server.as_mut());
            }
            (RequestPurpose::WriteBehind { bytes, .. }, _) => link.guest_bytes -= bytes,
            (RequestPurpose::Compare(chunks), ReplicationResponse::PagesDiffer(checksums)) => {
                if let Some(resync) = &mut link.resync {
                    resync.complete_with_checksums(chunks, checksums);
                }
            }
            (RequestPurpose::Compare(chunks) | RequestPurpose::Repair(chunks) | RequestPurpose::Patch(chunks), _) => {
                if let Some(resync) = &mut link.resync {
                    resync.complete(differs.then_some(chunks));
                }
            }
            (RequestPurpose::Verify(chunks), _) => {
                if let Some(verification) = &mut link.verification {
                    verification.complete(differs.then_some(chunks));
                }
            }
            (RequestPurpose::Finish, _) if link.tracking == ChangeTracking::Untracked => {
                link.resync = None;
                replica.is_precopied = true;
            }
            (RequestPurpose::Finish, _) => {
                link.resync = None;
                self.guarantee(index);
            }
            (RequestPurpose::Hello(_) | RequestPurpose::Other, _) => {}
        }
        Ok(())
    }
}
