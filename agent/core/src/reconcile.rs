//! The work on this node's units: the changes after which they match the placements, and the news for the cluster.

use std::collections::{BTreeMap, BTreeSet};

use crate::command::{Command, Directory, InstancePhase, MAX_MESSAGE_CHARS, TaskPhase, TaskReport, VmReport};
use crate::state::{Absence, MAX_DIRECTORIES, Placement, State, Task, Volumes};
use crate::types::{Check, Exit, Failover, Generation, InstanceId, Level, NodeEpoch, NodeId, TaskId, Timestamp};
use crate::unit::{Observed, ObservedTask, ObservedVm, TaskUnit, UnitPhase, Unready, VmUnit};

mod exits;
mod starts;

pub use starts::starting;

/// The changes after which this node's units match the placements. Stops come before starts.
///
/// Nothing is started here while absent members may run it, unless it runs here already. An automatic instance isn't
/// started if its epoch isn't the fence's. `observed` holds every instance of which this node has a unit, a file or a
/// GC root.
#[must_use]
pub fn reconcile(node: NodeId, state: &State, observed: &Observed, attempts: &KnownAttempts) -> Vec<UnitAction> {
    let (mut stops, mut starts) = (Vec::new(), Vec::new());
    let may_start = |placement: &Placement| state.absent().is_empty() && is_within(placement, observed);
    let stop = |change, reason| UnitAction { change, reason };
    for (id, vm) in &observed.vms {
        match placement_here(node, state, id) {
            None => stops.push(stop(UnitChange::StopVm(id.clone()), Reason::NotPlacedHere)),
            Some(placement) if is_of_other_template(placement, vm) => {
                stops.push(stop(UnitChange::StopVm(id.clone()), Reason::FailoverChanged));
            }
            Some(placement) => {
                let other = vm.installed.as_ref().is_none_or(|unit| unit.runner != placement.unit.runner);
                let stays = takes_over(id, placement, vm, observed, attempts);
                if other && may_start(placement) && vm.phase != UnitPhase::Inactive && !stays {
                    stops.push(stop(UnitChange::StopVm(id.clone()), Reason::RunnerChanged));
                }
            }
        }
    }
    for (id, task) in &observed.tasks {
        let placed = state.tasks().get(id).is_some_and(|task| task.node == Some(node) && !task.is_over());
        if !placed && (task.phase != UnitPhase::Inactive || task.installed.is_some() || task.last_exit.is_some()) {
            stops.push(stop(UnitChange::StopTask(*id), Reason::TaskOver));
        }
    }
    for (id, placement) in placements_here(node, state) {
        let vm = observed.vms.get(id);
        let installed = vm.and_then(|vm| vm.installed.as_ref());
        let live = vm.is_some_and(|vm| vm.phase != UnitPhase::Inactive);
        let wanted = &placement.unit;
        let goes_on = installed.is_some_and(|unit| (&unit.runner, unit.failover) == (&wanted.runner, wanted.failover));
        let stays = vm.is_some_and(|vm| may_start(placement) && takes_over(id, placement, vm, observed, attempts));
        if live && (goes_on || stays) {
            if installed != Some(wanted) {
                let change = UnitChange::UpdateVm(placement.unit.clone(), placement.epoch);
                let reason = if goes_on { Reason::LimitsChanged } else { Reason::RunnerChanged };
                starts.push(UnitAction { change, reason });
            }
        } else if may_start(placement)
            && ended(placement, vm).is_none()
            && observed.failing.get(id).is_none_or(|failing| failing.waits_seconds == 0)
        {
            let change = UnitChange::StartVm(placement.unit.clone(), placement.epoch, state.volumes_of(id));
            starts.push(UnitAction { change, reason: Reason::PlacedHere });
        }
    }
    for (id, task) in tasks_here(node, state) {
        // A file without a unit or an exit is left of a start that didn't get far.
        let untouched =
            observed.tasks.get(id).is_none_or(|task| task.phase == UnitPhase::Inactive && task.last_exit.is_none());
        // A task is started only after the cluster was told so, and only by the agent that told it: so it never runs
        // twice.
        if task.phase == Some(TaskPhase::Running) && untouched && attempts.claimed.contains(id) {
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
    stops
}

/// Whether a VM runs on while its guest takes the system of another runner: it is to, and hasn't failed to.
fn takes_over(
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

/// The volumes on this node that are to be set aside, by the directories that were `found`. Nothing of their instances
/// runs here.
#[must_use]
pub fn set_aside(node: NodeId, state: &State, observed: &Observed, found: &[Directory]) -> Vec<UnitAction> {
    let given_up = state.directories_on(node).iter().filter(|directory| directory.given_up);
    let still_there = given_up
        .filter(|given_up| found.iter().any(|found| (&found.name, found.since) == (&given_up.name, given_up.since)));
    let changes = still_there.filter_map(|directory| {
        let id: InstanceId = directory.name.parse().ok()?;
        let is_idle = observed.vms.get(&id).is_none_or(|vm| vm.phase == UnitPhase::Inactive);
        is_idle.then_some(UnitChange::SetAside(id, directory.since))
    });
    changes.map(|change| UnitAction { change, reason: Reason::GivenUp }).collect()
}

/// The level from which a node reports when its volumes were backed up.
const BACKUPS_SINCE: Level = Level(5);

/// The directories with volumes, if the cluster knows others, and has room to know them.
#[must_use]
pub fn report_volumes(node: NodeId, state: &State, found: &[Directory]) -> Option<Command> {
    // The cluster takes no more: what it can't know needn't be said again and again.
    let (known, found) = (state.directories_on(node), &found[..found.len().min(MAX_DIRECTORIES)]);
    let knows_backups = state.level() >= Some(BACKUPS_SINCE);
    // Whether it was given up is the cluster's to say.
    let is_same = |(known, found): (&Directory, &Directory)| {
        (&known.name, known.since, known.written) == (&found.name, found.since, found.written)
            && (!knows_backups || (known.backed_up, known.backup_due) == (found.backed_up, found.backup_due))
    };
    let is_known = known.len() == found.len() && known.iter().zip(found).all(is_same);
    let told = |found: &Directory| {
        let told = found.clone();
        if knows_backups { told } else { Directory { backed_up: Timestamp(0), backup_due: Timestamp(0), ..told } }
    };
    let report = || Command::ReportVolumes { node, directories: found.iter().map(told).collect() };
    (state.records_volumes() && !is_known).then(report)
}

/// Whether this node is to report that it is back in the cluster: it has nothing more to stop, so all that it runs is
/// placed on it.
#[must_use]
pub fn returns(node: NodeId, state: &State, actions: &[UnitAction]) -> bool {
    state.absent().get(&node) == Some(&Absence::Rejoined) && !actions.iter().any(|action| action.change.is_stop())
}

/// The attempts to change instances and tasks, by name, as far as decisions and reports depend on them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KnownAttempts {
    /// Instances and tasks that are being changed right now. Nothing of one may be observed although it is about to
    /// start.
    pub under_way: BTreeSet<String>,
    /// Those among them whose runners are being brought into the store.
    pub lacking: BTreeSet<String>,
    /// The errors of last attempts that failed.
    pub failures: BTreeMap<String, String>,
    /// Tasks that this agent has reported as running since it started.
    pub claimed: BTreeSet<TaskId>,
    /// The instances whose guests can't take their new systems while they run: the generation that is so, and why.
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

/// The level from which a node reports pauses, and ends in a row.
const SINCE: Level = Level(4);

/// The news of this node's instances and tasks that the cluster lacks.
#[must_use]
pub fn report(
    node: NodeId,
    state: &State,
    observed: &Observed,
    attempts: &KnownAttempts,
) -> (Vec<VmReport>, Vec<TaskReport>) {
    let knows_more = state.level() >= Some(SINCE);
    let all = state.placed_on(node).filter_map(|id| Some((id, state.instances().get(id)?.placement.as_ref()?)));
    let vms = all.filter_map(|(id, placement)| {
        let vm = observed.vms.get(id);
        let name = id.to_string();
        let message = attempts.failure(&name);
        if placement.stopping && attempts.under_way.contains(&name) {
            return None;
        }
        if placement.stopping && !is_within(placement, observed) {
            // The end of its epoch frees the instance. If this host is armed at another epoch, or at none, it may see
            // nothing of the instance because that runs on another machine, from which this host's disk was copied.
            return None;
        }
        let phase = match phase_of(placement, vm, !message.is_empty()) {
            InstancePhase::Running => match observed.unready.get(id) {
                Some(Unready { was_ready: true, .. }) => InstancePhase::Unready,
                Some(_) => InstancePhase::Starting,
                None if knows_more && observed.paused.contains(id) => InstancePhase::Paused,
                None => InstancePhase::Running,
            },
            phase => phase,
        };
        let message = match phase {
            InstancePhase::Unready => observed.unready.get(id).map(|unready| unready.why.clone()).unwrap_or_default(),
            // The last attempt to start it may have failed, and counts no more.
            InstancePhase::Running => {
                observed.faults.get(id).map(|fault| fault.chars().take(MAX_MESSAGE_CHARS).collect()).unwrap_or_default()
            }
            InstancePhase::Starting if message.is_empty() => starts::reason(id, placement, observed, attempts),
            InstancePhase::Ended(exit) => exits::message(state, placement, exit).unwrap_or(message),
            _ => message,
        };
        // Until another runner takes its place, the old one's restarts say nothing of this placement.
        let own = vm.filter(|vm| vm.installed.as_ref().is_none_or(|unit| unit.runner == placement.unit.runner));
        let restarts = own.map_or(0, |vm| vm.restarts);
        let ends = observed.failing.get(id).filter(|_| knows_more).map_or(0, |failing| failing.ends);
        let generation = placement.unit.generation;
        let phase = if let InstancePhase::Ended(exit) = phase {
            InstancePhase::Ended(exits::at_level(state, exit))
        } else {
            phase
        };
        let last_exit = exits::last(state, id, placement, observed, phase);
        let is_new_exit = last_exit.is_some() && last_exit != state.instances().get(id)?.last_exit();
        let now = VmReport { instance: id.clone(), generation, phase, restarts, message, ends, last_exit };
        let known = (placement.phase, placement.restarts, &placement.message, placement.ends);
        (is_new_exit || known != (now.phase, now.restarts, &now.message, now.ends)).then_some(now)
    });
    let tasks = tasks_here(node, state).filter_map(|(id, task)| {
        let message = attempts.failure(&id.to_string());
        let claimed = attempts.claimed.contains(id);
        let phase = task_phase(observed.tasks.get(id), task.phase.is_none() || claimed, !message.is_empty());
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
        // The stop is reported only once all of the instance is gone: the unit, its file and its root.
        return if vm.is_none() { InstancePhase::Stopped } else { placement.phase };
    }
    let current = vm.and_then(|vm| vm.installed.as_ref()).is_some_and(|unit| *unit == placement.unit);
    match vm {
        Some(vm) if current && vm.phase == UnitPhase::Running => InstancePhase::Running,
        // This includes a unit that still runs as it was before.
        Some(vm) if vm.phase != UnitPhase::Inactive => InstancePhase::Starting,
        _ => match ended(placement, vm) {
            Some(exit) => InstancePhase::Ended(exit),
            None if failed => InstancePhase::Ended(Exit::NotStarted),
            None => InstancePhase::Starting,
        },
    }
}

/// The exit of this generation, if its policy doesn't start it again.
///
/// The unit's own record is gone after a reboot. Then the exit counts that the cluster was told.
fn ended(placement: &Placement, vm: Option<&ObservedVm>) -> Option<Exit> {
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

/// The phase of a task, which is reported as running before it is started. `ours`: this agent reports so, or has.
fn task_phase(observed: Option<&ObservedTask>, ours: bool, failed: bool) -> TaskPhase {
    match observed {
        Some(unit) if unit.phase != UnitPhase::Inactive => TaskPhase::Running,
        Some(ObservedTask { last_exit: Some(record), .. }) => TaskPhase::Ended(record.exit),
        _ if failed => TaskPhase::Ended(Exit::NotStarted),
        _ if ours => TaskPhase::Running,
        // An earlier agent may have started the task, perhaps before the host booted.
        _ => TaskPhase::Ended(Exit::HostRestarted),
    }
}

/// Whether this host can speak for a placement. An automatic one is its fence's to report, in the epoch in which it was
/// placed.
fn is_within(placement: &Placement, observed: &Observed) -> bool {
    placement.unit.failover == Failover::Manual || observed.armed == Some(placement.epoch)
}

/// Whether the unit was installed as automatic and is placed as manual, or the other way. Its first placement was freed
/// while this host was away, or the cluster began anew. The end of the one proves nothing about the other.
fn is_of_other_template(placement: &Placement, vm: &ObservedVm) -> bool {
    vm.installed.as_ref().is_some_and(|unit| unit.failover != placement.unit.failover)
}

/// Whether this node is to reboot its host now: it was told so, and nothing is on it any more.
#[must_use]
pub fn reboots(node: NodeId, state: &State, observed: &Observed) -> bool {
    let is_idle = observed.vms.values().all(|vm| vm.phase == UnitPhase::Inactive);
    state.reboots_itself(node) && state.held_by(node) == 0 && is_idle
}

/// The checks of the guests that run here as they are to, each with the phase that the cluster knows.
#[must_use]
pub fn checks(node: NodeId, state: &State, observed: &Observed) -> BTreeMap<InstanceId, (Check, InstancePhase)> {
    let check = |(id, placement): (&InstanceId, &Placement)| {
        Some((id.clone(), (placement.unit.ready.clone()?, placement.phase)))
    };
    awake_here(node, state, observed).filter_map(check).chain(starts::checks(node, state, observed)).collect()
}

/// The same for the question whether they live.
#[must_use]
pub fn lives(node: NodeId, state: &State, observed: &Observed) -> BTreeMap<InstanceId, Check> {
    let check = |(id, placement): (&InstanceId, &Placement)| Some((id.clone(), placement.unit.live.clone()?));
    awake_here(node, state, observed).filter_map(check).collect()
}

/// The instances that run here as they are to, and aren't paused.
fn awake_here<'a>(
    node: NodeId,
    state: &'a State,
    observed: &'a Observed,
) -> impl Iterator<Item = (&'a InstanceId, &'a Placement)> {
    placements_here(node, state).filter(|(id, placement)| {
        let vm = observed.vms.get(*id).filter(|vm| vm.phase == UnitPhase::Running && !observed.paused.contains(*id));
        vm.is_some_and(|vm| vm.installed.as_ref() == Some(&placement.unit))
    })
}

fn placement_here<'a>(node: NodeId, state: &'a State, id: &InstanceId) -> Option<&'a Placement> {
    let placement = state.instances().get(id)?.placement.as_ref()?;
    (placement.node == node && !placement.stopping).then_some(placement)
}

fn placements_here(node: NodeId, state: &State) -> impl Iterator<Item = (&InstanceId, &Placement)> {
    state.placed_on(node).filter_map(move |id| Some((id, placement_here(node, state, id)?)))
}

fn tasks_here(node: NodeId, state: &State) -> impl Iterator<Item = (&TaskId, &Task)> {
    state.tasks_on(node).filter_map(|id| state.tasks().get_key_value(&id))
}

/// One change to this node's units, and why.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnitAction {
    pub change: UnitChange,
    pub reason: Reason,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum UnitChange {
    /// Stop the unit and wait until nothing of it runs, then take away its file, limits and GC root.
    StopVm(InstanceId),
    /// Write the file, set the limits, start the unit and await the job. The runner is in the store already. An
    /// automatic instance needs the fence's leave, for the epoch in which it was placed. With volumes it starts only if
    /// they are there, or if they are to be made.
    StartVm(VmUnit, NodeEpoch, Option<Volumes>),
    /// Rewrite the file and set the limits of a unit that goes on running. If the runner is another one, the guest first takes
    /// the system that belongs to it.
    UpdateVm(VmUnit, NodeEpoch),
    /// Put the volumes that began with this generation out of the way of new ones.
    SetAside(InstanceId, Generation),
    StopTask(TaskId),
    StartTask(TaskUnit),
}

impl UnitChange {
    pub const fn is_stop(&self) -> bool {
        matches!(self, Self::StopVm(_) | Self::StopTask(_))
    }

    pub const fn verb(&self) -> &'static str {
        match self {
            Self::StopVm(_) | Self::StopTask(_) => "stop",
            Self::StartVm(..) | Self::StartTask(_) => "start",
            Self::UpdateVm(..) => "update",
            Self::SetAside(..) => "set aside",
        }
    }
}

/// Why a unit is changed; logged with the action.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reason {
    /// The cluster placed it here and it doesn't run.
    PlacedHere,
    /// It isn't placed here: it was removed, stopped or moved, or was never known.
    NotPlacedHere,
    /// It runs another runner than the declared one.
    RunnerChanged,
    /// It was installed as automatic and is placed as manual, or the other way.
    FailoverChanged,
    /// Only limits, policy or generation differ.
    LimitsChanged,
    /// A person has given the volumes up.
    GivenUp,
    /// The task has ended, and the cluster knows it.
    TaskOver,
}

#[cfg(test)]
mod tests;
