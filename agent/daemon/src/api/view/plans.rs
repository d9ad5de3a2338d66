//! The plans that the CLI and the web UI show before an operation.
//!
//! A plan names every instance that the operation stops, and every volume that it abandons. Where instances end up is the
//! result of a forecast; this module only describes it.

use std::collections::{BTreeMap, BTreeSet};

use blixard_cluster::server::RaftStatus;
use blixard_core::predict::forecast::{Drain, DrainKind, DrainOutcome, Forecast, PlannedDeparture, drain_plan};
use blixard_core::state::State;
use blixard_model::command::Command;
use blixard_model::health::Health;
use blixard_model::manifest::LiveMode;
use blixard_model::types::{Availability, InstanceId, NodeId, VmName};
use blixard_proto::api::{OperationPlan, PlanReply, PlanStep, down_vms, unknown_line};
use tonic::Status;

use super::failover::unmet_needs;
use super::maintenance::shortfall_text;
use super::unknowns::Unknowns;
use super::{floating_moves, forecast};
use crate::api::handlers::downtime::drained_volumes;
use crate::api::handlers::live_migration;
use crate::api::handlers::what_if::failure;

mod copies;
mod migrations;
mod quorum;

use quorum::Quorum;

const MOVE: &str = "move";
const START: &str = "start";

/// The options of a command's drains, which are entries of their own.
#[derive(Clone, Copy, Default)]
pub struct Drains {
    pub moves_volumes: bool,
    pub live: LiveMode,
    /// The mode in the request. `live` may be that of an operation which it resumes.
    pub requested: LiveMode,
}

/// Returns the plan of a command that a user issues to the cluster in `start`. The caller has checked that it is allowed.
///
/// # Errors
/// A drain cannot be as live as requested, or takes too long to predict.
pub fn of_command(
    start: &Forecast,
    raft_status: &RaftStatus,
    command: &Command,
    drains: Drains,
) -> Result<OperationPlan, Status> {
    let state = start.state();
    let quorum = Quorum::new(state, raft_status);
    let mut planner = Planner {
        state,
        plan: OperationPlan::default(),
        departures: Vec::new(),
        down: BTreeSet::new(),
        noted: BTreeSet::new(),
        next_standbys: BTreeMap::new(),
        unknowns: Unknowns::as_of(state),
    };

    if let Some(drain) = drain_of(state, raft_status, command, drains) {
        let predicted = drain_plan(start, &drain).map_err(failure)?;
        live_migration::check_drain(&predicted, drains.requested)?;
        if let DrainKind::Remove(node) = drain.kind {
            planner.next_standbys = copies::next_standbys(state, predicted.future.state(), node);
        }
        planner.departures = predicted.departures;
        planner.down = predicted.down;
        if !predicted.unplanned.is_empty() {
            let hosts = state.names_of(&predicted.unplanned);
            planner.plan.notes.push(unknown_line(&format!(
                "what happens on {hosts}, because the cluster is large; if the reboot waits there, run this command again"
            )));
        }
    }

    match *command {
        Command::SetAvailability { node, availability, abandon_volumes, .. } => {
            if availability == Availability::Draining && !drains.moves_volumes {
                planner.suggest_moving_volumes(node);
            }
            if availability.is_draining() {
                planner.drain(node, availability);
                planner.plan.warnings.extend(quorum.shutdown_warning(node));
            }
            if availability == Availability::Draining && drains.moves_volumes {
                planner.leave_idle_volumes(node);
            }
            if abandon_volumes {
                planner.abandon_volumes_on(node);
            }
            planner.plan.destructive |= abandon_volumes || !planner.down.is_empty();
        }
        Command::BeginReboots { ref nodes, .. } => {
            let hosts = reboot_order(state, raft_status, nodes);
            planner.reboot(&hosts);
            planner.plan.warnings.extend(quorum.reboot_warnings(&hosts));
        }
        Command::RemoveNode { node, dead, abandon_volumes, .. } => {
            planner.remove_node(node, dead, abandon_volumes);
            planner.plan.warnings.extend(quorum.removal_warning(node));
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

    if let Command::Move { instance, to, .. }
    | Command::MoveVolumes { instance, to, .. }
    | Command::Migrate { instance, to, .. } = command
    {
        planner.follow_move(start, command, instance, *to)?;
    }
    Ok(planner.finish())
}

/// Returns the drain that a command starts.
fn drain_of(state: &State, raft_status: &RaftStatus, command: &Command, drains: Drains) -> Option<Drain> {
    let (kind, abandons) = match *command {
        Command::SetAvailability { node, availability, abandon_volumes } if availability.is_draining() => {
            (DrainKind::Drain(node), abandon_volumes)
        }
        Command::BeginReboots { ref nodes } => (DrainKind::Reboot(reboot_order(state, raft_status, nodes)), false),
        Command::RemoveNode { node, dead: false, abandon_volumes } => (DrainKind::Remove(node), abandon_volumes),
        Command::RemoveNode { node, dead: true, abandon_volumes } | Command::ConfirmDead { node, abandon_volumes } => {
            (DrainKind::ConfirmDead(node), abandon_volumes)
        }
        _ => return None,
    };
    Some(Drain { kind, volumes: drained_volumes(drains.moves_volumes, abandons), live: drains.live })
}

/// Returns the plan of a manifest, given its changes.
pub fn of_manifest(state: &State, changes: PlanReply) -> OperationPlan {
    let unused: Vec<_> = changes.unused_directories.iter().map(blixard_proto::api::UnusedDirectory::line).collect();
    let losses = changes.warnings.clone();
    let mut plan = OperationPlan::from(changes);
    plan.warnings.extend(losses.into_iter().chain(unused));
    for step in &mut plan.steps {
        let Ok(id) = step.instance.parse() else { continue };
        step.host = host_of(state, &id);
        plan.destructive |= step.action == PlanStep::DOWN && !step.host.is_empty();
        if step.action == PlanStep::STOP {
            plan.notes.extend(retained_volumes(state, &id));
        }
    }
    plan
}

struct Planner<'a> {
    state: &'a State,
    plan: OperationPlan,
    /// The departures that have no step yet.
    departures: Vec<PlannedDeparture>,
    /// The VMs with a note on why they do not migrate live.
    noted: BTreeSet<VmName>,
    /// The VMs whose downtime the operation needs to have accepted.
    down: BTreeSet<VmName>,
    /// The nodes that get the copies of a node before it is removed.
    next_standbys: BTreeMap<InstanceId, NodeId>,
    unknowns: Unknowns,
}

impl Planner<'_> {
    fn drain(&mut self, node: NodeId, availability: Availability) {
        let state = self.state;
        let host = self.state.name_of(node);
        // A reboot does not uncordon a host that an operator has cordoned or drained.
        let is_cordoned = state
            .nodes()
            .get(&node)
            .is_some_and(|member| matches!(member.availability, Availability::Cordoned | Availability::Draining));
        let returns = availability == Availability::Rebooting && !is_cordoned;
        let until = if returns { format!("until {host} has rebooted") } else { format!("until {host} is uncordoned") };
        let unprotected = if returns { until.clone() } else { format!("{until} or another host has a copy") };
        self.demote_primaries(node, &unprotected);
        self.evacuate(node, &until);
        self.lose_standbys(node, &unprotected);
        self.await_tasks(node);
        if !state.is_alive(node) {
            self.plan.warnings.push(format!("{host} is unreachable, so it cannot be drained until it returns"));
        }
    }

    fn reboot(&mut self, hosts: &[NodeId]) {
        let names = self.names(hosts);
        self.plan.notes.push(format!("hosts reboot one at a time: {names}"));
        for node in hosts {
            self.drain(*node, Availability::Rebooting);
        }
        if hosts.len() > 1 {
            self.plan.notes.push("an instance that moves to a host that has yet to reboot moves again".to_owned());
        }
        self.plan.destructive = true;
    }

    fn remove_node(&mut self, node: NodeId, dead: bool, abandon_volumes: bool) {
        let state = self.state;
        let host = self.state.name_of(node);
        self.evacuate(node, &format!("until another host joins as {host}"));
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
            for directory in state.directories_on(node) {
                let Ok(id) = directory.name.parse::<InstanceId>() else { continue };
                if state.volumes_on(&id).is_none() && state.retained_volumes(&id).is_some_and(|home| home.node == node)
                {
                    self.plan.warnings.push(format!("the retained volumes of {id} on {host} are abandoned"));
                }
            }
        }
        self.plan.destructive = true;
    }

    fn confirm_dead(&mut self, node: NodeId, abandon_volumes: bool) {
        let until = format!("until {} returns", self.state.name_of(node));
        let unprotected = format!("{until} or another host has a copy");
        self.demote_primaries(node, &unprotected);
        self.suggest_restores();
        self.evacuate(node, &until);
        self.lose_standbys(node, &unprotected);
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

    /// Adds what else a move to `to` causes, and warns if the instance does not stay there.
    fn follow_move(&mut self, start: &Forecast, command: &Command, id: &InstanceId, to: NodeId) -> Result<(), Status> {
        floating_moves::add_move_to_plan(&mut self.plan, self.state, id, to);

        let start = &start.clone().with_work_limit(forecast::MAX_PLAN_WORK);
        let mut future = start.clone();
        future.request(command.clone()).map_err(failure)?;
        let Ok(mut effects) = forecast::side_effects(start, &mut future) else {
            self.plan.notes.push(unknown_line("what else the move causes, because the cluster is changing too much"));
            return Ok(());
        };

        effects.retain(|change| change.instance != *id);
        let steps = forecast::steps(self.state, &future, effects);
        self.plan.destructive |= steps.iter().any(|step| step.action == PlanStep::DOWN);
        self.plan.steps.extend(steps);
        self.unknowns.add_start(self.state, id, to);

        let after = future.state();
        let end = after.running_placement(id).map(|placement| placement.node);
        if end != Some(to) && after.is_desired(id) {
            let fate = match end {
                Some(node) => format!("it would run on {}", after.name_of(node)),
                None => "it would be down".to_owned(),
            };
            self.plan.warnings.push(format!("{id} does not end up on {}: {fate}", after.name_of(to)));
        }
        Ok(())
    }

    /// Adds a step for each departure that the drain of `node` causes. Instances that are tied to the node stay down `until`
    /// some event.
    fn evacuate(&mut self, node: NodeId, until: &str) {
        let departures: Vec<_> = self.departures.extract_if(.., |departure| departure.drained == node).collect();
        let mut stops = Vec::new();
        let mut moved = Vec::new();
        for departure in departures {
            self.explain_departure(&departure);
            let Some(step) = self.departure_step(&departure, until) else { continue };
            self.plan.steps.push(step);
            self.plan.destructive |= departure.preempted_by.is_some();

            let PlannedDeparture { instance: id, outcome, .. } = &departure;
            if let Some(to) = outcome.target() {
                self.unknowns.add_start(self.state, id, to);
                moved.push((id.clone(), to));
            }
            let is_there = self.state.running_placement(id).is_some_and(|placement| placement.node == node);
            if is_there && !matches!(outcome, DrainOutcome::Migrates(_)) {
                stops.push((departure.instance, departure.outcome));
            }
        }

        self.check_min_available(&stops);
        floating_moves::add_to_plan(&mut self.plan, self.state, self.state, |address| {
            floating_moves::after_drain(self.state, address, node, &moved)
        });
        floating_moves::warn_of_left_behind(&mut self.plan, self.state, node, &moved);
    }

    /// Returns the step of a departing instance, or `None` if it cannot leave.
    fn departure_step(&mut self, departure: &PlannedDeparture, until: &str) -> Option<PlanStep> {
        let PlannedDeparture { instance: id, from, outcome, .. } = departure;
        let until = match unmet_needs(self.state, id, *from) {
            Some(needs) => format!("{until} and provides {needs} again"),
            None => until.to_owned(),
        };

        let mut why = self.describe(departure, &until)?;
        if let Some(by) = &departure.preempted_by {
            why = format!("preempted by {by}; {why}");
        }
        if let Some(shortfall) = &departure.shortfall {
            why = format!("{why}; first waits for {}", shortfall_text(shortfall));
        }

        let action = match outcome {
            DrainOutcome::Stops => PlanStep::STOP,
            _ if outcome.is_down() => PlanStep::DOWN,
            _ => MOVE,
        };
        Some(PlanStep { instance: id.to_string(), action: action.to_owned(), host: self.state.name_of(*from), why })
    }

    /// Returns what happens to a departing instance, or `None` if it cannot leave.
    fn describe(&mut self, departure: &PlannedDeparture, until: &str) -> Option<String> {
        let state = self.state;
        let id = &departure.instance;
        let target = departure.outcome.target().map_or_default(|node| state.name_of(node));
        Some(match departure.outcome {
            DrainOutcome::Migrates(to) => self.describe_migration(id, to),
            DrainOutcome::Moves(_) if state.volumes_on(id).is_some() => {
                format!("restarts on {target} with the in-sync copy of its volumes")
            }
            DrainOutcome::Moves(_) => format!("restarts on {target}"),
            DrainOutcome::MovesWithoutVolumes(_) => format!("restarts on {target} with empty volumes"),
            DrainOutcome::MovesWithVolumes(_) => {
                self.describe_copy(id);
                format!("restarts on {target} after its volumes are copied")
            }
            DrainOutcome::DownUntilStartOrder(_) => {
                format!("moves to {target}; down until the VMs of its `after` list are ready, or that wait times out")
            }
            DrainOutcome::DownUntilPreempting(_) => {
                format!("no other host has capacity; down until it has preempted instances on {target}")
            }
            DrainOutcome::DownPinned | DrainOutcome::DownWithVolumes if departure.preempted_by.is_some() => {
                "it can run only on this host; down until the host has capacity".to_owned()
            }
            DrainOutcome::DownWithVolumes => {
                format!("{}; down {until}", self.why_tied(id, !state.is_alive(departure.from)))
            }
            DrainOutcome::DownPinned => format!("it is pinned to this host; down {until}"),
            DrainOutcome::DownNoHost => format!("no other host can run it{}; down until one can", self.runner_hint(id)),
            DrainOutcome::Stops => "stops last; its VM runs on every eligible host".to_owned(),
            DrainOutcome::Stays(_) => return None,
        })
    }

    /// Names the hosts that cannot fetch an instance's runner, which an operator can fix before the drain.
    fn runner_hint(&self, id: &InstanceId) -> String {
        let state = self.state;
        let Some(runner) = state.desired_runner(id) else { return String::new() };
        let mut lacking: Vec<_> = state.hosts_without(&runner).iter().copied().collect();
        lacking.retain(|node| state.runner_inventory(*node).is_none_or(|inventory| !inventory.lacks_bridge(&runner)));
        if lacking.is_empty() {
            String::new()
        } else {
            format!(" ({} cannot fetch its runner)", state.names_of(&lacking))
        }
    }

    /// Warns about each VM that these outcomes, all of one host, take below its `minAvailable`.
    fn check_min_available(&mut self, outcomes: &[(InstanceId, DrainOutcome)]) {
        let state = self.state;
        let Some((first, _)) = outcomes.first() else { return };
        let host = host_of(state, first);
        let has_other_host = has_open_host_besides(state, &host);
        let down: BTreeSet<_> = outcomes.iter().filter(|(_, outcome)| outcome.is_down()).map(|(id, _)| id).collect();
        let affected_vms: BTreeSet<_> =
            outcomes.iter().filter(|(id, _)| is_up(state, id)).map(|(id, _)| &id.vm).collect();

        for name in affected_vms {
            if state.runs_everywhere(name) {
                continue;
            }
            let Some(vm) = state.vm(name) else { continue };
            let replicas = vm.spec.instances(name).filter(|id| !state.is_withheld(id)).count();
            let all_but_one = replicas.saturating_sub(1);
            let min_available = vm.spec.min_available.map_or(all_but_one, |least| all_but_one.min(least.into()));

            let up: Vec<_> = state.instances_of(name).map(|(id, _)| id).filter(|id| is_up(state, id)).collect();
            let staying = up.iter().filter(|id| !down.contains(*id)).count();
            let loses_replica = staying < up.len();

            // The disruption budget does not wait for replicas that can run only on this host.
            let tied =
                outcomes.iter().filter(|(id, outcome)| id.vm == *name && is_tied(outcome, has_other_host)).count();
            let awaited = min_available.min(replicas.saturating_sub(tied));

            if loses_replica && staying < awaited {
                self.plan.warnings.push(format!(
                    "{name} would fall below minAvailable ({min_available}) without {host}, so {host} keeps a replica \
                     until enough others are ready"
                ));
            } else if loses_replica && staying < min_available {
                self.plan.warnings.push(format!(
                    "{name} falls below minAvailable ({min_available}) without {host}: {staying} of {replicas} \
                     replicas stay up"
                ));
            } else if staying <= min_available
                && min_available > 0
                && up.iter().any(|id| !down.contains(id) && is_listed(outcomes, id))
            {
                self.plan.warnings.push(format!(
                    "{name} has no replica to spare above minAvailable ({min_available}), so the one on {host} may \
                     have to wait"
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
        let host = self.state.name_of(node);
        let tasks = self.task_names(node);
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
        let host = self.state.volumes_on(id).map_or_default(|node| self.state.name_of(node));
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
        let mut plan = self.plan;
        let down = down_vms(&plan.steps);
        if !down.is_empty() {
            plan.warnings.insert(0, format!("these VMs have instances that stay down: {}", down.join(", ")));
        }
        let accepted: BTreeSet<_> = self.down.iter().map(ToString::to_string).chain(down).collect();
        plan.down_vms = accepted.into_iter().collect();
        plan.notes.extend(self.unknowns.lines().iter().map(|what| unknown_line(what)));
        plan
    }
}

/// Returns the hosts that would reboot, in order. While a rolling reboot is in progress or halted, these are its
/// current and pending hosts and those in `requested`.
pub fn reboot_order(state: &State, raft_status: &RaftStatus, requested: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let leader = raft_status.leader.and_then(|raft| state.node_of_raft(raft)).map(|(node, _)| node);
    let mut hosts = requested.clone();
    let reboots = state.rolling_reboot();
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

/// Returns whether a host other than `host` is active and is not being removed.
fn has_open_host_besides(state: &State, host: &str) -> bool {
    state
        .nodes()
        .values()
        .any(|node| node.availability == Availability::Active && !node.leaving && node.name.as_str() != host)
}

/// Returns whether a replica with this outcome is down because it can run only on its current host.
fn is_tied(outcome: &DrainOutcome, has_other_host: bool) -> bool {
    outcome.is_down()
        && (matches!(outcome, DrainOutcome::DownPinned | DrainOutcome::DownWithVolumes) || !has_other_host)
}

fn is_listed(outcomes: &[(InstanceId, DrainOutcome)], id: &InstanceId) -> bool {
    outcomes.iter().any(|(listed, _)| listed == id)
}

fn is_up(state: &State, id: &InstanceId) -> bool {
    state.health(id) == Some(Health::Ready)
}

/// Returns the name of the host on which an instance is placed, or an empty string.
fn host_of(state: &State, id: &InstanceId) -> String {
    let placement = state.instances().get(id).and_then(|instance| instance.placement.as_ref());
    placement.map_or_default(|placement| state.name_of(placement.node))
}

fn retained_volumes(state: &State, id: &InstanceId) -> Option<String> {
    Some(format!("the volumes of {id} are retained on {}", state.name_of(state.volumes_on(id)?)))
}
