//! Tracks in-progress and failed unit changes for each instance and task, and schedules retries.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use blixard_core::reconcile::{self, ChangeReason, UnitAction};
use blixard_host::systemd::{HostUnits, UnitsError};
use blixard_model::command::{TaskPhase, TaskReport, TraceParent};
use blixard_model::types::{Generation, InstanceId, StorePath, TaskId};
use blixard_model::unit::{Observed, UnitChange, UnitPhase, VmUnit};
use tokio::sync::oneshot;

use crate::telemetry::traces::Span;

/// Delay before a failed change is retried.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The actions for each instance or task, in the order in which they are performed.
type ActionsByName = BTreeMap<String, Vec<UnitAction>>;

/// The attempts of this host, at most one for each instance or task.
#[derive(Default)]
pub struct Attempts {
    in_progress: BTreeMap<String, InProgress>,
    /// Runners that were fetched into the Nix store, by instance name.
    prepared: BTreeMap<String, StorePath>,
    failed: BTreeMap<String, Failure>,
    /// Tasks that were reported as running and may therefore be started.
    reported_running: BTreeSet<TaskId>,
    /// See [`reconcile::KnownAttempts`].
    restarts: BTreeMap<InstanceId, (Generation, String)>,
}

enum InProgress {
    /// Units are being changed. If the last change starts or live-updates a VM, it may take as long as the guest does.
    /// Dropping the sender abandons that wait, so that a stop can interrupt the change.
    Change { started: Option<(Box<UnitChange>, oneshot::Sender<()>)> },
    /// A runner is being fetched. Dropping the sender cancels the fetch and leaves no partial result.
    Preparation { runner: StorePath, _wanted: oneshot::Sender<()> },
}

struct Failure {
    /// The change that failed. A different change is not delayed.
    change: UnitChange,
    message: String,
    at: Instant,
}

impl Failure {
    /// Returns the instance and the generation that could not be started or updated.
    fn generation(&self) -> Option<(InstanceId, Generation)> {
        unit_of(&self.change).map(|unit| (unit.instance.clone(), unit.generation))
    }
}

/// The work to perform for one instance or task.
pub struct Attempt {
    name: String,
    work: Work,
}

enum Work {
    /// Performs changes in order, stops before starts. Dropping the sender abandons the wait for the last change.
    Change(Vec<UnitAction>, oneshot::Receiver<()>),
    /// Fetches the VM's runner for the given change. Dropping the sender cancels the fetch.
    Prepare(VmUnit, Box<UnitChange>, oneshot::Receiver<()>),
}

/// The outcome of an attempt.
pub enum AttemptOutcome {
    Changed,
    Prepared(StorePath),
    Cancelled,
    Failed(Box<UnitChange>, String),
    /// The VM must restart to use its new runner.
    RestartRequired(InstanceId, Generation, String),
}

impl Attempts {
    /// Returns the attempt state that reconciliation and reports depend on.
    pub fn known(&self) -> reconcile::KnownAttempts {
        let message = |(name, failure): (&String, &Failure)| (name.clone(), failure.message.clone());
        let lacks = |(_, in_progress): &(&String, &InProgress)| matches!(in_progress, InProgress::Preparation { .. });
        reconcile::KnownAttempts {
            fetching: self.in_progress.iter().filter(lacks).map(|(name, _)| name.clone()).collect(),
            in_progress: self.in_progress.keys().cloned().collect(),
            failures: self.failed.iter().map(message).collect(),
            failed_generations: self.failed.values().filter_map(Failure::generation).collect(),
            reported_running: self.reported_running.clone(),
            restarts: self.restarts.clone(),
        }
    }

    /// Records the task reports that are being sent to the cluster.
    pub fn report(&mut self, reports: &[TaskReport]) {
        for report in reports {
            match report.phase {
                TaskPhase::Running => self.reported_running.insert(report.task),
                TaskPhase::Ended(_) => self.reported_running.remove(&report.task),
            };
        }
    }

    /// Returns the attempts to start now, with those that stop a unit first. Changes that are in progress or
    /// failed recently are excluded.
    ///
    /// A start, and any stop that precedes it, waits until the runner is in the Nix store.
    pub fn choose(
        &mut self,
        actions: Vec<UnitAction>,
        observed: &Observed,
        is_prepared: impl Fn(&VmUnit) -> bool,
    ) -> Vec<Attempt> {
        let by_name = group_by_name(actions);

        self.forget_unwanted(&by_name, observed);
        self.abandon_superseded(&by_name, observed, &is_prepared);

        let now = Instant::now();
        let mut attempts = Vec::new();
        for (name, actions) in by_name {
            attempts.extend(self.begin(name, actions, &is_prepared, now));
        }

        // Stops go first, because they free the disks and taps that a start may need.
        attempts.sort_by_key(|attempt| !attempt.has_a_stop());
        attempts
    }

    /// Forgets the failures, fetched runners and required restarts of the units that have no actions left.
    fn forget_unwanted(&mut self, by_name: &ActionsByName, observed: &Observed) {
        self.failed.retain(|name, _| by_name.contains_key(name));
        self.prepared.retain(|name, _| by_name.contains_key(name));

        // A restart is complete only when the new generation runs, although its actions are done before that.
        self.restarts.retain(|instance, (generation, _)| {
            is_coming_up(instance, *generation, observed) || by_name.contains_key(&instance.to_string())
        });
    }

    /// Cancels the fetches of runners that are no longer wanted, and stops waiting for the starts that must give way.
    fn abandon_superseded(
        &mut self,
        by_name: &ActionsByName,
        observed: &Observed,
        is_prepared: impl Fn(&VmUnit) -> bool,
    ) {
        self.in_progress.retain(|name, in_progress| {
            let actions = by_name.get(name).map_or_default(Vec::as_slice);
            match in_progress {
                InProgress::Change { started } => {
                    started.take_if(|(change, _)| must_give_way(change, actions, observed, &is_prepared));
                    true
                }
                InProgress::Preparation { runner, .. } => {
                    started(actions).is_some_and(|(unit, _)| unit.runner == *runner)
                }
            }
        });
    }

    fn begin(
        &mut self,
        name: String,
        actions: Vec<UnitAction>,
        is_prepared: impl Fn(&VmUnit) -> bool,
        now: Instant,
    ) -> Option<Attempt> {
        let too_soon = self.failed.get(&name).is_some_and(|failure| {
            now < failure.at + RETRY_DELAY && actions.iter().any(|action| action.change == failure.change)
        });
        if too_soon || self.in_progress.contains_key(&name) {
            return None;
        }
        let unprepared =
            started(&actions).filter(|(unit, _)| self.prepared.get(&name) != Some(&unit.runner) && !is_prepared(unit));
        let (in_progress, work) = if let Some((unit, change)) = unprepared {
            let (wanted, dropped) = oneshot::channel();
            let runner = unit.runner.clone();
            (
                InProgress::Preparation { runner, _wanted: wanted },
                Work::Prepare(unit.clone(), Box::new(change.clone()), dropped),
            )
        } else {
            let (wanted, dropped) = oneshot::channel();
            let started = started(&actions).map(|(_, change)| (Box::new(change.clone()), wanted));
            (InProgress::Change { started }, Work::Change(actions, dropped))
        };
        self.in_progress.insert(name.clone(), in_progress);
        Some(Attempt { name, work })
    }

    /// Records the outcome of an attempt.
    pub fn record(&mut self, FinishedAttempt { name, outcome }: FinishedAttempt) {
        match outcome {
            // Any attempt now in progress under this name is a newer one.
            AttemptOutcome::Cancelled => return,
            AttemptOutcome::Changed => {
                self.failed.remove(&name);
                self.prepared.remove(&name);
            }
            AttemptOutcome::Prepared(runner) => {
                self.prepared.insert(name.clone(), runner);
            }
            AttemptOutcome::Failed(change, message) => {
                self.prepared.remove(&name);
                self.failed.insert(name.clone(), Failure { change: *change, message, at: Instant::now() });
            }
            AttemptOutcome::RestartRequired(instance, generation, why) => {
                self.restarts.insert(instance, (generation, why));
            }
        }
        self.in_progress.remove(&name);
    }

    /// Returns the time of the next retry of a failed change.
    pub fn next_retry(&self) -> Option<Instant> {
        let idle = self.failed.iter().filter(|(name, _)| !self.in_progress.contains_key(*name));
        idle.map(|(_, failure)| failure.at + RETRY_DELAY).min()
    }
}

/// How the attempt for the unit `name` has ended.
pub struct FinishedAttempt {
    name: String,
    outcome: AttemptOutcome,
}

impl Attempt {
    fn has_a_stop(&self) -> bool {
        matches!(&self.work, Work::Change(actions, _) if actions.iter().any(|action| action.change.is_stop()))
    }

    /// Returns the attempt's instance, or `None` for a task.
    pub fn instance(&self) -> Option<InstanceId> {
        self.name.parse().ok()
    }

    /// Returns the VM that the attempt starts or live-updates.
    pub fn started_unit(&self) -> Option<&VmUnit> {
        let Work::Change(actions, _) = &self.work else { return None };
        started(actions).map(|(unit, _)| unit)
    }

    /// Runs the attempt as part of `trace`.
    pub async fn run<U: HostUnits>(self, units: &U, trace: Option<TraceParent>) -> FinishedAttempt {
        let Self { name, work } = self;
        let outcome = match work {
            Work::Prepare(unit, change, dropped) => tokio::select! {
                prepared = traced(trace, "prepare", &name, units.prepare(&unit)) => match prepared {
                    Ok(()) => AttemptOutcome::Prepared(unit.runner),
                    Err(error) => failed(&name, *change, &error),
                },
                _ = dropped => AttemptOutcome::Cancelled,
            },
            Work::Change(actions, dropped) => perform(&name, actions, dropped, units, trace).await,
        };
        FinishedAttempt { name, outcome }
    }
}

async fn perform<U: HostUnits>(
    name: &str,
    actions: Vec<UnitAction>,
    mut dropped: oneshot::Receiver<()>,
    units: &U,
    trace: Option<TraceParent>,
) -> AttemptOutcome {
    for action in actions {
        let is_last = started(std::slice::from_ref(&action)).is_some();
        let UnitAction { change, reason } = action;
        tracing::info!(unit = name, change = change.operation(), ?reason, "changing a unit");
        let performed = tokio::select! {
            biased;
            _ = &mut dropped, if is_last => return AttemptOutcome::Changed,
            performed = traced(trace, change.operation(), name, units.perform(&change)) => performed,
        };
        match (performed, change) {
            (Ok(()), _) => {}
            (Err(UnitsError::LiveSwitch { instance, source }), UnitChange::UpdateVm(unit, _)) => {
                let why = source.to_string();
                tracing::info!(unit = name, why, "restarting a VM because its guest cannot be updated live");
                return AttemptOutcome::RestartRequired(instance, unit.generation, why);
            }
            (Err(error), change) => return failed(name, change, &error),
        }
    }
    AttemptOutcome::Changed
}

/// Runs `work` on a unit, in its own span if there is a trace.
async fn traced(
    trace: Option<TraceParent>,
    operation: &str,
    name: &str,
    work: impl Future<Output = Result<(), UnitsError>>,
) -> Result<(), UnitsError> {
    let span =
        trace.and_then(|_| Some(Span::begin(format_args!("{operation} unit"), trace)?.with("blixard.instance", name)));
    let done = work.await;
    if let (Some(span), Err(error)) = (span, &done) {
        span.fail(&blixard_sys::error_chain(error));
    }
    done
}

fn failed(name: &str, change: UnitChange, error: &UnitsError) -> AttemptOutcome {
    let message = blixard_sys::error_chain(error);
    tracing::error!(unit = name, change = change.operation(), error = message, "cannot change a unit");
    AttemptOutcome::Failed(Box::new(change), message)
}

fn group_by_name(actions: Vec<UnitAction>) -> ActionsByName {
    let mut by_name = ActionsByName::new();
    for action in actions {
        by_name.entry(name_of(&action.change)).or_default().push(action);
    }
    by_name
}

/// Returns whether this generation of an instance is installed, but is not running.
fn is_coming_up(instance: &InstanceId, generation: Generation, observed: &Observed) -> bool {
    let Some(vm) = observed.vms.get(instance) else { return false };
    vm.phase != UnitPhase::Running && vm.installed.as_ref().is_some_and(|unit| unit.generation == generation)
}

/// Returns whether a `start` that is in progress must be abandoned for its instance's current `actions`.
fn must_give_way(
    start: &UnitChange,
    actions: &[UnitAction],
    observed: &Observed,
    is_prepared: impl Fn(&VmUnit) -> bool,
) -> bool {
    let Some(unit) = unit_of(start) else { return false };

    // A rollback needs no stop if it comes during the old guest's shutdown or snapshot. A live update continues then,
    // because nothing would undo half of it.
    if !actions.iter().any(|action| action.change.is_stop()) {
        let mut wanted = actions.iter().filter_map(|action| unit_of(&action.change));
        return matches!(start, UnitChange::StartVm(..))
            && !has_begun(unit, observed)
            && wanted.any(|next| next.runner != unit.runner);
    }
    let Some((next, _)) = started(actions) else { return true };

    // A start that still waits for its stop is not abandoned for one whose runner is not fetched yet.
    unit != next && (is_prepared(next) || has_begun(unit, observed))
}

/// Returns whether exactly this unit definition is installed and active.
fn has_begun(unit: &VmUnit, observed: &Observed) -> bool {
    let seen = observed.vms.get(&unit.instance);
    seen.is_some_and(|seen| seen.phase != UnitPhase::Inactive && seen.installed.as_ref() == Some(unit))
}

/// Returns the definition of a VM that `change` installs.
fn unit_of(change: &UnitChange) -> Option<&VmUnit> {
    match change {
        UnitChange::StartVm(unit, ..) | UnitChange::UpdateVm(unit, _) | UnitChange::ReceiveVm(unit, ..) => Some(unit),
        _ => None,
    }
}

/// Returns the VM that `actions` start or live-update, and the change that does so.
fn started(actions: &[UnitAction]) -> Option<(&VmUnit, &UnitChange)> {
    actions.iter().find_map(|action| match &action.change {
        change @ (UnitChange::StartVm(unit, ..) | UnitChange::ReceiveVm(unit, ..)) => Some((unit, change)),
        change @ UnitChange::UpdateVm(unit, _) if action.reason == ChangeReason::RunnerChanged => Some((unit, change)),
        _ => None,
    })
}

pub fn name_of(change: &UnitChange) -> String {
    match change {
        UnitChange::StopVm(instance)
        | UnitChange::SetAside(instance, _)
        | UnitChange::RecordRunner(instance, ..)
        | UnitChange::DiscardVm(instance, _) => instance.to_string(),
        UnitChange::StartVm(unit, ..) | UnitChange::UpdateVm(unit, _) | UnitChange::ReceiveVm(unit, ..) => {
            unit.instance.to_string()
        }
        UnitChange::StopTask(task) => task.to_string(),
        UnitChange::StartTask(unit) => unit.task.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::types::NodeEpoch;
    use blixard_model::unit::ObservedVm;

    use super::*;

    fn stop(instance: &str) -> UnitAction {
        UnitAction { change: UnitChange::StopVm(instance.parse().unwrap()), reason: ChangeReason::NotPlacedHere }
    }

    /// Chooses attempts as if no runner were in the Nix store.
    fn choose(attempts: &mut Attempts, actions: Vec<UnitAction>) -> Vec<Attempt> {
        attempts.choose(actions, &Observed::default(), |_| false)
    }

    #[test]
    fn one_instance_is_changed_by_one_attempt_at_a_time() {
        let mut attempts = Attempts::default();
        assert_eq!(choose(&mut attempts, vec![stop("web-0"), stop("db-0"), stop("web-0")]).len(), 2);
        assert_eq!(choose(&mut attempts, vec![stop("web-0"), stop("mail-0")]).len(), 1);
    }

    #[test]
    fn stops_are_issued_before_starts() {
        let mut there = start("there");
        let mut attempts = Attempts::default();
        if let UnitChange::StartVm(unit, ..) = &mut there.change {
            unit.instance = "a-0".parse().unwrap();
        }
        let chosen = attempts.choose(vec![there, stop("web-0")], &Observed::default(), |_| true);
        let names: Vec<&str> = chosen.iter().map(|attempt| &*attempt.name).collect();
        assert_eq!(names, ["web-0", "a-0"]);
    }

    #[test]
    fn a_failed_change_is_delayed_but_a_different_change_is_not() {
        let mut attempts = Attempts::default();
        let failure = Failure { change: stop("web-0").change, message: "no".to_owned(), at: Instant::now() };
        attempts.failed.insert("web-0".to_owned(), failure);
        assert_eq!(choose(&mut attempts, vec![stop("web-0")]).len(), 0);
        assert_eq!(attempts.known().failures.len(), 1);
        attempts.failed.get_mut("web-0").unwrap().change = stop("db-0").change;
        assert_eq!(choose(&mut attempts, vec![stop("web-0")]).len(), 1);
    }

    #[test]
    fn a_failure_is_cleared_when_no_action_remains() {
        let mut attempts = Attempts::default();
        let failure = Failure { change: stop("web-0").change, message: "no".to_owned(), at: Instant::now() };
        attempts.failed.insert("web-0".to_owned(), failure);
        choose(&mut attempts, vec![]);
        assert!(attempts.known().failures.is_empty());
    }

    fn start(runner: &str) -> UnitAction {
        let unit =
            VmUnit::new("web-0".parse().unwrap(), format!("/nix/store/{}-{runner}", "a".repeat(32)).parse().unwrap());
        UnitAction { change: UnitChange::StartVm(unit, NodeEpoch(1), None), reason: ChangeReason::PlacedHere }
    }

    #[test]
    fn nothing_is_stopped_for_a_runner_that_is_not_in_the_store() {
        let mut attempts = Attempts::default();
        let chosen = choose(&mut attempts, vec![stop("web-0"), start("new")]);
        let [Attempt { work: Work::Prepare(unit, ..), .. }] = &chosen[..] else {
            panic!("expected a prepare step first")
        };
        assert_eq!(attempts.known().fetching, attempts.known().in_progress);
        attempts.record(FinishedAttempt {
            name: "web-0".to_owned(),
            outcome: AttemptOutcome::Prepared(unit.runner.clone()),
        });
        let chosen = choose(&mut attempts, vec![stop("web-0"), start("new")]);
        assert!(matches!(&chosen[..], [Attempt { work: Work::Change(actions, _), .. }] if actions.len() == 2));
    }

    #[test]
    fn a_runner_in_the_store_is_started_immediately() {
        let is_there = |unit: &VmUnit| unit.runner.as_str().ends_with("there");
        for (runner, at_once) in [("there", true), ("away", false)] {
            let chosen = Attempts::default().choose(vec![stop("web-0"), start(runner)], &Observed::default(), is_there);
            let [Attempt { work, .. }] = &chosen[..] else { panic!("expected exactly one attempt") };
            assert_eq!(matches!(work, Work::Change(actions, _) if actions.len() == 2), at_once, "{runner}");
        }
    }

    #[test]
    fn an_obsolete_download_is_cancelled() {
        let mut attempts = Attempts::default();
        let mut chosen = choose(&mut attempts, vec![start("old")]);
        let Work::Prepare(.., mut dropped) = chosen.remove(0).work else { panic!("expected a prepare step first") };
        assert!(dropped.try_recv().is_err_and(|error| error == oneshot::error::TryRecvError::Empty));
        assert_eq!(choose(&mut attempts, vec![start("new")]).len(), 1);
        assert!(dropped.try_recv().is_err_and(|error| error == oneshot::error::TryRecvError::Closed));
        attempts.record(FinishedAttempt { name: "web-0".to_owned(), outcome: AttemptOutcome::Cancelled });
        assert!(attempts.known().in_progress.contains("web-0"), "the other attempt continues");
    }

    #[test]
    fn a_start_is_awaited_until_a_stop_is_required() {
        let UnitChange::StartVm(old, ..) = start("old").change else { unreachable!() };
        let begun = ObservedVm { phase: UnitPhase::Starting, installed: Some(old), restarts: 0, last_exit: None };
        let begun = Observed { vms: [("web-0".parse().unwrap(), begun)].into(), ..Observed::default() };
        let is_waited_for = |wanted: Vec<UnitAction>, observed: &Observed, is_there: bool| {
            let mut attempts = Attempts::default();
            let mut chosen = attempts.choose(vec![stop("web-0"), start("old")], observed, |_| true);
            let Work::Change(_, mut dropped) = chosen.remove(0).work else {
                panic!("expected a change, because the runner is present")
            };
            assert!(attempts.choose(wanted, observed, |_| is_there).is_empty(), "the earlier attempt is still running");
            dropped.try_recv().is_err_and(|error| error == oneshot::error::TryRecvError::Empty)
        };
        let replaced = || vec![stop("web-0"), start("new")];
        for wanted in [vec![stop("web-0"), start("old")], vec![start("old")], vec![]] {
            assert!(is_waited_for(wanted, &begun, true));
        }
        assert!(is_waited_for(replaced(), &Observed::default(), false), "nothing is stopped for a missing runner");
        assert!(!is_waited_for(replaced(), &begun, false), "the runner is fetched in the meantime");
        for wanted in [replaced(), vec![stop("web-0")]] {
            assert!(!is_waited_for(wanted, &Observed::default(), true));
        }
    }

    #[test]
    fn a_rollback_abandons_a_start_that_has_not_begun_but_no_live_update() {
        let update = |runner, reason| {
            let unit = unit_of(&start(runner).change).unwrap().clone();
            UnitAction { change: UnitChange::UpdateVm(unit, NodeEpoch(1)), reason }
        };
        let is_abandoned = |begun: Vec<UnitAction>, wanted: UnitAction| {
            let mut attempts = Attempts::default();
            let mut chosen = attempts.choose(begun, &Observed::default(), |_| true);
            let Work::Change(_, mut dropped) = chosen.remove(0).work else { panic!("expected a change") };
            attempts.choose(vec![wanted], &Observed::default(), |_| true);
            dropped.try_recv() == Err(oneshot::error::TryRecvError::Closed)
        };
        let during_shutdown = || update("old", ChangeReason::LimitsChanged);

        assert!(is_abandoned(vec![stop("web-0"), start("new")], during_shutdown()));
        assert!(is_abandoned(vec![stop("web-0"), start("new")], start("old")));
        assert!(!is_abandoned(vec![update("new", ChangeReason::RunnerChanged)], during_shutdown()));
    }

    #[test]
    fn an_attempt_in_progress_is_not_due_for_retry() {
        let mut attempts = Attempts::default();
        let failure = Failure { change: stop("web-0").change, message: "no".to_owned(), at: Instant::now() };
        attempts.failed.insert("web-0".to_owned(), failure);
        assert!(attempts.next_retry().is_some());
        attempts.in_progress.insert("web-0".to_owned(), InProgress::Change { started: None });
        assert_eq!(attempts.next_retry(), None);
    }

    #[test]
    fn a_required_restart_is_tracked_until_it_completes() {
        let mut attempts = Attempts::default();
        let id = "web-0".parse::<InstanceId>().unwrap();
        let why = "another kernel".to_owned();
        attempts.record(FinishedAttempt {
            name: "web-0".to_owned(),
            outcome: AttemptOutcome::RestartRequired(id.clone(), Generation(1), why),
        });
        let UnitChange::StartVm(unit, ..) = start("new").change else { unreachable!() };
        let mut seen = |phase, actions| {
            let vm = ObservedVm { phase, installed: Some(unit.clone()), restarts: 0, last_exit: None };
            let observed = Observed { vms: [(id.clone(), vm)].into(), ..Observed::default() };
            attempts.choose(actions, &observed, |_| true);
            attempts.known().restarts.len()
        };
        assert_eq!(seen(UnitPhase::Running, vec![stop("web-0"), start("new")]), 1);
        assert_eq!(seen(UnitPhase::Starting, vec![]), 1);
        assert_eq!(seen(UnitPhase::Running, vec![]), 0);
    }
}
