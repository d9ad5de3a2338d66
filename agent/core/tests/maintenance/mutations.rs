//! Mutations: bugs injected into single components, each of which the simulation must detect.

use std::borrow::Cow;

use blixard_core::reconcile::next_uses;
use blixard_core::state::{RolloutPhase, StartBlocker, State};
use blixard_model::command::{Command, LogEntry, RolloutStep, SchedulingDecision};
use blixard_model::runner_history::{ChoiceNumber, NextUse, RunnerHistory};
use blixard_model::types::{Generation, InstanceId, NodeId};
use blixard_model::unit::{Observed, UnitPhase};
use blixard_testkit::sim::seeds::assert_violates;

use super::history::{simulate, simulate_with_data, simulate_with_rules};
use super::invariants::{Invariant, free_cpus, placement};
use super::releases::NAMES;

/// The number of histories within which each mutation must be detected.
const SEEDS: u64 = 20_000;

/// An injected bug.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Mutation {
    #[default]
    None,
    /// A jump of the wall clock makes a replica ready.
    TrustsWallClock,
    /// The leader checks the budget against a state that lacks entries which it has appended.
    IgnoresUnappliedEntries,
    /// Moves and restarts bypass the budget.
    SkipsRequestCheck,
    /// A drain may leave any VM down, whatever its plan said.
    AcceptsAnyDowntime,
    /// A drain stops all instances of its host at once.
    EvictsAll,
    /// A host reboots as soon as it is empty.
    RebootsWithoutQuorumCheck,
    /// Resuming a rolling reboot queues all hosts again.
    ResumesWithAllHosts,
    /// The leader decides only when the state changes.
    HasNoTimers,
    /// A crash after the end of a rollout is ignored.
    IgnoresProbation,
    /// Any change of a declaration retries a failed release.
    RetriesAfterAnyChange,
    /// An instance is placed although another one uses its runner.
    IgnoresRunnerUsers,
    /// Provisional placements stay.
    NeverSpreads,
    /// An instance is placed on the first host with a free CPU.
    PlacesAnywhere,
    /// No instance is placed while a host is unreachable.
    NeverReplaces,
    /// The sweep moves nothing.
    NeverRelocates,
    /// The sweep moves all replicas at once.
    RelocatesAll,
    /// A held instance starts at once.
    IgnoresStartOrder,
    /// Hosts keep no history with the data, so they start any runner.
    KeepsNoHistory,
    /// A host offers a manifest that a restore has lost as a new one.
    ForgetsManifestNumbers,
    /// A host does not compare the data directories of two runners.
    IgnoresDirectories,
    /// A host reads the history only once it has begun to stop the guest.
    StopsBeforeDeciding,
    /// A host refuses every runner but the last one.
    RefusesNewRunners,
    /// `vm update` has no effect on a held VM.
    IgnoresConfirmation,
}

impl Mutation {
    /// Injects a bug into the effect of an entry.
    pub fn change_entry<'a>(self, state: &State, entry: &'a LogEntry) -> Cow<'a, LogEntry> {
        match (self, &entry.command) {
            (Self::ResumesWithAllHosts, Command::BeginReboots { nodes }) if nodes.is_empty() => {
                let command = Command::BeginReboots { nodes: state.nodes().keys().copied().collect() };
                Cow::Owned(LogEntry { command, ..entry.clone() })
            }
            (Self::IgnoresConfirmation, Command::ControlRollout { vm, back: false })
                if state.update_hold(vm).is_some() =>
            {
                let command = Command::SetVmRunning { name: vm.clone(), running: true };
                Cow::Owned(LogEntry { command, ..entry.clone() })
            }
            _ => Cow::Borrowed(entry),
        }
    }

    /// Injects a bug into what `node` reads from the data of its instances.
    pub fn change_observation(self, node: NodeId, state: &State, observed: &mut Observed) {
        for NextUse { instance, runner, .. } in next_uses(node, state) {
            let choice = state.runner_choice(&instance, &runner);
            let is_running = observed.vms.get(&instance).is_some_and(|vm| vm.phase == UnitPhase::Running);
            let history = observed.runner_histories.get_mut(&instance);
            // With this history, the reconciler finds nothing to refuse or to record.
            let blank = RunnerHistory::new(runner.clone(), choice);
            match (self, history) {
                (Self::KeepsNoHistory, _) => _ = observed.runner_histories.insert(instance, blank),
                (Self::StopsBeforeDeciding, Some(history)) if is_running && history.runner != runner => {
                    *history = blank;
                }
                (Self::RefusesNewRunners, Some(history)) => history.choice.number = ChoiceNumber(choice.number.0 + 1),
                (Self::IgnoresDirectories, _) => _ = observed.unused_directories.remove(&instance),
                _ => {}
            }
        }
    }

    /// Injects a bug into the scheduler's decisions.
    pub fn change_decisions(self, state: &State, decisions: &mut Vec<Command>) {
        match self {
            Self::IgnoresProbation => decisions.retain(|decision| {
                let Command::StepRollout { vm, step: RolloutStep::Fail { .. }, .. } = decision else { return true };
                state.rollout(vm).is_some_and(|rollout| rollout.phase != RolloutPhase::Probation)
            }),
            Self::NeverSpreads => decisions.retain(|decision| {
                let Command::Unplace { instance, .. } = decision else { return true };
                state.is_outdated(instance) || placement(state, instance).is_none_or(|placed| !placed.is_provisional)
            }),
            Self::IgnoresRunnerUsers if decisions.is_empty() => decisions.extend(place_despite_runner_user(state)),
            Self::PlacesAnywhere => {
                for decision in decisions {
                    if let Command::Place { instance, node, .. } = decision
                        && placement(state, instance).is_none()
                        && state.volumes_on(instance).is_none()
                    {
                        *node =
                            state.nodes().keys().copied().find(|other| free_cpus(state, *other) > 0).unwrap_or(*node);
                    }
                }
            }
            Self::NeverReplaces if !state.nodes().keys().all(|node| state.is_alive(*node)) => {
                decisions.retain(|decision| !matches!(decision, Command::Place { .. }));
            }
            Self::EvictsAll if decisions.is_empty() => {
                let drained = state.alive_nodes().filter(|node| state.is_evacuating(*node));
                for id in drained.flat_map(|node| state.placed_on(node)) {
                    let Some(placed) = state.running_placement(id) else { continue };
                    let generation = placed.unit.generation;
                    decisions.push(Command::Unplace { instance: id.clone(), generation, to: None });
                }
            }
            Self::NeverRelocates => decisions.retain(|decision| !is_relocation(decision)),
            Self::RelocatesAll if decisions.iter().any(is_relocation) => {
                let Some(Command::DecideScheduling {
                    decision: SchedulingDecision::Relocate { to, reason, .. }, ..
                }) = decisions.pop()
                else {
                    return;
                };
                let relocate = |generation| SchedulingDecision::Relocate { generation, to, reason, is_live: false };
                decisions.extend(decide_each(state, state.instances_of(&NAMES[1]).map(|(id, _)| id), relocate));
            }
            Self::IgnoresStartOrder if decisions.is_empty() => {
                let allow = |generation| SchedulingDecision::AllowStart { generation, unready: None };
                decisions.extend(decide_each(state, state.held_instances(None), allow));
            }
            _ => {}
        }
    }
}

fn is_relocation(decision: &Command) -> bool {
    matches!(decision, Command::DecideScheduling { decision: SchedulingDecision::Relocate { .. }, .. })
}

fn decide_each<'a>(
    state: &State,
    ids: impl Iterator<Item = &'a InstanceId>,
    decision: impl Fn(Generation) -> SchedulingDecision,
) -> Vec<Command> {
    let decide = |id: &InstanceId| {
        Some(Command::DecideScheduling {
            instance: id.clone(),
            decision: decision(placement(state, id)?.unit.generation),
        })
    };
    ids.filter_map(decide).collect()
}

fn place_despite_runner_user(state: &State) -> Option<Command> {
    let is_blocked = |id: &&_| {
        let blocker =
            state.desired_spec(id).filter(|spec| spec.vcpus == 1).and_then(|spec| state.start_blocker(id, &spec));
        matches!(blocker, Some(StartBlocker::RunnerInUse(_))) && state.volumes_on(id).is_none()
    };
    let instance = state.unplaced_instances(None).map(|(_, id)| id).find(is_blocked)?.clone();
    let (node, _) =
        state.nodes().iter().find(|(id, node)| free_cpus(state, **id) > 0 && node.lease.arming().is_some())?;
    let generation = Generation(state.instances()[&instance].generation.0 + 1);
    Some(Command::Place { instance, node: *node, generation })
}

fn assert_detected(mutation: Mutation, expected: Invariant) {
    assert_violates(simulate, SEEDS, mutation, expected);
}

#[test]
fn bugs_in_the_budget_are_detected() {
    for mutation in [Mutation::TrustsWallClock, Mutation::IgnoresUnappliedEntries, Mutation::SkipsRequestCheck] {
        assert_detected(mutation, Invariant::MinAvailable);
    }
}

#[test]
fn unannounced_downtime_and_a_lost_quorum_are_detected() {
    assert_detected(Mutation::AcceptsAnyDowntime, Invariant::AnnouncedDowntime);
    assert_detected(Mutation::RebootsWithoutQuorumCheck, Invariant::Quorum);
}

#[test]
fn a_drain_that_stops_too_many_instances_or_ignores_their_order_is_detected() {
    for expected in [Invariant::Concurrency, Invariant::StopOrder] {
        assert_violates(simulate_with_rules, SEEDS, Mutation::EvictsAll, expected);
    }
}

#[test]
fn operations_that_hang_or_repeat_are_detected() {
    assert_detected(Mutation::HasNoTimers, Invariant::Progress);
    assert_detected(Mutation::ResumesWithAllHosts, Invariant::RebootsOnce);
}

#[test]
fn a_failed_release_that_stays_or_returns_is_detected() {
    assert_detected(Mutation::IgnoresProbation, Invariant::Probation);
    assert_detected(Mutation::RetriesAfterAnyChange, Invariant::StaysAway);
}

#[test]
fn a_runner_that_runs_twice_is_detected() {
    assert_detected(Mutation::IgnoresRunnerUsers, Invariant::RunnerOnce);
}

#[test]
fn replicas_that_stay_on_one_host_are_detected() {
    assert_detected(Mutation::NeverSpreads, Invariant::Spread);
}

#[test]
fn an_earlier_release_on_newer_data_is_detected() {
    for mutation in [Mutation::KeepsNoHistory, Mutation::ForgetsManifestNumbers] {
        assert_violates(simulate_with_data, SEEDS, mutation, Invariant::ForwardOnly);
    }
}

#[test]
fn holds_that_are_missing_late_wrong_or_permanent_are_detected() {
    for (mutation, expected) in [
        (Mutation::IgnoresDirectories, Invariant::KeepsDirectories),
        (Mutation::StopsBeforeDeciding, Invariant::HoldKeepsRunning),
        (Mutation::RefusesNewRunners, Invariant::HeldRightly),
        (Mutation::IgnoresConfirmation, Invariant::HoldResolves),
    ] {
        assert_violates(simulate_with_data, SEEDS, mutation, expected);
    }
}

#[test]
fn broken_placement_rules_are_detected() {
    for (mutation, expected) in [
        (Mutation::PlacesAnywhere, Invariant::Rules),
        (Mutation::NeverReplaces, Invariant::Prediction),
        (Mutation::NeverRelocates, Invariant::Rules),
        (Mutation::NeverRelocates, Invariant::Preferences),
        (Mutation::RelocatesAll, Invariant::MinAvailable),
        (Mutation::IgnoresStartOrder, Invariant::StartOrder),
    ] {
        assert_violates(simulate_with_rules, SEEDS, mutation, expected);
    }
}
