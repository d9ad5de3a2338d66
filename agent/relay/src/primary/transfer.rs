//! The primary's data path: the guest's writes on their way out, and the standby's responses on their way back.

use std::io;
use std::time::Instant;

use blixard_core::replication::Guard;
use blixard_sys::error_chain;

use super::Primary;
use super::guest::Tracking;
use super::link::Purpose;
use super::nbd::{Kind, Ticket, Write};
use crate::wire::{Request, Response};

/// No further writes are read while the standby has not acknowledged this many bytes, or requests.
const MAX_PENDING_BYTES: u64 = 8 << 20;
const MAX_PENDING_REQUESTS: usize = 1024;

impl Primary<'_> {
    /// Returns whether a write that is read now can be passed on or acknowledged. Otherwise it waits in its socket.
    pub(super) fn accepts_writes(&self) -> bool {
        match self.connection.link().filter(|link| link.is_open) {
            Some(link) => link.guest_bytes < MAX_PENDING_BYTES && link.pending.len() < MAX_PENDING_REQUESTS,
            None => self.state.guard.may_diverge(),
        }
    }

    /// Returns when there is work that no socket announces.
    pub(super) fn next_step(&self) -> Option<Instant> {
        let link = self.connection.link()?;
        let resync = link.resync.as_ref().and_then(|resync| resync.next_step(&self.dirty, link.tracking));
        resync.or_else(|| self.verification.as_ref()?.next_step())
    }

    /// Moves data in both directions. Returns whether the connection or the claim has changed.
    pub(super) fn transfer(&mut self) -> bool {
        let state = |primary: &Self| {
            (primary.state.guard, primary.is_precopied, primary.connection.link().map(|link| link.is_open))
        };
        let (before, was_connected) =
            (state(self), self.guest.server.as_ref().is_some_and(super::nbd::Server::has_clients));
        if let Err(error) = self.receive_responses() {
            self.lose_link(&error);
        }
        self.receive_writes();
        if let Some(server) = &mut self.guest.server {
            server.flush();
        }
        // The guest's writes leave before the next chunk is read.
        self.flush_link();
        if let Err(error) = self.step_resync() {
            self.fail(error_chain(&error));
        }
        self.step_verification();
        self.flush_link();
        let is_connected = self.guest.server.as_ref().is_some_and(super::nbd::Server::has_clients);
        state(self) != before || is_connected != was_connected
    }

    pub(super) fn flush_link(&mut self) {
        if let Some(Err(error)) = self.connection.link_mut().map(|link| link.channel.flush()) {
            self.lose_link(&error);
        }
    }

    fn receive_writes(&mut self) {
        let accepts_writes = self.accepts_writes();
        let Some(server) = &mut self.guest.server else { return };
        server.accept();
        if !accepts_writes {
            return;
        }
        let mut alone = Vec::new();
        let mut link = self.connection.link_mut().filter(|link| link.is_open).zip(self.source.as_mut());
        server.receive(|ticket, write, data| {
            let Some((link, source)) = &mut link else { return alone.push((ticket, write)) };
            let request = match write.kind {
                Kind::Data => Request::Write(write.extent),
                // The image has kept the data, and so does the copy.
                Kind::Discard if !source.is_discarded(write.extent) => Request::Ping,
                Kind::Discard | Kind::Zeros => Request::Zero(write.extent),
            };
            link.guest_bytes += data.len() as u64;
            self.checkpoints.is_due = true;
            link.send(request, data, Purpose::Guest(ticket, write));
            if let Some(verification) = &mut self.verification {
                verification.record_write(source.chunks_of(write.extent));
            }
        });
        for (ticket, write) in alone {
            self.acknowledge_alone(ticket, write);
        }
    }

    /// Acknowledges a write that the standby lacks.
    pub(super) fn acknowledge_alone(&mut self, ticket: Ticket, write: Write) {
        assert_eq!(self.state.guard, Guard::Free, "a claim forbids this");
        if let Some(source) = &self.source {
            self.dirty.insert(source.chunks_of(write.extent));
        }
        if let Some(server) = &mut self.guest.server {
            server.acknowledge(ticket);
        }
    }

    fn receive_responses(&mut self) -> io::Result<()> {
        let Some(link) = self.connection.link_mut() else { return Ok(()) };
        link.channel.receive()?;
        while let Some(link) = self.connection.link_mut() {
            let Some((response, _)) = link.channel.next()? else { break };
            match response {
                Response::Denied(denial) => self.handle_denial(denial),
                Response::Failed(message) => self.handle_failure(&message),
                response => self.complete_request(&response)?,
            }
        }
        Ok(())
    }

    fn complete_request(&mut self, response: &Response) -> io::Result<()> {
        let Some(link) = self.connection.link_mut() else { return Ok(()) };
        let is_expected = |(_, purpose): &(Instant, Purpose)| match purpose {
            Purpose::Hello(_) => matches!(response, Response::Welcome(_)),
            Purpose::Compare(_) | Purpose::Verify(_) => matches!(response, Response::Done | Response::Differs),
            _ => *response == Response::Done,
        };
        if !link.pending.front().is_some_and(is_expected) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "the standby sent an unexpected response"));
        }
        let differs = *response == Response::Differs;
        match (link.pending.pop_front().expect("the request was checked above").1, response) {
            (Purpose::Hello(lineage), Response::Welcome(content)) => self.open_link(lineage, *content),
            (Purpose::Guest(ticket, write), _) => {
                link.guest_bytes -= if write.kind == Kind::Data { write.extent.bytes } else { 0 };
                self.guest.server.iter_mut().for_each(|server| server.acknowledge(ticket));
            }
            (Purpose::Compare(chunks) | Purpose::Repair(chunks), _) => {
                link.resync.iter_mut().for_each(|resync| resync.complete(differs.then(|| chunks.clone())));
            }
            (Purpose::Verify(chunks), _) => {
                self.verification
                    .iter_mut()
                    .for_each(|verification| verification.complete(differs.then(|| chunks.clone())));
            }
            (Purpose::Finish, _) if link.tracking == Tracking::Untracked => {
                (link.resync, self.is_precopied) = (None, true);
            }
            (Purpose::Finish, _) => {
                link.resync = None;
                self.claim();
            }
            (Purpose::Hello(_) | Purpose::Other, _) => {}
        }
        Ok(())
    }
}
