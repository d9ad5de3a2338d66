//! Placement rules and scheduling policies: what the operator declares, and the invariants that follow from it.
//!
//! Only `web` has rules. They are evaluated here without any of the scheduler's code.

use std::collections::BTreeSet;

use blixard_core::schedule::LossEstimator;
use blixard_core::state::{ReserveAdmission, State};
use blixard_model::command::{Command, InstancePhase, SchedulingDecision};
use blixard_model::manifest::{PlacementRules, SchedulingPolicy, Strategy};
use blixard_model::types::{Availability, InstanceId, NodeId};
use blixard_testkit::random::Random;
use serde_json::json;

use super::invariants::{Invariant, free_cpus, placement};
use super::outcome::{fits_nowhere, is_running};
use super::releases::{MAX_REPLICAS, NAMES};
use super::world::World;

const PREFERRED: NodeId = NodeId(2);
/// More moves than any history has reasons for.
const MAX_RELOCATIONS: u64 = 24;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    Apart,
    OnePerHost,
    With,
    PrefersApart,
    PrefersWith,
    Failback,
    Spread,
    Everywhere,
    After,
}

impl Rule {
    pub fn declared(self) -> Box<PlacementRules> {
        let rules = match self {
            Self::Apart => json!({ "antiAffinity": ["api"] }),
            Self::OnePerHost => json!({ "antiAffinity": ["web"] }),
            Self::With => json!({ "affinity": ["api"] }),
            Self::PrefersApart => json!({ "preferredAntiAffinity": ["api"], "failback": true }),
            Self::PrefersWith => json!({ "preferredAffinity": ["api"], "failback": true }),
            Self::Failback => json!({ "preferredHosts": ["node2"], "failback": true }),
            Self::Spread => json!({ "spread": "rack", "failback": true }),
            Self::Everywhere => json!({ "everywhere": true }),
            Self::After => json!({ "after": ["api"] }),
        };
        serde_json::from_value(rules).unwrap()
    }
}

pub fn rack(node: NodeId) -> u64 {
    node.0 % 2
}

/// Returns whether `node` has reported that it lacks the runner or a need of an instance.
pub fn lacks_something(state: &State, id: &InstanceId, node: NodeId) -> bool {
    let info = state.nodes().get(&node).and_then(|member| member.info.as_ref());
    let Some((inventory, info)) = info.and_then(|info| Some((info.runners.as_ref()?, info))) else { return false };
    state.desired_spec(id).is_some_and(|spec| {
        inventory.unavailable.contains(&spec.runners[usize::from(id.replica)])
            || spec.needs.iter().any(|need| !info.capabilities.contains(need))
    })
}

/// Returns whether the required rules and the host's reports let an instance be on `node`.
/// `pending` has placements that are not applied yet.
pub fn is_allowed(state: &State, id: &InstanceId, node: NodeId, pending: &[(&InstanceId, NodeId)]) -> bool {
    let [api, web] = &*NAMES;
    if lacks_something(state, id, node) {
        return false;
    }
    let Some(rules) = state.rules(web) else { return true };
    let mut others = state.instances().iter().filter(|(other, _)| *other != id);
    let is_arriving = |other: &InstanceId| pending.contains(&(other, node));
    if rules.affinity.contains(api) {
        return id.vm == *api
            || state.desired_replicas(api) == 0
            || others.filter(|(other, _)| other.vm == *api && state.is_desired(other)).any(|(other, instance)| {
                let running = state.running_placement(other).map(|placed| placed.node);
                is_arriving(other) || running.or(instance.next_node()).or(instance.volumes_on()) == Some(node)
            });
    }
    let is_excluded = |other: &InstanceId| match (id.vm == *web, other.vm == *web) {
        (true, true) => rules.everywhere || rules.anti_affinity.contains(web),
        (false, false) => false,
        _ => rules.anti_affinity.contains(api),
    };
    !others.any(|(other, instance)| {
        let needs_it = instance.volumes_on() == Some(node) && state.volumes_on(id).is_none();
        is_excluded(other)
            && (needs_it || is_arriving(other) || placement(state, other).is_some_and(|placed| placed.node == node))
    })
}

impl World {
    /// Declares another rule and policy.
    pub fn change_rules(&mut self, random: &mut Random) {
        use Rule::{After, Apart, Everywhere, Failback, OnePerHost, PrefersApart, PrefersWith, Spread, With};
        let all = [Apart, OnePerHost, With, PrefersApart, PrefersWith, Failback, Spread, Everywhere, After];
        let rule = random.one_of(&all);
        self.declared[1].rule = if random.percent(90) { rule } else { None };
        self.declared[0].priority = random.one_of(&[100, 500, 900]).unwrap();
        let policy = SchedulingPolicy {
            strategy: if random.percent(15) { Strategy::Pack } else { Strategy::Balance },
            preemption: random.percent(40),
            rebalance: random.percent(30),
            reserve_failover_capacity: random.percent(20),
        };
        if policy.preemption {
            // Capacity must be scarce for that.
            self.declared.iter_mut().for_each(|declared| declared.replicas = MAX_REPLICAS);
            for node in (3..=self.hosts.len() as u64).map(NodeId) {
                self.set_availability(node, Availability::Cordoned);
            }
        }
        self.note(|| format!("{policy:?}"));
        self.policy = policy;
        self.declare();
    }

    /// Checks the decisions of one slice against the state that they were made in.
    pub fn check_decisions(&mut self, decisions: &[Command]) {
        let state = &self.state;
        let checker = &mut self.checker;
        let mut pending = Vec::new();
        for decision in decisions {
            match decision {
                Command::Place { instance, node, .. } if placement(state, instance).is_none() => {
                    let what = || format!("{instance} is placed on {node} against a rule");
                    checker.require(is_allowed(state, instance, *node, &pending), Invariant::Rules, what);
                    pending.push((instance, *node));
                }
                Command::DecideScheduling { instance, decision: SchedulingDecision::Preempt { by, .. } } => {
                    checker.counts.preemptions += 1;
                    let priority = |id| state.desired_spec(id).map(|spec| spec.priority);
                    let is_due = state.settings().scheduling.preemption && priority(instance) < priority(by);
                    checker.require(is_due, Invariant::Rules, || format!("{by} preempts {instance}"));
                }
                Command::DecideScheduling { decision: SchedulingDecision::Relocate { .. }, .. } => {
                    checker.counts.relocations += 1;
                    let is_bounded = checker.counts.relocations <= MAX_RELOCATIONS;
                    checker.require(is_bounded, Invariant::Progress, || "instances move back and forth".to_owned());
                }
                Command::DecideScheduling {
                    instance,
                    decision: SchedulingDecision::AllowStart { unready: Some(_), .. },
                } => {
                    checker.timed_out.insert(instance.clone());
                }
                _ => {}
            }
        }
    }

    /// Checks, after a power cut, that no guest of `web` runs before one of `api` is up, unless its wait has timed out.
    pub fn check_start_order(&mut self) {
        let guests = || self.hosts.iter().flat_map(|host| &host.guests);
        self.checker.awaits_api &= !guests().any(|(id, guest)| id.vm == NAMES[0] && guest.up_since.is_some());
        let early = guests().find(|(id, _)| id.vm == NAMES[1] && !self.checker.timed_out.contains(*id));
        let is_in_order = !self.checker.awaits_api || early.is_none();
        self.checker.require(is_in_order, Invariant::StartOrder, || format!("{early:?} has started before api"));
    }

    /// Checks that, at rest, every instance is where its rules want it, unless something keeps it from moving.
    pub fn check_rules(&mut self) {
        let state = &self.state;
        let web = &NAMES[1];
        let replicas: Vec<_> = state.instances_of(web).map(|(id, _)| id).filter(|id| !state.is_spare(id)).collect();
        let can_move =
            |id: &&InstanceId| is_running(state, id) && !state.is_outdated(id) && state.volumes_on(id).is_none();
        if state.rollout(web).is_some() || !replicas.iter().all(can_move) {
            return;
        }
        let nodes: Vec<_> = replicas.iter().filter_map(|id| Some(placement(state, id)?.node)).collect();
        let misplaced = replicas
            .iter()
            .zip(&nodes)
            .find(|(id, node)| !is_allowed(state, id, **node, &[]) && !fits_nowhere(state, id));
        self.checker.require(misplaced.is_none(), Invariant::Rules, || format!("{misplaced:?} stays against a rule"));
        if replicas.iter().any(|id| state.scheduling_record(id).chosen_node.is_some()) || nodes.is_empty() {
            return;
        }
        let on = |node| nodes.iter().filter(|other| **other == node).count();
        let in_rack = |node| nodes.iter().filter(|other| rack(**other) == rack(node)).count();
        let declared = self.checker.declared[1];
        let rebalances = state.settings().scheduling.rebalance
            && declared.min_available != Some(0)
            && declared.rule != Some(Rule::With);
        let is_better = |node: &NodeId| match declared.rule {
            Some(Rule::Failback) => *node == PREFERRED && on(PREFERRED) == 0,
            Some(Rule::Spread) => 2 * in_rack(*node) + 2 <= nodes.len(),
            _ => rebalances && nodes.iter().any(|crowded| on(*node) + 2 <= on(*crowded)),
        };
        let better = state.nodes().keys().copied().filter(|node| free_cpus(state, *node) > 0).filter(is_better);
        let better = better.into_iter().find(|node| is_allowed(state, replicas[0], *node, &[]));
        let is_rebooting = state.rolling_reboot().is_some_and(|reboots| reboots.halted.is_none());
        self.checker.require(better.is_none() || is_rebooting, Invariant::Preferences, || {
            format!("web is on {nodes:?}, not {better:?}")
        });
    }

    /// Cuts the power of one host of a cluster at rest, and checks that the predicted instances stay down.
    pub fn check_prediction(&mut self, random: &mut Random) {
        // A replica that becomes ready during the failover changes which others may be preempted.
        self.run_for(30_000, random);
        let host = random.index(self.hosts.len());
        let clock = self.clock();
        let state = &self.state;
        let node = self.hosts[host].id;
        let is_changing = state.has_active_rollout() || state.outdated_instances(None).next().is_some();
        if is_changing || state.rolling_reboot().is_some() || self.checker.violation.is_some() {
            return;
        }
        let outages = LossEstimator::new(state, clock).estimate(node).outages;
        let predicted: BTreeSet<_> = outages.into_iter().map(|(id, _)| id).collect();
        let is_up = |state: &State, id: &InstanceId| {
            placement(state, id)
                .is_some_and(|placed| state.is_alive(placed.node) && !matches!(placed.phase, InstancePhase::Ended(_)))
        };
        let up = state.instances().keys().filter(|id| is_up(state, id) && !state.runs_everywhere(&id.vm));
        let up: Vec<_> = up.cloned().collect();
        let relocations = self.checker.counts.relocations;
        self.power_off(host, 4_000_000);
        self.run_for(100_000, random);
        let has_left =
            |id: &InstanceId| placement(&self.state, id).is_none_or(|placed| !self.state.is_alive(placed.node));
        let down: BTreeSet<_> = up.iter().filter(|id| has_left(id)).cloned().collect();
        let predicted = predicted.into_iter().filter(|id| up.contains(id)).collect();
        self.checker.counts.predicted_outages += down.len() as u64;
        // A later move for spread may happen to make room on the only host that has an instance's runner.
        let is_lucky = self.checker.counts.relocations > relocations && self.hosts[host].gaps.is_some();
        let is_right = down == predicted || (is_lucky && down.is_subset(&predicted));
        self.checker.require(is_right, Invariant::Prediction, || format!("{down:?} are down, not {predicted:?}"));
    }
}

pub fn is_deferred(state: &State, id: &InstanceId) -> bool {
    state.needs_admission(id) && matches!(state.scheduling_record(id).admission, ReserveAdmission::Deferred(_))
}
