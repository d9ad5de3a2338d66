//! Reconciliation: the actions that make this node's units match its placements, and the reports to the cluster.

use std::collections::{BTreeMap, BTreeSet};

use blixard_model::command::{Command, InstancePhase, MAX_MESSAGE_CHARS, TaskPhase, VolumeDirectory};
use blixard_model::types::{Exit, Failover, Generation, InstanceId, NodeId, TaskId, Timestamp};
use blixard_model::unit::{Observed, ObservedTask, ObservedVm, TaskUnit, UnitChange, UnitPhase};

use crate::membership::is_working_server;
use crate::schedule::maintenance::reboots::quorum_blocker;
use crate::state::{Absence, MAX_DIRECTORIES, Placement, State, Task};

pub mod disks;
mod exits;
mod health;
mod held_updates;
mod migration_orders;
mod migrations;
mod replication_orders;
mod reports;
mod starts;

pub use health::{ignore_advisory_checks, liveness_checks, readiness_checks};
pub use held_updates::{next_uses, report_hold};
pub use migration_orders::migration_orders;
use migrations::MigrationVerdict;
pub use migrations::report_reception;
pub use replication_orders::replication_orders;
pub use reports::{report, report_lost_guests};
pub use starts::starting;

/// Returns the actions that make this node's units match its placements. Stops come before starts, and a runner is
/// recorded with the data before either.
///
/// An instance that does not already run here is not started while absent members may be running it. An automatic
/// instance is not started unless its epoch matches the fence's. `observed` must contain every instance for which this
/// node has a unit, a file or a GC root.
#[must_use]
pub fn reconcile(node: NodeId, state: &State, observed: &Observed, attempts: &KnownAttempts) -> Vec<UnitAction> {
    let mut actions = Vec::new();
    let mut starts = Vec::new();

    for (id, placement) in placements_here(node, state) {
        let start = vm_start_or_update(state, id, placement, observed, attempts);
        let is_up = held_updates::running_unit(id, observed).is_some_and(|unit| unit.runner == placement.unit.runner);
        if start.is_some() || is_up {
            actions.extend(held_updates::record(state, id, placement, observed));
        }
        starts.extend(start);
    }

    for (id, vm) in &observed.vms {
        actions.extend(vm_stop(node, state, id, vm, observed, attempts));
    }
    for (id, unit) in &observed.tasks {
        actions.extend(task_stop(node, state, *id, unit));
    }

    actions.append(&mut starts);
    for (id, task) in tasks_here(node, state) {
        actions.extend(task_start(*id, task, observed, attempts));
    }

    actions.extend(migrations::receptions(node, state, observed));
    actions
}

/// Returns the action that stops or discards an instance's unit, if that must not keep running.
fn vm_stop(
    node: NodeId,
    state: &State,
    id: &InstanceId,
    vm: &ObservedVm,
    observed: &Observed,
    attempts: &KnownAttempts,
) -> Option<UnitAction> {
    if may_resume(node, state, id, observed) {
        return None;
    }

    match migrations::verdict(node, state, id, observed) {
        MigrationVerdict::Unaffected => {}
        MigrationVerdict::Keep => return None,
        MigrationVerdict::Discard(attempt) => {
            let change = UnitChange::DiscardVm(id.clone(), attempt);
            return Some(UnitAction { change, reason: ChangeReason::MigrationOver });
        }
    }

    let own = state.placement(id).filter(|placement| placement.node == node);
    if own.is_some_and(|placement| placement.stopping && held_updates::hold(state, id, placement, observed).is_some()) {
        return None;
    }

    let reason = match placement_here(node, state, id) {
        None => ChangeReason::NotPlacedHere,
        Some(placement) if has_other_failover(placement, vm) => ChangeReason::FailoverChanged,
        Some(placement) if restarts_for_update(state, id, placement, vm, observed, attempts) => {
            ChangeReason::RunnerChanged
        }
        Some(_) => return None,
    };
    Some(UnitAction { change: UnitChange::StopVm(id.clone()), reason })
}

/// Returns whether a guest should stop now, in order to start again with its placement's runner.
fn restarts_for_update(
    state: &State,
    id: &InstanceId,
    placement: &Placement,
    vm: &ObservedVm,
    observed: &Observed,
    attempts: &KnownAttempts,
) -> bool {
    // An update waits, because a guest that cannot write cannot shut down either.
    if observed.disk_faults.contains_key(id) {
        return false;
    }

    let has_other_runner = vm.installed.as_ref().is_none_or(|unit| unit.runner != placement.unit.runner);
    has_other_runner
        && vm.phase != UnitPhase::Inactive
        && may_start(state, placement, observed)
        && !updates_live(id, placement, vm, observed, attempts)
        && held_updates::hold(state, id, placement, observed).is_none()
}

/// Returns the action that removes what is left of a task that has finished or is not placed here.
fn task_stop(node: NodeId, state: &State, id: TaskId, unit: &ObservedTask) -> Option<UnitAction> {
    let is_placed_here = state.tasks().get(&id).is_some_and(|task| task.node == Some(node) && !task.is_finished());
    let has_remains = unit.phase != UnitPhase::Inactive || unit.installed.is_some() || unit.last_exit.is_some();
    if is_placed_here || !has_remains {
        return None;
    }
    Some(UnitAction { change: UnitChange::StopTask(id), reason: ChangeReason::TaskOver })
}

/// Returns the action that starts an instance which is placed here, or updates its unit while it keeps running.
fn vm_start_or_update(
    state: &State,
    id: &InstanceId,
    placement: &Placement,
    observed: &Observed,
    attempts: &KnownAttempts,
) -> Option<UnitAction> {
    if observed.disk_faults.contains_key(id)
        || observed.suspended.contains(id)
        || migrations::is_held(state, id, observed)
        || held_updates::hold(state, id, placement, observed).is_some()
    {
        return None;
    }

    let vm = observed.vms.get(id);
    let wanted = state.desired_unit(placement);
    if let Some(vm) = vm
        && vm.phase != UnitPhase::Inactive
        && let Some(installed) = &vm.installed
    {
        if *installed == wanted {
            return None;
        }
        if installed.runner == wanted.runner && installed.failover == wanted.failover {
            let change = UnitChange::UpdateVm(wanted, placement.epoch);
            return Some(UnitAction { change, reason: ChangeReason::LimitsChanged });
        }
        if may_start(state, placement, observed) && updates_live(id, placement, vm, observed, attempts) {
            let change = UnitChange::UpdateVm(wanted, placement.epoch);
            return Some(UnitAction { change, reason: ChangeReason::RunnerChanged });
        }
    }

    let should_start = may_start(state, placement, observed)
        && !placement.is_held
        && state.instances()[id].incoming_copy().is_none()
        && final_exit(placement, vm).is_none()
        && health::crash_loop(id, placement, observed).is_none_or(|failing| failing.backoff_seconds == 0);
    if !should_start {
        return None;
    }
    let change = UnitChange::StartVm(wanted, placement.epoch, state.volumes_of(id));
    Some(UnitAction { change, reason: ChangeReason::PlacedHere })
}

/// Returns the action that starts a task which is placed here.
fn task_start(id: TaskId, task: &Task, observed: &Observed, attempts: &KnownAttempts) -> Option<UnitAction> {
    // A task is started only after it was reported as running, and only by the agent process that reported it. So
    // it never runs twice.
    if task.phase != Some(TaskPhase::Running) || !attempts.reported_running.contains(&id) {
        return None;
    }

    // A file without a unit or an exit record is left over from an aborted start, so it does not count.
    let has_started =
        observed.tasks.get(&id).is_some_and(|unit| unit.phase != UnitPhase::Inactive || unit.last_exit.is_some());
    if has_started {
        return None;
    }

    let unit = TaskUnit {
        task: id,
        command: task.spec.command.clone(),
        cpus: task.spec.request.cpus,
        memory_max_mib: task.spec.request.memory_mib,
    };
    Some(UnitAction { change: UnitChange::StartTask(unit), reason: ChangeReason::PlacedHere })
}

/// Returns whether an instance can start here without the risk that it also runs on another host.
fn may_start(state: &State, placement: &Placement, observed: &Observed) -> bool {
    state.absent().is_empty() && is_in_armed_epoch(placement, observed)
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
    let Some(installed) = &vm.installed else { return false };
    let is_running = vm.phase == UnitPhase::Running && !observed.paused.contains(id);
    placement.in_place
        && is_running
        && installed.runner != placement.unit.runner
        && installed.failover == placement.unit.failover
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
    changes.map(|change| UnitAction { change, reason: ChangeReason::GivenUp }).collect()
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

/// Returns a report of the volume directories, if the cluster's record differs.
#[must_use]
pub fn report_volumes(node: NodeId, state: &State, found: &[VolumeDirectory]) -> Option<Command> {
    // The cluster stores at most `MAX_DIRECTORIES`. Without this limit, the report would be repeated forever.
    let found = &found[..found.len().min(MAX_DIRECTORIES)];
    let known = state.directories_on(node);
    if known.len() == found.len() && known.iter().zip(found).all(|(known, found)| is_recorded(known, found)) {
        return None;
    }
    Some(Command::ReportVolumes { node, directories: found.to_vec() })
}

/// Returns whether the cluster's record `known` has everything that a node would report about the directory `found`.
///
/// `abandoned` and `fate` are set by the cluster, so they are not compared.
fn is_recorded(known: &VolumeDirectory, found: &VolumeDirectory) -> bool {
    (&known.name, known.since, known.written) == (&found.name, found.since, found.written)
        && (known.backed_up, known.backup_due, known.size_mib) == (found.backed_up, found.backup_due, found.size_mib)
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
        let message = self.failures.get(name).map_or_default(String::as_str);
        message.chars().take(MAX_MESSAGE_CHARS).collect()
    }

    fn restarts(&self, id: &InstanceId, generation: Generation) -> Option<&str> {
        self.restarts.get(id).filter(|(of, _)| *of == generation).map(|(_, why)| &**why)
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
    pub reason: ChangeReason,
}

/// Why a unit is changed; logged with the action.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChangeReason {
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
    /// The history of the instance's data lacks this runner, or its latest choice.
    RunnerChosen,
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
