//! The primary's role: passes the guest's writes to the standby, resyncs the copy, and claims when it is in sync.
//!
//! A write is acknowledged either after the standby has acknowledged it, or while [`Guard::may_diverge`], in which case
//! its chunks are marked for the next resync. In every other case it waits.

use std::io::Read as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_core::replication::{CopyReport, CopyState, Guard, Order, PrimaryOrder};
use blixard_core::types::{Generation, Timestamp};
use blixard_host::relay::{Progress, Status};
use blixard_host::run_dir;
use blixard_host::volumes::watch::Event;
use blixard_sys::error_chain;
use serde::{Deserialize, Serialize};

use crate::chunks::{CHUNK_BYTES, Chunks};
use crate::wire::Lineage;
use crate::worker::Worker;

mod checkpoint;
mod damage;
mod guest;
mod link;
mod nbd;
mod resync;
mod source;
mod transfer;
mod verify;

use guest::{Guest, Mirrors};
use link::{Backoff, Connection};
use nbd::{Ticket, Write};
use source::{Source, Stamp};
use verify::Verification;

/// The interval at which hypervisors and timeouts are checked.
const TICK: Duration = Duration::from_millis(100);
/// The same while nothing is starting or copying.
const SLOW_TICK: Duration = Duration::from_millis(500);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// A claim that is waiting for the cluster shows as a stall after this long.
const WAIT_SHOWN_AFTER: Duration = Duration::from_secs(1);

/// What a primary remembers across restarts of the relay, until its host reboots.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Stored {
    since: Generation,
    guard: Guard,
    /// The hypervisor that may have mirror jobs.
    mirrors: Option<Mirrors>,
    /// The files as they were when every change was last accounted for, while no hypervisor is mirrored.
    stamp: Option<Stamp>,
    /// Whether a comparison has found a difference that the note does not record yet.
    #[serde(default)]
    differs: bool,
}

pub struct Primary<'a> {
    worker: &'a mut Worker,
    /// `None` once the role is ending.
    order: Option<PrimaryOrder>,
    state: Stored,
    /// The version of `state` that is in the run directory.
    stored: Option<Stored>,
    source: Option<Source>,
    guest: Guest,
    connection: Connection,
    backoff: Backoff,
    /// The chunks in which the copy of `lineage` may differ, apart from those that the connection is working on.
    dirty: Chunks,
    lineage: Lineage,
    /// Writes whose connection was lost while a claim was held.
    unanswered: Vec<(Ticket, Write)>,
    /// Since when a claim has kept the guest's writes from completing.
    stalled_since: Option<Instant>,
    /// Whether a pass has ended although the hypervisor is not mirrored.
    is_precopied: bool,
    checkpoints: checkpoint::Checkpoints,
    verification: Option<Verification>,
    /// When a scheduled comparison last ended, in case the note cannot record that.
    compared_at: Timestamp,
    /// The error of an image that a comparison could not read.
    unreadable: Option<String>,
    sent_bytes: u64,
    /// See [`Status::damage`].
    damage: Option<String>,
    error: Option<String>,
    /// Whether `error` should end a move.
    has_failed: bool,
    progress: Option<(Instant, Progress, u64)>,
}

impl<'a> Primary<'a> {
    /// Runs until the order is no longer this primary's and the mirrors are removed, or the relay stops.
    pub fn run(worker: &'a mut Worker) {
        let path = worker.settings().run_dir.relay_primary(&worker.instance);
        let stored: Option<Stored> = run_dir::read(&path).unwrap_or_default();
        let order = match &worker.mailbox.lock().order {
            Some(Order::Primary(order)) if stored.as_ref().is_none_or(|stored| stored.since == order.since) => {
                Some(order.clone())
            }
            _ => None,
        };
        let guard =
            Guard::recover(stored.as_ref().map(|stored| stored.guard), order.as_ref().map(|order| order.attempt));
        let since = order.as_ref().map(|order| order.since).unwrap_or_default();
        let state = Stored {
            guard,
            ..stored.clone().unwrap_or(Stored { since, guard, mirrors: None, stamp: None, differs: false })
        };
        let mut primary = Self {
            worker,
            order,
            state,
            stored,
            source: None,
            guest: Guest::default(),
            connection: Connection::Down,
            backoff: Backoff::default(),
            dirty: Chunks::default(),
            lineage: blixard_cluster::pki::random(),
            unanswered: Vec::new(),
            stalled_since: None,
            is_precopied: false,
            checkpoints: checkpoint::Checkpoints::default(),
            verification: None,
            compared_at: Timestamp(0),
            unreadable: None,
            sent_bytes: 0,
            damage: None,
            error: None,
            has_failed: false,
            progress: None,
        };
        if !primary.serve() {
            return;
        }
        // From now on, the guest starts without asking the relay.
        _ = primary.record_event(Event::Unwatched);
        if let Err(error) = run_dir::remove(&path) {
            tracing::warn!(error = error_chain(&error), "cannot remove a primary's state");
        }
    }

    /// Returns whether the role has ended.
    fn serve(&mut self) -> bool {
        let (mailbox, mut next_tick) = (Arc::clone(&self.worker.mailbox), Instant::now());
        loop {
            if Instant::now() >= next_tick {
                if mailbox.lock().is_stopping {
                    return false;
                }
                self.tick();
                if self.order.is_none() && self.state.mirrors.is_none() {
                    return true;
                }
                let is_quiet = self.verification.as_ref().is_none_or(Verification::is_scheduled)
                    && self.order.as_ref().is_some_and(|order| order.copy.is_current());
                next_tick = Instant::now() + if is_quiet && !self.guest.is_starting() { SLOW_TICK } else { TICK };
            }
            let is_changed = self.transfer();
            let next_step = self.next_step().map_or(next_tick, |at| at.min(next_tick));
            let reads_writes = self.accepts_writes();
            let guests = self.guest.server.iter().flat_map(|server| server.poll_fds(reads_writes));
            let fds = guests.chain(self.connection.link().map(|link| link.channel.poll_fd()));
            if is_changed || mailbox.wait(fds, next_step.saturating_duration_since(Instant::now())) {
                next_tick = Instant::now();
            }
        }
    }

    /// Does everything except moving data.
    fn tick(&mut self) {
        self.follow_order();
        let mailbox = Arc::clone(&self.worker.mailbox);
        if !mailbox.lock().diverging.is_empty() {
            self.state.guard.invalidate();
            // Without a quorum, the launcher gives up and asks again for as long as that lasts.
            mailbox.lock().diverging.retain(|mut client| !matches!(client.read(&mut [0]), Ok(0)));
        }
        // The request is taken first, so that it is judged by a state of the hypervisor that is no older than itself.
        let verifying = mailbox.lock().verifying.take();
        self.watch_guest();
        self.watch_connection();
        self.watch_checkpoint();
        self.watch_verification(verifying);
        if self.state.guard.may_diverge() {
            self.stalled_since = None;
            for (ticket, write) in std::mem::take(&mut self.unanswered) {
                self.acknowledge_alone(ticket, write);
            }
            self.allow_starts();
        }
        self.store();
        self.publish();
    }

    fn follow_order(&mut self) {
        let Some(before) = &self.order else { return };
        let order = match &self.worker.mailbox.lock().order {
            Some(Order::Primary(order)) if order.since == before.since => Some(order.clone()),
            _ => None,
        };
        if order.is_none() {
            self.worker.replace_handoff(self.handoff());
        }
        let attempt = order.as_ref().map(|order| order.attempt);
        let is_new =
            order.as_ref().is_none_or(|order| (order.attempt, order.standby) != (before.attempt, before.standby));
        if order.as_ref().is_some_and(|order| order.standby != before.standby) {
            (self.backoff, self.error) = (Backoff::default(), None);
        }
        self.has_failed &= order.as_ref().is_some_and(|order| order.may_fail);
        self.order = order;
        if is_new {
            self.disconnect();
            self.is_precopied = false;
        }
        self.state.guard.observe(attempt);
    }

    /// Stores the state, and returns whether that has succeeded.
    fn store(&mut self) -> bool {
        if self.stored.as_ref() != Some(&self.state) {
            match run_dir::write(&self.worker.settings().run_dir.relay_primary(&self.worker.instance), &self.state) {
                Ok(()) => self.stored = Some(self.state.clone()),
                Err(error) => self.error = Some(error_chain(&error)),
            }
        }
        self.stored.as_ref() == Some(&self.state)
    }

    /// Claims that the copy is in sync, which the standby has just confirmed, unless the guest may have bypassed it.
    fn claim(&mut self) {
        let Some(attempt) = self.order.as_ref().map(|order| order.attempt) else { return };
        self.state.guard.prepare(attempt);
        if self.store() && self.is_accounted_for() {
            self.state.guard.hold();
            self.backoff.record_sync();
            (self.error, self.has_failed) = (None, false);
            tracing::info!(instance = %self.worker.instance, sent_bytes = self.sent_bytes, "the copy is in sync");
        } else {
            self.state.guard.invalidate();
            self.disconnect();
        }
    }

    /// Records an error that a retry is unlikely to fix soon.
    fn fail(&mut self, error: String) {
        self.disconnect();
        self.backoff.record_fault();
        (self.error, self.has_failed) = (Some(error), self.order.as_ref().is_some_and(|order| order.may_fail));
    }

    fn mark_all_dirty(&mut self) {
        self.dirty = Chunks::from(0..self.source.as_ref().map_or(0, Source::chunks));
    }

    fn publish(&mut self) {
        let now = Instant::now();
        let resync = self.connection.link().and_then(|link| link.resync.as_ref()).zip(self.source.as_ref());
        let progress = resync.map(|(resync, source)| {
            let remaining_bytes = ((self.dirty.count() + resync.remaining()) * CHUNK_BYTES).min(source.bytes());
            (now, Progress { remaining_bytes, total_bytes: source.bytes() }, self.sent_bytes)
        });
        self.progress = progress.and(self.progress.filter(|(at, ..)| now - *at < PROGRESS_INTERVAL)).or(progress);
        let report = self.order.as_ref().and_then(|order| {
            let own = match &self.error {
                Some(error) if self.has_failed => Some(CopyReport::Failed(error.chars().take(400).collect())),
                _ if order.copy.is_behind() && order.is_faulty != self.backoff.is_faulty() => {
                    Some(CopyReport::Faulty(!order.is_faulty))
                }
                _ => (self.is_precopied && order.copy == CopyState::OutOfSync).then_some(CopyReport::Precopied),
            };
            // A claim that is not stored would not bind the next process.
            let claim = self
                .stored
                .as_ref()
                .filter(|stored| stored.guard == self.state.guard)
                .and_then(|stored| stored.guard.report(order.copy));
            claim.or(own.map(|report| (order.attempt, report)))
        });
        self.worker.publish(Status {
            report,
            progress: self.progress.map(|(_, progress, _)| progress),
            sent_bytes: self.progress.map_or(self.sent_bytes, |(.., sent_bytes)| sent_bytes),
            writes_wait: self
                .stalled_since
                .is_some_and(|since| now - since >= self.worker.settings().stall_timeout + WAIT_SHOWN_AFTER),
            error: self.guest.error.clone().or_else(|| self.error.clone()),
            damage: self.damage.clone().or_else(|| self.unreadable.clone()),
            is_unclean: false,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An unreadable file counts as missing, so nothing else would show a changed format.
    #[test]
    fn the_state_of_a_released_primary_is_read() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/released/7/run/source/relay/primary/mail-0.json");
        let stored: Stored = run_dir::read(path.as_ref()).unwrap().unwrap();
        assert!(stored.mirrors.is_some());
    }
}
