//! Snapshot transfer: one stream of chunks, with backpressure and a rate limit.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::driver::LogPosition;
use blixard_model::types::NodeId;
use blixard_proto::peer::peer_client::PeerClient;
use blixard_proto::peer::{SnapshotChunk, SnapshotRequest};
use blixard_sys::background;
use tokio::sync::mpsc;
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};

use super::link::describe;
use super::{MAX_FRAME_BYTES, SnapshotRows, SnapshotTransferError};

/// Rate limit per snapshot transfer, so that the leader's other work takes priority.
const BYTES_PER_SECOND: u32 = 256 << 20;
/// How far a transfer may run ahead of the rate limit. Timers are too coarse to pace single chunks.
const BURST: Duration = Duration::from_millis(5);
/// Maximum number of chunks that are read but not yet sent.
pub const CHUNKS_AHEAD: usize = 2;

/// An incoming stream of snapshot rows.
pub struct SnapshotChunks {
    from: NodeId,
    stream: Streaming<SnapshotChunk>,
}

impl SnapshotChunks {
    /// Returns the next chunk. Only its content shows whether it is the last.
    ///
    /// # Errors
    /// `Broken` when the stream ends.
    pub async fn next(&mut self) -> Result<Vec<u8>, SnapshotTransferError> {
        let from = self.from;
        match self.stream.message().await {
            Ok(Some(chunk)) => Ok(chunk.rows),
            Ok(None) => Err(SnapshotTransferError::Broken {
                from,
                reason: "the stream closed before the last chunk".to_owned(),
            }),
            Err(status) => Err(refused(from, &status)),
        }
    }
}

/// Client side of the `Snapshot` RPC.
pub async fn call(
    channel: Channel,
    from: NodeId,
    at: LogPosition,
    after: Vec<u8>,
) -> Result<SnapshotChunks, SnapshotTransferError> {
    let mut client = PeerClient::new(channel).max_decoding_message_size(MAX_FRAME_BYTES);
    let request = SnapshotRequest { index: at.index, term: at.term, after };
    match client.snapshot(request).await {
        Ok(reply) => Ok(SnapshotChunks { from, stream: reply.into_inner() }),
        Err(status) => Err(refused(from, &status)),
    }
}

fn refused(from: NodeId, status: &Status) -> SnapshotTransferError {
    match status.code() {
        Code::NotFound => SnapshotTransferError::Gone { from },
        _ => SnapshotTransferError::Broken { from, reason: describe(status) },
    }
}

/// Server side of the `Snapshot` RPC: reads chunks on a background thread as fast as `out` accepts them.
///
/// # Errors
/// The thread cannot be spawned.
pub fn serve(
    rows: Arc<dyn SnapshotRows>,
    mut after: Vec<u8>,
    out: mpsc::Sender<Result<SnapshotChunk, Status>>,
) -> io::Result<()> {
    let mut throttle = Throttle { due: Instant::now() };
    background::spawn("snapshot", move || {
        loop {
            let chunk = rows.chunk(&after).map_err(Status::internal);
            let (bytes, next) = match &chunk {
                Ok((rows, next)) => (rows.len(), next.clone()),
                Err(_) => (0, None),
            };
            // The caller may have disconnected.
            let taken = out.blocking_send(chunk.map(|(rows, _)| SnapshotChunk { rows }));
            let Ok(()) = taken else { return };
            let Some(next) = next else { return };
            after = next;
            if let Some(pause) = throttle.pause(Instant::now(), bytes) {
                std::thread::sleep(pause);
            }
        }
    })
}

/// Limits a stream to [`BYTES_PER_SECOND`].
struct Throttle {
    /// The time at which all bytes so far would have been sent at that rate.
    due: Instant,
}

impl Throttle {
    /// Returns the pause required after sending `bytes`. A slow reader accumulates no credit.
    fn pause(&mut self, now: Instant, bytes: usize) -> Option<Duration> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        self.due = self.due.max(now) + Duration::from_secs(1) * bytes / BYTES_PER_SECOND;
        Some(self.due - now).filter(|ahead| *ahead > BURST)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: usize = 256 << 10;
    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_snapshot_transfer_stays_within_the_rate_limit() {
        let begun = Instant::now();
        let mut now = begun;
        let mut throttle = Throttle { due: begun };
        let rate = usize::try_from(BYTES_PER_SECOND).unwrap();
        let mut sent = 0;
        let mut pauses = 0;
        while now < begun + SECOND && sent < 2 * rate {
            sent += CHUNK;
            let pause = throttle.pause(now, CHUNK);
            pauses += u32::from(pause.is_some());
            now += pause.unwrap_or_default();
        }
        let ahead = rate / usize::try_from(SECOND.as_millis() / BURST.as_millis()).unwrap() + CHUNK;
        assert!((rate - CHUNK..=rate + ahead).contains(&sent), "{sent} bytes in a second");
        assert!(pauses <= u32::try_from(SECOND.as_millis() / BURST.as_millis()).unwrap(), "{pauses} pauses");
    }

    #[test]
    fn a_slow_reader_is_not_throttled_and_accumulates_no_burst() {
        let begun = Instant::now();
        let mut throttle = Throttle { due: begun };
        let slow = (0..100).map(|number| begun + BURST * number);
        assert!(slow.into_iter().all(|now| throttle.pause(now, CHUNK).is_none()));
        let now = begun + BURST * 100;
        let at_once = (0..100).take_while(|_| throttle.pause(now, CHUNK).is_none()).count();
        assert!(at_once <= 5, "{at_once} chunks at once");
    }
}
