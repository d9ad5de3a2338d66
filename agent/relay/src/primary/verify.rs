//! Compares the volumes of a running guest with their copy, at a user's request.
//!
//! A chunk also differs while a write is on its way to the standby. So the differing chunks are compared again a few
//! times, and those that the guest is still writing count as busy.

use std::collections::BTreeSet;
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use blixard_core::replication::Guard;
use blixard_host::relay::{Comparison, Progress, Response, write_line};

use super::guest::Tracking;
use super::link::Purpose;
use super::resync::window;
use super::source::SourceError;
use super::{PROGRESS_INTERVAL, Primary};
use crate::chunks::{CHUNK_BYTES, Chunks};
use crate::image::digest;
use crate::wire::Request;

const ROUNDS: u32 = 5;
/// The pause after a round, in which the writes that were in progress arrive.
const ROUND_PAUSE: Duration = Duration::from_millis(300);

pub struct Verification {
    /// `None` once the client has gone. The pending requests still need their responses.
    client: Option<UnixStream>,
    round: u32,
    remaining: Chunks,
    pending: usize,
    differing: Chunks,
    /// The chunks that the guest has written since the round began.
    written: Chunks,
    /// When the pause after this round ends.
    pause_until: Option<Instant>,
    reported_at: Instant,
}

impl Verification {
    pub fn record_write(&mut self, chunks: Range<u64>) {
        self.written.insert(chunks);
    }

    pub fn complete(&mut self, differing: Option<Range<u64>>) {
        self.pending -= 1;
        self.differing.insert(differing.unwrap_or_default());
    }

    pub fn next_step(&self) -> Option<Instant> {
        (self.remaining.count() > 0 && self.pending < window(Tracking::Mirrored)).then(Instant::now)
    }

    fn respond(self, response: &Response) {
        _ = self.client.map(|client| write_line(&client, response));
    }
}

impl Primary<'_> {
    pub(super) fn watch_verification(&mut self, client: Option<UnixStream>) {
        if let Some(client) = client {
            self.begin_verification(client);
        }
        let (Some(verification), Some(source), now) = (&mut self.verification, &self.source, Instant::now()) else {
            return;
        };
        if now - verification.reported_at >= PROGRESS_INTERVAL {
            let remaining_bytes = (verification.remaining.count() * CHUNK_BYTES).min(source.bytes());
            let progress = Response::Progress(Progress { remaining_bytes, total_bytes: source.bytes() });
            verification.reported_at = now;
            if verification.client.take_if(|client| write_line(client, &progress).is_err()).is_some() {
                verification.remaining = Chunks::default();
            }
        }
        if verification.pending > 0 || verification.remaining.count() > 0 {
            return;
        }
        if verification.differing.count() > 0 && verification.client.is_some() {
            if now < *verification.pause_until.get_or_insert(now + ROUND_PAUSE) {
                return;
            }
            if verification.round < ROUNDS {
                (verification.remaining, verification.written) =
                    (std::mem::take(&mut verification.differing), Chunks::default());
                (verification.round, verification.pause_until) = (verification.round + 1, None);
                return;
            }
        }
        self.end_verification();
    }

    fn begin_verification(&mut self, client: UnixStream) {
        let is_in_sync =
            matches!(self.state.guard, Guard::Held(_)) && self.connection.link().is_some_and(|link| link.is_open);
        let why = match &self.source {
            _ if self.verification.is_some() => "another comparison is in progress\nhint: wait for it to end",
            Some(source) if is_in_sync && self.is_mirrored() => {
                let (remaining, [differing, written]) = (Chunks::from(0..source.chunks()), <_>::default());
                let (client, reported_at) = (Some(client), Instant::now());
                self.verification = Some(Verification {
                    client,
                    round: 1,
                    remaining,
                    pending: 0,
                    differing,
                    written,
                    pause_until: None,
                    reported_at,
                });
                return;
            }
            _ if self.is_mirrored() => "the copy is not in sync\nhint: wait for the resync, which compares it too",
            _ => "the VM is not running under QEMU\nhint: start the VM",
        };
        _ = write_line(&client, &Response::Failed(format!("cannot compare the volumes with their copy: {why}")));
    }

    fn end_verification(&mut self) {
        let Some((mut verification, source)) = self.verification.take().zip(self.source.as_ref()) else { return };
        if verification.client.is_none() {
            return;
        }
        let busy = verification.differing.count_shared(&verification.written);
        let differing = verification.differing.count() - busy;
        let (mut images, mut chunks) = (BTreeSet::new(), verification.differing.clone());
        while let Some(Range { start, .. }) = chunks.first() {
            if Chunks::from(start..start + 1).count_shared(&verification.written) == 0 {
                images.insert(source.name_of(start).to_owned());
            }
            chunks.remove_before(start + 1);
        }
        let [differing_bytes, busy_bytes] = [differing, busy].map(|chunks| (chunks * CHUNK_BYTES).min(source.bytes()));
        let comparison =
            Comparison { total_bytes: source.bytes(), differing_bytes, busy_bytes, differing_images: images };
        if differing > 0 {
            tracing::error!(instance = %self.worker.instance, differing_bytes, "a copy differs from its volumes");
            self.dirty.append(&mut verification.differing);
            self.state.differs = true;
            self.state.guard.invalidate();
        }
        verification.respond(&Response::Verified(comparison));
    }

    pub(super) fn abort_verification(&mut self) {
        if let Some(verification) = self.verification.take() {
            let why = "cannot compare the volumes with their copy: the connection to the standby has ended";
            verification.respond(&Response::Failed(why.to_owned()));
        }
    }

    pub(super) fn step_verification(&mut self) -> Result<(), SourceError> {
        let verification = self.verification.as_mut().filter(|verification| verification.next_step().is_some());
        let (Some(verification), Some(link), Some(source)) =
            (verification, self.connection.link_mut(), &mut self.source)
        else {
            return Ok(());
        };
        let piece = source.piece(&verification.remaining.first().expect("a step is due"));
        let request = Request::Compare(piece.extent, digest(source.read(&piece)?));
        verification.remaining.remove_before(piece.chunks.end);
        verification.pending += 1;
        link.send(request, &[], Purpose::Verify(piece.chunks));
        Ok(())
    }
}
