//! The connection to the standby: when it is made, when it is given up, and what its loss means.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use blixard_core::replication::{CopyState, Denial, Guard};
use blixard_core::untrusted;
use blixard_host::volumes::note::Note;
use blixard_sys::error_chain;

use super::Primary;
use super::guest::Tracking;
use super::nbd::{Ticket, Write};
use super::resync::{LARGE_RESYNC_CHUNKS, Resync};
use crate::channel::Channel;
use crate::service::lock;
use crate::wire::{Content, Hello, Lineage, PROTOCOL, Request};

const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a response that no guest is waiting for.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// A stopped instance waits this long for the target of its move to become reachable.
const MOVE_TIMEOUT: Duration = Duration::from_secs(60);
const MIN_DELAY: Duration = Duration::from_millis(100);
/// The longest delay between attempts to connect, which cost the guest nothing.
const MAX_CONNECT_DELAY: Duration = Duration::from_secs(2);
/// The longest delay after a fault that may stall the guest again.
const MAX_FAULT_DELAY: Duration = Duration::from_secs(60);

/// What a request was for.
pub enum Purpose {
    /// With the lineage that the copy gets unless it is known.
    Hello(Lineage),
    Guest(Ticket, Write),
    Compare(Range<u64>),
    Repair(Range<u64>),
    Verify(Range<u64>),
    Finish,
    /// A ping or a note.
    Other,
}

pub struct Link {
    pub channel: Channel,
    /// The requests without a response, oldest first.
    pub pending: VecDeque<(Instant, Purpose)>,
    /// The bytes of the guest's writes among them.
    pub guest_bytes: u64,
    /// Whether the standby has accepted the connection.
    pub is_open: bool,
    pub tracking: Tracking,
    pub resync: Option<Resync>,
    /// The last note that was sent.
    pub note: Note,
    pinged_at: Instant,
    opened_at: Instant,
}

impl Link {
    pub fn send(&mut self, request: Request, payload: &[u8], purpose: Purpose) {
        self.channel.send(&request, payload);
        self.pending.push_back((Instant::now(), purpose));
    }
}

pub enum Connection {
    Down,
    Connecting(Receiver<io::Result<Channel>>),
    Up(Box<Link>),
}

impl Connection {
    pub fn link(&self) -> Option<&Link> {
        if let Self::Up(link) = self { Some(link) } else { None }
    }

    pub fn link_mut(&mut self) -> Option<&mut Link> {
        if let Self::Up(link) = self { Some(link) } else { None }
    }
}

/// The delays between connections.
#[derive(Default)]
pub struct Backoff {
    not_before: Option<Instant>,
    failures: u32,
    failing_since: Option<Instant>,
    faults: u32,
    synced_at: Option<Instant>,
    /// When a connection was last lost during a claim.
    lost_at: Option<Instant>,
    /// Whether the standby has failed or timed out, and no connection has worked for long since.
    has_failed: bool,
}

impl Backoff {
    fn record_failure(&mut self) {
        self.not_before = Some(Instant::now() + (MIN_DELAY * (1 << self.failures.min(8))).min(MAX_CONNECT_DELAY));
        self.failures = self.failures.saturating_add(1);
        self.failing_since.get_or_insert_with(Instant::now);
    }

    pub fn record_fault(&mut self) {
        if self.synced_at.take().is_some_and(|at| at.elapsed() > MAX_FAULT_DELAY) {
            self.faults = 0;
        }
        self.not_before = Some(Instant::now() + Duration::from_secs(1 << self.faults.min(8)).min(MAX_FAULT_DELAY));
        self.faults = self.faults.saturating_add(1);
    }

    pub fn record_sync(&mut self) {
        (self.synced_at, self.has_failed) = (Some(Instant::now()), false);
    }

    /// Returns whether the standby or the network keeps the copy out of sync.
    pub fn is_faulty(&self) -> bool {
        self.has_failed || self.failing_since.is_some_and(|since| since.elapsed() >= MAX_CONNECT_DELAY)
    }
}

fn encode(note: &Note) -> Vec<u8> {
    serde_json::to_vec(note).expect("a note is serialisable")
}

impl Primary<'_> {
    /// Returns how changes are tracked, if there should be a connection.
    fn wanted_link(&self) -> Option<Tracking> {
        let (order, tracking) = (self.order.as_ref()?, self.tracking()?);
        let is_wanted = match self.state.guard {
            Guard::Held(_) => tracking == Tracking::Mirrored,
            Guard::Free if tracking == Tracking::Untracked => order.copy == CopyState::OutOfSync && !self.is_precopied,
            Guard::Free => matches!(order.copy, CopyState::OutOfSync | CopyState::Precopied),
            _ => false,
        };
        is_wanted.then_some(tracking)
    }

    pub(super) fn watch_connection(&mut self) {
        let (now, timeout, wanted) = (Instant::now(), self.worker.settings().stall_timeout, self.wanted_link());
        let is_claimed = !self.state.guard.may_diverge();
        if let Some(resync) = self.connection.link_mut().and_then(|link| link.resync.as_mut()) {
            resync.take_turn(&lock(&self.worker.shared.resync_turns));
        }
        if is_claimed && self.state.mirrors.is_some() && !self.connection.link().is_some_and(|link| link.is_open) {
            let since = *self.stalled_since.get_or_insert(now);
            if now - since >= timeout {
                self.state.guard.invalidate();
            }
        }
        match (&self.connection, wanted) {
            (Connection::Down, None) => self.backoff.failing_since = None,
            (Connection::Down, Some(_)) => self.connect(),
            (Connection::Connecting(result), Some(tracking)) => match result.try_recv() {
                Ok(Ok(channel)) => self.greet(channel, tracking),
                Ok(Err(error)) => self.lose_link(&error),
                Err(_) => {}
            },
            (Connection::Up(link), Some(tracking)) if link.tracking == tracking => {
                let is_overdue = |(sent_at, purpose): &(Instant, Purpose)| {
                    let is_awaited = is_claimed || matches!(purpose, Purpose::Guest(..));
                    now - *sent_at >= if is_awaited { timeout } else { RESPONSE_TIMEOUT }
                };
                if link.pending.iter().any(is_overdue) {
                    self.give_up(
                        "the standby does not respond in time\nhint: check its disk and the network".to_owned(),
                        false,
                    );
                } else if link.is_open && now - link.pinged_at >= PING_INTERVAL {
                    self.backoff.has_failed &= now - link.opened_at < MAX_FAULT_DELAY;
                    self.ping();
                }
            }
            _ => self.disconnect(),
        }
    }

    fn connect(&mut self) {
        let Some(order) = self.order.as_ref().filter(|_| self.backoff.not_before.is_none_or(|at| at <= Instant::now()))
        else {
            return;
        };
        let Some(address) = order.address.clone() else { return };
        let (run_dir, standby) = (self.worker.settings().run_dir.clone(), order.standby);
        self.connection = Connection::Connecting(
            self.worker.mailbox.spawn(move || Channel::connect(&run_dir, standby, &address, PROTOCOL)),
        );
    }

    fn read_note(&self) -> Option<Note> {
        self.worker.settings().volumes.read_note(&self.worker.instance.to_string())
    }

    fn greet(&mut self, mut channel: Channel, tracking: Tracking) {
        self.connection = Connection::Down;
        // A precopy that is interrupted continues where it was.
        let continues = tracking == Tracking::Untracked
            && self.source.is_some()
            && self.state.stamp.is_none()
            && self.dirty.count() > 0;
        if tracking != Tracking::Mirrored
            && !continues
            && let Err(error) = self.reopen(tracking)
        {
            return self.fail(error_chain(&error));
        }
        if self.state.guard.may_diverge()
            && let Err(error) = self.prepare_resync(tracking)
        {
            return self.fail(error_chain(&error));
        }
        // A standby uses this note only for a resync, so a claim survives a disk from which it cannot be read.
        let Some(note) = self.read_note().or_else(|| (!self.state.guard.may_diverge()).then(Note::default)) else {
            return self.fail("cannot read the note of the volumes\nhint: check the primary's disk".to_owned());
        };
        let (Some(order), Some(source)) = (&self.order, &self.source) else { return };
        let (lineage, now) = (blixard_cluster::pki::random(), Instant::now());
        let hello = Hello {
            instance: self.worker.instance.clone(),
            attempt: order.attempt,
            resumes: !self.state.guard.may_diverge(),
            images: source.specs(),
            allocated_bytes: source.allocated_bytes(),
            lineages: [self.lineage, lineage],
        };
        channel.send(&hello, &encode(&note));
        let pending = [(now, Purpose::Hello(lineage))].into();
        let link = Link {
            channel,
            pending,
            guest_bytes: 0,
            is_open: false,
            tracking,
            resync: None,
            note,
            pinged_at: now,
            opened_at: now,
        };
        self.connection = Connection::Up(Box::new(link));
    }

    /// Starts using a connection that the standby has accepted.
    pub(super) fn open_link(&mut self, lineage: Lineage, content: Content) {
        if content != Content::Known {
            self.lineage = lineage;
        }
        self.error = None;
        (self.backoff.failures, self.backoff.failing_since) = (0, None);
        let mut resync = None;
        if self.state.guard.may_diverge() {
            if content != Content::Known {
                self.mark_all_dirty();
            }
            let own = self.order.as_ref().and_then(|order| order.bandwidth_mib);
            let is_running = self.tracking() != Some(Tracking::Stopped);
            let may_wait = is_running && own.is_none() && self.dirty.count() > LARGE_RESYNC_CHUNKS;
            resync =
                Some(Resync::new(content == Content::Blank, own.or(self.worker.settings().bandwidth_mib), may_wait));
            // The count continues after an interruption.
            if self.backoff.synced_at.is_some() || content != Content::Known {
                self.sent_bytes = 0;
            }
        } else {
            // The copy lacks only the writes that QEMU sends again.
            (self.dirty, self.stalled_since) = (crate::chunks::Chunks::default(), None);
            if let (false, Some(server)) = (std::mem::take(&mut self.unanswered).is_empty(), &mut self.guest.server) {
                server.disconnect();
            }
        }
        if let Some(link) = self.connection.link_mut() {
            (link.is_open, link.resync) = (true, resync);
        }
    }

    /// Checks that the standby responds, and passes on changes of the note, such as a backup.
    pub(super) fn ping(&mut self) {
        let note = self.read_note();
        let Some(link) = self.connection.link_mut() else { return };
        link.pinged_at = Instant::now();
        match note.filter(|note| *note != link.note) {
            None => link.send(Request::Ping, &[], Purpose::Other),
            Some(note) => {
                link.send(Request::Note, &encode(&note), Purpose::Other);
                link.note = note;
            }
        }
    }

    /// Ends the connection, and keeps track of what it has left undone.
    pub(super) fn disconnect(&mut self) {
        let Connection::Up(mut link) = std::mem::replace(&mut self.connection, Connection::Down) else { return };
        if let Some(resync) = &mut link.resync {
            self.dirty.append(&mut resync.differing);
        }
        for (sent_at, purpose) in link.pending {
            match purpose {
                Purpose::Guest(ticket, write) => {
                    self.stalled_since.get_or_insert(sent_at);
                    self.unanswered.push((ticket, write));
                }
                Purpose::Compare(chunks) | Purpose::Repair(chunks) => self.dirty.insert(chunks),
                _ => {}
            }
        }
        self.abort_verification();
    }

    /// Handles a network error. A claim survives one, if the standby is back in time.
    pub(super) fn lose_link(&mut self, error: &io::Error) {
        let was_open = self.connection.link().is_some_and(|link| link.is_open);
        self.disconnect();
        self.backoff.record_failure();
        let timeout = self.worker.settings().stall_timeout;
        if was_open && self.backoff.lost_at.replace(Instant::now()).is_some_and(|before| before.elapsed() < timeout) {
            self.state.guard.invalidate();
            self.backoff.record_fault();
        }
        let Some(order) = &self.order else { return };
        let cause =
            blixard_cluster::pki::refusal(error).map_or_else(|| error.to_string(), |refusal| error_chain(&refusal));
        let address = order.address.as_ref().map(ToString::to_string).unwrap_or_default();
        let failing_for = self.backoff.failing_since.map(|since| since.elapsed()).unwrap_or_default();
        // A new standby listens only once it has its order.
        if failing_for >= MAX_CONNECT_DELAY {
            self.error = Some(format!(
                "cannot reach the standby's relay at {address}: {cause}\nhint: check that the host is up and that its \
                 firewall admits this port"
            ));
            self.has_failed = order.may_fail && !order.is_placed && failing_for >= MOVE_TIMEOUT;
        }
    }

    pub(super) fn handle_denial(&mut self, denial: Denial) {
        if denial != Denial::Unexpected {
            // A sealed copy belongs to an instance that has stopped here, or that the cluster believes has.
            self.state.guard.invalidate();
        }
        self.lose_link(&io::Error::other(denial));
    }

    /// Asks to continue without the standby. A move ends if the cause `is_permanent`.
    pub(super) fn give_up(&mut self, error: String, is_permanent: bool) {
        self.state.guard.invalidate();
        self.fail(error);
        self.backoff.has_failed = true;
        self.has_failed &= is_permanent;
    }

    pub(super) fn handle_failure(&mut self, message: &str) {
        let lines: Vec<_> =
            message.lines().take(2).map(|line| untrusted::abbreviate(&untrusted::escape(line), 300)).collect();
        self.give_up(format!("the standby has failed: {}", lines.join("\n")), true);
    }
}
