//! The connection to a standby: when it is made, and when it is given up.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use blixard_host::relay::{ControlResponse, write_line};
use blixard_host::volumes::note::Note;
use blixard_model::replication::{CopyState, Guard};
use blixard_sys::error_chain;
use serde::Serialize;

use super::Primary;
use super::guest::ChangeTracking;
use super::replica::{PendingWrite, PrimaryReplica};
use super::resync::{LARGE_RESYNC_CHUNKS, Resync};
use super::verify::Verification;
use crate::channel::Channel;
use crate::chunks::ChunkSet;
use crate::service::lock;
use crate::wire::{
    AssumedContent, Durability, HelloPayload, Lineage, PROTOCOL, Receipt, ReplicationHello, ReplicationRequest,
    Watermark, closed_lineage,
};

const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout for a response that no guest is waiting for.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
const MIN_DELAY: Duration = Duration::from_millis(100);
/// The longest delay between attempts to connect, which cost the guest nothing.
pub const MAX_CONNECT_DELAY: Duration = Duration::from_secs(2);
/// The longest delay after a fault that may stall the guest again.
const MAX_FAULT_DELAY: Duration = Duration::from_secs(60);

/// What a request was for.
pub enum RequestPurpose {
    /// With the lineage that the copy gets unless it is known.
    Hello(Lineage),
    Guest(PendingWrite),
    /// A guest's write that does not wait for this standby, because its copy is partial.
    WriteBehind {
        chunks: Range<u64>,
        bytes: u64,
    },
    Compare(Range<u64>),
    Repair(Range<u64>),
    Patch(Range<u64>),
    Verify(Range<u64>),
    Finish,
    /// A ping or a note.
    Other,
}

pub struct StandbyLink {
    pub channel: Channel,
    /// The requests without a response, oldest first.
    pub pending: VecDeque<(Instant, RequestPurpose)>,
    /// The number of requests so far.
    pub sent: u64,
    /// The bytes of the guest's writes among the pending requests.
    pub guest_bytes: u64,
    /// Whether the standby has accepted the connection.
    pub is_open: bool,
    pub tracking: ChangeTracking,
    pub resync: Option<Resync>,
    pub verification: Option<Verification>,
    /// The last note that was sent.
    pub note: Note,
    pinged_at: Instant,
    opened_at: Instant,
}

impl StandbyLink {
    pub fn send(&mut self, request: ReplicationRequest, payload: &[u8], purpose: RequestPurpose) {
        self.channel.send(&request, payload);
        self.pending.push_back((Instant::now(), purpose));
        self.sent += 1;
    }

    /// Checks that the standby responds, and passes on the `watermark` and changes of the `note`, such as a backup.
    pub fn ping(&mut self, note: Option<Note>, watermark: Option<Watermark>) {
        self.pinged_at = Instant::now();
        self.send(ReplicationRequest::Ping, &watermark.map_or_default(Watermark::encode), RequestPurpose::Other);
        if let Some(note) = note
            && note != self.note
        {
            self.send(ReplicationRequest::Note, &encode(&note), RequestPurpose::Other);
            self.note = note;
        }
    }
}

pub enum StandbyConnection {
    Down,
    Connecting(Receiver<io::Result<Channel>>),
    Up(Box<StandbyLink>),
}

impl StandbyConnection {
    pub fn link(&self) -> Option<&StandbyLink> {
        if let Self::Up(link) = self { Some(link) } else { None }
    }

    pub fn link_mut(&mut self) -> Option<&mut StandbyLink> {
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
    /// When a connection was last lost during a guarantee.
    lost_at: Option<Instant>,
    /// Whether the standby has failed or timed out, and no connection has worked for long since.
    has_failed: bool,
}

impl Backoff {
    pub fn record_failure(&mut self) {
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

    /// Records the loss of an open connection, and returns the time since the previous loss.
    pub fn record_loss(&mut self) -> Option<Duration> {
        self.lost_at.replace(Instant::now()).map(|before| before.elapsed())
    }

    pub fn record_standby_failure(&mut self) {
        self.has_failed = true;
    }

    pub fn failing_for(&self) -> Duration {
        self.failing_since.map_or_default(|since| since.elapsed())
    }

    pub fn record_sync(&mut self) {
        self.synced_at = Some(Instant::now());
        self.has_failed = false;
    }

    /// Returns whether the standby or the network keeps the copy out of sync.
    pub fn is_faulty(&self) -> bool {
        self.has_failed || self.failing_for() >= MAX_CONNECT_DELAY
    }
}

fn encode(note: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(note).expect("a note is serialisable")
}

impl Primary<'_> {
    /// Returns how changes are tracked, if there should be a connection.
    fn wanted_link(&self, replica: &PrimaryReplica) -> Option<ChangeTracking> {
        let tracking = self.tracking()?;
        let copy = replica.order.copy;
        let is_wanted = match replica.guard {
            Guard::Held(_) => tracking == ChangeTracking::Mirrored,
            Guard::Free if tracking == ChangeTracking::Untracked => {
                copy == CopyState::OutOfSync && !replica.is_precopied
            }
            Guard::Free => copy.is_behind(),
            _ => false,
        };
        is_wanted.then_some(tracking)
    }

    /// Returns whether a guarantee that has no connection keeps the guest waiting.
    fn is_stalled_by(&self, replica: &PrimaryReplica) -> bool {
        match replica.guard {
            _ if replica.is_open() => false,
            Guard::Free => false,
            Guard::Broken(_) if self.guest.is_held => true,
            _ => self.is_mirrored() || (self.state.mirrors.is_some() && !self.guest.is_held),
        }
    }

    pub(super) fn watch_connection(&mut self, index: usize) {
        let now = Instant::now();
        let timeout = self.worker.settings().stall_timeout;
        let wanted = self.wanted_link(&self.replicas[index]);
        let is_stalled = self.is_stalled_by(&self.replicas[index]);
        let replica = &mut self.replicas[index];
        let is_guaranteed = !replica.guard.may_diverge();

        if let Some(resync) = replica.connection.link_mut().and_then(|link| link.resync.as_mut()) {
            resync.take_turn(&lock(&self.worker.shared.resync_turns));
        }

        // A guarantee that has kept the guest waiting for the whole timeout is given up.
        if is_stalled && now - *replica.stalled_since.get_or_insert(now) >= timeout {
            replica.guard.invalidate();
        }

        match (&replica.connection, wanted) {
            (StandbyConnection::Down, None) => replica.backoff.failing_since = None,
            (StandbyConnection::Down, Some(_)) => self.connect(index),
            (StandbyConnection::Connecting(result), Some(tracking)) => match result.try_recv() {
                Ok(Ok(channel)) => self.greet(index, channel, tracking),
                Ok(Err(error)) => replica.lose_link(&error, timeout),
                Err(_) => {}
            },
            (StandbyConnection::Up(link), Some(tracking)) if link.tracking == tracking => {
                let is_overdue = |(sent_at, purpose): &(Instant, RequestPurpose)| {
                    let is_awaited = is_guaranteed
                        || matches!(purpose, RequestPurpose::Guest(_) | RequestPurpose::WriteBehind { .. });
                    now - *sent_at >= if is_awaited { timeout } else { RESPONSE_TIMEOUT }
                };
                if link.pending.iter().any(is_overdue) {
                    replica.time_out();
                } else if link.is_open && now - link.pinged_at >= PING_INTERVAL {
                    replica.backoff.has_failed &= now - link.opened_at < MAX_FAULT_DELAY;
                    self.ping(index);
                }
            }
            _ => replica.disconnect(),
        }
    }

    fn connect(&mut self, index: usize) {
        let replica = &mut self.replicas[index];
        let is_due = replica.backoff.not_before.is_none_or(|at| at <= Instant::now());
        if !is_due {
            return;
        }
        let Some(address) = replica.order.address.clone() else { return };

        let run_dir = self.worker.settings().run_dir.clone();
        let standby = replica.order.standby;
        replica.connection = StandbyConnection::Connecting(
            self.worker.mailbox.spawn(move || Channel::connect(&run_dir, standby, &address, PROTOCOL)),
        );
    }

    fn read_note(&self) -> Option<Note> {
        self.worker.settings().volumes.read_note(&self.worker.instance.to_string())
    }

    /// Sends the note without waiting for the next ping, if a live migration or a live update has asked for that.
    pub(super) fn send_requested_note(&mut self) {
        let clients = std::mem::take(&mut self.worker.mailbox.lock().awaiting_note);
        if std::mem::take(&mut self.worker.mailbox.lock().sends_note) || !clients.is_empty() {
            self.ping_all();
        }
        for client in clients {
            _ = write_line(&client, &ControlResponse::Done);
        }
    }

    /// Sends the note ahead of the first write, if its runner history has changed since the greeting.
    pub(super) fn send_changed_history(&mut self, index: usize) {
        let Some(note) = self.read_note() else { return };
        if let Some(link) = self.replicas[index].connection.link_mut()
            && link.is_open
            && link.note.runner_history != note.runner_history
        {
            link.ping(Some(note), self.state.watermark);
        }
    }

    /// Pings each standby at once, which passes on any change of the note.
    pub(super) fn ping_all(&mut self) {
        for index in 0..self.replicas.len() {
            self.ping(index);
        }
        self.flush_links();
    }

    pub(super) fn ping(&mut self, index: usize) {
        let note = self.read_note();
        if let Some(link) = self.replicas[index].connection.link_mut().filter(|link| link.is_open) {
            link.ping(note, self.state.watermark);
        }
    }

    /// Opens the volumes for a connection, and returns their note.
    fn prepare_link(&mut self, index: usize, tracking: ChangeTracking) -> Result<Note, String> {
        // Opening damaged volumes for a new standby would end the guarantee of the previous one, which has them intact.
        let is_replacing = self.replicas[index].guard.may_diverge() && !self.may_diverge();
        if is_replacing && let Some(damage) = &self.damage {
            return Err(format!("the volumes are damaged: {damage}"));
        }

        // A precopy that is interrupted continues where it was.
        let continues = tracking == ChangeTracking::Untracked
            && self.source.is_some()
            && self.state.stamp.is_none()
            && self.replicas[index].dirty.count() > 0;
        if tracking != ChangeTracking::Mirrored && !continues {
            self.reopen(tracking).map_err(|error| error_chain(&error))?;
        }

        if !self.replicas[index].guard.may_diverge() {
            // A standby takes only a runner history from this note, so a guarantee survives a disk from which it cannot
            // be read.
            return Ok(self.read_note().unwrap_or_default());
        }
        self.prepare_resync(tracking).map_err(|error| error_chain(&error))?;
        self.read_note().ok_or_else(|| "cannot read the note of the volumes\nhint: check the primary's disk".to_owned())
    }

    fn greet(&mut self, index: usize, mut channel: Channel, tracking: ChangeTracking) {
        self.replicas[index].connection = StandbyConnection::Down;
        let note = match self.prepare_link(index, tracking) {
            Ok(note) => note,
            Err(error) => return self.replicas[index].fail(error),
        };
        let payload = HelloPayload { note, watermark: self.read_watermark() };
        let Some(source) = &self.source else { return };
        let replica = &mut self.replicas[index];
        let lineage = blixard_cluster::pki::random();
        let hello = ReplicationHello {
            instance: self.worker.instance.clone(),
            attempt: replica.order.attempt,
            resumes: !replica.guard.may_diverge(),
            images: source.specs(),
            allocated_bytes: source.allocated_bytes(),
            lineages: [replica.lineage, lineage],
        };
        channel.send(&hello, &encode(&payload));
        let now = Instant::now();
        replica.connection = StandbyConnection::Up(Box::new(StandbyLink {
            channel,
            pending: [(now, RequestPurpose::Hello(lineage))].into(),
            sent: 0,
            guest_bytes: 0,
            is_open: false,
            tracking,
            resync: None,
            verification: None,
            note: payload.note,
            pinged_at: now,
            opened_at: now,
        }));
    }

    /// Starts using a connection that the standby has accepted.
    pub(super) fn open_link(&mut self, index: usize, lineage: Lineage, content: AssumedContent, receipt: Receipt) {
        let replica = &mut self.replicas[index];
        let has_lineage = content == AssumedContent::Known
            || matches!(receipt.durability, Some(Durability::Closed | Durability::Crashed));
        let is_rolled_back = replica.is_rolled_back(receipt.proof);
        let has_closed = replica.has_closed(receipt);
        // A snapshot from the last seconds of the previous connection looks like a standby that has crashed.
        let may_lack_unsynced = receipt.proof.is_some() && !has_closed;
        let has_forgotten_unsynced = std::mem::take(&mut replica.has_forgotten_unsynced);

        if content != AssumedContent::Known {
            replica.lineage = lineage;
        }
        replica.position = receipt.proof.map_or_default(|proof| proof.position);
        replica.closed_lineage = Some(closed_lineage(replica.order.attempt, lineage));
        replica.error = None;
        replica.backoff.failures = 0;
        replica.backoff.failing_since = None;
        let mut unsynced = replica.unsynced.carry_over();

        if is_rolled_back && has_lineage {
            tracing::warn!(instance = %self.worker.instance, "the standby's disk was rolled back; comparing all data");
        }
        if replica.guard.may_diverge() {
            if is_rolled_back || !has_lineage {
                replica.mark_all_dirty(self.source.as_ref());
            } else if !has_closed {
                replica.dirty.append(&mut unsynced);
            }
            self.begin_resync(index, content);
        } else if is_rolled_back || may_lack_unsynced && has_forgotten_unsynced {
            replica.mark_all_dirty(self.source.as_ref());
            replica.guard.invalidate();
            replica.disconnect();
        } else if may_lack_unsynced && unsynced.count() > 0 {
            replica.dirty.append(&mut unsynced);
            replica.guard.invalidate();
            replica.disconnect();
        } else {
            self.resume_guarantee(index);
        }
    }

    fn begin_resync(&mut self, index: usize, content: AssumedContent) {
        let is_running = self.tracking() != Some(ChangeTracking::Stopped);
        let replica = &mut self.replicas[index];
        let own_limit = replica.order.bandwidth_mib;
        let may_wait = is_running && own_limit.is_none() && replica.dirty.count() > LARGE_RESYNC_CHUNKS;
        let limit = own_limit.or(self.worker.settings().bandwidth_mib);

        // The count continues after an interruption.
        if replica.backoff.synced_at.is_some() || content != AssumedContent::Known {
            replica.sent_bytes = 0;
        }
        if let Some(link) = replica.connection.link_mut() {
            link.is_open = true;
            link.resync = Some(Resync::new(content == AssumedContent::Blank, limit, may_wait));
        }

        // The copy is about to receive writes that the standby has missed, and that no watermark may have followed yet.
        if replica.dirty.count() > 0 {
            self.watermarks.is_due = true;
            if !is_running {
                self.advance_watermark_now();
            }
        }
    }

    /// Continues with a copy that lacks only the unanswered writes. QEMU sends those again once it has reconnected.
    fn resume_guarantee(&mut self, index: usize) {
        let replica = &mut self.replicas[index];
        replica.dirty = ChunkSet::default();
        replica.stalled_since = None;
        if !std::mem::take(&mut replica.unanswered).is_empty()
            && let Some(server) = &mut self.guest.server
        {
            server.disconnect();
        }
        if let Some(link) = replica.connection.link_mut() {
            link.is_open = true;
        }
    }
}
