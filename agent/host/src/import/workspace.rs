//! Verified copies onto the file system of the volumes, which never use up its reserve.
//!
//! An estimate of the size can be wrong, and other processes write too, so free space is also checked during a copy.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::BorrowedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use super::error::ImportSourceError;
use super::program::{FinishedProgram, Running};
use crate::files::space::{HOST_RESERVE_BYTES, ensure_free};
use crate::files::{anonymous_file, fd_passing};
use crate::volumes::BLOCK;
use crate::volumes::checksum::{CHUNK_BYTES, is_zero};
use crate::volumes::copy::{
    FileDisk, ReadableDisk, checksum, copy, copy_stream, count_data, disable_copy_on_write, reflink, verify_copy,
};
use crate::volumes::progress::{VolumeProgress, VolumeStep};

/// How long a read from an idle pipe delays a cancellation.
const PIPE_POLL_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };

#[derive(Clone, Copy)]
pub struct Workspace<'a> {
    /// The parent of all volume directories.
    pub directory: &'a Path,
    pub progress: &'a VolumeProgress,
    /// A socket with empty files to use. A file that is created in a view cannot be given a name outside it, because it is
    /// on another mount.
    pub supply: Option<BorrowedFd<'a>>,
}

impl<'a> Workspace<'a> {
    pub const fn new(directory: &'a Path, progress: &'a VolumeProgress) -> Self {
        Self { directory, progress, supply: None }
    }

    /// Creates an unnamed file.
    pub fn create_file(&self) -> Result<File, ImportSourceError> {
        let Some(supply) = self.supply else { return anonymous_file(self.directory).map_err(ImportSourceError::Write) };
        let (_, file) = fd_passing::receive(supply, 1).map_err(ImportSourceError::Write)?;
        file.map(File::from).ok_or_else(|| ImportSourceError::Write(io::ErrorKind::UnexpectedEof.into()))
    }

    pub fn ensure_room(&self, bytes: u64) -> Result<(), ImportSourceError> {
        Ok(ensure_free(self.directory, bytes.saturating_add(HOST_RESERVE_BYTES))?)
    }

    /// Checks that there is room for copies of `disks` and for `other_bytes`.
    pub fn ensure_room_for(&self, disks: &[FileDisk<'_>], other_bytes: u64) -> Result<(), ImportSourceError> {
        if self.ensure_room(disks.iter().map(FileDisk::allocated_bytes).fold(other_bytes, u64::saturating_add)).is_ok()
        {
            return Ok(());
        }
        // A block device or a preallocated image may consist mostly of zeros, and a clone needs no space.
        self.progress.begin(VolumeStep::Preparing, disks.iter().map(|disk| disk.bytes).sum());
        let mut needed = other_bytes;
        for mut disk in disks.iter().copied() {
            if !clone(&disk, &self.create_file()?) {
                needed += count_data(&mut disk, self.progress)?;
            }
        }
        self.ensure_room(needed)
    }

    /// Copies a disk into the empty file `target`, and checks that the copy equals the disk afterwards.
    pub fn copy_disk(&self, mut disk: FileDisk<'_>, target: &File) -> Result<(), ImportSourceError> {
        let progress = self.progress;
        progress.begin(VolumeStep::Copying, disk.bytes);
        let copied = if clone(&disk, target) {
            target.sync_all().map_err(ImportSourceError::Write)?;
            checksum(&mut disk, progress)?
        } else {
            target.set_len(0).map_err(ImportSourceError::Write)?;
            disable_copy_on_write(target);
            copy(&mut GuardedDisk { workspace: *self, disk }, target, progress)?
        };
        progress.begin(VolumeStep::Verifying, disk.bytes.saturating_mul(2));
        // A block device has no modification time, so only a second read shows that it was written to.
        if checksum(&mut disk, progress)? != copied {
            return Err(ImportSourceError::Changed);
        }
        Ok(verify_copy(target, &copied, progress)?)
    }

    /// Returns a reader of `pipe` that fails after a cancellation, or before the disk fills.
    pub fn guard(&'a self, pipe: &'a File) -> impl Read + 'a {
        GuardedPipe { workspace: *self, pipe, unchecked_bytes: CHUNK_BYTES }
    }

    /// Saves a stream from [`Self::guard`] in an unnamed file, and verifies the file.
    pub fn save(&self, stream: &mut dyn Read) -> Result<File, ImportSourceError> {
        let file = self.create_file()?;
        disable_copy_on_write(&file);
        self.progress.begin(VolumeStep::Copying, 0);
        let (copied, bytes) = copy_stream(stream, Some(&file), self.progress)?;
        self.progress.begin(VolumeStep::Verifying, bytes);
        verify_copy(&file, &copied, self.progress)?;
        Ok(file)
    }

    /// Waits for a program that only reads.
    pub(super) fn wait(&self, program: Running) -> Result<FinishedProgram, ImportSourceError> {
        program.wait(|| Ok(self.progress.check()?))
    }

    /// Waits for a program that writes about `bytes` to `target`.
    pub(super) fn wait_for_writer(
        &self,
        program: Running,
        target: &File,
        bytes: u64,
    ) -> Result<FinishedProgram, ImportSourceError> {
        self.progress.begin(VolumeStep::Copying, bytes);
        let mut reported = 0;
        let finished = program.wait(|| {
            let written =
                (target.metadata().map_err(ImportSourceError::Write)?.blocks() * BLOCK).min(bytes).max(reported);
            self.progress.advance(written - std::mem::replace(&mut reported, written))?;
            self.ensure_room(0)
        })?;
        self.ensure_room(0)?;
        target.sync_all().map_err(ImportSourceError::Write)?;
        Ok(finished)
    }

    /// Reports a cancellation instead of `result`. Ctrl-C also ends child processes and the writer of a pipe, which
    /// would otherwise look like damaged or complete data.
    pub fn unless_cancelled<T>(&self, result: Result<T, ImportSourceError>) -> Result<T, ImportSourceError> {
        self.progress.check()?;
        result
    }
}

/// Makes `target` share the blocks of `disk`, if the disk is a whole file and the file system supports that.
fn clone(disk: &FileDisk<'_>, target: &File) -> bool {
    let is_whole = disk.file.metadata().is_ok_and(|file| file.is_file() && file.len() == disk.bytes);
    is_whole && reflink(disk.file, target)
}

struct GuardedDisk<'a> {
    workspace: Workspace<'a>,
    disk: FileDisk<'a>,
}

impl ReadableDisk for GuardedDisk<'_> {
    fn bytes(&self) -> u64 {
        self.disk.bytes
    }

    fn read(&mut self, at: u64, chunk: &mut [u8]) -> io::Result<()> {
        self.disk.read(at, chunk)?;
        if is_zero(chunk) { Ok(()) } else { self.workspace.ensure_room(chunk.len() as u64).map_err(io::Error::other) }
    }

    fn next_data(&mut self, at: u64) -> u64 {
        self.disk.next_data(at)
    }
}

struct GuardedPipe<'a> {
    workspace: Workspace<'a>,
    pipe: &'a File,
    /// The bytes read since the last check of the free space.
    unchecked_bytes: usize,
}

impl Read for GuardedPipe<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.unchecked_bytes >= CHUNK_BYTES {
            self.workspace.ensure_room(2 * CHUNK_BYTES as u64).map_err(io::Error::other)?;
            self.unchecked_bytes = 0;
        }
        loop {
            self.workspace
                .progress
                .check()
                .map_err(|cancelled| io::Error::other(ImportSourceError::from(cancelled)))?;
            match poll(&mut [PollFd::new(self.pipe, PollFlags::IN)], Some(&PIPE_POLL_TIMEOUT)) {
                Ok(0) | Err(Errno::INTR) => continue,
                ready => _ = ready?,
            }
            match self.pipe.read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return read.inspect(|bytes| self.unchecked_bytes += bytes),
            }
        }
    }
}
