//! The primary's role: passes the guest's writes to the standby, resyncs the copy, and guarantees that it is in sync.
//!
//! A write is acknowledged once each [`PrimaryReplica`] has either stored it, or may diverge, in which case the write's chunks are
//! marked for its next resync. In every other case the write waits.

use std::io::Read as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_host::migration::MigrationHold;
use blixard_host::relay::ReplicationStatus;
use blixard_host::run_dir;
use blixard_host::volumes::watch::WatchEvent;
use blixard_model::replication::{CopyReport, Guard, PrimaryOrder, ReplicationOrder};
use blixard_model::types::{Attempt, Generation, NodeId, Timestamp};
use blixard_sys::error_chain;
use serde::{Deserialize, Serialize};

use crate::wire::{CopyPosition, Lineage, Watermark};
use crate::worker::Worker;

pub mod arrival;
mod checkpoint;
mod damage;
mod guest;
mod link;
pub mod nbd;
mod orderly_stop;
mod replica;
mod resync;
mod source;
mod start;
mod transfer;
mod unsynced;
mod verify;
pub mod watermark;
mod write_behind;

use guest::{MirroredGuest, Mirrors};
use replica::PrimaryReplica;
use source::{ImageStamp, SourceImages};

/// The interval at which hypervisors and timeouts are checked.
const TICK: Duration = Duration::from_millis(100);
/// The same while a guest that starts paused waits for the relay.
const FAST_TICK: Duration = Duration::from_millis(20);
/// The same while nothing is starting or copying.
const SLOW_TICK: Duration = Duration::from_millis(500);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// A guarantee that is waiting for the cluster shows as a stall after this long.
const WAIT_SHOWN_AFTER: Duration = Duration::from_secs(1);

/// What a primary remembers across restarts of the relay, until its host reboots.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
struct Stored {
    since: Generation,
    /// The guards of the replicas.
    guard: Guard,
    #[serde(default)]
    successor_guard: Option<Guard>,
    /// The hypervisor that may have mirror jobs.
    mirrors: Option<Mirrors>,
    /// The files as they were when every change was last accounted for, while no hypervisor is mirrored.
    stamp: Option<ImageStamp>,
    /// Whether a comparison has found a difference that the note does not record yet.
    #[serde(default)]
    differs: bool,
    /// See [`PrimaryReplica::position`]. A guarantee outlasts the relay, so the next one must still detect a rollback.
    #[serde(default)]
    positions: Vec<(NodeId, CopyPosition)>,
    /// See [`PrimaryReplica::closed_lineage`], likewise.
    #[serde(default)]
    connections: Vec<(NodeId, Lineage)>,
    /// The last watermark that is known to be on disk.
    #[serde(default)]
    watermark: Option<Watermark>,
}

impl Stored {
    const fn new(since: Generation, guard: Guard) -> Self {
        Self {
            since,
            guard,
            successor_guard: None,
            mirrors: None,
            stamp: None,
            differs: false,
            positions: Vec::new(),
            connections: Vec::new(),
            watermark: None,
        }
    }

    fn replica_for(&self, order: &PrimaryOrder) -> PrimaryReplica {
        let mut replica = PrimaryReplica::new(order.clone(), self.guard_for(order));
        if let Some((_, position)) = self.positions.iter().find(|(standby, _)| *standby == order.standby) {
            replica.position = *position;
        }
        if let Some((_, lineage)) = self.connections.iter().find(|(standby, _)| *standby == order.standby) {
            replica.closed_lineage = Some(*lineage);
            replica.has_forgotten_unsynced = true;
        }
        replica
    }

    fn guard_for(&self, order: &PrimaryOrder) -> Guard {
        let stored = [self.guard].into_iter().chain(self.successor_guard);
        let mut recovered = stored.map(|guard| Guard::recover(Some(guard), order));
        recovered.find(|guard| !guard.may_diverge()).unwrap_or(Guard::Free)
    }
}

pub struct Primary<'a> {
    worker: &'a mut Worker,
    /// The standby's copy, and that of any successor. Empty once the role is ending.
    replicas: Vec<PrimaryReplica>,
    state: Stored,
    /// The version of `state` that is in the run directory.
    stored: Option<Stored>,
    source: Option<SourceImages>,
    surveyor: source::Surveyor,
    guest: MirroredGuest,
    checkpoints: checkpoint::Checkpoints,
    watermarks: watermark::Watermarks,
    /// When a scheduled comparison last ended, in case the note cannot record that.
    compared_at: Timestamp,
    /// The error of an image that a comparison could not read.
    unreadable: Option<String>,
    /// See [`ReplicationStatus::damage`].
    damage: Option<String>,
}

impl<'a> Primary<'a> {
    /// Runs until the order is no longer this primary's and the mirrors are removed, or the relay stops.
    pub fn run(worker: &'a mut Worker) {
        let path = worker.settings().run_dir.relay_primary(&worker.instance);
        let stored: Option<Stored> = run_dir::read(&path).unwrap_or_default();
        let order = match &worker.mailbox.lock().order {
            Some(ReplicationOrder::Primary(order))
                if stored.as_ref().is_none_or(|stored| stored.since == order.since) =>
            {
                Some(order.clone())
            }
            _ => None,
        };

        let recover = |order: &PrimaryOrder| match &stored {
            Some(stored) => stored.replica_for(order),
            None => PrimaryReplica::new(order.clone(), Guard::recover(None, order)),
        };
        let since = order.as_ref().map_or_default(|order| order.since);
        let mut primary = Self {
            worker,
            replicas: order.iter().flat_map(PrimaryOrder::with_successor).map(recover).collect(),
            state: stored.clone().unwrap_or(Stored::new(since, Guard::Free)),
            stored,
            source: None,
            surveyor: source::Surveyor::default(),
            guest: MirroredGuest::default(),
            checkpoints: checkpoint::Checkpoints::default(),
            watermarks: watermark::Watermarks::new(),
            compared_at: Timestamp(0),
            unreadable: None,
            damage: None,
        };

        primary.take_over();
        primary.continue_after_orderly_stop();
        if !primary.serve() {
            primary.record_orderly_stop();
            return;
        }

        // From now on, the guest starts without asking the relay.
        _ = primary.record_event(WatchEvent::Unwatched);
        if let Err(error) = run_dir::remove(&path) {
            tracing::warn!(error = error_chain(&error), "cannot remove a primary's state");
        }
    }

    /// Returns whether the role has ended.
    fn serve(&mut self) -> bool {
        let mailbox = Arc::clone(&self.worker.mailbox);
        let mut next_tick = Instant::now();
        loop {
            if Instant::now() >= next_tick {
                if mailbox.lock().is_stopping {
                    return false;
                }
                self.tick();
                if self.replicas.is_empty() && self.state.mirrors.is_none() && !self.guest.is_held {
                    return true;
                }
                next_tick = Instant::now() + self.tick_interval();
            }

            let is_changed = self.transfer();

            // Wait for a socket, a delivery or the next step that is due. A change or a delivery makes a tick due at
            // once.
            let steps = self.replicas.iter().filter_map(PrimaryReplica::next_step);
            let next_step = steps.fold(next_tick, Instant::min);
            let reads_writes = self.accepts_writes();
            let guests = self.guest.server.iter().flat_map(|server| server.poll_fds(reads_writes));
            let links = self.replicas.iter().filter_map(|replica| replica.connection.link());
            let fds = guests.chain(links.map(|link| link.channel.poll_fd()));
            if is_changed || mailbox.wait(fds, next_step.saturating_duration_since(Instant::now())) {
                next_tick = Instant::now();
            }
        }
    }

    fn tick_interval(&self) -> Duration {
        let is_quiet = !self.replicas.is_empty() && self.replicas.iter().all(PrimaryReplica::is_quiet);
        match self.guest.is_starting() {
            true if self.guest.is_held => FAST_TICK,
            false if is_quiet && !self.guest.is_held && !self.is_reconnecting() => SLOW_TICK,
            _ => TICK,
        }
    }

    /// Does everything except moving data.
    fn tick(&mut self) {
        self.follow_order();
        self.watch_watermark();

        let mailbox = Arc::clone(&self.worker.mailbox);
        // Requests are taken first, so that they are judged by a state of the hypervisor that is no older than they are.
        let verifying = if self.is_reconnecting() { None } else { mailbox.lock().verifying.take() };
        let starting = std::mem::take(&mut mailbox.lock().starting);
        self.guest.is_launcher_waiting = !starting.is_empty();
        self.watch_guest();
        for launcher in starting {
            self.admit_paused_start(launcher);
        }

        if !mailbox.lock().diverging.is_empty() {
            self.invalidate();
            // Drop the clients that have disconnected. While there is no quorum, the launcher keeps giving up and
            // asking again.
            mailbox.lock().diverging.retain(|mut client| !matches!(client.read(&mut [0]), Ok(0)));
        }

        for index in 0..self.replicas.len() {
            self.watch_connection(index);
        }
        self.send_requested_note();
        self.watch_checkpoint();
        self.watch_verification(verifying);

        for replica in self.replicas.iter_mut().filter(|replica| replica.guard.may_diverge()) {
            replica.continue_alone(self.source.as_ref(), self.guest.server.as_mut());
        }
        if self.may_diverge() {
            self.allow_starts();
        }

        self.store();
        self.publish();
    }

    /// Returns an order, for what all replicas have in common.
    fn order(&self) -> Option<&PrimaryOrder> {
        self.replicas.first().map(|replica| &replica.order)
    }

    fn follow_order(&mut self) {
        if self.replicas.is_empty() {
            return;
        }

        let order = match &self.worker.mailbox.lock().order {
            Some(ReplicationOrder::Primary(order)) if order.since == self.state.since => Some(order.clone()),
            _ => None,
        };
        if order.is_none() {
            // The hold outlasts its hypervisor, so one of these two steps sees that a guest has left.
            let hold = MigrationHold::read(&self.worker.settings().run_dir, &self.worker.instance).unwrap_or_default();
            self.watch_guest();
            self.worker.replace_handoff(self.handoff(hold.as_ref()));
        }

        let mut before = std::mem::take(&mut self.replicas);
        for order in order.iter().flat_map(PrimaryOrder::with_successor) {
            let known = before.iter().position(|replica| replica.order.standby == order.standby);
            let mut replica = match known {
                Some(index) => before.remove(index),
                None => PrimaryReplica::new(order.clone(), Guard::Free),
            };
            replica.follow(order.clone());
            self.replicas.push(replica);
        }

        // The remaining replicas are no longer ordered, so the guest's writes stop waiting for them.
        for mut dropped in before {
            dropped.disconnect();
            dropped.guard = Guard::Free;
            dropped.continue_alone(None, self.guest.server.as_mut());
        }
    }

    /// Returns whether the volumes may change without any copy.
    fn may_diverge(&self) -> bool {
        self.replicas.iter().all(|replica| replica.guard.may_diverge())
    }

    /// Requests the end of all guarantees.
    fn invalidate(&mut self) {
        self.replicas.iter_mut().for_each(|replica| replica.guard.invalidate());
    }

    fn disconnect(&mut self) {
        self.replicas.iter_mut().for_each(PrimaryReplica::disconnect);
    }

    fn mark_all_dirty(&mut self) {
        for replica in &mut self.replicas {
            replica.mark_all_dirty(self.source.as_ref());
        }
    }

    /// Stores the state, and returns whether that has succeeded.
    fn store(&mut self) -> bool {
        self.state.guard = self.replicas.first().map_or(Guard::Free, |replica| replica.guard);
        self.state.successor_guard = self.replicas.get(1).map(|replica| replica.guard);
        self.state.positions = self.replicas.iter().map(|replica| (replica.order.standby, replica.position)).collect();
        let connection = |replica: &PrimaryReplica| Some((replica.order.standby, replica.closed_lineage?));
        self.state.connections = self.replicas.iter().filter_map(connection).collect();
        if self.stored.as_ref() != Some(&self.state) {
            match run_dir::write(&self.worker.settings().run_dir.relay_primary(&self.worker.instance), &self.state) {
                Ok(()) => self.stored = Some(self.state.clone()),
                Err(error) => self.replicas.iter_mut().for_each(|replica| replica.error = Some(error_chain(&error))),
            }
        }
        self.stored.as_ref() == Some(&self.state)
    }

    /// Guarantees that a copy is in sync, which its standby has just confirmed, unless the guest may have bypassed it.
    fn guarantee(&mut self, index: usize) {
        let replica = &mut self.replicas[index];
        replica.guard.prepare(replica.order.attempt);
        let is_valid = self.store() && self.is_accounted_for();
        let replica = &mut self.replicas[index];
        if is_valid {
            replica.guard.hold();
            replica.backoff.record_sync();
            replica.error = None;
            replica.has_failed = false;
            tracing::info!(instance = %self.worker.instance, sent_bytes = replica.sent_bytes, "the copy is in sync");
        } else {
            replica.guard.invalidate();
            replica.disconnect();
        }
    }

    fn publish(&mut self) {
        let reopening = self.reopening_report();
        let report = self.copy_report();

        let shown_after = self.worker.settings().stall_timeout + WAIT_SHOWN_AFTER;
        let mut stalls = self.replicas.iter().filter_map(|replica| replica.stalled_since);
        let writes_wait = stalls.any(|since| since.elapsed() >= shown_after);

        // The cluster shows the successor as the standby, so the progress and the error are those of the last replica.
        let status = match self.replicas.last_mut() {
            Some(replica) => replica.status(self.source.as_ref()),
            None => ReplicationStatus::default(),
        };
        self.worker.publish(ReplicationStatus {
            may_reopen: reopening.is_some(),
            report: reopening.or(report),
            writes_wait,
            error: self.guest.error.clone().or(status.error),
            damage: self.damage.clone().or_else(|| self.unreadable.clone()),
            ..status
        });
    }

    /// Returns the report for a copy that its standby has sealed although the guest is running and mirrored.
    fn reopening_report(&self) -> Option<(Attempt, CopyReport)> {
        // The target of a migration seals its copy on purpose, and an abort ends the attempt anyway.
        if !self.is_mirrored() || self.worker.mailbox.lock().is_migrating {
            return None;
        }
        let replica = self.replicas.iter().find(|replica| replica.needs_reopening())?;
        Some((replica.order.attempt, CopyReport::Invalidate))
    }

    /// Returns the first thing that the cluster has yet to learn about a copy: a guarantee, an outcome or an overdue seal.
    fn copy_report(&self) -> Option<(Attempt, CopyReport)> {
        let stall_timeout = self.worker.settings().stall_timeout;
        let is_intact = self.damage.is_none() && !self.has_disk_fault();
        let is_stored = self.stored.as_ref() == Some(&self.state);

        for replica in &self.replicas {
            // A guarantee that is not stored would not bind the next process, so it is not reported yet.
            if is_stored && let Some(guarantee) = replica.guard.report(replica.order.copy) {
                return Some(guarantee);
            }
            if let Some(outcome) = replica.outcome() {
                return Some((replica.order.attempt, outcome));
            }
            // Damaged volumes have no alternative to the move, so a slow target does not end it.
            if is_intact && let Some(failure) = replica.overdue_seal(stall_timeout) {
                return Some((replica.order.attempt, failure));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An unreadable file counts as missing, so nothing else would show a changed format.
    #[test]
    fn the_state_of_a_released_primary_is_read() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/released/11/run/source/relay/primary/mail-0.json");
        let stored: Stored = run_dir::read(path.as_ref()).unwrap().unwrap();
        assert!(stored.mirrors.is_some());
        assert_eq!((stored.positions.len(), stored.connections.len()), (1, 1));
    }
}
