//! Live migrations. [`blixard_model::migration`] has the protocol.
//!
//! ```text
//!   QEMU ─ socket pair ─▶ relay ══ mutual TLS ══▶ relay ─ socket pair ─▶ paused QEMU
//! ```
//!
//! QEMU decides when to pause the guest, and resumes it by itself if the stream then fails. So the stream alone never
//! entitles the target to the guest. Only [`wire::MigrationMessage::End`] does, which the source's relay sends once QEMU has
//! completed the migration and the instance is on hold.
//!
//! Each migration has one thread. Its successor after a restart needs only the hold and the status: a stream that has not
//! ended fails with the process.

use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;

use blixard_host::hypervisor::qmp::Monitor;
use blixard_host::migration::{MigrationProgress, MigrationStatus};
use blixard_host::run_dir::{self, RunDir};
use blixard_model::migration::{MigrationFailure, MigrationOrder, MigrationReport, MigrationStep};
use blixard_model::types::{InstanceId, NodeId};
use blixard_model::untrusted;
use blixard_sys::error_chain;

use crate::RelaySettings;
use crate::channel::Channel;
use crate::mailbox::Mailbox;
use crate::primary::arrival;
use crate::qemu::Activity;
use crate::service::Shared;

mod attachments;
mod bandwidth;
mod check;
mod cpu_flags;
mod digests;
mod hardware;
pub mod qemu;
mod source;
mod stream;
mod target;
pub mod wire;
mod writeback;

/// The delay before a step that must succeed is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(200);
const MAX_CLOCK_LAG: Duration = Duration::from_secs(1);
/// Maximum length of an error that enters the log.
const MAX_ERROR_CHARS: usize = 400;

/// A source's connection, after its first message.
pub(crate) struct IncomingSource {
    pub channel: Channel,
    pub from: NodeId,
    pub hello: wire::MigrationHello,
    /// The payload of that message.
    pub hardware: Vec<u8>,
}

#[derive(Default)]
pub(crate) struct MigrationInbox {
    pub order: Option<MigrationOrder>,
    pub incoming: Option<IncomingSource>,
    /// Whether the relay is exiting.
    pub is_stopping: bool,
}

/// The thread of one instance's migrations.
pub(crate) struct Migrator {
    shared: Arc<Shared>,
    instance: InstanceId,
    mailbox: Arc<Mailbox<MigrationInbox>>,
    arrival: Option<target::Arrival>,
}

impl Migrator {
    pub fn new(shared: Arc<Shared>, instance: InstanceId, mailbox: Arc<Mailbox<MigrationInbox>>) -> Self {
        Self { shared, instance, mailbox, arrival: None }
    }

    /// Runs until the instance has no order, or the relay stops.
    pub fn run(mut self) {
        self.resume_unconfirmed();

        while let Some(order) = self.order() {
            // Closing the link ends the target's hypervisor. It stays open until the order changes, so that this exit
            // is not reported before the failure that has caused it.
            let mut link = None;
            let result = match &order.step {
                MigrationStep::Check => {
                    self.check(&order).map(|(_, guest)| Some(MigrationReport::Checked(guest.booted)))
                }
                MigrationStep::Send { .. } => self.send(&order, &mut link).map(|()| None),
                MigrationStep::Release => Ok(self.release(&order)),
                MigrationStep::Receive { from, .. } => self.receive(&order, *from),
                MigrationStep::Activate { .. } => Ok(self.activate(&order)),
            };

            let report = result.unwrap_or_else(|failure| {
                tracing::warn!(instance = %self.instance, error = %failure, "cannot migrate a guest");
                Some(MigrationReport::Failed(failure))
            });
            if report.is_some() {
                self.publish(&order, report, None);
            }

            while self.has_order(&order) {
                self.mailbox.wait([], Duration::from_secs(1));
            }
        }

        let is_over = !self.mailbox.lock().is_stopping;
        let forgotten = if is_over { arrival::forget(&self.shared, &self.instance) } else { Ok(()) };
        if let Err(error) = forgotten.and(run_dir::remove(&self.run_dir().migration_status(&self.instance))) {
            tracing::warn!(instance = %self.instance, error = error_chain(&error), "cannot remove a status");
        }
    }

    fn settings(&self) -> &RelaySettings {
        &self.shared.settings
    }

    fn run_dir(&self) -> &RunDir {
        &self.settings().run_dir
    }

    fn order(&self) -> Option<MigrationOrder> {
        let inbox = self.mailbox.lock();
        if inbox.is_stopping { None } else { inbox.order.clone() }
    }

    /// Returns whether the current order is for the same step of the same migration, whatever its details.
    fn has_order(&self, order: &MigrationOrder) -> bool {
        let kind = |order: &MigrationOrder| (order.attempt, std::mem::discriminant(&order.step));
        self.order().is_some_and(|current| kind(&current) == kind(order))
    }

    /// Returns the process of the instance's QEMU, if it is running.
    fn qemu(&self) -> Option<i32> {
        if let Activity::Qemu(pid) = self.settings().hypervisors.activity(&self.instance) { Some(pid) } else { None }
    }

    fn monitor(&self, pid: i32) -> Result<Monitor, MigrationFailure> {
        self.settings().hypervisors.monitor(&self.instance, pid).map_err(failed)
    }

    /// Writes the migration's status, and notifies the agent of a report.
    fn publish(&self, order: &MigrationOrder, report: Option<MigrationReport>, progress: Option<MigrationProgress>) {
        let is_mirrored = self.arrival.as_ref().is_some_and(|arrival| arrival.is_mirrored(order.attempt));
        let status = MigrationStatus { report: report.map(|report| (order.attempt, report)), progress, is_mirrored };
        if let Err(error) = run_dir::write(&self.run_dir().migration_status(&self.instance), &status) {
            tracing::warn!(instance = %self.instance, error = error_chain(&error), "cannot write a status");
        }
        if status.report.is_some() {
            self.shared.notify_watchers();
        }
    }

    /// Has the agent set the guest's clock, which stands still during a pause, if that was long.
    fn note_pause(&self, pause: Option<Duration>) {
        if pause.is_some_and(|pause| pause > MAX_CLOCK_LAG)
            && let Err(error) = self.run_dir().vm_clock_behind(&self.instance).write(&())
        {
            tracing::warn!(instance = %self.instance, error = error_chain(&error), "cannot have a guest's clock set");
        }
    }

    /// Repeats `step` until it succeeds or the order changes.
    fn persist<T>(&self, order: &MigrationOrder, mut step: impl FnMut() -> Result<T, MigrationFailure>) -> Option<T> {
        let mut logged = None;
        while self.has_order(order) {
            match step() {
                Ok(done) => return Some(done),
                Err(error) if logged.as_ref() == Some(&error) => {}
                Err(error) => {
                    tracing::warn!(instance = %self.instance, %error, "cannot resume a guest; retrying");
                    logged = Some(error);
                }
            }
            self.mailbox.wait([], RETRY_DELAY);
        }
        None
    }
}

/// Returns a message that may contain text from QEMU or from a peer, in a form that is safe to store and to show.
fn sanitise(message: &str) -> String {
    let lines = message.lines().take(2).map(|line| untrusted::abbreviate(&untrusted::escape(line), MAX_ERROR_CHARS));
    lines.collect::<Vec<_>>().join("\n")
}

fn failed(error: impl std::error::Error + 'static) -> MigrationFailure {
    failed_with(&error_chain(&error))
}

fn failed_with(message: &str) -> MigrationFailure {
    MigrationFailure::Error(sanitise(message))
}

/// Returns a connected pair of sockets: this process's end, and QEMU's.
fn socket_pair() -> Result<(UnixStream, OwnedFd), MigrationFailure> {
    UnixStream::pair().map(|(own, other)| (own, other.into())).map_err(failed)
}
