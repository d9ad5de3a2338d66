//! What a node reports to the cluster about its instances and tasks.

use blixard_model::command::{
    CHECK_FINDINGS_SINCE, CheckFinding, Command, InstancePhase, MAX_MESSAGE_CHARS, TaskPhase, TaskReport, VmReport,
};
use blixard_model::migration::Mobility;
use blixard_model::types::{Exit, Generation, Hash, InstanceId, NodeId, TaskId};
use blixard_model::unit::{DiskFault, Observed, ObservedTask, ObservedVm, UnitPhase, Unready};

use super::{KnownAttempts, exits, final_exit, health, held_updates, is_in_armed_epoch, starts, tasks_here};
use crate::state::{Placement, State, Task};

/// The message of an instance that is paused for lack of space.
pub(super) const DISK_FULL: &str =
    "the host's disk is full; hint: free some space, and the guest resumes automatically";
/// The message of an instance that is paused because its writes fail.
const DISK_FAILING: &str = "the guest's writes fail with IO errors; hint: see `blixard status`";
/// The message of an instance that is held after the restore of an older release's backup.
const DATA_IS_NEWER: &str = "its data was last used by a runner that was deployed after the restored state; hint: deploy \
                             that runner again, or wait for the next feature level to choose another";

/// Returns reports for this node's instances and tasks whose state differs from the cluster's record.
#[must_use]
pub fn report(
    node: NodeId,
    state: &State,
    observed: &Observed,
    attempts: &KnownAttempts,
) -> (Vec<VmReport>, Vec<TaskReport>) {
    let reporter = Reporter { state, observed, attempts };
    let vms = state.placed_on(node).filter_map(|id| reporter.vm_report(id)).collect();
    let tasks = tasks_here(node, state).filter_map(|(id, task)| reporter.task_report(*id, task)).collect();
    (vms, tasks)
}

/// Returns the report that a node has no guests left, if `boot` is not the boot that the cluster has recorded for it.
///
/// The node sends this before it registers. Until its first regular report, its instances would otherwise count as
/// available, and get their services' connections.
#[must_use]
pub fn report_lost_guests(node: NodeId, state: &State, boot: Hash) -> Option<Command> {
    if state.nodes().get(&node)?.boot? == boot {
        return None;
    }

    let mut vms = Vec::new();
    for id in state.placed_on(node) {
        let Some(placement) = state.running_placement(id) else { continue };
        if matches!(placement.phase, InstancePhase::Running | InstancePhase::Unready | InstancePhase::Paused) {
            vms.push(VmReport {
                restarts: placement.restarts,
                ends: placement.consecutive_exits,
                mobility: placement.mobility,
                ..phase_report(id.clone(), placement.unit.generation, InstancePhase::Starting)
            });
        }
    }
    (!vms.is_empty()).then_some(Command::Report { node, vms, tasks: Vec::new() })
}

/// Returns a report with nothing but a phase.
pub(super) const fn phase_report(instance: InstanceId, generation: Generation, phase: InstancePhase) -> VmReport {
    VmReport {
        instance,
        generation,
        phase,
        restarts: 0,
        message: String::new(),
        ends: 0,
        last_exit: None,
        mobility: None,
        finding: None,
    }
}

/// The facts from which a node's reports are derived.
struct Reporter<'a> {
    state: &'a State,
    observed: &'a Observed,
    attempts: &'a KnownAttempts,
}

impl Reporter<'_> {
    /// Returns the report of an instance, if it differs from the cluster's record.
    fn vm_report(&self, id: &InstanceId) -> Option<VmReport> {
        let placement = self.state.placement(id)?;
        if self.must_withhold_report(id, placement) {
            return None;
        }

        let report = self.describe_vm(id, placement);

        let has_new_status = report.phase != placement.phase
            || report.restarts != placement.restarts
            || report.message != placement.message
            || report.finding != placement.finding
            || report.ends != placement.consecutive_exits;
        let has_new_exit =
            report.last_exit.is_some() && report.last_exit != self.state.instances().get(id)?.last_exit();
        let has_new_mobility = report.mobility != placement.mobility && !placement.stopping;
        (has_new_status || has_new_exit || has_new_mobility).then_some(report)
    }

    /// Returns whether nothing may be reported about an instance for now.
    fn must_withhold_report(&self, id: &InstanceId, placement: &Placement) -> bool {
        // A start that is in progress may not be observable yet, so the instance would appear stopped too early.
        if placement.stopping && self.attempts.in_progress.contains(&id.to_string()) {
            return true;
        }

        // The end of its epoch releases the instance. A host that is unarmed or armed at another epoch may be a disk
        // clone, with the instance still running on the original machine.
        if placement.stopping && !is_in_armed_epoch(placement, self.observed) {
            return true;
        }

        // The hypervisor must stay paused until the cluster has decided its migration, so its unit proves nothing yet.
        if self.observed.holds.contains_key(id) {
            return true;
        }

        // A suspended instance has resumed or is gone by the time that a report could be committed.
        self.observed.suspended.contains(id)
    }

    /// Returns the current state of an instance, as far as the cluster's feature level can express it.
    fn describe_vm(&self, id: &InstanceId, placement: &Placement) -> VmReport {
        let failure = self.failure(id, placement);
        let phase = self.vm_phase(id, placement, !failure.is_empty());
        let message = self.vm_message(id, placement, phase, failure);
        let consecutive_exits =
            health::crash_loop(id, placement, self.observed).map_or(0, |crash_loop| crash_loop.exits);

        VmReport {
            instance: id.clone(),
            generation: placement.unit.generation,
            phase,
            restarts: health::restarts(placement, self.observed.vms.get(id)),
            message,
            ends: consecutive_exits,
            last_exit: exits::last(id, placement, self.observed, phase),
            mobility: self.mobility(id, phase),
            finding: self.finding(id, placement, phase).map(Box::new),
        }
    }

    /// Returns what `phase` does not say about a guest that fails the default check.
    fn finding(&self, id: &InstanceId, placement: &Placement, phase: InstancePhase) -> Option<CheckFinding> {
        // A stopping instance keeps its last phase, so it must keep the finding that qualifies that phase.
        if placement.stopping {
            return placement.finding.as_deref().cloned();
        }
        let is_running = phase_of(placement, self.observed.vms.get(id), false) == InstancePhase::Running;
        if !is_running || self.state.level() < Some(CHECK_FINDINGS_SINCE) {
            return None;
        }

        match phase {
            InstancePhase::Running => {
                let why = self.observed.ignored_checks.get(id)?;
                Some(CheckFinding::Ignored(why.chars().take(MAX_MESSAGE_CHARS).collect()))
            }
            InstancePhase::Starting | InstancePhase::Unready => {
                let has_served = placement.finding.as_deref() == Some(&CheckFinding::StillServes);
                self.observed.unready.get(id)?.serves.unwrap_or(has_served).then_some(CheckFinding::StillServes)
            }
            InstancePhase::Paused | InstancePhase::Ended(_) | InstancePhase::Stopped => None,
        }
    }

    /// Returns the error of an instance's last attempt. It is empty if there is none, or it is of another generation.
    fn failure(&self, id: &InstanceId, placement: &Placement) -> String {
        match self.attempts.failed_generations.get(id) {
            Some(failed) if *failed != placement.unit.generation => String::new(),
            _ => self.attempts.failure(&id.to_string()),
        }
    }

    /// Returns the phase of an instance: that of its unit, refined by pauses and by its readiness check.
    fn vm_phase(&self, id: &InstanceId, placement: &Placement, has_failed: bool) -> InstancePhase {
        let observed = self.observed;
        let vm = observed.vms.get(id);
        let has_disk_fault = observed.disk_faults.contains_key(id);
        let is_paused = observed.paused.contains(id);
        let is_as_placed = vm.and_then(|vm| vm.installed.as_ref()).is_some_and(|unit| placement.has_unit(unit));

        match phase_of(placement, vm, has_failed) {
            InstancePhase::Running | InstancePhase::Starting if has_disk_fault => InstancePhase::Paused,
            InstancePhase::Starting if is_paused && is_as_placed => InstancePhase::Paused,
            InstancePhase::Running => match observed.unready.get(id) {
                Some(Unready { was_ready: true, .. }) => InstancePhase::Unready,
                Some(_) => InstancePhase::Starting,
                None if is_paused => InstancePhase::Paused,
                None => InstancePhase::Running,
            },
            phase => phase,
        }
    }

    /// Returns the message that explains an instance's `phase`. `failure` is the error of its last attempt.
    fn vm_message(&self, id: &InstanceId, placement: &Placement, phase: InstancePhase, failure: String) -> String {
        let observed = self.observed;
        match phase {
            InstancePhase::Unready => observed.unready.get(id).map_or_default(|unready| unready.why.clone()),
            InstancePhase::Paused => match observed.disk_faults.get(id) {
                Some(DiskFault::Full) => DISK_FULL.to_owned(),
                Some(DiskFault::Failing) => DISK_FAILING.to_owned(),
                None => String::new(),
            },
            // The error of an earlier failed start no longer applies.
            InstancePhase::Running => {
                observed.faults.get(id).map_or_default(|fault| fault.chars().take(MAX_MESSAGE_CHARS).collect())
            }
            InstancePhase::Starting if self.has_unreported_hold(id, placement) => DATA_IS_NEWER.to_owned(),
            InstancePhase::Starting if failure.is_empty() => starts::reason(id, placement, observed, self.attempts),
            InstancePhase::Ended(exit) => exits::message(placement, exit).unwrap_or(failure),
            _ => failure,
        }
    }

    /// Returns whether this host refuses to start an instance, at a feature level that cannot record a hold.
    fn has_unreported_hold(&self, id: &InstanceId, placement: &Placement) -> bool {
        !self.state.orders_runners()
            && held_updates::running_unit(id, self.observed).is_none()
            && held_updates::hold(self.state, id, placement, self.observed).is_some()
    }

    /// Returns whether and where a guest can migrate, once that should be reported.
    fn mobility(&self, id: &InstanceId, phase: InstancePhase) -> Option<Mobility> {
        // A guest must not migrate before it has booted, so its mobility needs no report of its own until then.
        let is_booting = phase == InstancePhase::Starting || self.observed.booting.contains(id);
        if is_booting {
            return None;
        }
        self.observed.mobility.get(id).copied()
    }

    /// Returns the report of a task whose phase has changed, or whose stop is complete.
    fn task_report(&self, id: TaskId, task: &Task) -> Option<TaskReport> {
        let name = id.to_string();
        let unit = self.observed.tasks.get(&id);

        if task.stopping.is_some() {
            // A start that is in progress may not be observable yet, so the task is not gone before that has ended.
            let is_active = unit.is_some_and(|unit| unit.phase != UnitPhase::Inactive);
            if is_active || self.attempts.in_progress.contains(&name) {
                return None;
            }
            return Some(TaskReport { task: id, phase: task.phase?, message: String::new() });
        }

        let failure = self.attempts.failure(&name);
        let is_ours = task.phase.is_none() || self.attempts.reported_running.contains(&id);
        let phase = task_phase(unit, is_ours, !failure.is_empty());
        (task.phase != Some(phase)).then_some(TaskReport { task: id, phase, message: failure })
    }
}

/// Returns the phase of an instance as far as its unit shows it. `failed` is whether its last attempt has failed.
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
