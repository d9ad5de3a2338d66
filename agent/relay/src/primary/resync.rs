//! A resync: compares the dirty chunks by their digests, and sends the [`pages`] that differ.
//!
//! The guest keeps writing, and its writes travel on the same connection. QEMU writes the image before it passes a write
//! on, so a chunk that is read here is at least as new as every write that was sent before it, and any write that it
//! lacks is sent after it. One pass is therefore enough.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_host::volumes::checksum::is_zero;

use super::Primary;
use super::guest::ChangeTracking;
use super::link::{RequestPurpose, StandbyLink};
use super::replica::PrimaryReplica;
use super::source::{SourceImageError, SourceImages, SourcePiece};
use super::unsynced::Unsynced;
use super::write_behind::WriteBehind;
use crate::chunks::ChunkSet;
use crate::image::digest;
use crate::pages::{self, SummarisedChunk};
use crate::wire::{PageChecksum, ReplicationRequest};

/// Chunks are compared ahead until this many differ, so that the standby can save them with one sync.
const BATCH_CHUNKS: u64 = 32;
/// A resync of more chunks waits for its turn. After a failover, all VMs would otherwise read their whole disks at once.
pub const LARGE_RESYNC_CHUNKS: u64 = 1024;
const MAX_LARGE_RESYNCS: usize = 2;

/// While the guest is writing, a resync sends one request at a time, and leaves the connection to the guest for this long
/// after each.
const YIELD_TIME: Duration = Duration::from_millis(3);

/// Returns the number of requests that a resync or verification may have pending. A guest's writes queue behind them.
pub const fn window(tracking: ChangeTracking) -> usize {
    if matches!(tracking, ChangeTracking::Mirrored) { 4 } else { 8 }
}

#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct Resync {
    /// The chunks that are known to differ.
    pub differing: ChunkSet,
    /// The checksums of the copy's pages, by chunk. The other differing chunks are sent whole. Comparisons pause at
    /// [`BATCH_CHUNKS`], which bounds this map.
    checksums: BTreeMap<u64, Vec<PageChecksum>>,
    pub write_behind: WriteBehind,
    /// Whether the copy began as holes, so that nothing needs comparing.
    is_blank: bool,
    is_repairing: bool,
    is_finishing: bool,
    /// Whether the guest has written since the resync last yielded.
    is_contended: bool,
    pending: usize,
    bandwidth_mib: Option<NonZeroU32>,
    /// When the bandwidth limit allows the next request.
    not_before: Instant,
    turn: Turn,
}

enum Turn {
    /// The resync is small or limited, or its instance is down.
    Unneeded,
    Awaited,
    Held {
        _permit: Arc<()>,
    },
}

impl Resync {
    /// A resync that `may_wait` takes turns with the others of this host.
    pub fn new(is_blank: bool, bandwidth_mib: Option<NonZeroU32>, may_wait: bool) -> Self {
        let differing = ChunkSet::default();
        let not_before = Instant::now();
        Self {
            differing,
            checksums: BTreeMap::new(),
            write_behind: WriteBehind::default(),
            is_blank,
            is_repairing: false,
            is_finishing: false,
            is_contended: false,
            pending: 0,
            bandwidth_mib,
            not_before,
            turn: if may_wait { Turn::Awaited } else { Turn::Unneeded },
        }
    }

    const fn is_waiting(&self) -> bool {
        matches!(self.turn, Turn::Awaited)
    }

    /// Takes a turn if one is free. Each turn is a clone of `turns`.
    pub fn take_turn(&mut self, turns: &Arc<()>) {
        if self.is_waiting() && Arc::strong_count(turns) <= MAX_LARGE_RESYNCS {
            self.turn = Turn::Held { _permit: Arc::clone(turns) };
        }
    }

    /// Returns about how many chunks remain, apart from the dirty ones.
    pub fn remaining(&self) -> u64 {
        self.differing.count() + self.pending as u64
    }

    /// Returns when the next request can be sent, or `None` if that depends on a response.
    pub fn next_step(&self, dirty: &ChunkSet, tracking: ChangeTracking) -> Option<Instant> {
        let has_work = dirty.count() + self.differing.count() > 0 || self.pending == 0;
        let window = if self.is_contended { 1 } else { window(tracking) };
        (has_work && !self.is_finishing && !self.is_waiting() && self.pending < window).then_some(self.not_before)
    }

    /// Returns whether a guest's write that follows `pending` requests may complete without its response.
    ///
    /// The response to [`ReplicationRequest::Finish`] starts a guarantee, and covers only the writes that were sent before it.
    pub fn may_write_behind(&self, pending: usize, now: Instant) -> bool {
        !self.is_finishing && pending < self.write_behind.limit(now)
    }

    pub const fn record_write(&mut self) {
        self.is_contended = true;
    }

    /// Records the response to a comparison, a repair or a patch.
    pub fn complete(&mut self, differing: Option<Range<u64>>) {
        self.pending -= 1;
        if self.pending == 0 && std::mem::take(&mut self.is_contended) {
            self.not_before = self.not_before.max(Instant::now() + YIELD_TIME);
        }
        self.differing.insert(differing.unwrap_or_default());
    }

    /// Records the response to a comparison, for which the standby has sent the `checksums` of a differing chunk's pages.
    pub fn complete_with_checksums(&mut self, chunks: Range<u64>, checksums: Vec<PageChecksum>) {
        self.checksums.insert(chunks.start, checksums);
        self.complete(Some(chunks));
    }

    fn throttle(&mut self, bytes: usize) {
        let Some(mib) = self.bandwidth_mib else { return };
        let nanos = (bytes as u64 * 1_000_000_000) / (u64::from(mib.get()) << 20);
        // Time that was spent on the request counts, but a long pause earns no burst.
        let earliest = Instant::now().checked_sub(Duration::from_millis(100)).unwrap_or(self.not_before);
        self.not_before = self.not_before.max(earliest) + Duration::from_nanos(nanos);
    }
}

impl Primary<'_> {
    /// Sends the next request of the resync, if one is due. It reads at most one chunk, so the guest waits little.
    pub(super) fn step_resync(&mut self, index: usize) -> Result<(), SourceImageError> {
        let replica = &self.replicas[index];
        let is_ending = |link: &StandbyLink| {
            let is_idle = |resync: &Resync| !resync.is_finishing && resync.remaining() + replica.dirty.count() == 0;
            link.tracking != ChangeTracking::Untracked && link.resync.as_ref().is_some_and(is_idle)
        };
        if replica.connection.link().is_some_and(is_ending) && !self.is_accounted_for() {
            // The copy is a mixture, which must not replace the last complete one.
            self.replicas[index].disconnect();
        }
        let PrimaryReplica { connection, dirty, unsynced, sent_bytes, .. } = &mut self.replicas[index];
        let Some(link) = connection.link_mut() else { return Ok(()) };
        let Some(source) = &mut self.source else { return Ok(()) };
        let is_due =
            |resync: &mut Resync| resync.next_step(dirty, link.tracking).is_some_and(|at| at <= Instant::now());
        let Some(mut resync) = link.resync.take_if(is_due) else { return Ok(()) };
        let sent = step(&mut resync, dirty, unsynced, source, link);
        link.resync = Some(resync);
        *sent_bytes += sent? as u64;
        Ok(())
    }
}

/// Returns the number of data bytes sent.
fn step(
    resync: &mut Resync,
    dirty: &mut ChunkSet,
    unsynced: &mut Unsynced,
    source: &mut SourceImages,
    link: &mut StandbyLink,
) -> Result<usize, SourceImageError> {
    if resync.is_blank {
        resync.differing.append(dirty);
    }

    // Repairs begin once a batch of chunks differs or none is left to compare, and continue until none differs.
    let differing = resync.differing.count();
    resync.is_repairing = differing > 0 && (resync.is_repairing || differing >= BATCH_CHUNKS || dirty.count() == 0);
    let chunks = if resync.is_repairing { &mut resync.differing } else { dirty };
    let Some(range) = chunks.first() else {
        resync.is_finishing = true;
        // A precopy is no state that the volumes ever had, so the standby must not take it as complete.
        let request = if link.tracking == ChangeTracking::Untracked {
            ReplicationRequest::Ping
        } else {
            ReplicationRequest::Finish
        };
        link.send(request, &[], RequestPurpose::Finish);
        return Ok(0);
    };

    let piece = source.piece(&range);
    let data = source.read(&piece)?;
    chunks.remove_before(piece.chunks.end);
    resync.pending += 1;
    if !resync.is_repairing {
        send_comparison(link, piece, data);
        return Ok(0);
    }

    // The checksums are used once, so that a chunk whose patch is refused is sent whole. A hole may cover several chunks.
    let checksums = resync.checksums.remove(&piece.chunks.start);
    resync.checksums.retain(|chunk, _| !piece.chunks.contains(chunk));
    unsynced.insert(piece.chunks.clone());
    let sent = send_repair(link, piece, data, checksums.as_deref());
    resync.throttle(sent);
    Ok(sent)
}

fn send_comparison(link: &mut StandbyLink, piece: SourcePiece, data: &[u8]) {
    let purpose = RequestPurpose::Compare(piece.chunks);
    if is_zero(data) {
        link.send(ReplicationRequest::Compare(piece.extent, None), &[], purpose);
    } else {
        let SummarisedChunk { digest, summary } = pages::summarise(data);
        link.send(ReplicationRequest::Compare(piece.extent, Some(digest)), summary.as_flattened(), purpose);
    }
}

/// Sends the request that makes the copy of `piece` equal to `data`. Returns the number of data bytes sent.
fn send_repair(link: &mut StandbyLink, piece: SourcePiece, data: &[u8], checksums: Option<&[PageChecksum]>) -> usize {
    let SourcePiece { chunks, extent, .. } = piece;
    let Some(digest) = digest(data) else {
        link.send(ReplicationRequest::Zero(extent), &[], RequestPurpose::Repair(chunks));
        return 0;
    };

    if let Some(patch) = checksums.and_then(|checksums| pages::diff(data, checksums)) {
        link.send(ReplicationRequest::Patch(extent, digest, patch.pages), &patch.data, RequestPurpose::Patch(chunks));
        patch.data.len()
    } else {
        link.send(ReplicationRequest::Repair(extent, digest), data, RequestPurpose::Repair(chunks));
        data.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resync_yields_only_while_the_guest_writes() {
        let dirty = ChunkSet::from(0..9);
        let mut resync = Resync { pending: 1, ..Resync::new(false, None, false) };
        assert!(resync.next_step(&dirty, ChangeTracking::Mirrored).is_some());
        resync.record_write();
        assert_eq!(resync.next_step(&dirty, ChangeTracking::Mirrored), None);
        let completed_at = Instant::now();
        resync.complete(None);
        assert!(resync.next_step(&dirty, ChangeTracking::Mirrored) >= Some(completed_at + YIELD_TIME));
        resync.pending = 1;
        assert!(resync.next_step(&dirty, ChangeTracking::Mirrored).is_some());
    }

    #[test]
    fn writes_wait_for_the_standby_once_a_resync_is_finishing() {
        let now = Instant::now();
        let mut resync = Resync::new(false, None, false);
        resync.write_behind.complete(now, now);
        assert_eq!([0, 1].map(|pending| resync.may_write_behind(pending, now)), [true, false]);
        resync.is_finishing = true;
        assert!(!resync.may_write_behind(0, now));
    }

    #[test]
    fn two_large_resyncs_run_at_a_time() {
        let turns = Arc::new(());
        let dirty = ChunkSet::from(0..1);
        let running = |resyncs: &mut Vec<Resync>| {
            for resync in &mut *resyncs {
                resync.take_turn(&turns);
            }
            resyncs
                .iter()
                .map(|resync| resync.next_step(&dirty, ChangeTracking::Mirrored).is_some())
                .collect::<Vec<_>>()
        };
        let mut resyncs = Vec::from([true, true, true, false].map(|may_wait| Resync::new(false, None, may_wait)));
        assert_eq!(running(&mut resyncs), [true, true, false, true]);
        resyncs.remove(0);
        assert_eq!(running(&mut resyncs), [true, true, true]);
    }
}
