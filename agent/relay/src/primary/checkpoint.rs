//! Counts the periods in which the guest has written, in the notes of both hosts.
//!
//! A rollback of the primary's file system leaves no trace on that host. Its standby then has the higher count.
//! The [`watermark`](super::watermark) shows that within seconds, but only the note stays with a copy that is set aside, and
//! is understood by a relay of release 0.5.0.

use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use blixard_model::replication::Guard;

use super::Primary;

/// Each checkpoint replaces a file on both hosts. A standby that has crashed is compared in full if it has missed two.
const INTERVAL: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct Checkpoints {
    /// Whether the guest has written since the last one.
    pub is_due: bool,
    last: Option<(Instant, JoinHandle<()>)>,
}

impl Primary<'_> {
    /// Records a checkpoint in the background, so that it delays no write. A later ping passes it on.
    pub(super) fn watch_checkpoint(&mut self) {
        if self.guest.server.as_ref().is_some_and(|server| !server.has_clients()) {
            return self.send_last_checkpoint();
        }
        let is_recent = |(at, thread): &(Instant, JoinHandle<()>)| at.elapsed() < INTERVAL || !thread.is_finished();
        if !self.checkpoints.last.as_ref().is_some_and(is_recent)
            && let Some(record) = self.take_checkpoint()
        {
            self.checkpoints.last = thread::Builder::new().spawn(record).ok().map(|thread| (Instant::now(), thread));
        }
    }

    /// Records a checkpoint for a hypervisor that is exiting, and passes it on before the standby seals its copy.
    pub(super) fn send_last_checkpoint(&mut self) {
        // An earlier one may not have been passed on either.
        self.checkpoints.is_due |= self.checkpoints.last.take().is_some();
        let Some(record) = self.take_checkpoint() else { return };
        record();
        self.ping_all();
    }

    /// Returns what records a checkpoint, if one is due. Writes that the standby lacks must not catch up with its count.
    fn take_checkpoint(&mut self) -> Option<impl FnOnce() + Send + use<>> {
        let is_guaranteed = self.replicas.iter().any(|replica| matches!(replica.guard, Guard::Held(_)));
        if !is_guaranteed || !std::mem::take(&mut self.checkpoints.is_due) {
            return None;
        }
        let volumes = self.worker.settings().volumes.clone();
        let instance = self.worker.instance.clone();
        let since = self.state.since;
        // A full or failed disk is reported otherwise.
        Some(move || drop(volumes.record_checkpoint(&instance, since)))
    }
}
