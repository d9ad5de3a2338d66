//! Connects this host's relay to the cluster: passes it orders, and proposes its reports.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use blixard_cluster::server::Handle;
use blixard_core::reconcile;
use blixard_core::state::State;
use blixard_host::relay::{self, ControlRequest, OrdersFile, ReplicationStatus};
use blixard_host::run_dir::{self, FileError, RunDir};
use blixard_host::volumes::VolumeDir;
use blixard_model::command::Command;
use blixard_model::migration::{self, MigrationStep};
use blixard_model::replication::{self, CopyReport, ReplicationOrder};
use blixard_model::types::{Attempt, Hash, InstanceId};
use blixard_sys::{boot_time, error_chain};
use futures_util::future::join_all;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

/// The delay before a failed connection or report is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);
const QUORUM_INTERVAL: Duration = Duration::from_secs(1);

/// The agent's link to the relay. It must be used only after a read barrier, because orders must never go back.
#[derive(Clone)]
pub struct RelayLink {
    handle: Handle,
    run_dir: RunDir,
    volumes: VolumeDir,
    boot: Hash,
    /// The orders that were written last. The lock keeps older ones from being written after newer ones.
    written: Arc<Mutex<Option<OrdersFile>>>,
}

impl RelayLink {
    pub fn new(handle: Handle, run_dir: RunDir, volumes: VolumeDir, boot: Hash) -> Self {
        Self { handle, run_dir, volumes, boot, written: Arc::default() }
    }

    /// Writes the current orders, and returns them. The launcher reads them, so this must precede every start.
    pub(super) fn write_orders(&self) -> Result<OrdersFile, FileError> {
        let mut written = self.written.lock().expect("writing orders does not panic");
        // The read fails if the agent is shutting down.
        if let Ok(file) = self.handle.read(|state, _| self.orders(state))
            && written.as_ref() != Some(&file)
        {
            run_dir::write(&self.run_dir.relay_orders(), &file)?;
            *written = Some(file);
        }
        Ok(written.clone().unwrap_or_else(|| self.orders(&State::default())))
    }

    fn orders(&self, state: &State) -> OrdersFile {
        let node = self.handle.node();
        OrdersFile {
            boot: self.boot,
            orders: reconcile::replication_orders(node, state),
            migrations: reconcile::migration_orders(node, state),
        }
    }

    /// Removes the instances whose guests wait for a write, and so are not hung although they may fail their checks.
    pub(super) fn remove_stalled<T>(&self, checks: &mut BTreeMap<InstanceId, T>) {
        if !checks.is_empty() {
            let statuses = relay::statuses(&self.run_dir);
            checks.retain(|id, _| !statuses.get(id).is_some_and(|status| status.writes_wait));
        }
    }

    /// Runs until the node stops.
    pub(super) async fn run(self) {
        tokio::join!(self.exchange(), self.confirm_quorum());
    }

    /// Tells the relay when a quorum was last reached, for as long as it may have to put a guest on hold.
    async fn confirm_quorum(&self) {
        let mut changes = self.handle.assignments();
        loop {
            changes.mark_unchanged();
            let is_sending = |state: &State| {
                reconcile::migration_orders(self.handle.node(), state)
                    .values()
                    .any(|order| matches!(order.step, MigrationStep::Send { .. }))
            };
            match self.handle.read(|state, _| is_sending(state)) {
                Ok(true) => tokio::time::sleep(QUORUM_INTERVAL).await,
                Ok(false) if changes.changed().await.is_ok() => continue,
                _ => return,
            }
            let asked_at = boot_time::now();
            if self.handle.barrier().await.is_ok()
                && let Err(error) = run_dir::write(&self.run_dir.relay_quorum(), &asked_at)
            {
                tracing::warn!(error = error_chain(&error), "cannot confirm the quorum to the relay");
            }
        }
    }

    /// Passes orders to the relay and proposes its reports, until the node stops.
    ///
    /// A connection starts the relay, which exits once it has neither orders nor clients.
    async fn exchange(&self) {
        let mut changes = self.handle.assignments();
        let mut socket = None;
        let mut announced = None;
        // Copies and migrations may have lost their orders while the agent was down, so the relay must run to end them.
        let mut has_leftovers =
            !self.volumes.standby_copies().is_empty() || !blixard_host::migration::statuses(&self.run_dir).is_empty();

        loop {
            changes.mark_unchanged();
            let orders = match self.write_orders() {
                Ok(orders) => Some(orders),
                Err(error) => {
                    tracing::warn!(error = error_chain(&error), "cannot write the relay's orders");
                    None
                }
            };

            let has_orders = orders.as_ref().is_some_and(|file| !file.orders.is_empty() || !file.migrations.is_empty());
            let is_needed = has_leftovers || has_orders;
            let is_outdated = announced != orders;
            let must_notify = is_outdated && (is_needed || announced.is_some());
            let must_connect = is_needed && socket.is_none();
            if must_notify || must_connect {
                match self.announce(socket.take()).await {
                    Ok(connected) => {
                        has_leftovers = false;
                        // A connection would keep an idle relay from exiting.
                        if is_needed {
                            socket = Some(connected);
                        }
                    }
                    Err(error) if is_outdated => {
                        tracing::warn!(%error, "cannot reach the relay");
                        // Keep trying even without orders, because the relay must also learn that its last order has
                        // ended.
                        has_leftovers = true;
                    }
                    Err(_) => {}
                }
            }

            let has_proposed = self.report(orders.as_ref()).await;

            let lacks_connection = (is_needed || has_leftovers) && socket.is_none();
            let must_retry = has_proposed || orders.is_none() || lacks_connection;
            announced = if is_needed { orders } else { None };
            tokio::select! {
                result = changes.changed() => if result.is_err() { return },
                () = status_changed(&mut socket) => {}
                () = tokio::time::sleep(RETRY_DELAY), if must_retry => {}
            }
        }
    }

    async fn announce(&self, socket: Option<UnixStream>) -> io::Result<UnixStream> {
        if let Some(mut socket) = socket {
            // A relay that is stuck must not block the agent. It has unread bytes then, so it will read the orders.
            return match socket.try_write(b"\n") {
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
                _ => socket.flush().await.map(|()| socket),
            };
        }
        let mut socket = UnixStream::connect(self.run_dir.relay_socket()).await?;
        socket.write_all((serde_json::to_string(&ControlRequest::Watch)? + "\n\n").as_bytes()).await?;
        Ok(socket)
    }

    /// Proposes the relay's reports on the ordered attempts. Returns whether there were any.
    async fn report(&self, file: Option<&OrdersFile>) -> bool {
        let Some(file) = file else { return false };

        let mut reports = self.migration_reports(file);
        reports.extend(self.copy_reports(file));

        let results = join_all(reports.into_iter().map(|report| self.handle.propose(report))).await;
        if let Some(Err(error)) = results.iter().find(|result| result.is_err()) {
            tracing::warn!(error = error_chain(error), "cannot send a report of the relay to the cluster");
        }
        !results.is_empty()
    }

    /// Returns the relay's reports on migrations that the cluster is waiting for.
    fn migration_reports(&self, file: &OrdersFile) -> Vec<Command> {
        if file.migrations.is_empty() {
            return Vec::new();
        }

        let mut reports = Vec::new();
        for (instance, status) in blixard_host::migration::statuses(&self.run_dir) {
            let Some(order) = file.migrations.get(&instance) else { continue };
            let Some((attempt, mut report)) = status.report else { continue };
            if report == migration::MigrationReport::Received && status.is_mirrored {
                report = migration::MigrationReport::ReceivedMirrored;
            }
            if order.awaits(attempt, &report) {
                reports.push(Command::ReportMigration { node: self.handle.node(), instance, attempt, report });
            }
        }
        reports
    }

    /// Returns the relay's reports on standby copies that the cluster has not recorded yet.
    fn copy_reports(&self, file: &OrdersFile) -> Vec<Command> {
        if file.orders.is_empty() {
            return Vec::new();
        }

        let mut reports = Vec::new();
        for (instance, status) in relay::statuses(&self.run_dir) {
            let Some(order) = file.orders.get(&instance) else { continue };
            let Some((attempt, report)) = copy_report(status) else { continue };
            // The handover of a migration includes the seal, and would have to wait for a separate report of it.
            let is_implied = report == CopyReport::Sealed && file.migrations.contains_key(&instance);
            if is_news(order, attempt, &report) && !is_implied {
                reports.push(Command::ReportCopy { node: self.handle.node(), instance, attempt, report });
            }
        }
        reports
    }
}

/// Returns what the relay's status means for the cluster, which may be newer than the relay.
fn copy_report(status: ReplicationStatus) -> Option<(Attempt, CopyReport)> {
    match status.report {
        Some((attempt, CopyReport::Invalidate)) if status.may_reopen => Some((attempt, CopyReport::Reopen)),
        report => report,
    }
}

/// Returns whether a report concerns the ordered attempt and is not recorded yet. The relay may lag behind its orders.
fn is_news(order: &ReplicationOrder, attempt: Attempt, report: &CopyReport) -> bool {
    use replication::CopyState::{OutOfSync, Sealed};
    match (order, report) {
        (ReplicationOrder::Install { attempt: ordered, .. }, CopyReport::Installed) => *ordered == attempt,
        (ReplicationOrder::Primary(order), _) => order.with_successor().any(|order| match report {
            _ if order.attempt != attempt => false,
            CopyReport::InSync => !order.copy.is_current(),
            CopyReport::Precopied => order.copy == OutOfSync,
            CopyReport::Failed(_) => order.may_fail || order.awaits_seal,
            CopyReport::Faulty(is_faulty) => order.copy.is_behind() && order.is_faulty != *is_faulty,
            _ => matches!(report, CopyReport::Invalidate | CopyReport::Reopen),
        }),
        (ReplicationOrder::Standby(order), _) if order.attempt == attempt => match report {
            CopyReport::Sealed => order.copy != Sealed,
            CopyReport::Holds(complete_at) => !order.copy.is_current() && order.complete_at != *complete_at,
            _ => *report == CopyReport::Invalidate,
        },
        _ => false,
    }
}

/// Returns once the relay signals a changed status, or has exited.
async fn status_changed(socket: &mut Option<UnixStream>) {
    let Some(connected) = socket else { return std::future::pending().await };
    if !matches!(connected.read(&mut [0; 256]).await, Ok(1..)) {
        *socket = None;
        tokio::time::sleep(RETRY_DELAY / 5).await;
    }
}
