//! Compares the volumes of a running guest with their copy, at a user's request or on a schedule.
//!
//! A chunk also differs while a write is on its way to the standby. So the differing chunks are compared again a few
//! times, and those that the guest is still writing count as busy.

use std::collections::BTreeSet;
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_host::relay::{Comparison, ControlResponse, ReplicationProgress, write_line};
use blixard_host::shell::word;
use blixard_model::replication::Guard;
use blixard_model::types::Timestamp;
use blixard_sys::{error_chain, wall_clock};

use super::guest::ChangeTracking;
use super::link::{RequestPurpose, StandbyLink};
use super::replica::PrimaryReplica;
use super::resync::window;
use super::source::SourceImageError;
use super::{PROGRESS_INTERVAL, Primary};
use crate::chunks::{CHUNK_BYTES, ChunkSet};
use crate::image::digest;
use crate::service::lock;
use crate::wire::ReplicationRequest;

const ROUNDS: u32 = 5;
/// The pause after a round, in which the writes that were in progress arrive.
const ROUND_PAUSE: Duration = Duration::from_millis(300);
/// The time that a scheduled comparison takes for a chunk with data, which limits it to 16 MiB/s.
const SCHEDULED_CHUNK_TIME: Duration = Duration::from_micros(62_500);

enum Requester {
    User(UnixStream),
    /// A host runs one scheduled comparison at a time.
    Schedule {
        _turn: Arc<()>,
    },
    /// The comparison is abandoned. The pending requests still need their responses.
    Nobody,
}

pub struct Verification {
    requester: Requester,
    round: u32,
    remaining: ChunkSet,
    pending: usize,
    differing: ChunkSet,
    /// The chunks that the guest has written since the round began.
    written: ChunkSet,
    /// When the pause after this round ends.
    pause_until: Option<Instant>,
    reported_at: Instant,
    not_before: Instant,
}

impl Verification {
    fn new(requester: Requester, chunks: u64, pending: usize) -> Self {
        Self {
            requester,
            round: 1,
            remaining: ChunkSet::from(0..chunks),
            pending,
            differing: ChunkSet::default(),
            written: ChunkSet::default(),
            pause_until: None,
            reported_at: Instant::now(),
            not_before: Instant::now(),
        }
    }

    pub const fn is_scheduled(&self) -> bool {
        matches!(self.requester, Requester::Schedule { .. })
    }

    const fn is_abandoned(&self) -> bool {
        matches!(self.requester, Requester::Nobody)
    }

    pub fn record_write(&mut self, chunks: Range<u64>) {
        self.written.insert(chunks);
    }

    pub fn complete(&mut self, differing: Option<Range<u64>>) {
        self.pending -= 1;
        self.differing.insert(differing.unwrap_or_default());
    }

    pub fn next_step(&self) -> Option<Instant> {
        let window = if self.is_scheduled() { 1 } else { window(ChangeTracking::Mirrored) };
        (self.remaining.count() > 0 && self.pending < window).then_some(self.not_before)
    }

    fn abandon(&mut self) {
        self.requester = Requester::Nobody;
        self.remaining = ChunkSet::default();
    }

    pub fn abort(self) {
        let why = "cannot compare the volumes with their copy: the connection to the standby has ended";
        self.respond(&ControlResponse::Failed(why.to_owned()));
    }

    /// Returns false if the user has gone.
    fn respond(&self, response: &ControlResponse) -> bool {
        !matches!(&self.requester, Requester::User(client) if write_line(client, response).is_err())
    }
}

/// Returns the connection on which copies are compared.
fn first_link(replicas: &mut [PrimaryReplica]) -> Option<&mut StandbyLink> {
    replicas.first_mut()?.connection.link_mut()
}

impl Primary<'_> {
    pub(super) fn watch_verification(&mut self, client: Option<UnixStream>) {
        match client {
            Some(client) => self.begin_verification(client),
            None => self.follow_schedule(),
        }

        let verification = first_link(&mut self.replicas).and_then(|link| link.verification.as_mut());
        let Some(verification) = verification else { return };
        let Some(source) = &self.source else { return };

        let now = Instant::now();
        if now - verification.reported_at >= PROGRESS_INTERVAL {
            let remaining_bytes = (verification.remaining.count() * CHUNK_BYTES).min(source.bytes());
            verification.reported_at = now;
            if !verification.respond(&ControlResponse::Progress(ReplicationProgress {
                remaining_bytes,
                total_bytes: source.bytes(),
            })) {
                verification.abandon();
            }
        }

        if verification.pending > 0 || verification.remaining.count() > 0 {
            return;
        }

        // The round is over. A chunk also differs while a write is on its way, so compare it again after a pause.
        if verification.differing.count() > 0 && !verification.is_abandoned() {
            if now < *verification.pause_until.get_or_insert(now + ROUND_PAUSE) {
                return;
            }
            if verification.round < ROUNDS {
                verification.remaining = std::mem::take(&mut verification.differing);
                verification.written = ChunkSet::default();
                verification.round += 1;
                verification.pause_until = None;
                return;
            }
        }

        self.end_verification();
    }

    /// Returns the number of chunks, if they can be compared now.
    fn comparable_chunks(&self) -> Option<u64> {
        let is_in_sync = matches!(&self.replicas[..], [only] if matches!(only.guard, Guard::Held(_)) && only.is_open());
        if !is_in_sync || !self.is_mirrored() {
            return None;
        }
        Some(self.source.as_ref()?.chunks())
    }

    /// Returns whether a copy in sync is about to have a connection again, as after a handover. A request waits for that.
    pub(super) fn is_reconnecting(&self) -> bool {
        let timeout = self.worker.settings().stall_timeout;
        let is_due = |replica: &PrimaryReplica| {
            matches!(replica.guard, Guard::Held(_)) && !replica.is_open() && replica.backoff.failing_for() < timeout
        };
        self.is_mirrored() && self.replicas.first().is_some_and(is_due)
    }

    fn begin_verification(&mut self, client: UnixStream) {
        let chunks = self.comparable_chunks();
        let is_mirrored = self.is_mirrored();
        let current = first_link(&mut self.replicas).map(|link| &mut link.verification);
        let why = match (current, chunks) {
            (Some(Some(Verification { requester: Requester::User(_), .. })), _) => {
                "another comparison is in progress\nhint: wait for it to end"
            }
            (Some(current), Some(chunks)) => {
                let pending = current.as_ref().map_or(0, |earlier| earlier.pending);
                *current = Some(Verification::new(Requester::User(client), chunks, pending));
                return;
            }
            _ if is_mirrored => "the copy is not in sync\nhint: wait for the resync, which compares it too",
            _ => "the VM is not running under QEMU\nhint: start the VM",
        };
        _ = write_line(&client, &ControlResponse::Failed(format!("cannot compare the volumes with their copy: {why}")));
    }

    fn follow_schedule(&mut self) {
        let Some(interval) = self.worker.settings().compare_interval else { return };

        // A migration seals the copy, which then refuses requests. After a disk fault, a write that has failed halfway
        // would count as a difference.
        let is_disturbed = self.worker.mailbox.lock().is_migrating || self.has_disk_fault();
        let chunks = self.comparable_chunks();
        let Some(link) = first_link(&mut self.replicas) else { return };
        if let Some(verification) = &mut link.verification {
            if verification.is_scheduled() && is_disturbed {
                verification.abandon();
            }
            return;
        }

        let Some(chunks) = chunks else { return };
        let last = if self.compared_at == Timestamp(0) { link.note.compared_at } else { self.compared_at };
        if last == Timestamp(0) {
            // The first interval begins with the first complete copy.
            return self.record_comparison();
        }
        // The difference is absolute, because a time from a clock that was far ahead would otherwise end the
        // comparisons.
        if Duration::from_millis(wall_clock::now().abs_diff(last.0)) < interval || is_disturbed {
            return;
        }

        let turn = lock(&self.worker.shared.comparison_turn);
        if Arc::strong_count(&turn) == 1 {
            link.verification = Some(Verification::new(Requester::Schedule { _turn: Arc::clone(&turn) }, chunks, 0));
        }
    }

    fn record_comparison(&mut self) {
        let now = Timestamp(wall_clock::now());
        self.compared_at = now;
        if let Err(error) =
            self.worker.settings().volumes.record_comparison(&self.worker.instance, self.state.since, now)
        {
            tracing::warn!(instance = %self.worker.instance, error = error_chain(&error), "cannot record a comparison");
        }
    }

    fn end_verification(&mut self) {
        let verification = first_link(&mut self.replicas).and_then(|link| link.verification.take());
        let Some(mut verification) = verification else { return };
        let Some(source) = &self.source else { return };
        if verification.is_abandoned() {
            return;
        }

        // A chunk that the guest has written during the last round counts as busy rather than as differing.
        let busy = verification.differing.count_shared(&verification.written);
        let differing = verification.differing.count() - busy;

        let mut images = BTreeSet::new();
        let mut chunks = verification.differing.clone();
        while let Some(Range { start, .. }) = chunks.first() {
            if ChunkSet::from(start..start + 1).count_shared(&verification.written) == 0 {
                images.insert(source.name_of(start).to_owned());
            }
            chunks.remove_before(start + 1);
        }

        let [differing_bytes, busy_bytes] = [differing, busy].map(|chunks| (chunks * CHUNK_BYTES).min(source.bytes()));
        let comparison =
            Comparison { total_bytes: source.bytes(), differing_bytes, busy_bytes, differing_images: images };
        if differing > 0 {
            tracing::error!(instance = %self.worker.instance, differing_bytes, "a copy differs from its volumes");
            self.replicas[0].dirty.append(&mut verification.differing);
            self.state.differs = true;
            self.invalidate();
        } else {
            tracing::info!(instance = %self.worker.instance, busy_bytes, "a copy matches its volumes");
        }

        verification.respond(&ControlResponse::Verified(comparison));
        self.record_comparison();
    }

    pub(super) fn step_verification(&mut self) {
        let Some(link) = first_link(&mut self.replicas) else { return };
        let Some(source) = &mut self.source else { return };
        let Some(verification) = &mut link.verification else { return };
        let is_due = verification.next_step().is_some_and(|at| at <= Instant::now());
        if !is_due {
            return;
        }

        let piece = source.piece(&verification.remaining.first().expect("a step is due"));
        let digest = match source.read(&piece) {
            Ok(data) => digest(data),
            Err(error) => {
                // The copy stays in sync, because it has the data that this disk has lost.
                verification.respond(&ControlResponse::Failed(error_chain(&error)));
                verification.abandon();
                if let SourceImageError::Read { path, source } = error {
                    self.unreadable = Some(format!("{} cannot be read: {source}", word(path)));
                }
                return self.record_comparison();
            }
        };

        verification.remaining.remove_before(piece.chunks.end);
        verification.pending += 1;
        if verification.is_scheduled() && !piece.is_hole {
            verification.not_before = Instant::now() + SCHEDULED_CHUNK_TIME;
        }
        link.send(ReplicationRequest::Compare(piece.extent, digest), &[], RequestPurpose::Verify(piece.chunks));
    }
}
