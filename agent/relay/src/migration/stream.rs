//! Moves QEMU's stream between its socket and the connection to the other relay.

use std::io::{self, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use blixard_model::migration::MigrationFailure;
use blixard_model::types::BootTime;
use rustix::event::{PollFd, PollFlags};

use super::wire::{MigrationMessage, MigrationResponse, WelcomePayload};
use super::{failed, failed_with, sanitise};
use crate::channel::Channel;

const BUFFER_BYTES: usize = 256 << 10;

/// The source's end. It reads from QEMU only as fast as the connection takes the data, which QEMU needs in order to
/// predict the pause.
pub struct Sender<'a> {
    channel: &'a mut Channel,
    qemu: UnixStream,
    buffer: Vec<u8>,
    stall_timeout: Duration,
    moved_at: Instant,
}

impl<'a> Sender<'a> {
    pub fn new(channel: &'a mut Channel, qemu: UnixStream, stall_timeout: Duration) -> Result<Self, MigrationFailure> {
        qemu.set_nonblocking(true).map_err(failed)?;
        Ok(Self { channel, qemu, buffer: vec![0; BUFFER_BYTES], stall_timeout, moved_at: Instant::now() })
    }

    pub fn poll_fds(&self) -> impl Iterator<Item = PollFd<'_>> {
        let qemu = (!self.channel.has_backlog()).then(|| PollFd::new(&self.qemu, PollFlags::IN));
        qemu.into_iter().chain([self.channel.poll_fd()])
    }

    /// Passes on what QEMU has written. Returns whether it has ended the stream.
    pub fn step(&mut self) -> Result<bool, MigrationFailure> {
        if next_response(self.channel)?.is_some() {
            return Err(unexpected());
        }
        if self.channel.has_backlog() {
            let is_stalled = self.moved_at.elapsed() >= self.stall_timeout;
            return if is_stalled { Err(lost(&io::ErrorKind::TimedOut.into())) } else { Ok(false) };
        }
        self.moved_at = Instant::now();
        match self.qemu.read(&mut self.buffer) {
            Ok(0) => return Ok(true),
            Ok(bytes) => self.channel.send(&MigrationMessage::Stream, &self.buffer[..bytes]),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => return Err(failed(error)),
        }
        self.channel.flush().map(|()| false).map_err(|error| lost(&error))
    }
}

/// Sends what is queued, and returns the content of the target's welcome if that has arrived.
pub fn next_response(channel: &mut Channel) -> Result<Option<(BootTime, WelcomePayload)>, MigrationFailure> {
    // The reason why the target has closed the connection is more useful than the failure to send.
    let received = channel.receive();
    let flushed = channel.flush();
    match channel.next().map_err(|error| lost(&error))? {
        Some((MigrationResponse::Welcome(now), payload)) => Ok(Some((now, WelcomePayload::decode(payload)))),
        Some((MigrationResponse::Failed(MigrationFailure::Unsupported(why)), _)) => {
            Err(MigrationFailure::Unsupported(sanitise(&why)))
        }
        Some((MigrationResponse::Failed(failure), _)) => Err(failed_with(&failure.to_string())),
        None => received.and(flushed).map(|()| None).map_err(|error| lost(&error)),
    }
}

/// Passes the messages that have arrived to the target's QEMU. Returns the content of [`MigrationMessage::End`], once it is there.
pub fn receive(channel: &mut Channel, mut qemu: &UnixStream) -> Result<Option<(BootTime, Vec<u8>)>, MigrationFailure> {
    channel.receive().map_err(|error| lost(&error))?;
    while let Some((message, payload)) = channel.next().map_err(|error| lost(&error))? {
        match message {
            MigrationMessage::Stream => qemu.write_all(payload).map_err(|_| not_loaded())?,
            MigrationMessage::End(paused_at) => return Ok(Some((paused_at, payload.to_vec()))),
        }
    }
    Ok(None)
}

pub fn not_loaded() -> MigrationFailure {
    MigrationFailure::Error(
        "QEMU on the target cannot load the guest\nhint: see `journalctl -u 'blixard-*@*'` there".to_owned(),
    )
}

pub fn lost(error: &io::Error) -> MigrationFailure {
    failed_with(&format!("the connection between the hosts has failed: {error}"))
}

pub fn unexpected() -> MigrationFailure {
    lost(&io::ErrorKind::InvalidData.into())
}
