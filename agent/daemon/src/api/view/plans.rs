//! The plans that the CLI and the web UI show before an operation.
//!
//! A plan names every instance that the operation stops, and every volume that it abandons. `down_vms` has exactly the
//! VMs with a `down` step.

use std::collections::BTreeSet;

use blixard_cluster::server::RaftStatus;
use blixard_core::command::{Command, InstancePhase};
use blixard_core::manifest::LiveMode;
use blixard_core::schedule::{DrainOutcome, DrainedVolumes, drain_plan};
use blixard_core::state::{Node, State};
use blixard_core::types::{Availability, InstanceId, NodeId, VmName};
use blixard_proto::api::{OperationPlan, PlanReply, PlanStep};

use super::migrations::MissingRunners;
use crate::api::downtime::drained_volumes;

mod copies;
mod migrations;
mod quorum;

use quorum::Voters;

const MOVE: &str = "move";
const START: &str = "start";

/// The options of a command's drains, which are entries of their own.
#[derive(Clone, Copy, Default)]
pub struct Drains {
    pub moves_volumes: bool,
    pub live: LiveMode,
}

/// Returns the plan of a command that a user issues. The caller checks whether the command would be refused.
pub fn of_command(
    state: &State,
    raft_status: &RaftStatus,
    missing_runners: &MissingRunners,
    command: &Command,
    drains: Drains,
) -> OperationPlan {
    let Drains { moves_volumes, live } = drains;
    let voters = Voters::new(state, raft_status);
    let mut planner = Planner {
        state,
        missing_runners,
        live,
        plan: OperationPlan::default(),
        down: BTreeSet::new(),
        noted: BTreeSet::new(),
    };
    match *command {
        Command::SetAvailability { node, availability, abandon_volumes, .. } => {
            if availability.is_draining() {
                planner.drain(node, availability, drained_volumes(moves_volumes, abandon_volumes));
                planner.plan.warnings.extend(voters.shutdown_warning(node));
            }
            if abandon_volumes {
                planner.abandon_volumes_on(node);
            }
            planner.plan.destructive = abandon_volumes || !planner.down.is_empty();
        }
        Command::BeginReboots { ref nodes, .. } => {
            let hosts = reboot_order(state, nodes, voters.leader);
            planner.reboot(&hosts, drained_volumes(moves_volumes, false));
            planner.plan.warnings.extend(voters.reboot_warnings(&hosts));
        }
        Command::RemoveNode { node, dead, abandon_volumes, .. } => {
            planner.remove_node(node, dead, abandon_volumes);
            planner.plan.warnings.extend(voters.removal_warning(node));
        }
        Command::ConfirmDead { node, abandon_volumes } => planner.confirm_dead(node, abandon_volumes),
        Command::Move { ref instance, to, abandon_volumes, .. } => planner.move_instance(instance, to, abandon_volumes),
        Command::MoveVolumes { ref instance, to, .. } => planner.move_with_volumes(instance, to),
        Command::Migrate { ref instance, to, .. } => planner.migrate(instance, to),
        Command::AcceptCopy { ref instance, complete_at } => planner.accept_copy(instance, complete_at),
        Command::RemoveVm { ref name } => planner.stop_vm(name, "the VM is removed"),
        Command::SetVmRunning { ref name, running: false } => {
            planner.stop_vm(name, "stays stopped until it is started");
        }
        _ => {}
    }
    planner.finish()
}

/// Returns the plan of a manifest, given its changes.
pub fn of_manifest(state: &State, changes: PlanReply) -> OperationPlan {
    let mut plan = OperationPlan::from(changes);
    for step in &mut plan.steps {
        let Ok(id) = step.instance.parse() else { continue };
        step.host = host_of(state, &id);
        if step.action == PlanStep::STOP {
            plan.notes.extend(retained_volumes(state, &id));
        }
    }
    plan
}

struct Planner<'a> {
    state: &'a State,
    missing_runners: &'a MissingRunners,
    live: LiveMode,
    plan: OperationPlan,
    /// The VMs with a note on why they do not migrate live.
    noted: BTreeSet<VmName>,
    /// The VMs with a `down` step.
    down: BTreeSet<VmName>,
}

impl Planner<'_> {
    fn drain(&mut self, node: NodeId, availability: Availability, volumes: DrainedVolumes) {
        let (state, host) = (self.state, self.state.name_of(node));
        // A reboot does not uncordon a host that an operator has cordoned or drained.
        let is_cordoned = state
            .nodes()
            .get(&node)
            .is_some_and(|member| matches!(member.availability, Availability::Cordoned | Availability::Draining));
        let returns = availability == Availability::Rebooting && !is_cordoned;
        let until = if returns { format!("until {host} has rebooted") } else { format!("until {host} is uncordoned") };
        self.evacuate(node, volumes, &until);
        self.lose_standbys(node, &until);
        if volumes == DrainedVolumes::Move && availability == Availability::Draining {
            self.leave_idle_volumes(node);
        }
        self.await_tasks(node);
        if !state.is_alive(node) {
            self.plan.warnings.push(format!("{host} is unreachable, so it cannot be drained until it returns"));
        }
    }

    fn reboot(&mut self, hosts: &[NodeId], volumes: DrainedVolumes) {
        let names = self.names(hosts);
        self.plan.notes.push(format!("hosts reboot one at a time: {names}"));
        for node in hosts {
            self.drain(*node, Availability::Rebooting, volumes);
        }
        if hosts.len() > 1 {
            self.plan.notes.push("an instance that moves to a host that has yet to reboot moves again".to_owned());
        }
        self.plan.destructive = true;
    }

    fn remove_node(&mut self, node: NodeId, dead: bool, abandon_volumes: bool) {
        let (state, host) = (self.state, self.state.name_of(node));
        self.evacuate(node, drained_volumes(false, abandon_volumes), &format!("until another host joins as {host}"));
        self.lose_standbys(node, "until another host has a copy");
        self.plan.notes.push(format!("{host} leaves the cluster"));
        if state.directories().next().is_some() {
            self.plan.warnings.push(format!(
                "snapshots stay on the host that took them, so any on {host} can no longer be used; `blixard volume \
                 snapshots VM` shows where they are"
            ));
        }
        if state.absent().contains_key(&node) && state.directories().next().is_some() {
            self.plan.warnings.push(format!(
                "{host} has not rejoined, and may have newer volumes than the cluster has recorded; without it, VMs start with \
                 the newest volumes on the other hosts"
            ));
        }
        if dead {
            self.assume_dead(node);
        } else {
            self.await_tasks(node);
        }
        if abandon_volumes {
            self.abandon_volumes_on(node);
            let directories = state.directories_on(node).iter().filter_map(|directory| directory.name.parse().ok());
            let is_only_retained = |id: &InstanceId| {
                state.volumes_on(id).is_none() && state.retained_volumes(id).is_some_and(|home| home.node == node)
            };
            for id in directories.filter(is_only_retained) {
                self.plan.warnings.push(format!("the retained volumes of {id} on {host} are abandoned"));
            }
        }
        self.plan.destructive = true;
    }

    fn confirm_dead(&mut self, node: NodeId, abandon_volumes: bool) {
        let until = format!("until {} returns", self.state.name_of(node));
        self.evacuate(node, drained_volumes(false, abandon_volumes), &until);
        self.lose_standbys(node, &format!("{until} or another host has a copy"));
        self.assume_dead(node);
        if abandon_volumes {
            self.abandon_volumes_on(node);
        }
        self.plan.destructive = true;
    }

    fn move_instance(&mut self, id: &InstanceId, to: NodeId, abandon_volumes: bool) {
        let is_abandoned = abandon_volumes && self.state.volumes_on(id).is_some();
        let is_placed = !host_of(self.state, id).is_empty();
        let target = self.state.name_of(to);
        let why = match (is_placed, is_abandoned) {
            // Only an instance whose volumes have a copy on the target can move while it is not placed.
            (false, _) => format!("starts on {target} with the copy of its volumes there"),
            (true, true) => format!("restarts on {target} with empty volumes"),
            (true, false) => format!("restarts on {target}"),
        };
        self.step(id, MOVE, why);
        self.check_min_available(&[(id.clone(), DrainOutcome::Moves(to))]);
        if is_abandoned {
            self.abandon(id);
        } else {
            self.explain_restart(id, to);
        }
        self.plan.destructive = abandon_volumes;
    }

    fn stop_vm(&mut self, name: &VmName, why: &str) {
        for (id, _) in self.state.instances_of(name) {
            self.step(id, PlanStep::STOP, why.to_owned());
            self.plan.notes.extend(retained_volumes(self.state, id));
        }
        self.plan.destructive = true;
    }

    /// Adds a step for each instance on `node`. Instances that are tied to the node stay down `until` some event.
    fn evacuate(&mut self, node: NodeId, volumes: DrainedVolumes, until: &str) {
        let state = self.state;
        let (mut outcomes, is_lost) = (drain_plan(state, node, volumes), !state.is_alive(node));
        outcomes.retain(|(id, outcome)| {
            is_lost
                || matches!(outcome, DrainOutcome::MovesWithoutVolumes(_) | DrainOutcome::Stops)
                || !self.leave_live(id, *outcome, self.live)
        });
        for (id, outcome) in &mut outcomes {
            if is_lost && matches!(outcome, DrainOutcome::MovesWithVolumes(_)) {
                *outcome = DrainOutcome::DownWithVolumes;
            }
            let why = match outcome {
                DrainOutcome::Moves(to) if state.has_current_copy(id) => {
                    format!("restarts on {} with the in-sync copy of its volumes", state.name_of(*to))
                }
                DrainOutcome::Moves(to) => format!("restarts on {}", state.name_of(*to)),
                DrainOutcome::MovesWithoutVolumes(to) => {
                    format!("restarts on {} with empty volumes", state.name_of(*to))
                }
                DrainOutcome::MovesWithVolumes(to) => {
                    self.describe_copy(id);
                    format!("restarts on {} after its volumes are copied", state.name_of(*to))
                }
                DrainOutcome::DownWithVolumes => format!("{}; down {until}", self.why_tied(id, is_lost)),
                DrainOutcome::DownPinned => format!("it is pinned to this host; down {until}"),
                DrainOutcome::DownNoHost => "no other host can run it; down until one can".to_owned(),
                DrainOutcome::Stops => "stops last; its VM runs on every eligible host".to_owned(),
            };
            let action = if *outcome == DrainOutcome::Stops { PlanStep::STOP } else { MOVE };
            self.step(id, if outcome.is_down() { PlanStep::DOWN } else { action }, why);
            self.down.extend(outcome.is_down().then(|| id.vm.clone()));
        }
        self.check_min_available(&outcomes);
    }

    /// Warns about each VM that these outcomes, all of one host, take below its `minAvailable`.
    fn check_min_available(&mut self, outcomes: &[(InstanceId, DrainOutcome)]) {
        let state = self.state;
        let Some((first, _)) = outcomes.first() else { return };
        let host = host_of(state, first);
        let is_open =
            |node: &Node| node.availability == Availability::Active && !node.leaving && node.name.as_str() != host;
        let is_any_open = state.nodes().values().any(is_open);
        let down: BTreeSet<_> = outcomes.iter().filter(|(_, outcome)| outcome.is_down()).map(|(id, _)| id).collect();
        let stopped = outcomes.iter().filter(|(id, _)| is_up(state, id)).map(|(id, _)| &id.vm);
        for name in stopped.collect::<BTreeSet<_>>() {
            let Some(vm) = state.vm(name).filter(|_| !state.runs_everywhere(name)) else { continue };
            let replicas = vm.spec.runners.len();
            let least = vm.spec.min_available.map_or(replicas.saturating_sub(1), usize::from);
            let up = || state.instances_of(name).map(|(id, _)| id).filter(|id| is_up(state, id));
            let staying = up().filter(|id| !down.contains(id)).count();
            let is_tied = |(id, outcome): &&(InstanceId, DrainOutcome)| {
                id.vm == *name && outcome.is_down() && (*outcome != DrainOutcome::DownNoHost || !is_any_open)
            };
            // The disruption budget does not wait for replicas that can run only on this host.
            let awaited = least.min(replicas - outcomes.iter().filter(is_tied).count());
            if staying < up().count() && staying < awaited {
                self.plan.warnings.push(format!(
                    "{name} would fall below minAvailable ({least}) without {host}, so {host} keeps a replica until \
                     enough others are ready"
                ));
            } else if staying < up().count() && staying < least {
                self.plan.warnings.push(format!(
                    "{name} falls below minAvailable ({least}) without {host}: {staying} of {replicas} replicas stay up"
                ));
            } else if staying <= least && least > 0 && up().any(|id| !down.contains(id) && is_listed(outcomes, id)) {
                self.plan.warnings.push(format!(
                    "{name} has no replica to spare above minAvailable ({least}), so the one on {host} may have to wait"
                ));
            }
        }
    }

    fn await_tasks(&mut self, node: NodeId) {
        let tasks = self.task_names(node);
        if !tasks.is_empty() {
            self.plan.notes.push(format!("{} is empty only when these tasks end: {tasks}", self.state.name_of(node)));
        }
    }

    fn assume_dead(&mut self, node: NodeId) {
        let (host, tasks) = (self.state.name_of(node), self.task_names(node));
        self.plan.warnings.push(format!("{host} must be powered off: any VM that still runs there may run twice"));
        if !tasks.is_empty() {
            self.plan.notes.push(format!("these tasks on {host} fail: {tasks}"));
        }
    }

    /// Adds the volumes on `node`, including those of instances that are stopped or already wait for it. Volumes with an
    /// in-sync copy are never abandoned with their host.
    fn abandon_volumes_on(&mut self, node: NodeId) {
        let state = self.state;
        let is_abandoned = |id| state.volumes_on(id) == Some(node) && !state.has_current_copy(id);
        for (id, instance) in state.instances().iter().filter(|(id, _)| is_abandoned(id)) {
            if instance.placement.is_none() && state.desired_spec(id).is_some_and(|spec| spec.host.is_none()) {
                self.step(id, START, "starts with empty volumes once a host can run it".to_owned());
            }
            self.abandon(id);
        }
    }

    fn abandon(&mut self, id: &InstanceId) {
        let host = self.state.volumes_on(id).map(|node| self.state.name_of(node)).unwrap_or_default();
        self.plan.warnings.push(format!("the volumes of {id} on {host} are abandoned: it loses their data"));
        if let Some(standby) = self.state.standby(id) {
            self.plan
                .warnings
                .push(format!("the copy of {id} on {} is not used either", self.state.name_of(standby.node)));
        }
    }

    fn step(&mut self, id: &InstanceId, action: &str, why: String) {
        let host = host_of(self.state, id);
        self.plan.steps.push(PlanStep { instance: id.to_string(), action: action.to_owned(), host, why });
    }

    fn names(&self, nodes: &[NodeId]) -> String {
        nodes.iter().map(|node| self.state.name_of(*node)).collect::<Vec<_>>().join(", ")
    }

    fn task_names(&self, node: NodeId) -> String {
        self.state.tasks_on(node).map(|task| task.to_string()).collect::<Vec<_>>().join(", ")
    }

    fn finish(self) -> OperationPlan {
        let mut plan = OperationPlan { down_vms: self.down.iter().map(ToString::to_string).collect(), ..self.plan };
        if !plan.down_vms.is_empty() {
            plan.warnings.insert(0, format!("these VMs have instances that stay down: {}", plan.down_vms.join(", ")));
        }
        plan
    }
}

/// Returns the hosts that would reboot, in order. While a rolling reboot is in progress or halted, these are its
/// current and pending hosts and those in `requested`.
fn reboot_order(state: &State, requested: &BTreeSet<NodeId>, leader: Option<NodeId>) -> Vec<NodeId> {
    let (mut hosts, reboots) = (requested.clone(), state.rolling_reboot());
    match reboots {
        Some(reboots) => hosts.extend(reboots.pending.iter().chain(&reboots.current)),
        None if hosts.is_empty() => {
            hosts.extend(state.nodes().iter().filter(|(_, member)| !member.leaving).map(|(node, _)| node));
        }
        None => {}
    }
    let current = reboots.and_then(|reboots| reboots.current);
    let mut hosts = Vec::from_iter(hosts);
    hosts.sort_by_key(|node| (Some(*node) != current, Some(*node) == leader));
    hosts
}

fn is_listed(outcomes: &[(InstanceId, DrainOutcome)], id: &InstanceId) -> bool {
    outcomes.iter().any(|(listed, _)| listed == id)
}

fn is_up(state: &State, id: &InstanceId) -> bool {
    let placement = state.instances().get(id).and_then(|instance| instance.placement.as_ref());
    placement
        .is_some_and(|placed| placed.phase == InstancePhase::Running && !placed.stopping && state.is_alive(placed.node))
}

/// Returns the name of the host on which an instance is placed, or an empty string.
fn host_of(state: &State, id: &InstanceId) -> String {
    let placement = state.instances().get(id).and_then(|instance| instance.placement.as_ref());
    placement.map(|placement| state.name_of(placement.node)).unwrap_or_default()
}

fn retained_volumes(state: &State, id: &InstanceId) -> Option<String> {
    Some(format!("the volumes of {id} are retained on {}", state.name_of(state.volumes_on(id)?)))
}
