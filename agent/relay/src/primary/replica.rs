//! What the primary knows about one standby's copy, and what the loss of its connection means.

use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use blixard_host::relay::{ReplicationProgress, ReplicationStatus};
use blixard_model::replication::{CopyReport, CopyState, Denial, Guard, PrimaryOrder};
use blixard_model::untrusted;
use blixard_sys::error_chain;

use super::PROGRESS_INTERVAL;
use super::link::{Backoff, MAX_CONNECT_DELAY, RequestPurpose, StandbyConnection};
use super::nbd::{NbdServer, NbdWrite, Ticket};
use super::source::SourceImages;
use super::unsynced::Unsynced;
use super::verify::Verification;
use crate::chunks::{CHUNK_BYTES, ChunkSet};
use crate::handoff::Handoff;
use crate::wire::{CopyPosition, Durability, Lineage, Proof, Receipt};

/// A stopped instance waits this long for the target of its move to become reachable.
const MOVE_TIMEOUT: Duration = Duration::from_secs(60);

/// A stopped instance waits this many stall timeouts for the target of its move to seal its copy.
const SEAL_TIMEOUT_FACTOR: u32 = 6;

/// A guest's write that waits for one replica. The last replica to complete it acknowledges it.
#[derive(Clone)]
pub struct PendingWrite {
    ticket: Rc<Ticket>,
    pub write: NbdWrite,
}

impl PendingWrite {
    pub fn new(ticket: Ticket, write: NbdWrite) -> Self {
        Self { ticket: Rc::new(ticket), write }
    }

    pub fn complete(self, server: Option<&mut NbdServer>) {
        if let Some((server, ticket)) = server.zip(Rc::into_inner(self.ticket)) {
            server.acknowledge(ticket);
        }
    }
}

#[allow(clippy::struct_excessive_bools, reason = "each is an independent fact")]
pub struct PrimaryReplica {
    pub order: PrimaryOrder,
    pub guard: Guard,
    pub connection: StandbyConnection,
    pub backoff: Backoff,
    /// The chunks in which the copy of `lineage` may differ, apart from those that the connection is working on.
    pub dirty: ChunkSet,
    pub unsynced: Unsynced,
    /// Whether the last connection was that of an earlier relay, whose unsynced chunks are unknown.
    pub has_forgotten_unsynced: bool,
    pub lineage: Lineage,
    /// The last position that the standby has reported. A copy at an earlier one may differ in any chunk.
    pub position: CopyPosition,
    /// The [`closed_lineage`](crate::wire::closed_lineage) of the last connection that the standby has accepted.
    pub closed_lineage: Option<Lineage>,
    /// Writes whose connection was lost while a guarantee was held.
    pub unanswered: Vec<PendingWrite>,
    /// Since when a guarantee has kept the guest's writes from completing.
    pub stalled_since: Option<Instant>,
    /// Whether a pass has ended although the hypervisor is not mirrored.
    pub is_precopied: bool,
    /// Whether the standby has refused a connection in this attempt, because it has sealed its copy.
    is_sealed: bool,
    /// See [`PrimaryOrder::awaits_seal`].
    awaits_seal_since: Option<Instant>,
    pub sent_bytes: u64,
    pub error: Option<String>,
    /// Whether `error` should end a move.
    pub has_failed: bool,
    progress: Option<(Instant, ReplicationProgress, u64)>,
}

impl PrimaryReplica {
    pub fn new(order: PrimaryOrder, guard: Guard) -> Self {
        Self {
            order,
            guard,
            connection: StandbyConnection::Down,
            backoff: Backoff::default(),
            dirty: ChunkSet::default(),
            unsynced: Unsynced::default(),
            has_forgotten_unsynced: false,
            lineage: blixard_cluster::pki::random(),
            position: CopyPosition::default(),
            closed_lineage: None,
            unanswered: Vec::new(),
            stalled_since: None,
            is_precopied: false,
            is_sealed: false,
            awaits_seal_since: None,
            sent_bytes: 0,
            error: None,
            has_failed: false,
            progress: None,
        }
    }

    /// Takes the current order for the same standby.
    pub fn follow(&mut self, order: PrimaryOrder) {
        if order.attempt != self.order.attempt {
            self.disconnect();
            self.is_precopied = false;
            if std::mem::take(&mut self.is_sealed) {
                self.backoff = Backoff::default();
            }
        }
        self.has_failed &= order.may_fail;
        self.awaits_seal_since = order.awaits_seal.then(|| self.awaits_seal_since.unwrap_or_else(Instant::now));
        self.guard.observe(&order);
        self.order = order;
    }

    /// Expects the copy that the previous primary makes of its volumes.
    pub fn inherit(&mut self, handoff: &Handoff) {
        self.lineage = handoff.lineage;
        // That host may have had a copy of the same lineage before, but only in an earlier attempt.
        self.position = CopyPosition::first(handoff.attempt);
    }

    /// Returns whether a welcome shows that the standby's disk has gone back behind writes that it had synced.
    pub fn is_rolled_back(&self, proof: Option<Proof>) -> bool {
        match proof {
            Some(proof) => proof.position < self.position,
            // A standby that has stopped sending proofs runs an older release again, perhaps with the rest of its disk.
            None => self.position.syncs > 0,
        }
    }

    /// Returns whether a welcome shows that the copy has even the unsynced writes of the last connection.
    pub fn has_closed(&self, receipt: Receipt) -> bool {
        match receipt.proof {
            Some(proof) => proof.closed == self.closed_lineage,
            None => receipt.durability != Some(Durability::Crashed),
        }
    }

    pub fn is_open(&self) -> bool {
        self.connection.link().is_some_and(|link| link.is_open)
    }

    pub fn is_quiet(&self) -> bool {
        let verification = self.connection.link().and_then(|link| link.verification.as_ref());
        self.order.copy.is_current() && verification.is_none_or(Verification::is_scheduled)
    }

    /// Returns whether the copy is guaranteed, and known to equal the volumes in every chunk.
    pub fn is_equal(&self) -> bool {
        matches!(self.guard, Guard::Held(_))
            && self.dirty.count() == 0
            && self.unanswered.is_empty()
            && !self.is_unconfirmed()
    }

    /// Returns whether `dirty` is from the record of an orderly stop, which the standby has yet to confirm.
    pub fn is_unconfirmed(&self) -> bool {
        self.closed_lineage == Some(self.lineage)
    }

    /// Returns whether the standby has sealed the copy of an instance that is placed again.
    pub fn needs_reopening(&self) -> bool {
        self.is_sealed && self.order.is_placed && matches!(self.guard, Guard::Held(_))
    }

    pub fn mark_all_dirty(&mut self, source: Option<&SourceImages>) {
        self.dirty = ChunkSet::from(0..source.map_or(0, SourceImages::chunks));
        self.unsynced = Unsynced::default();
    }

    /// Completes the writes that the standby lacks.
    pub fn continue_alone(&mut self, source: Option<&SourceImages>, mut server: Option<&mut NbdServer>) {
        self.stalled_since = None;
        for pending in std::mem::take(&mut self.unanswered) {
            self.skip(pending.write, source);
            pending.complete(server.as_deref_mut());
        }
    }

    /// Leaves a write to the next resync.
    pub fn skip(&mut self, write: NbdWrite, source: Option<&SourceImages>) {
        assert_eq!(self.guard, Guard::Free, "a guarantee forbids this");
        if let Some(source) = source {
            self.dirty.insert(source.chunks_of(write.extent));
        }
    }

    /// Ends the connection, and keeps track of what it has left undone.
    pub fn disconnect(&mut self) {
        let StandbyConnection::Up(mut link) = std::mem::replace(&mut self.connection, StandbyConnection::Down) else {
            return;
        };
        if let Some(resync) = &mut link.resync {
            self.dirty.append(&mut resync.differing);
        }
        for (sent_at, purpose) in link.pending {
            match purpose {
                RequestPurpose::Guest(pending) => {
                    self.stalled_since.get_or_insert(sent_at);
                    self.unanswered.push(pending);
                }
                RequestPurpose::Compare(chunks)
                | RequestPurpose::Repair(chunks)
                | RequestPurpose::Patch(chunks)
                | RequestPurpose::WriteBehind { chunks, .. } => {
                    self.dirty.insert(chunks);
                }
                _ => {}
            }
        }
        if let Some(verification) = link.verification {
            verification.abort();
        }
    }

    /// Handles a network error. A guarantee survives one, if the standby is back within `stall_timeout`.
    pub fn lose_link(&mut self, error: &io::Error, stall_timeout: Duration) {
        let was_open = self.is_open();
        self.disconnect();
        self.backoff.record_failure();

        if was_open && self.order.is_standby_draining {
            // The guest would wait in vain for a host that is rebooting. This is no sign of a flapping connection.
            self.guard.invalidate();
        } else if was_open && self.backoff.record_loss().is_some_and(|since_last| since_last < stall_timeout) {
            self.guard.invalidate();
            self.backoff.record_fault();
        }

        let cause =
            blixard_cluster::pki::refusal(error).map_or_else(|| error.to_string(), |refusal| error_chain(&refusal));
        let address = self.order.address.as_ref().map_or_default(ToString::to_string);
        let failing_for = self.backoff.failing_for();
        // A new standby listens only once it has its order, so the first failures are not shown as an error.
        if failing_for >= MAX_CONNECT_DELAY {
            self.error = Some(format!(
                "cannot reach the standby's relay at {address}: {cause}\nhint: check that the host is up and that its \
                 firewall admits this port"
            ));
            self.has_failed = self.order.may_fail && !self.order.is_placed && failing_for >= MOVE_TIMEOUT;
        }
    }

    pub fn handle_denial(&mut self, denial: Denial, stall_timeout: Duration) {
        match denial {
            Denial::Unexpected => {}
            Denial::Sealed if self.order.is_placed && !self.is_open() => self.is_sealed = true,
            // A sealed copy belongs to an instance that the cluster believes has stopped here.
            Denial::Sealed | Denial::Lost => self.guard.invalidate(),
        }
        self.lose_link(&io::Error::other(denial), stall_timeout);
    }

    /// Records an error that a retry is unlikely to fix soon.
    pub fn fail(&mut self, error: String) {
        self.disconnect();
        self.backoff.record_fault();
        self.error = Some(error);
        self.has_failed = self.order.may_fail;
    }

    /// Asks to continue without the standby.
    fn give_up(&mut self, error: String) {
        self.guard.invalidate();
        self.fail(error);
        self.backoff.record_standby_failure();
    }

    /// Gives up on a standby that is slow, which does not end a move.
    pub fn time_out(&mut self) {
        self.give_up("the standby does not respond in time\nhint: check its disk and the network".to_owned());
        self.has_failed = false;
    }

    pub fn handle_failure(&mut self, message: &str) {
        let lines: Vec<_> =
            message.lines().take(2).map(|line| untrusted::abbreviate(&untrusted::escape(line), 300)).collect();
        self.give_up(format!("the standby has failed: {}", lines.join("\n")));
    }

    /// Returns the failure of a move whose target takes too long to seal its copy.
    pub fn overdue_seal(&self, stall_timeout: Duration) -> Option<CopyReport> {
        let timeout = stall_timeout * SEAL_TIMEOUT_FACTOR;
        (self.awaits_seal_since?.elapsed() >= timeout).then(|| {
            CopyReport::Failed(format!(
                "the target has not synced and closed its copy within {} s\nhint: check its disk, its free space and \
                 `journalctl -u blixard-relay`",
                timeout.as_secs()
            ))
        })
    }

    /// Returns what the cluster has yet to learn about a copy that is not guaranteed.
    pub fn outcome(&self) -> Option<CopyReport> {
        let order = &self.order;
        match &self.error {
            Some(error) if self.has_failed => Some(CopyReport::Failed(error.chars().take(400).collect())),
            _ if order.copy.is_behind() && order.is_faulty != self.backoff.is_faulty() => {
                Some(CopyReport::Faulty(!order.is_faulty))
            }
            _ => (self.is_precopied && order.copy == CopyState::OutOfSync).then_some(CopyReport::Precopied),
        }
    }

    /// Returns the progress and the error.
    pub fn status(&mut self, source: Option<&SourceImages>) -> ReplicationStatus {
        let now = Instant::now();
        let resync = self.connection.link().and_then(|link| link.resync.as_ref()).zip(source);
        let progress = resync.map(|(resync, source)| {
            let remaining_bytes = ((self.dirty.count() + resync.remaining()) * CHUNK_BYTES).min(source.bytes());
            (now, ReplicationProgress { remaining_bytes, total_bytes: source.bytes() }, self.sent_bytes)
        });
        self.progress = progress.and(self.progress.filter(|(at, ..)| now - *at < PROGRESS_INTERVAL)).or(progress);
        ReplicationStatus {
            progress: self.progress.map(|(_, progress, _)| progress),
            sent_bytes: self.progress.map_or(self.sent_bytes, |(.., sent_bytes)| sent_bytes),
            error: self.error.clone(),
            ..ReplicationStatus::default()
        }
    }
}
