//! The input of an instance's thread, and the means to wake that thread.

use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::time::Duration;
use std::{io, thread};

use blixard_model::replication::ReplicationOrder;
use blixard_model::types::{Attempt, NodeId};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};

use crate::channel::Channel;
use crate::standby::StandbyCopyError;
use crate::wire::ReplicationHello;

/// Waits until one of `fds` is ready, or for `timeout`. It may return early.
pub fn wait(fds: &mut [PollFd<'_>], timeout: Duration) {
    _ = poll(fds, Timespec::try_from(timeout).ok().as_ref());
}

/// A primary's connection, after its first message.
pub struct IncomingPrimary {
    pub channel: Channel,
    pub from: NodeId,
    pub hello: ReplicationHello,
    pub note: Vec<u8>,
}

#[derive(Default)]
pub struct ReplicationInbox {
    pub order: Option<ReplicationOrder>,
    /// The newest connection from the ordered primary.
    pub incoming: Option<IncomingPrimary>,
    /// The clients that wait for the volumes to be free to change.
    pub diverging: Vec<UnixStream>,
    /// The launchers that can start QEMU paused.
    pub starting: Vec<UnixStream>,
    pub verifying: Option<UnixStream>,
    /// A live migration's request to seal the copy of this attempt. Dropping the sender refuses it.
    pub sealing: Option<(Attempt, mpsc::SyncSender<Result<(), StandbyCopyError>>)>,
    /// A live migration's request to send the note to the standby without waiting for the next ping.
    pub sends_note: bool,
    /// The clients that wait for the note to be sent.
    pub awaiting_note: Vec<UnixStream>,
    /// Whether a live migration may have deactivated the disks, so that their jobs must not be changed.
    pub is_migrating: bool,
    /// Whether the relay is exiting.
    pub is_stopping: bool,
}

pub struct Mailbox<I = ReplicationInbox> {
    inbox: Mutex<I>,
    event: OwnedFd,
}

impl<I: Send + 'static> Mailbox<I> {
    pub fn new(inbox: I) -> io::Result<Arc<Self>> {
        let event = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Arc::new(Self { inbox: Mutex::new(inbox), event }))
    }

    pub fn lock(&self) -> MutexGuard<'_, I> {
        self.inbox.lock().expect("no thread panics with this lock")
    }

    /// Changes the inbox and wakes its thread.
    pub fn deliver(&self, change: impl FnOnce(&mut I)) {
        change(&mut self.lock());
        // This fails only if the thread has been woken already.
        _ = rustix::io::write(&self.event, &1_u64.to_ne_bytes());
    }

    /// Waits for a delivery, for one of `fds`, or for `timeout`. Returns whether there was a delivery.
    pub fn wait<'a>(&'a self, fds: impl IntoIterator<Item = PollFd<'a>>, timeout: Duration) -> bool {
        let own = PollFd::from_borrowed_fd(self.event.as_fd(), PollFlags::IN);
        let mut fds: Vec<_> = [own].into_iter().chain(fds).collect();
        wait(&mut fds, timeout);
        !fds[0].revents().is_empty() && rustix::io::read(&self.event, &mut [0; 8]).is_ok()
    }

    /// Runs blocking work on another thread, and wakes this mailbox's thread once the result can be received.
    pub fn spawn<T: Send + 'static>(self: &Arc<Self>, work: impl FnOnce() -> T + Send + 'static) -> mpsc::Receiver<T> {
        let (sender, receiver) = mpsc::sync_channel(1);
        let mailbox = Arc::clone(self);
        thread::spawn(move || {
            // The receiver is gone if the result is no longer needed.
            _ = sender.send(work());
            mailbox.deliver(|_| {});
        });
        receiver
    }
}
