//! Reconciliation: the actions that make this node's units match its placements, and the reports to the cluster.

use std::collections::{BTreeMap, BTreeSet};

use blixard_model::command::{
    Command, InstancePhase, MAX_MESSAGE_CHARS, TaskPhase, TaskReport, VmReport, VolumeDirectory,
};
use blixard_model::types::{Exit, Failover, Generation, InstanceId, Level, NodeId, TaskId, Timestamp};
use blixard_model::unit::{DiskFault, Observed, ObservedTask, ObservedVm, TaskUnit, UnitChange, UnitPhase, Unready};

use crate::membership::is_working_server;
use crate::schedule::maintenance::reboots::quorum_blocker;
use crate::state::{Absence, MAX_DIRECTORIES, Placement, State, Task};

mod exits;
mod health;
mod migration_orders;
mod migrations;
mod replication_orders;
mod starts;

pub use health::{liveness_checks, readiness_checks};
pub use migration_orders::migration_orders;
use migrations::Verdict;
pub use migrations::report_reception;
pub use replication_orders::replication_orders;
pub use starts::starting;

/// Returns the actions that make this node's units match its placements. Stops come before starts.
///
/// An instance that does not already run here is not started while absent members may be running it. An automatic
/// instance is not started unless its epoch matches the fence's. `observed` must contain every instance for which this
/// node has a unit, a file or a GC root.
#[must_use]
pub fn reconcile(node: NodeId, state: &State, observed: &Observed, attempts: &KnownAttempts) -> Vec<UnitAction> {
    let mut stops = Vec::new();
    let mut starts = Vec::new();
    let may_start = |placement: &Placement| state.absent().is_empty() && is_in_armed_epoch(placement, observed);
    let stop = |change, reason| UnitAction { change, reason };
    for (id, vm) in observed.vms.iter().filter(|(id, _)| !may_resume(node, state, id, observed)) {
        match migrations::verdict(node, state, id, observed) {
            Verdict::Unaffected => {}
            Verdict::Keep => continue,
            Verdict::Discard(attempt) => {
                stops.push(stop(UnitChange::DiscardVm(id.clone(), attempt), Reason::MigrationOver));
                continue;
            }
        }
        match placement_here(node, state, id) {
            None => stops.push(stop(UnitChange::StopVm(id.clone()), Reason::NotPlacedHere)),
            Some(placement) if has_other_failover(placement, vm) => {
                stops.push(stop(UnitChange::StopVm(id.clone()), Reason::FailoverChanged));
            }
            // An update waits, because a guest that cannot write cannot shut down either.
            Some(_) if observed.disk_faults.contains_key(id) => {}
            Some(placement) => {
                let other = vm.installed.as_ref().is_none_or(|unit| unit.runner != placement.unit.runner);
                let is_live_update = updates_live(id, placement, vm, observed, attempts);
                if other && may_start(placement) && vm.phase != UnitPhase::Inactive && !is_live_update {
                    stops.push(stop(UnitChange::StopVm(id.clone()), Reason::RunnerChanged));
                }
            }
        }
    }
    for (id, task) in &observed.tasks {
        let placed = state.tasks().get(id).is_some_and(|task| task.node == Some(node) && !task.is_finished());
        if !placed && (task.phase != UnitPhase::Inactive || task.installed.is_some() || task.last_exit.is_some()) {
            stops.push(stop(UnitChange::StopTask(*id), Reason::TaskOver));
        }
    }
    let is_blocked = |id| {
        observed.disk_faults.contains_key(id)
            || observed.suspended.contains(id)
            || migrations::is_held(state, id, observed)
    };
    for (id, placement) in placements_here(node, state).filter(|(id, _)| !is_blocked(*id)) {
        let vm = observed.vms.get(id);
        let installed = vm.and_then(|vm| vm.installed.as_ref());
        let live = vm.is_some_and(|vm| vm.phase != UnitPhase::Inactive);
        let wanted = state.desired_unit(placement);
        let keeps_runner =
            installed.is_some_and(|unit| (&unit.runner, unit.failover) == (&wanted.runner, wanted.failover));
        let is_live_update =
            vm.is_some_and(|vm| may_start(placement) && updates_live(id, placement, vm, observed, attempts));
        if live && (keeps_runner || is_live_update) {
            if installed != Some(&wanted) {
                let change = UnitChange::UpdateVm(wanted, placement.epoch);
                let reason = if keeps_runner { Reason::LimitsChanged } else { Reason::RunnerChanged };
                starts.push(UnitAction { change, reason });
            }
        } else if may_start(placement)
            && !placement.is_held
            && state.instances()[id].incoming_copy().is_none()
            && final_exit(placement, vm).is_none()
            && health::crash_loop(id, placement, observed).is_none_or(|failing| failing.backoff_seconds == 0)
        {
            let change = UnitChange::StartVm(wanted, placement.epoch, state.volumes_of(id));
            starts.push(UnitAction { change, reason: Reason::PlacedHere });
        }
    }
    for (id, task) in tasks_here(node, state) {
        // A file without a unit or an exit record is left over from an aborted start.
        let untouched =
            observed.tasks.get(id).is_none_or(|task| task.phase == UnitPhase::Inactive && task.last_exit.is_none());
        // A task is started only after it was reported as running, and only by the agent process that reported it. So
        // it never runs twice.
        if task.phase == Some(TaskPhase::Running) && untouched && attempts.reported_running.contains(id) {
            let unit = TaskUnit {
                task: *id,
                command: task.spec.command.clone(),
                cpus: task.spec.request.cpus,
                memory_max_mib: task.spec.request.memory_mib,
            };
            starts.push(UnitAction { change: UnitChange::StartTask(unit), reason: Reason::PlacedHere });
        }
    }
    stops.append(&mut starts);
    stops.extend(migrations::receptions(node, state, observed));
    stops
}

/// Returns whether an instance is suspended and still placed here. A stop waits, so that its guest can shut down.
fn may_resume(node: NodeId, state: &State, id: &InstanceId, observed: &Observed) -> bool {
    let placement = state.placement(id);
    observed.suspended.contains(id) && placement.is_some_and(|placement| placement.node == node)
}

/// Returns whether the guest should switch to another runner's system by live update, and has not failed to do so.
fn updates_live(
    id: &InstanceId,
    placement: &Placement,
    vm: &ObservedVm,
    observed: &Observed,
    attempts: &KnownAttempts,
) -> bool {
    let Some(installed) = vm.installed.as_ref().filter(|_| placement.in_place) else { return false };
    (vm.phase == UnitPhase::Running && !observed.paused.contains(id))
        && (installed.runner != placement.unit.runner && installed.failover == placement.unit.failover)
        && attempts.restarts(id, placement.unit.generation).is_none()
}

/// Returns the actions that set aside abandoned volumes among the directories `found` on this node. Volumes of
/// instances that still run here are skipped.
#[must_use]
pub fn set_aside(node: NodeId, state: &State, observed: &Observed, found: &[VolumeDirectory]) -> Vec<UnitAction> {
    let abandoned = state.directories_on(node).iter().filter(|directory| directory.abandoned);
    let still_there = abandoned
        .filter(|abandoned| found.iter().any(|found| (&found.name, found.since) == (&abandoned.name, abandoned.since)));
    let changes = still_there.filter_map(|directory| {
        let id: InstanceId = directory.name.parse().ok()?;
        let is_idle = observed.vms.get(&id).is_none_or(|vm| vm.phase == UnitPhase::Inactive);
        is_idle.then_some(UnitChange::SetAside(id, directory.since))
    });
    changes.map(|change| UnitAction { change, reason: Reason::GivenUp }).collect()
}

/// How long after its placement an instance is expected to create its volumes.
const NEW_VOLUMES_MS: u64 = 10 * 60 * 1000;

/// Returns whether an instance that was recently placed on `node` has yet to create its volumes.
#[must_use]
pub fn awaits_new_volumes(node: NodeId, state: &State, now: Timestamp) -> bool {
    placements_here(node, state).any(|(id, placement)| {
        now.0.saturating_sub(placement.placed_at.0) < NEW_VOLUMES_MS
            && state.volumes_of(id).is_some_and(|volumes| !volumes.exist)
    })
}

/// The feature level from which a node reports backup times.
const BACKUPS_SINCE: Level = Level(5);
/// The feature level from which nodes report the size of their volume directories.
const SIZES_SINCE: Level = Level(7);

/// Returns a report of the volume directories, if the cluster's record differs and the cluster tracks volumes.
#[must_use]
pub fn report_volumes(node: NodeId, state: &State, found: &[VolumeDirectory]) -> Option<Command> {
    // The cluster stores at most `MAX_DIRECTORIES`. Without this limit, the report would be repeated forever.
    let known = state.directories_on(node);
    let found = &found[..found.len().min(MAX_DIRECTORIES)];
    let knows_backups = state.level() >= Some(BACKUPS_SINCE);
    let size_mib = |found: &VolumeDirectory| if state.level() >= Some(SIZES_SINCE) { found.size_mib } else { 0 };
    // `abandoned` and `fate` are set by the cluster, so they are not compared.
    let is_same = |(known, found): (&VolumeDirectory, &VolumeDirectory)| {
        (&known.name, known.since, known.written) == (&found.name, found.since, found.written)
            && (!knows_backups || (known.backed_up, known.backup_due) == (found.backed_up, found.backup_due))
            && known.size_mib == size_mib(found)
    };
    let is_known = known.len() == found.len() && known.iter().zip(found).all(is_same);
    let reported = |found: &VolumeDirectory| {
        let reported = VolumeDirectory { size_mib: size_mib(found), ..found.clone() };
        if knows_backups {
            reported
        } else {
            VolumeDirectory { backed_up: Timestamp(0), backup_due: Timestamp(0), ..reported }
        }
    };
    let report = || Command::ReportVolumes { node, directories: found.iter().map(reported).collect() };
    (state.tracks_volumes() && !is_known).then(report)
}

/// Returns whether this rejoined node should report its return: it runs only what is placed on it, and the cluster knows
/// the volume directories `found` there, which may be newer than the recorded ones.
#[must_use]
pub fn should_report_return(node: NodeId, state: &State, actions: &[UnitAction], found: &[VolumeDirectory]) -> bool {
    state.absent().get(&node) == Some(&Absence::Rejoined)
        && !actions.iter().any(|action| action.change.is_stop())
        && report_volumes(node, state, found).is_none()
}

/// The attempts to change instances and tasks, keyed by name, as far as actions and reports depend on them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KnownAttempts {
    /// Instances and tasks with a change in progress. One that is about to start may not be observable yet.
    pub in_progress: BTreeSet<String>,
    /// The subset whose runners are being fetched into the Nix store.
    pub fetching: BTreeSet<String>,
    /// The error of each last attempt that failed.
    pub failures: BTreeMap<String, String>,
    /// The generations of the starts and updates among `failures`. Their errors say nothing about a later generation.
    pub failed_generations: BTreeMap<InstanceId, Generation>,
    /// Tasks that this agent has reported as running since it started.
    pub reported_running: BTreeSet<TaskId>,
    /// Instances that cannot be updated live and must restart, with the affected generation and the reason.
    pub restarts: BTreeMap<InstanceId, (Generation, String)>,
}

impl KnownAttempts {
    fn failure(&self, name: &str) -> String {
        let message = self.failures.get(name).map(String::as_str).unwrap_or_default();
        message.chars().take(MAX_MESSAGE_CHARS).collect()
    }

    fn restarts(&self, id: &InstanceId, generation: Generation) -> Option<&str> {
        self.restarts.get(id).filter(|(of, _)| *of == generation).map(|(_, why)| &**why)
    }
}

/// The feature level from which a node reports pauses and consecutive exits.
const PAUSE_REPORTS_SINCE: Level = Level(4);
/// The message of an instance that is paused for lack of space.
const DISK_FULL: &str = "the host's disk is full; hint: free some space, and the guest resumes automatically";
/// The message of an instance that is paused because its writes fail.
const DISK_FAILING: &str = "the guest's writes fail with IO errors; hint: see `blixard status`";

/// Returns reports for this node's instances and tasks whose state differs from the cluster's record.
#[must_use]
pub fn report(
    node: NodeId,
    state: &State,
    observed: &Observed,
    attempts: &KnownAttempts,
) -> (Vec<VmReport>, Vec<TaskReport>) {
    let reports_pauses = state.level() >= Some(PAUSE_REPORTS_SINCE);
    let all = state.placed_on(node).filter_map(|id| Some((id, state.placement(id)?)));
    let vms = all.filter_map(|(id, placement)| {
        let vm = observed.vms.get(id);
        let name = id.to_string();
        let is_earlier = attempts.failed_generations.get(id).is_some_and(|failed| *failed != placement.unit.generation);
        let message = if is_earlier { String::new() } else { attempts.failure(&name) };
        if (placement.stopping && attempts.in_progress.contains(&name)) || observed.holds.contains_key(id) {
            return None;
        }
        if observed.suspended.contains(id) {
            // It has resumed or is gone by the time that a report could be committed.
            return None;
        }
        if placement.stopping && !is_in_armed_epoch(placement, observed) {
            // The end of its epoch releases the instance. A host that is unarmed or armed at another epoch may be a
            // disk clone, with the instance still running on the original machine.
            return None;
        }
        let disk_fault = observed.disk_faults.get(id).filter(|_| reports_pauses);
        let is_paused = reports_pauses && observed.paused.contains(id);
        let is_as_placed = vm.and_then(|vm| vm.installed.as_ref()).is_some_and(|unit| placement.has_unit(unit));
        let phase = match phase_of(placement, vm, !message.is_empty()) {
            InstancePhase::Running | InstancePhase::Starting if disk_fault.is_some() => InstancePhase::Paused,
            InstancePhase::Starting if is_paused && is_as_placed => InstancePhase::Paused,
            InstancePhase::Running => match observed.unready.get(id) {
                Some(Unready { was_ready: true, .. }) => InstancePhase::Unready,
                Some(_) => InstancePhase::Starting,
                None if is_paused => InstancePhase::Paused,
                None => InstancePhase::Running,
            },
            phase => phase,
        };
        let message = match phase {
            InstancePhase::Unready => observed.unready.get(id).map(|unready| unready.why.clone()).unwrap_or_default(),
            InstancePhase::Paused => match disk_fault {
                Some(DiskFault::Full) => DISK_FULL.to_owned(),
                Some(DiskFault::Failing) => DISK_FAILING.to_owned(),
                None => String::new(),
            },
            // The error of an earlier failed start no longer applies.
            InstancePhase::Running => {
                observed.faults.get(id).map(|fault| fault.chars().take(MAX_MESSAGE_CHARS).collect()).unwrap_or_default()
            }
            InstancePhase::Starting if message.is_empty() => starts::reason(id, placement, observed, attempts),
            InstancePhase::Ended(exit) => exits::message(state, placement, exit).unwrap_or(message),
            _ => message,
        };
        let restarts = health::restarts(placement, vm);
        let crash_loop = health::crash_loop(id, placement, observed);
        let ends = crash_loop.filter(|_| reports_pauses).map_or(0, |failing| failing.exits);
        let generation = placement.unit.generation;
        let phase = if let InstancePhase::Ended(exit) = phase {
            InstancePhase::Ended(exits::at_level(state, exit))
        } else {
            phase
        };
        let last_exit = exits::last(state, id, placement, observed, phase);
        let is_new_exit = last_exit.is_some() && last_exit != state.instances().get(id)?.last_exit();
        // This needs no report of its own before the guest runs, and a guest must not migrate before that.
        let is_booting = phase == InstancePhase::Starting || observed.booting.contains(id);
        let is_known = !is_booting && state.level() >= Some(blixard_model::migration::SINCE);
        let mobility = observed.mobility.get(id).copied().filter(|_| is_known);
        let is_news = is_new_exit || (mobility != placement.mobility && !placement.stopping);
        let now = VmReport { instance: id.clone(), generation, phase, restarts, message, ends, last_exit, mobility };
        let known = (placement.phase, placement.restarts, &placement.message, placement.consecutive_exits);
        (is_news || known != (now.phase, now.restarts, &now.message, now.ends)).then_some(now)
    });
    let tasks = tasks_here(node, state).filter_map(|(id, task)| {
        if task.stopping.is_some() {
            // A start that is in progress may not be observable yet.
            let is_gone = !attempts.in_progress.contains(&id.to_string())
                && observed.tasks.get(id).is_none_or(|unit| unit.phase == UnitPhase::Inactive);
            return task.phase.filter(|_| is_gone).map(|phase| TaskReport { task: *id, phase, message: String::new() });
        }
        let message = attempts.failure(&id.to_string());
        let reported_running = attempts.reported_running.contains(id);
        let phase = task_phase(observed.tasks.get(id), task.phase.is_none() || reported_running, !message.is_empty());
        let (phase, message) = match phase {
            TaskPhase::Ended(exit) => {
                (TaskPhase::Ended(exits::at_level(state, exit)), exits::lost_cause(state, exit).unwrap_or(message))
            }
            TaskPhase::Running => (phase, message),
        };
        (task.phase != Some(phase)).then_some(TaskReport { task: *id, phase, message })
    });
    (vms.collect(), tasks.collect())
}

fn phase_of(placement: &Placement, vm: Option<&ObservedVm>, failed: bool) -> InstancePhase {
    if placement.stopping {
        // Report the stop only once the unit, its file and its GC root are all gone.
        return if vm.is_none() { InstancePhase::Stopped } else { placement.phase };
    }
    let current = vm.and_then(|vm| vm.installed.as_ref()).is_some_and(|unit| placement.has_unit(unit));
    match vm {
        Some(vm) if current && vm.phase == UnitPhase::Running => InstancePhase::Running,
        // This includes a unit that still runs with its previous definition.
        Some(vm) if vm.phase != UnitPhase::Inactive => InstancePhase::Starting,
        _ => match final_exit(placement, vm) {
            Some(exit) => InstancePhase::Ended(exit),
            None if failed => InstancePhase::Ended(Exit::NotStarted),
            None => InstancePhase::Starting,
        },
    }
}

/// Returns the exit of this generation, if the restart policy does not restart it.
///
/// The unit's own exit record is lost on reboot. The exit that was reported to the cluster is used then.
fn final_exit(placement: &Placement, vm: Option<&ObservedVm>) -> Option<Exit> {
    if vm.is_some_and(|vm| vm.phase != UnitPhase::Inactive) {
        return None;
    }
    let record = vm.and_then(|vm| vm.last_exit).filter(|record| record.generation == placement.unit.generation);
    let known = match placement.phase {
        InstancePhase::Ended(exit) => Some(exit),
        _ => None,
    };
    let exit = record.map(|record| record.exit).or(known)?;
    (!placement.unit.restart.restarts_after(&exit)).then_some(exit)
}

/// Returns a task's phase. Running is reported before the start; `ours` is whether this agent makes that report.
fn task_phase(observed: Option<&ObservedTask>, ours: bool, failed: bool) -> TaskPhase {
    match observed {
        Some(unit) if unit.phase != UnitPhase::Inactive => TaskPhase::Running,
        Some(ObservedTask { last_exit: Some(record), .. }) => TaskPhase::Ended(record.exit),
        _ if failed => TaskPhase::Ended(Exit::NotStarted),
        _ if ours => TaskPhase::Running,
        // An earlier agent process may have started the task, possibly before the host rebooted.
        _ => TaskPhase::Ended(Exit::HostRestarted),
    }
}

/// Returns whether this host is authoritative for a placement. An automatic placement requires a fence that is armed
/// with the placement's epoch.
fn is_in_armed_epoch(placement: &Placement, observed: &Observed) -> bool {
    placement.unit.failover == Failover::Manual || observed.armed == Some(placement.epoch)
}

/// Returns whether the installed unit and the placement differ in failover policy. This happens if the first placement
/// was released during this host's absence, or in a new cluster epoch. One unit's exit proves nothing about the other.
fn has_other_failover(placement: &Placement, vm: &ObservedVm) -> bool {
    vm.installed.as_ref().is_some_and(|unit| unit.failover != placement.unit.failover)
}

/// Returns whether this node should reboot its host now: the leader has ordered it, the node is empty, and the
/// quorum does not depend on it. `lagging` has the servers that the leader reports as such.
#[must_use]
pub fn should_reboot(node: NodeId, state: &State, lagging: &[NodeId], observed: &Observed) -> bool {
    let is_idle = observed.vms.values().all(|vm| vm.phase == UnitPhase::Inactive);
    state.is_reboot_requested(node)
        && state.workload_count(node) == 0
        && !state.is_sending_volumes(node)
        && !state.is_handing_over(node)
        && is_idle
        && quorum_blocker(state, node, |server| is_working_server(state, lagging, server)).is_none()
}

fn placement_here<'a>(node: NodeId, state: &'a State, id: &InstanceId) -> Option<&'a Placement> {
    state.running_placement(id).filter(|placement| placement.node == node)
}

fn placements_here(node: NodeId, state: &State) -> impl Iterator<Item = (&InstanceId, &Placement)> {
    state.placed_on(node).filter_map(move |id| Some((id, placement_here(node, state, id)?)))
}

fn tasks_here(node: NodeId, state: &State) -> impl Iterator<Item = (&TaskId, &Task)> {
    state.tasks_on(node).filter_map(|id| state.tasks().get_key_value(&id))
}

/// One change to this node's units, with its reason.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnitAction {
    pub change: UnitChange,
    pub reason: Reason,
}

/// Why a unit is changed; logged with the action.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reason {
    /// The instance or task is placed here and is not running.
    PlacedHere,
    /// The instance is not placed here: it was removed, stopped or moved, or is unknown.
    NotPlacedHere,
    /// The unit runs a different runner than the declared one.
    RunnerChanged,
    /// The unit was installed as automatic and is placed as manual, or vice versa.
    FailoverChanged,
    /// Only limits, policy or generation differ.
    LimitsChanged,
    /// An operator has abandoned the volumes.
    GivenUp,
    /// The task has finished, and the cluster has recorded that.
    TaskOver,
    /// The instance's guest is about to arrive.
    MigratesHere,
    /// The guest continues on the other host of its migration, or on neither.
    MigrationOver,
}

#[cfg(test)]
mod tests;
