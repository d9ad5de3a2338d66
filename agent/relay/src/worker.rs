//! The thread of one instance. It takes one role at a time, so the roles never use the same files at once.

use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_host::relay::{ControlResponse, ReplicationStatus, write_line};
use blixard_host::run_dir;
use blixard_model::replication::{CopyReport, ReplicationOrder};
use blixard_model::types::{Attempt, Generation, Hash, InstanceId};
use blixard_sys::error_chain;

use crate::RelaySettings;
use crate::handoff::Handoff;
use crate::mailbox::Mailbox;
use crate::primary::{Primary, arrival, watermark};
use crate::qemu::Activity;
use crate::service::{Shared, lock};
use crate::standby::{self, Copy, StandbyCopyError};

/// The delay before a failed change of the files is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub struct Worker {
    pub shared: Arc<Shared>,
    pub instance: InstanceId,
    pub boot: Hash,
    pub mailbox: Arc<Mailbox>,
    published: Option<ReplicationStatus>,
}

impl Worker {
    pub fn new(shared: Arc<Shared>, instance: InstanceId, boot: Hash, mailbox: Arc<Mailbox>) -> Self {
        Self { shared, instance, boot, mailbox, published: None }
    }

    pub fn settings(&self) -> &RelaySettings {
        &self.shared.settings
    }

    pub fn activity(&self) -> Activity {
        self.settings().hypervisors.activity(&self.instance)
    }

    /// Replaces what the last role has left for the next, and returns it.
    pub fn replace_handoff(&self, handoff: Option<Handoff>) -> Option<Handoff> {
        let mut handoffs = lock(&self.shared.handoffs);
        match handoff {
            Some(handoff) => handoffs.insert(self.instance.clone(), handoff),
            None => handoffs.remove(&self.instance),
        }
    }

    pub fn has_handoff(&self) -> bool {
        lock(&self.shared.handoffs).contains_key(&self.instance)
    }

    /// Runs until the instance has no order and has left nothing behind, or the relay stops.
    pub fn run(mut self) {
        let mut installing_since = None::<Instant>;
        while !self.mailbox.lock().is_stopping {
            let order = self.mailbox.lock().order.clone();
            // The mirrors of an earlier order may still be attached.
            let was_primary = self.settings().run_dir.relay_primary(&self.instance).exists();
            if !matches!(order, Some(ReplicationOrder::Primary(_))) && !was_primary {
                watermark::remove(&self);
            }
            let result = match &order {
                Some(ReplicationOrder::Primary(_)) => self.run_primary(),
                Some(ReplicationOrder::Install { attempt, since }) => {
                    self.install(*attempt, *since).map(|()| Some(Some((*attempt, CopyReport::Installed))))
                }
                _ if was_primary => self.run_primary(),
                Some(ReplicationOrder::Standby(_)) => standby::run(&mut self).map(|()| None),
                Some(ReplicationOrder::Remove { since }) => self.remove(*since).map(|()| Some(None)),
                None => Copy::discard(&self).map(|()| Some(None)),
            };
            self.refuse_clients();

            let is_installing = matches!(order, Some(ReplicationOrder::Install { .. }));
            if !is_installing {
                installing_since = None;
            } else if installing_since.is_none() {
                installing_since = Some(Instant::now());
            }
            // Nothing serves the mirrors of a guest that has arrived until the primary's role begins.
            let writes_wait = installing_since.is_some_and(|since| since.elapsed() >= self.settings().stall_timeout)
                && lock(&self.shared.arrivals).contains_key(&self.instance);

            match result {
                // A primary or a standby has published its own status, and the next order is due at once.
                Ok(None) => continue,
                Ok(Some(_)) if order.is_none() => {
                    self.remove_status();
                    if self.shared.retire(&self.instance) {
                        return;
                    }
                }
                Ok(Some(report)) => {
                    self.publish(ReplicationStatus { report, writes_wait, ..ReplicationStatus::default() });
                }
                Err(error) => self.publish(ReplicationStatus { writes_wait, ..failure(order.as_ref(), &error) }),
            }

            if self.mailbox.lock().order == order {
                self.mailbox.wait([], RETRY_DELAY);
            }
        }
        self.remove_status();
    }

    fn install(&self, attempt: Attempt, since: Generation) -> Result<(), StandbyCopyError> {
        Copy::install(self, attempt, since)?;
        Ok(arrival::record_installation(self, attempt, since)?)
    }

    fn remove_status(&mut self) {
        self.published = None;
        if let Err(error) = run_dir::remove(&self.settings().run_dir.relay_status(&self.instance)) {
            tracing::warn!(instance = %self.instance, error = error_chain(&error), "cannot remove a status");
        }
    }

    fn run_primary<T>(&mut self) -> Result<Option<T>, StandbyCopyError> {
        // A copy from the time before the cluster was restored is not the primary's volumes.
        let discarded = Copy::discard(self);
        Primary::run(self);
        discarded.map(|()| None)
    }

    /// Responds to the clients that arrived for a role that has ended.
    fn refuse_clients(&self) {
        let mut inbox = self.mailbox.lock();
        if !matches!(inbox.order, Some(ReplicationOrder::Primary(_))) {
            let response = ControlResponse::Failed(format!("the standby of {} has changed", self.instance));
            let verifying = inbox.verifying.take();
            let starting = std::mem::take(&mut inbox.starting);
            let awaiting_note = std::mem::take(&mut inbox.awaiting_note);
            inbox
                .diverging
                .drain(..)
                .chain(starting)
                .chain(awaiting_note)
                .chain(verifying)
                .for_each(|client| drop(write_line(&client, &response)));
        }
    }

    fn remove(&self, since: Generation) -> Result<(), StandbyCopyError> {
        Copy::discard(self)?;
        self.replace_handoff(None);

        let volumes = &self.settings().volumes;
        if let Some(note) = volumes.copied_files(&self.instance, since)
            && self.activity() == Activity::Idle
            && !volumes.set_aside_if_damaged(&self.instance, &note)?
        {
            volumes.remove_superseded(&self.instance, &note, None).map_err(StandbyCopyError::Remove)?;
            tracing::info!(instance = %self.instance, "removed the volumes of a VM that has moved");
        }
        Ok(())
    }

    /// Writes the instance's status, if it has changed, and notifies the agent.
    pub fn publish(&mut self, status: ReplicationStatus) {
        let status = ReplicationStatus { serves_successors: true, ..status };
        if self.published.as_ref() == Some(&status) {
            return;
        }
        let known = self.published.as_ref().and_then(|published| published.error.as_ref());
        if let Some(error) = status.error.as_ref().filter(|error| known != Some(*error)) {
            tracing::warn!(instance = %self.instance, error, "cannot copy a VM's volumes");
        }
        match run_dir::write(&self.settings().run_dir.relay_status(&self.instance), &status) {
            Ok(()) => self.published = Some(status),
            Err(error) => {
                tracing::warn!(instance = %self.instance, error = error_chain(&error), "cannot write a status");
            }
        }
        self.shared.notify_watchers();
    }
}

/// Returns the status after an `order` has failed.
fn failure(order: Option<&ReplicationOrder>, error: &StandbyCopyError) -> ReplicationStatus {
    let report = match order {
        // The cluster has taken these volumes for a copy that is in sync.
        Some(ReplicationOrder::Standby(order)) if order.continues.is_some() && order.base.is_some() => {
            Some((order.attempt, CopyReport::Invalidate))
        }
        _ => None,
    };
    ReplicationStatus { report, error: Some(error_chain(error)), ..ReplicationStatus::default() }
}
