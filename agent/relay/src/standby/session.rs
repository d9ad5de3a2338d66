//! One connection from the primary: applies its requests to the copy, in order.

use std::collections::{BTreeSet, VecDeque};
use std::fs::{self, File};
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::time::{Duration, Instant};

use blixard_host::files::space::ensure_free;
use blixard_host::files::{FileIdentity, open_file};
use blixard_host::volumes::copy::disable_copy_on_write;
use blixard_host::volumes::note::Note;
use blixard_model::replication::{CopyContent, CopyMode, Denial};
use blixard_model::types::{Attempt, Timestamp};
use blixard_sys::{error_chain, wall_clock};
use rustix::event::{PollFd, PollFlags};
use rustix::fs::{Advice, OFlags, fadvise};

use super::copy::{Copy, StandbyCopyError};
use super::flusher::Flusher;
use super::undo::{Overwrite, Undo};
use crate::channel::Channel;
use crate::chunks::{CHUNK_BYTES, covering};
use crate::image::{self, ChunkBuffer, next_data, open_direct, size};
use crate::mailbox::{IncomingPrimary, wait};
use crate::pages::{self, PageRun};
use crate::wire::{
    self, Digest, Durability, HelloPayload, ImageExtent, ImageSpec, Lineage, MAX_IMAGE_BYTES, MAX_IMAGES, PageSet,
    Proof, Receipt, ReplicationHello, ReplicationRequest, ReplicationResponse, Watermark,
};
use crate::worker::Worker;

/// The number of repaired chunks that the disk may be writing before the oldest is read back.
const MAX_UNVERIFIED: usize = 32;
/// The free space that an undo log leaves, unless it is smaller than that itself.
const UNDO_RESERVE_BYTES: u64 = 64 << 20;
/// A batch that shares one commit of the undo log stops growing at this size of its payloads, or after this time.
const MAX_BATCH_BYTES: usize = 4 << 20;
const MAX_BATCH_TIME: Duration = Duration::from_millis(100);
/// The primary sends a request every second. Once it is gone, closing the copy makes it safe from a power loss.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    #[error(transparent)]
    Connection(#[from] io::Error),
    #[error("the primary sent an invalid request")]
    Invalid,
    #[error("the copy is sealed")]
    Sealed,
    #[error(transparent)]
    Copy(#[from] StandbyCopyError),
}

struct Image {
    spec: ImageSpec,
    file: File,
    direct: File,
    /// Present during a resync, if the last complete copy has this image.
    undo: Option<Undo>,
}

/// The images of a session, and the state of its resync.
struct Target {
    images: Vec<Image>,
    note: Note,
    syncs_writes: bool,
    /// The images with writes that must be synced before they are acknowledged.
    unsynced: BTreeSet<usize>,
    unverified: VecDeque<(ImageExtent, Digest)>,
    buffer: ChunkBuffer,
    flusher: Flusher,
    /// The number of the current request.
    requests: u64,
}

/// What the primary may assume about the copy.
struct Welcome {
    content: wire::AssumedContent,
    durability: Durability,
    proof: Proof,
}

pub struct StandbySession {
    pub attempt: Attempt,
    channel: Channel,
    target: Target,
    /// The name of the state in which this session will leave a complete copy.
    closed_lineage: Lineage,
    /// The name that it has confirmed. That holds until the first request, because the primary may miss the welcome.
    confirmed_lineage: Option<Lineage>,
    /// The last request, by the wall clock and by the monotonic one.
    used_at: (Timestamp, Instant),
}

impl StandbySession {
    /// Prepares the copy for an admitted connection, and responds to its first message.
    pub fn open(
        worker: &Worker,
        copy: &mut Copy,
        mode: CopyMode,
        incoming: IncomingPrimary,
    ) -> Result<Self, SessionError> {
        let IncomingPrimary { mut channel, hello, note, .. } = incoming;
        let opened = Target::open(worker, copy, mode, &hello, &note);
        match &opened {
            Ok((_, Welcome { content, durability, proof })) => {
                channel.send(&ReplicationResponse::Welcome(*content), &Receipt::encode(*durability, *proof));
            }
            Err(error) => channel.send(&ReplicationResponse::Failed(error_chain(error)), &[]),
        }
        // The next call of `serve` finds a broken connection.
        _ = channel.flush();
        let (target, welcome) = opened?;
        Ok(Self {
            attempt: hello.attempt,
            channel,
            target,
            closed_lineage: wire::closed_lineage(hello.attempt, hello.lineages[1]),
            confirmed_lineage: (welcome.durability == Durability::Closed).then_some(hello.lineages[0]),
            used_at: now(),
        })
    }

    pub fn poll_fd(&self) -> PollFd<'_> {
        self.channel.poll_fd()
    }

    /// Executes the requests that have arrived. After an error, the session must be closed.
    pub fn serve(&mut self, copy: &mut Copy) -> Result<(), SessionError> {
        let served = self.execute_all(copy);
        match &served {
            Ok(()) | Err(SessionError::Connection(_)) => {}
            Err(SessionError::Sealed) => self.channel.send(&ReplicationResponse::Denied(Denial::Sealed), &[]),
            Err(error) => self.channel.send(&ReplicationResponse::Failed(error_chain(error)), &[]),
        }
        let flushed = self.channel.flush();
        served.and(flushed.map_err(SessionError::from))
    }

    fn execute_all(&mut self, copy: &mut Copy) -> Result<(), SessionError> {
        self.target.flusher.check().map_err(|error| copy.lose_writes(error))?;
        copy.check_note()?;
        self.channel.receive()?;

        let mut responses = Vec::new();
        if self.target.images.iter().any(|image| image.undo.is_some()) {
            for (request, payload) in self.stage_batch(copy)? {
                responses.push((self.target.execute(copy, request, &payload)?, self.target.receipt(request)));
            }
        }
        while let Some((request, payload)) = self.channel.next()? {
            responses.push((self.target.execute(copy, request, payload)?, self.target.receipt(request)));
        }

        // Writes that must be durable are synced before any response acknowledges them.
        for image in std::mem::take(&mut self.target.unsynced) {
            self.target.images[image].file.sync_data().map_err(|error| copy.lose_writes(error))?;
        }

        if !responses.is_empty() {
            self.used_at = now();
        } else if self.used_at.1.elapsed() > IDLE_TIMEOUT {
            return Err(io::Error::from(io::ErrorKind::TimedOut).into());
        }
        for (response, receipt) in &responses {
            self.channel.send(response, receipt);
        }
        Ok(())
    }

    /// Returns the requests that have arrived, after staging what they overwrite. The first commit then covers them all.
    fn stage_batch(&mut self, copy: &mut Copy) -> Result<Vec<(ReplicationRequest, Vec<u8>)>, SessionError> {
        let began = Instant::now();
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut needs_commit = false;
        loop {
            while let Some((request, payload)) = self.channel.next()? {
                needs_commit |= self.target.stage(copy, request, payload)?;
                bytes += payload.len();
                batch.push((request, payload.to_vec()));
            }
            if !needs_commit || bytes >= MAX_BATCH_BYTES || began.elapsed() >= MAX_BATCH_TIME || !self.has_input() {
                return Ok(batch);
            }
            self.channel.receive()?;
        }
    }

    fn has_input(&self) -> bool {
        let mut fds = [self.poll_fd()];
        wait(&mut fds, Duration::ZERO);
        fds[0].revents().contains(PollFlags::IN)
    }

    pub fn sync(&self, copy: &mut Copy) -> Result<(), StandbyCopyError> {
        self.target.sync(copy)
    }

    /// Ends the connection and syncs the copy. Returns the name of the copy's state, if it has one.
    pub fn close(mut self, copy: &mut Copy) -> Result<Option<Lineage>, StandbyCopyError> {
        drop(self.channel);

        // Sync through the session's own files, because only those that were open during a failed writeback learn of
        // it.
        self.target.sync(copy)?;
        self.target.verify_while(copy, |unverified| !unverified.is_empty())?;
        copy.close(self.used_at.0)?;

        if self.target.requests == 0 && self.confirmed_lineage.is_some() {
            // Without a request, the copy is still in the state that the welcome has confirmed.
            Ok(self.confirmed_lineage)
        } else if copy.record().content == CopyContent::Partial {
            Ok(None)
        } else {
            Ok(Some(self.closed_lineage))
        }
    }
}

/// Returns what the copy's record says about the lineage that the primary knows.
fn durability_of(copy: &Copy, hello: &ReplicationHello, note: &Note) -> Durability {
    let known = Some(hello.lineages[0]);
    if copy.closed_as() == known && hello.images == copy.complete_images() {
        return Durability::Closed;
    }

    // A copy that was rolled back also looks crashed.
    let is_recent = note.checkpoint <= copy.stored().note.checkpoint.saturating_add(1);
    if copy.stored().crashed_lineage == known && is_recent && copy.has_files(&hello.images) {
        return Durability::Crashed;
    }
    Durability::Synced(0)
}

fn now() -> (Timestamp, Instant) {
    (Timestamp(wall_clock::now()), Instant::now())
}

fn extent_of(run: &PageRun<'_>, chunk: ImageExtent) -> ImageExtent {
    ImageExtent { image: chunk.image, offset: chunk.offset + run.offset as u64, bytes: run.data.len() as u64 }
}

fn is_valid(images: &[ImageSpec]) -> bool {
    let is_valid = |ImageSpec { name, bytes }: &ImageSpec| {
        !name.is_empty() && !name.starts_with('.') && !name.contains(['/', '\0']) && *bytes <= MAX_IMAGE_BYTES
    };
    let names: BTreeSet<_> = images.iter().map(|image| &image.name).collect();
    (1..=MAX_IMAGES).contains(&images.len()) && names.len() == images.len() && images.iter().all(is_valid)
}

impl Target {
    fn open(
        worker: &Worker,
        copy: &mut Copy,
        mode: CopyMode,
        hello: &ReplicationHello,
        payload: &[u8],
    ) -> Result<(Self, Welcome), SessionError> {
        let primary: HelloPayload = serde_json::from_slice(payload).map_err(|_| SessionError::Invalid)?;
        if !is_valid(&hello.images) || (hello.resumes && hello.images != copy.complete_images()) {
            return Err(SessionError::Invalid);
        }
        let syncs_writes = mode == CopyMode::SyncedReplica;
        let failed = copy.error();
        if !hello.resumes {
            copy.choose_base(worker, &primary, mode)?;
            Self::prepare_resync(copy, hello)?;
        }
        let note = primary.note;
        let is_known = copy.stored().lineage == Some(hello.lineages[0]) && copy.has_files(&hello.images);
        let durability = durability_of(copy, hello, &note);
        let position = copy.open_position().map_err(&failed)?;
        let proof = Proof { position: position.position(), closed: copy.closed_as() };

        copy.close_as(None);
        let boot = copy.boot();
        let is_temporary = mode == CopyMode::Move && !copy.is_worth_keeping();
        copy.update(|stored| {
            if hello.resumes {
                // The guest may have been restarted with another runner, whose writes follow.
                stored.note.runner_history = note.runner_history.clone().or(stored.note.runner_history.take());
                stored.record.complete((!syncs_writes).then_some(boot), Timestamp(wall_clock::now()));
            } else {
                stored.record.begin(hello.attempt, boot);
                stored.has_remains = false;
                stored.is_accepted = false;
            }
            stored.lineage = Some(hello.lineages[usize::from(!is_known)]);
            stored.crashed_lineage = None;
            stored.is_temporary = is_temporary;
            stored.modified_at = None;
            stored.closed = None;
        })?;
        let open = |spec: &ImageSpec| Image::open(copy, spec);
        let images = hello.images.iter().map(open).collect::<io::Result<Vec<_>>>().map_err(&failed)?;
        let content = match is_known {
            true => wire::AssumedContent::Known,
            false if images.iter().all(|image| image::is_blank(&image.file)) => wire::AssumedContent::Blank,
            false => wire::AssumedContent::Unknown,
        };
        let files = hello.images.iter().map(|spec| open_file(&copy.images().join(&spec.name), OFlags::RDONLY));
        let files = files.collect::<io::Result<_>>().map_err(&failed)?;
        let flusher = Flusher::start(files, position, hello.attempt).map_err(failed)?;
        let unsynced = BTreeSet::new();
        let unverified = VecDeque::new();
        let buffer = ChunkBuffer::new();
        Ok((
            Self { images, note, syncs_writes, unsynced, unverified, buffer, flusher, requests: 0 },
            Welcome { content, durability, proof },
        ))
    }

    /// Makes sure that the last complete copy is on disk, that no other undo log remains, and that the images fit.
    fn prepare_resync(copy: &mut Copy, hello: &ReplicationHello) -> Result<(), StandbyCopyError> {
        copy.create().map_err(copy.error())?;
        copy.sync()?;
        if copy.record().content != CopyContent::Partial || copy.record().held_at().is_none() {
            copy.remove_undo()?;
        }
        let files = fs::read_dir(copy.images()).into_iter().flatten().filter_map(|entry| entry.ok()?.metadata().ok());
        let present: u64 = files.map(|file| file.blocks() * 512).sum();
        Ok(ensure_free(&copy.images(), hello.allocated_bytes.saturating_sub(present))?)
    }

    /// Copies what `request` will overwrite to the undo log. Returns whether it requires a commit.
    fn stage(
        &mut self,
        copy: &mut Copy,
        request: ReplicationRequest,
        payload: &[u8],
    ) -> Result<bool, StandbyCopyError> {
        match request {
            ReplicationRequest::Write(extent) | ReplicationRequest::Repair(extent, _)
                if extent.bytes == payload.len() as u64 =>
            {
                self.stage_extent(copy, extent, Overwrite::Data)
            }
            // Larger ones free the space that the next one needs in the log.
            ReplicationRequest::Zero(extent) if extent.bytes <= CHUNK_BYTES => {
                self.stage_extent(copy, extent, Overwrite::Zeros)
            }
            ReplicationRequest::Patch(chunk, _, pages) if self.is_chunk(chunk) => {
                let mut needs_commit = false;
                for run in pages::runs(pages, payload, size(chunk.bytes)).unwrap_or_default() {
                    needs_commit |= self.stage_extent(copy, extent_of(&run, chunk), Overwrite::Data)?;
                }
                Ok(needs_commit)
            }
            _ => Ok(false),
        }
    }

    fn stage_extent(
        &mut self,
        copy: &mut Copy,
        extent: ImageExtent,
        overwrite: Overwrite,
    ) -> Result<bool, StandbyCopyError> {
        if !self.is_inside(extent) {
            return Ok(false);
        }
        self.limit_undo(copy)?;
        let Image { file, undo: Some(undo), .. } = &mut self.images[extent.image] else { return Ok(false) };
        let bytes = extent.offset..extent.offset + extent.bytes;
        undo.stage(file, bytes.clone(), overwrite, &mut self.buffer).map_err(copy.error())?;
        Ok(undo.is_staged(bytes))
    }

    /// Returns the payload of the response to `request`, which has just been executed.
    fn receipt(&self, request: ReplicationRequest) -> Vec<u8> {
        if !matches!(request, ReplicationRequest::Ping | ReplicationRequest::Note) {
            return Vec::new();
        }
        let synced = self.flusher.synced(self.requests);
        Receipt::encode(Durability::Synced(synced.requests), Proof { position: synced.position, closed: None })
    }

    fn execute(
        &mut self,
        copy: &mut Copy,
        request: ReplicationRequest,
        payload: &[u8],
    ) -> Result<ReplicationResponse, SessionError> {
        let is_resyncing = copy.record().content == CopyContent::Partial;
        self.requests += 1;
        if self.requests == 1 {
            // The position must also cover the last writes of the previous connection. It advances only now that the
            // primary has checked it: repeated welcomes would let a copy that was rolled back catch up.
            self.flusher.notify(self.requests);
        }
        self.limit_undo(copy)?;

        match request {
            ReplicationRequest::Ping => {
                if let Some(watermark) = Watermark::decode(payload) {
                    self.flusher.record_watermark(watermark);
                }
            }
            _ if copy.record().content == CopyContent::Sealed => return Err(SessionError::Sealed),
            ReplicationRequest::Write(extent) if self.is_inside(extent) && extent.bytes == payload.len() as u64 => {
                self.change(copy, extent, Overwrite::Data, |file| file.write_all_at(payload, extent.offset))?;
            }
            ReplicationRequest::Zero(extent) if self.is_inside(extent) => {
                if next_data(&self.images[extent.image].file, extent.offset) < extent.offset + extent.bytes {
                    self.change(copy, extent, Overwrite::Zeros, |file| image::zero(file, extent.offset, extent.bytes))?;
                }
            }
            ReplicationRequest::Compare(chunk, Some(digest))
                if is_resyncing && self.is_chunk(chunk) && !payload.is_empty() =>
            {
                return Ok(self.compare_pages(chunk, digest, payload).map_err(copy.error())?);
            }
            ReplicationRequest::Compare(extent, digest)
                if self.is_chunks(extent) && (digest.is_none() || extent.bytes <= CHUNK_BYTES) =>
            {
                return match self.compare(extent, digest) {
                    // An unreadable chunk is a difference, for which the copy is set aside and made again.
                    Err(_) if !is_resyncing => Ok(ReplicationResponse::Differs),
                    compared => Ok(compared.map_err(copy.error())?),
                };
            }
            ReplicationRequest::Repair(extent, digest)
                if is_resyncing && self.is_chunk(extent) && extent.bytes == payload.len() as u64 =>
            {
                self.repair(copy, extent, digest, &[PageRun { offset: 0, data: payload }])?;
            }
            ReplicationRequest::Patch(chunk, digest, pages) if is_resyncing && self.is_chunk(chunk) => {
                return self.patch(copy, chunk, digest, pages, payload);
            }
            ReplicationRequest::Finish if is_resyncing => self.finish(copy)?,
            ReplicationRequest::Note => {
                let note: Note = serde_json::from_slice(payload).map_err(|_| SessionError::Invalid)?;
                // A later fork applies to the next resync.
                let fork = if is_resyncing { &self.note.fork } else { &copy.stored().note.fork };
                self.note = Note { fork: fork.clone(), ..note };
                if !is_resyncing {
                    copy.store_note(self.note.clone())?;
                }
            }
            _ => return Err(SessionError::Invalid),
        }

        Ok(ReplicationResponse::Done)
    }

    /// Gives up the last complete copy if its undo log is about to fill the disk. The resync could never end otherwise.
    fn limit_undo(&mut self, copy: &mut Copy) -> Result<(), StandbyCopyError> {
        let undo_bytes: u64 =
            self.images.iter().filter_map(|image| image.undo.as_ref()).map(Undo::allocated_bytes).sum();
        if undo_bytes < UNDO_RESERVE_BYTES || ensure_free(&copy.images(), UNDO_RESERVE_BYTES).is_ok() {
            return Ok(());
        }
        tracing::warn!(path = %copy.images().display(), "dropping the last complete copy for lack of space");
        copy.update(|stored| {
            stored.record.complete_at = None;
            stored.record.unclean_at = None;
        })?;
        self.images.iter_mut().for_each(|image| image.undo = None);
        copy.remove_undo()
    }

    fn is_inside(&self, ImageExtent { image, offset, bytes }: ImageExtent) -> bool {
        let Some(image) = self.images.get(image) else { return false };
        let Some(end) = offset.checked_add(bytes) else { return false };
        bytes > 0 && end <= image.spec.bytes
    }

    fn is_chunks(&self, extent: ImageExtent) -> bool {
        self.is_inside(extent) && extent.offset.is_multiple_of(CHUNK_BYTES)
    }

    fn is_chunk(&self, extent: ImageExtent) -> bool {
        self.is_chunks(extent) && extent.bytes <= CHUNK_BYTES
    }

    /// Writes the pages of a patch, unless the chunk would not have the `expected` digest afterwards.
    fn patch(
        &mut self,
        copy: &mut Copy,
        chunk: ImageExtent,
        expected: Digest,
        pages: PageSet,
        payload: &[u8],
    ) -> Result<ReplicationResponse, SessionError> {
        let runs = pages::runs(pages, payload, size(chunk.bytes)).ok_or(SessionError::Invalid)?;

        // The patch is tried in memory, so that a difference in the later read-back can only be the disk's fault.
        let direct = &self.images[chunk.image].direct;
        let patched = self.buffer.read_mut(direct, chunk.offset, chunk.bytes).map_err(copy.error())?;
        for run in &runs {
            patched[run.offset..][..run.data.len()].copy_from_slice(run.data);
        }
        if image::digest(patched) != Some(expected) {
            return Ok(ReplicationResponse::Differs);
        }

        self.repair(copy, chunk, expected, &runs)?;
        Ok(ReplicationResponse::Done)
    }

    /// Writes `runs` to a chunk, which must have the `expected` digest when it is read back.
    fn repair(
        &mut self,
        copy: &mut Copy,
        chunk: ImageExtent,
        expected: Digest,
        runs: &[PageRun<'_>],
    ) -> Result<(), StandbyCopyError> {
        for run in runs {
            let extent = extent_of(run, chunk);
            self.change(copy, extent, Overwrite::Data, |file| image::write_sparse(file, extent.offset, run.data))?;
        }

        // This starts the writeback, so that it has finished when the chunk is read back.
        let file = &self.images[chunk.image].file;
        let advised = fadvise(file, chunk.offset, NonZeroU64::new(chunk.bytes), Advice::DontNeed);
        advised.map_err(io::Error::from).map_err(copy.error())?;
        self.unverified.push_back((chunk, expected));
        self.verify_while(copy, |unverified| unverified.len() > MAX_UNVERIFIED)
    }

    fn change(
        &mut self,
        copy: &mut Copy,
        extent: ImageExtent,
        overwrite: Overwrite,
        write: impl FnOnce(&File) -> io::Result<()>,
    ) -> Result<(), StandbyCopyError> {
        let chunks = covering(extent.offset, extent.bytes);
        let overlaps = |(other, _): &(ImageExtent, Digest)| {
            other.image == extent.image && chunks.contains(&(other.offset / CHUNK_BYTES))
        };
        self.verify_while(copy, |unverified| unverified.iter().any(overlaps))?;
        copy.is_written = true;
        let Image { file, undo, .. } = &mut self.images[extent.image];
        let bytes = extent.offset..extent.offset + extent.bytes;
        let saved = undo.as_mut().map_or(Ok(()), |undo| undo.save(file, bytes, overwrite, &mut self.buffer));
        saved.and_then(|()| write(file)).map_err(|error| copy.error()(error))?;
        // The end of a resync syncs everything, and nothing relies on the copy before that.
        if self.syncs_writes && copy.record().content == CopyContent::Complete {
            self.unsynced.insert(extent.image);
        }
        self.flusher.notify(self.requests);
        Ok(())
    }

    fn compare(&mut self, extent: ImageExtent, expected: Option<Digest>) -> io::Result<ReplicationResponse> {
        let Image { file, direct, undo, .. } = &mut self.images[extent.image];
        let end = extent.offset + extent.bytes;

        let mut offset = extent.offset;
        let mut found = None;
        while found.is_none() {
            let data = next_data(file, offset);
            if data >= end {
                break;
            }
            offset = data / CHUNK_BYTES * CHUNK_BYTES;
            found = image::digest(self.buffer.read(direct, offset, CHUNK_BYTES.min(end - offset))?);
            offset += CHUNK_BYTES;
        }

        if found == expected {
            return Ok(ReplicationResponse::Done);
        }

        // The primary will repair this chunk with data, so stage what that will overwrite.
        if expected.is_some()
            && let Some(undo) = undo
        {
            undo.stage(file, extent.offset..end, Overwrite::Data, &mut self.buffer)?;
        }
        Ok(ReplicationResponse::Differs)
    }

    /// Compares one chunk for a primary that can patch it.
    fn compare_pages(
        &mut self,
        chunk: ImageExtent,
        expected: Digest,
        summary: &[u8],
    ) -> io::Result<ReplicationResponse> {
        let Image { file, direct, undo, .. } = &mut self.images[chunk.image];
        // A first copy that continues after an interruption fills its holes with whole chunks, and need not read them.
        if undo.is_none() && next_data(file, chunk.offset) >= chunk.offset + chunk.bytes {
            return Ok(ReplicationResponse::Differs);
        }

        let data = self.buffer.read(direct, chunk.offset, chunk.bytes)?;
        let own = pages::summarise(data);
        if own.digest == expected {
            return Ok(ReplicationResponse::Done);
        }
        let checksums = pages::checksums(data);

        // Staging now lets one commit cover the primary's whole batch, although its patches arrive a few at a time.
        if let Some(undo) = undo {
            for group in own.differing_groups(summary) {
                let bytes = chunk.offset + group.start..chunk.offset + group.end;
                undo.stage(file, bytes, Overwrite::Data, &mut self.buffer)?;
            }
        }
        Ok(ReplicationResponse::PagesDiffer(checksums))
    }

    /// Reads repaired chunks back from the disk, oldest first, while `is_due`.
    fn verify_while(
        &mut self,
        copy: &mut Copy,
        is_due: impl Fn(&VecDeque<(ImageExtent, Digest)>) -> bool,
    ) -> Result<(), StandbyCopyError> {
        while is_due(&self.unverified) {
            let Some((extent, expected)) = self.unverified.pop_front() else { break };
            let stored = self.buffer.read(&self.images[extent.image].direct, extent.offset, extent.bytes);
            if image::digest(stored.map_err(|error| copy.lose_writes(error))?) != Some(expected) {
                copy.lose_writes(io::ErrorKind::InvalidData.into());
                return Err(StandbyCopyError::Differs { path: copy.images() });
            }
        }
        Ok(())
    }

    fn sync(&self, copy: &mut Copy) -> Result<(), StandbyCopyError> {
        self.images.iter().try_for_each(|image| image.file.sync_data()).map_err(|error| copy.lose_writes(error))
    }

    fn finish(&mut self, copy: &mut Copy) -> Result<(), StandbyCopyError> {
        self.sync(copy)?;
        self.verify_while(copy, |unverified| !unverified.is_empty())?;
        copy.sync()?;
        let unsynced_in = (!self.syncs_writes).then_some(copy.boot());
        let identity = |image: &Image| Ok((image.spec.name.clone(), FileIdentity::from(&image.file.metadata()?)));
        let files = self.images.iter().map(identity).collect::<io::Result<_>>().map_err(copy.error())?;
        copy.update(|stored| {
            stored.record.complete(unsynced_in, Timestamp(wall_clock::now()));
            stored.files = files;
            stored.images = self.images.iter().map(|image| image.spec.clone()).collect();
            stored.note = self.note.clone();
        })?;
        self.images.iter_mut().for_each(|image| image.undo = None);
        copy.trim().map_err(copy.error())?;
        copy.remove_undo()
    }
}

impl Image {
    /// Opens or creates an image. It does not shrink before the resync ends.
    fn open(copy: &Copy, spec: &ImageSpec) -> io::Result<Self> {
        let path = copy.images().join(&spec.name);
        let file = open_file(&path, OFlags::RDWR | OFlags::CREATE)?;
        let bytes = file.metadata()?.len();
        if bytes == 0 {
            disable_copy_on_write(&file);
        }
        if bytes < spec.bytes {
            file.set_len(spec.bytes)?;
        }

        // During a resync, the undo log preserves the last complete copy's version of the image.
        let complete = copy.complete_images().iter().find(|image| image.name == spec.name);
        let undo = match complete {
            Some(complete) if copy.record().content == CopyContent::Partial => {
                Some(Undo::open(&copy.undo(), complete)?)
            }
            _ => None,
        };
        Ok(Self { spec: spec.clone(), file, direct: open_direct(&path)?, undo })
    }
}
