//! The reconciler on every node: registers the host's resources, makes its units match its placements, and reports
//! their status.
//!
//! It changes nothing until this node has applied a read index obtained after the agent started. Each instance has at
//! most one attempt in progress.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_cluster::server::{Handle, ProposeError, now};
use blixard_core::reconcile::{self, KnownAttempts, UnitAction};
use blixard_core::state::State;
use blixard_host::health::HealthChecks;
use blixard_host::systemd::HostUnits;
use blixard_model::command::{Command, InstancePhase, Reply, TaskReport, TraceParent, VmReport};
use blixard_model::network::Directory;
use blixard_model::refusal::RefusalReason;
use blixard_model::types::{Hash, InstanceId, NodeId};
use blixard_model::unit::{CrashLoop, Observed, UnitChange, UnitPhase, VmUnit};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

mod attempts;
pub mod cleanup;
mod data_examination;
pub mod failed_disks;
mod firewalls;
pub mod forced_stops;
pub mod hung_disks;
pub mod lease;
pub mod liveness;
mod manifest_number;
pub mod manifest_offer;
pub mod pulse;
pub mod reboot;
pub mod relay;
pub mod route_check;
pub mod saved_files;
pub mod shutdown;
pub mod start_order;
mod start_timeout;
mod stop_delays;
pub mod suspension;
#[cfg(feature = "next-level")]
pub mod upgrade_probe;
mod volume_scan;

use attempts::{Attempt, Attempts, FinishedAttempt};
use cleanup::{Cleanup, HasDeparted};
use data_examination::DataExamination;
use firewalls::FirewallWait;
use forced_stops::ForcedStops;
use lease::HeldLease;
use liveness::LivenessRestarts;
use pulse::Pulse;
use reboot::{Reboot, RebootOrder};
use relay::RelayLink;
use route_check::RouteCheck;
use start_order::StartOrder;
use start_timeout::StartTimers;
use stop_delays::StopDelays;
use volume_scan::VolumeScanner;

/// Interval between full resyncs. It is long because notifications are reliable and observing hundreds of VMs is slow.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);
/// Resync interval while a unit is starting or stopping. systemd sends no notification when a process that outlived its
/// unit exits, or when a restarted unit has been running for a while.
const TRANSITION_RESYNC_INTERVAL: Duration = Duration::from_secs(10);
/// Resync interval while a crash loop is reported, because nothing notifies of its end.
const CRASH_LOOP_RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Delay before retrying a failed operation.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Registers this host with the cluster, retrying until it succeeds. `command` builds a current
/// [`Command::RegisterNode`] for each attempt.
///
/// Returns the accepted command, for detecting later changes to the host.
pub async fn register(handle: &Handle, boot: Hash, command: impl Fn() -> Command) -> Command {
    loop {
        // The registration must use the cluster's current level, because an older one is rejected. If the barrier
        // fails, there is no quorum for the registration either.
        let _ = handle.barrier().await;
        let sent = command();
        match propose_registration(handle, boot, sent.clone()).await {
            Ok(reply) => {
                let Some(reason) = reply.refusal() else {
                    tracing::info!(node = %handle.node(), "registered this host");
                    return sent;
                };
                tracing::warn!(error = reason.one_line(), "the cluster refused this host's registration");
            }
            Err(error) => {
                tracing::warn!(error = blixard_sys::error_chain(&error), "cannot register this host; retrying");
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Proposes a registration. After a reboot, the cluster first learns that this host's guests are gone.
async fn propose_registration(handle: &Handle, boot: Hash, registration: Command) -> Result<Reply, ProposeError> {
    if let Ok(Some(report)) = handle.read(|state, _| reconcile::report_lost_guests(handle.node(), state, boot)) {
        handle.propose(report).await?;
    }
    Ok(handle.propose(registration).await?.reply)
}

/// What the reconciler shares with the other tasks of the agent.
pub struct Parts {
    pub held: watch::Receiver<HeldLease>,
    pub order: StartOrder,
    pub has_departed: HasDeparted,
    pub forced_stops: ForcedStops,
    pub liveness: LivenessRestarts,
    pub relay: RelayLink,
    pub reboot: Reboot,
    pub route_check: RouteCheck,
    pub directory: watch::Receiver<Directory>,
    pub pulse: Pulse,
    pub volumes_listed: Arc<Notify>,
}

/// Reconciles this host's units with its placements until the agent stops.
///
/// Changes nothing until this node has applied everything acknowledged before the agent started, because an older state
/// may lack VMs that legitimately run here.
pub async fn run<U: HostUnits>(handle: Handle, units: Arc<U>, parts: Parts) {
    let Parts {
        held,
        order,
        has_departed,
        forced_stops,
        liveness,
        relay,
        reboot,
        route_check,
        directory,
        pulse,
        volumes_listed,
    } = parts;
    loop {
        match handle.barrier().await {
            Ok(()) => break,
            Err(ProposeError::Stopped) => return,
            Err(error) => {
                let error = blixard_sys::error_chain(&error);
                tracing::warn!(error, "leaving units unchanged until the cluster responds");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
    tracing::info!("this host is up to date; reconciling units with placements");
    let guests = Arc::clone(&units);
    let checks = HealthChecks::new(Arc::new(move |instance| guests.guest_access(instance)));
    let mut worker = Reconciler {
        changes: handle.assignments(),
        unit_changes: units.changes(),
        cleanup: Cleanup::new(Arc::clone(&units), has_departed),
        volumes: VolumeScanner::new(Arc::clone(&units), volumes_listed),
        order,
        lease: held,
        handle,
        units,
        attempts: Attempts::default(),
        examined: DataExamination::default(),
        storage_ids: None,
        health_changes: checks.changes(),
        checks,
        reboot,
        route_check,
        liveness,
        starts: StartTimers::default(),
        stops: StopDelays::default(),
        firewalls: FirewallWait::new(directory),
        forced_stops,
        relay: relay.clone(),
        pulse,
    };
    // A guest may be paused until its relay has the next order.
    tokio::join!(biased; relay.run(), worker.run());
}

/// Stops all units on a host that was removed from the cluster.
pub async fn stop_all<U: HostUnits>(own: NodeId, units: &Arc<U>) {
    let mut attempts = Attempts::default();
    let mut unit_changes = units.changes();

    loop {
        unit_changes.mark_unchanged();
        let delay = match units.observe().await {
            Ok(observed) => {
                let stops = reconcile::reconcile(own, &State::default(), &observed, &attempts.known());
                if stops.is_empty() {
                    return cleanup::purge_all(units.as_ref()).await;
                }

                let mut changing = JoinSet::new();
                let chosen = attempts.choose(stops, &observed, |_| true);
                spawn_attempts(chosen, |_| None, &ForcedStops::default(), units, &mut changing);
                for finished in changing.join_all().await {
                    attempts.record(finished);
                }

                attempts.next_retry().map_or(Duration::ZERO, |retry| retry.saturating_duration_since(Instant::now()))
            }
            Err(error) => {
                tracing::warn!(
                    error = blixard_sys::error_chain(&error),
                    "cannot list this host's VMs and tasks to stop them; retrying"
                );
                RETRY_DELAY
            }
        };

        // Also wake up if a unit exits on its own.
        let _ = tokio::time::timeout(delay, unit_changes.changed()).await;
    }
}

/// Starts all attempts concurrently, because a guest may take minutes to start or stop.
fn spawn_attempts<U: HostUnits>(
    chosen: Vec<Attempt>,
    trace_of: impl Fn(&InstanceId) -> Option<TraceParent>,
    forced_stops: &ForcedStops,
    units: &Arc<U>,
    changing: &mut JoinSet<FinishedAttempt>,
) {
    for attempt in chosen {
        let units = Arc::clone(units);
        let trace = attempt.instance().and_then(|id| trace_of(&id));
        let forced = attempt.instance().and_then(|id| forced_stops.get(&id));
        changing.spawn(async move {
            if let Some(unit) = forced
                && let Err(error) = units.power_off(&unit).await
            {
                let error = blixard_sys::error_chain(&error);
                tracing::warn!(instance = %unit.instance, error, "cannot power off a VM; requesting its shutdown");
            }
            attempt.run(units.as_ref(), trace).await
        });
    }
}

/// Returns when to observe a crash loop again.
fn crash_loop_resync(crash_loop: &CrashLoop) -> Option<Duration> {
    match crash_loop.backoff_seconds {
        0 => (crash_loop.exits >= CrashLoop::REPORTED_EXITS).then_some(CRASH_LOOP_RESYNC_INTERVAL),
        left => Some(Duration::from_secs(left)),
    }
}

/// What one pass has to do.
struct Plan {
    actions: Vec<UnitAction>,
    reports: Reports,
    reboot: RebootOrder,
}

/// What the cluster does not know yet about this host.
struct Reports {
    /// See [`reconcile::report_hold`].
    hold: Option<Command>,
    /// See [`reconcile::should_report_return`].
    has_returned: bool,
    vms: Vec<VmReport>,
    tasks: Vec<TaskReport>,
    /// The report about an incoming migration, or else about the volumes.
    other: Option<Command>,
}

struct Reconciler<U> {
    handle: Handle,
    units: Arc<U>,
    /// Notifies of changes to this node's placements.
    changes: watch::Receiver<u64>,
    /// Notifies of changes to the units.
    unit_changes: watch::Receiver<u64>,
    /// This node's lease.
    lease: watch::Receiver<HeldLease>,
    attempts: Attempts,
    order: StartOrder,
    cleanup: Cleanup<U>,
    volumes: VolumeScanner<U>,
    examined: DataExamination,
    /// The identities of the shared storage, as the launcher knows them.
    storage_ids: Option<BTreeMap<String, Hash>>,
    /// The health checks of the guests that declare them.
    checks: HealthChecks,
    /// Notifies of changes to health check results.
    health_changes: watch::Receiver<u64>,
    reboot: Reboot,
    route_check: RouteCheck,
    liveness: LivenessRestarts,
    starts: StartTimers,
    stops: StopDelays,
    firewalls: FirewallWait,
    forced_stops: ForcedStops,
    relay: RelayLink,
    pulse: Pulse,
}

impl<U: HostUnits> Reconciler<U> {
    /// Runs a pass after each event or deadline, until the node stops.
    async fn run(&mut self) {
        let mut changing = JoinSet::new();
        let mut reporting: JoinSet<()> = JoinSet::new();
        let mut is_first = true;
        let mut had_event = true;
        let mut is_scan_due = true;

        loop {
            self.pulse.beat();
            self.changes.mark_unchanged();
            self.unit_changes.mark_unchanged();
            let armed = self.lease.borrow_and_update().epoch;
            let began = Instant::now();

            let has_scanned = self.volumes.scan_if_due().await;
            let resync_delay = match self.units.observe().await {
                Ok(mut observed) => {
                    observed.armed = armed;
                    if self.enforce_health(&mut observed).is_err() {
                        // The agent is shutting down.
                        return;
                    }
                    self.examine_data(&mut observed).await;
                    self.step(&observed, has_scanned, &mut changing, &mut reporting);

                    if is_first {
                        is_first = false;
                        let running = observed.vms.values().filter(|vm| vm.phase == UnitPhase::Running).count();
                        tracing::info!(running, "listed this host's units");
                    }
                    self.resync_delay(&observed)
                }
                Err(error) => {
                    tracing::warn!(
                        error = blixard_sys::error_chain(&error),
                        "cannot list units; leaving them unchanged"
                    );
                    RETRY_DELAY
                }
            };
            let mut wake_at = self.next_deadline(began, Instant::now() + resync_delay);

            // Rescan after any event, because a VM that has just started creates its volumes.
            let is_requested = self.volumes.next_scan() <= Instant::now();
            is_scan_due = (is_scan_due && !has_scanned) || is_requested || had_event;
            if self.awaits_new_volumes() {
                self.volumes.request_soon();
                is_scan_due = true;
            }
            if is_scan_due {
                wake_at = wake_at.min(self.volumes.next_scan());
            }

            had_event = true;
            tokio::select! {
                () = self.pulse.keep_beating() => {}
                Some(tried) = changing.join_next() => self.attempts.record(tried.expect("changes do not panic")),
                () = self.cleanup.drive() => {}
                Some(_) = reporting.join_next() => {}
                changed = self.changes.changed() => if changed.is_err() { return },
                changed = self.unit_changes.changed() => if changed.is_err() { return },
                changed = self.lease.changed() => if changed.is_err() { return },
                Ok(()) = self.health_changes.changed() => {}
                true = self.firewalls.changed() => {}
                () = self.volumes.outdated() => self.volumes.request(),
                () = tokio::time::sleep_until(wake_at.into()) => had_event = false,
            }
        }
    }

    /// Updates the health checks, enforces their results and the start timeouts, and adds the outcome to `observed`.
    fn enforce_health(&mut self, observed: &mut Observed) -> Result<(), ProposeError> {
        self.health_changes.mark_unchanged();
        let node = self.handle.node();

        let (readiness, mut liveness) = self.handle.read(|state, _| {
            (reconcile::readiness_checks(node, state, observed), reconcile::liveness_checks(node, state, observed))
        })?;
        self.relay.remove_stalled(&mut liveness);
        self.checks.set_targets(readiness);
        self.checks.liveness.set_targets(liveness);

        // A failed live switch or a shutdown takes precedence over the check. Failed units are as advisory as the check.
        let (failed_units, out_of_service): (Vec<_>, Vec<_>) =
            std::mem::take(&mut observed.unready).into_iter().partition(|(_, unready)| unready.serves.is_none());
        observed.unready = self.checks.unready().into_iter().chain(failed_units).collect();
        self.handle.read(|state, _| reconcile::ignore_advisory_checks(node, state, observed))?;
        observed.unready.extend(out_of_service);
        self.liveness.enforce(self.checks.liveness.verdicts(), observed, &self.units);

        let starting = self.handle.read(|state, _| reconcile::starting(node, state, observed));
        self.starts.enforce(starting.unwrap_or_default(), observed, &self.units);
        Ok(())
    }

    /// Adds the histories of the instances' data to `observed`, and what their runners would leave behind.
    async fn examine_data(&mut self, observed: &mut Observed) {
        let node = self.handle.node();
        let uses = self.handle.read(|state, _| reconcile::next_uses(node, state).collect());
        self.examined = DataExamination::run(self.units.as_ref(), uses.unwrap_or_default(), observed).await;
    }

    /// Returns the delay after which the units must be observed again, even without a notification.
    fn resync_delay(&self, observed: &Observed) -> Duration {
        let vm_phases = observed.vms.values().map(|vm| vm.phase);
        let task_phases = observed.tasks.values().map(|task| task.phase);
        let is_changing =
            vm_phases.chain(task_phases).any(|phase| matches!(phase, UnitPhase::Stopping | UnitPhase::Starting));

        let mut delay = if is_changing { TRANSITION_RESYNC_INTERVAL } else { RESYNC_INTERVAL };
        if let Some(until_start_timeout) = self.starts.next_deadline(Instant::now()) {
            delay = delay.min(until_start_timeout);
        }
        observed.crash_loops.values().filter_map(crash_loop_resync).fold(delay, Ord::min)
    }

    /// Returns when the next retry or delayed action is due, or `resync_at` if that is earlier.
    ///
    /// `began` is the start of the current pass.
    fn next_deadline(&self, began: Instant, resync_at: Instant) -> Instant {
        let deadlines = [
            self.attempts.next_retry(),
            self.order.next_deadline(began),
            self.stops.next_deadline(began),
            self.reboot.next_deadline(began),
        ];
        deadlines.into_iter().flatten().fold(resync_at, Ord::min)
    }

    fn request_reboot(&self) {
        let units = Arc::clone(&self.units);
        let handle = self.handle.clone();
        let route_check = self.route_check.clone();
        tokio::spawn(async move {
            if !route_check.allows_reboot(&handle).await {
                return;
            }
            tracing::warn!("rebooting this drained host for the rolling reboot");
            if let Err(error) = units.reboot().await {
                tracing::error!(error = blixard_sys::error_chain(&error), "cannot reboot this host");
            }
        });
    }

    /// Returns whether a recently placed instance has yet to create its volumes. Nothing notifies of that, and they
    /// cannot be replicated or moved before they are reported.
    fn awaits_new_volumes(&self) -> bool {
        let awaits = |state: &State| reconcile::awaits_new_volumes(self.handle.node(), state, now());
        self.handle.read(|state, _| awaits(state)).unwrap_or(false)
    }

    /// Tells the launcher which shared storage the cluster expects. Returns whether it knows that.
    fn publish_storage_ids(&mut self) -> bool {
        let Ok(ids) = self.handle.read(|state, _| state.storage_ids().clone()) else { return false };
        if self.storage_ids.as_ref() != Some(&ids) {
            if let Err(error) = self.units.expect_storage(&ids) {
                tracing::warn!(
                    error = blixard_sys::error_chain(&error),
                    "cannot record the identities of the shared storage"
                );
                return false;
            }
            self.storage_ids = Some(ids);
        }
        true
    }

    fn clean_up(&mut self, observed: &Observed) {
        let node = self.handle.node();
        let present = self.handle.read(|state, _| {
            // A stopped instance has not left the host that holds its volumes.
            let stays = self.cleanup.tracked().filter(|id| state.volumes_on(id) == Some(node));
            state.placed_on(node).chain(stays).cloned().collect::<BTreeSet<_>>()
        });
        let Ok(mut present) = present else { return };
        present.extend(observed.vms.keys().cloned());
        present.extend(self.attempts.known().in_progress.iter().filter_map(|name| name.parse().ok()));
        self.cleanup.update(&present);
    }

    /// Passes the restart counts that the cluster knows to the VMs that are about to start.
    fn resume_restart_counts(&self, chosen: &[Attempt], observed: &Observed) {
        let is_inactive = |id: &InstanceId| observed.vms.get(id).is_none_or(|vm| vm.phase == UnitPhase::Inactive);
        for unit in chosen.iter().filter_map(Attempt::started_unit).filter(|unit| is_inactive(&unit.instance)) {
            let known = self.handle.read(|state, _| {
                let placement = state.instances().get(&unit.instance)?.placement.as_ref()?;
                let is_incoming = state.migration(&unit.instance).is_some_and(|one| one.generation == unit.generation);
                (placement.has_unit(unit) || is_incoming).then_some(placement.restarts)
            });
            if let Err(error) = self.units.resume_restart_count(unit, known.ok().flatten().unwrap_or(0)) {
                let error = blixard_sys::error_chain(&error);
                tracing::warn!(instance = %unit.instance, error, "cannot continue a VM's restart count");
            }
        }
    }

    /// Starts the unit changes that are due, and reports the status of the units.
    fn step(
        &mut self,
        observed: &Observed,
        has_scanned: bool,
        changing: &mut JoinSet<FinishedAttempt>,
        reporting: &mut JoinSet<()>,
    ) {
        let known = self.attempts.known();
        // The read fails if the agent is shutting down.
        let Ok(Plan { mut actions, mut reports, reboot }) = self.plan(observed, &known) else { return };

        if self.reboot.is_due(reboot, Instant::now()) {
            self.request_reboot();
        }
        if actions.iter().any(|action| matches!(action.change, UnitChange::SetAside(..))) {
            self.volumes.request();
        }

        self.hold_back_starts(&mut actions, observed, &known);
        let is_prepared = |unit: &VmUnit| !self.examined.lacked_runner(&unit.instance) && self.units.is_prepared(unit);
        let chosen = self.attempts.choose(actions, observed, is_prepared);
        self.resume_restart_counts(&chosen, observed);

        saved_files::pass_on(&self.handle, self.units.as_ref(), observed);
        self.clean_up(observed);
        // This must precede `saved_files::stage`, which records the confirmed saves for the cleanup.
        let unsaved = self.withhold_unsaved_stops(&mut reports.vms);
        saved_files::stage(&self.handle, self.units.as_ref());

        let trace_of = |id: &InstanceId| self.handle.read(|state, _| state.trace_of(id, now())).ok().flatten();
        spawn_attempts(chosen, trace_of, &self.forced_stops, &self.units, changing);

        // Only one report is in flight at a time. Its completion starts another pass.
        if reporting.is_empty() {
            let update = self.choose_report(reports, has_scanned);
            if update.is_some() || !unsaved.is_empty() {
                reporting.spawn(report(self.handle.clone(), Arc::clone(&self.units), update, unsaved));
            }
        }
    }

    /// Compares the units with one snapshot of the state, and returns what to change and to report.
    fn plan(&mut self, observed: &Observed, known: &KnownAttempts) -> Result<Plan, ProposeError> {
        let node = self.handle.node();
        let volumes = self.volumes.directories();
        self.handle.read(|state, raft_status| {
            self.forced_stops.remove_completed(node, state);

            let mut actions = volumes.map_or_else(Vec::new, |found| reconcile::set_aside(node, state, observed, found));
            actions.append(&mut reconcile::reconcile(node, state, observed, known));
            let has_returned =
                volumes.is_some_and(|found| reconcile::should_report_return(node, state, &actions, found));
            self.examined.hold_back(&mut actions, reconcile::next_uses(node, state));
            self.stops.hold_back(&mut actions, observed, &state.stop_delays(node), Instant::now());
            self.firewalls.hold_back(&mut actions, state, node);

            let other = reconcile::report_reception(node, state, observed, known)
                .or_else(|| reconcile::report_volumes(node, state, volumes?));
            let reboot = RebootOrder::of(node, state, &raft_status.lagging, observed);
            let (vms, tasks) = reconcile::report(node, state, observed, known);
            let hold = reconcile::report_hold(node, state, observed);
            Plan { actions, reports: Reports { hold, has_returned, vms, tasks, other }, reboot }
        })
    }

    /// Passes the launcher what it needs for a start, and removes the starts that have to wait from `actions`.
    fn hold_back_starts(&mut self, actions: &mut Vec<UnitAction>, observed: &Observed, known: &KnownAttempts) {
        if self.relay.write_orders().is_err() {
            // Without current orders, the launcher cannot know that a copy is in sync. The link logs the error.
            actions.retain(|action| !matches!(action.change, UnitChange::StartVm(_, _, Some(_))));
        }
        if !self.publish_storage_ids() {
            actions.retain(|action| !matches!(action.change, UnitChange::StartVm(..)));
        }

        let priority_of = |id: &InstanceId| self.handle.read(|state, _| state.priority_of(&id.vm)).unwrap_or_default();
        self.order.hold_back(actions, observed, known, priority_of, Instant::now());
    }

    /// Removes the reports of the stopped instances whose files are not saved yet, and returns these instances.
    fn withhold_unsaved_stops(&self, vms: &mut Vec<VmReport>) -> Vec<InstanceId> {
        let unsaved = vms.extract_if(.., |report| {
            report.phase == InstancePhase::Stopped
                && saved_files::is_pending(&self.handle, &*self.units, &report.instance)
        });
        unsaved.map(|report| report.instance).collect()
    }

    /// Returns the most urgent of the `reports`. A later pass sends the others.
    fn choose_report(&mut self, reports: Reports, has_scanned: bool) -> Option<Command> {
        let Reports { hold, has_returned, vms, tasks, other } = reports;
        let node = self.handle.node();

        // A guest that keeps running is out of its service until the cluster knows that.
        if hold.is_some() {
            return hold;
        }
        if has_returned {
            return Some(Command::ReturnNode { node });
        }
        if !vms.is_empty() || !tasks.is_empty() {
            self.attempts.report(&tasks);
            return Some(Command::Report { node, vms, tasks });
        }
        // An earlier scan may lack volumes that the cluster has marked since, and the report would remove the mark.
        if matches!(other, Some(Command::ReportVolumes { .. })) && !has_scanned {
            self.volumes.request();
            return None;
        }
        other
    }
}

/// Proposes `update`, then the final saves of the `unsaved` instances. A later step reports their stops.
async fn report<U: HostUnits>(handle: Handle, units: Arc<U>, update: Option<Command>, unsaved: Vec<InstanceId>) {
    if let Some(update) = update {
        let error = match handle.propose(update).await {
            Ok(response) => response.reply.refusal().map(RefusalReason::one_line),
            Err(error) => Some(blixard_sys::error_chain(&error)),
        };
        if let Some(error) = error {
            tracing::warn!(error, "cannot send this host's report to the cluster");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
    saved_files::upload(&handle, &units, &unsaved).await;
    if unsaved.iter().any(|id| saved_files::is_pending(&handle, units.as_ref(), id)) {
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
