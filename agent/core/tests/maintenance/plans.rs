//! Hosts that lack runners, bridges and secrets, and the comparison of each plan with what then happens.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::predict::forecast::{DrainPlan, Forecast};
use blixard_core::schedule::Capacity;
use blixard_core::schedule::maintenance::admission::check_request;
use blixard_core::state::State;
use blixard_model::command::Command;
use blixard_model::types::{Availability, InstanceId, NodeId, StorePath};
use blixard_testkit::random::Random;

use super::host::Gaps;
use super::invariants::Invariant;
use super::outcome::is_running;
use super::releases::{NAMES, NEEDS, Release, runners_of};
use super::world::World;

/// The releases of each VM whose guests work. The hosts have run the first ones, and may lack the others.
const GOOD_RELEASES: [[usize; 3]; 2] = [[0, 1, 2], [8, 9, 10]];

/// Where the instances must end up. A replica that waits for another is overtaken by other VMs, which changes their hosts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Hosts {
    Same,
    Any,
}

/// Returns the host and the runner of each instance that runs.
fn running(state: &State) -> BTreeMap<InstanceId, (NodeId, StorePath)> {
    let running = state.instances().keys().filter(|id| is_running(state, id));
    let placed = running.filter_map(|id| Some((id, state.running_placement(id)?)));
    placed.map(|(id, placement)| (id.clone(), (placement.node, placement.unit.runner.clone()))).collect()
}

impl World {
    /// Gives the VMs needs and perhaps rules, and takes runners and needs away from hosts that do not use them.
    pub fn open_gaps(&mut self, random: &mut Random) {
        self.hosts.iter_mut().for_each(|host| host.gaps = Some(Gaps::default()));
        for (declared, need) in self.declared.iter_mut().zip(NEEDS) {
            declared.need = random.percent(60).then_some(need);
            declared.policy = blixard_model::manifest::UpdatePolicy::Rolling;
        }
        if random.percent(50) {
            self.change_rules(random);
        }
        self.declare();
        self.rest(random);
        for host in &mut self.hosts {
            let runners = GOOD_RELEASES.iter().flatten().flat_map(|release| runners_of(*release));
            let is_unused = |runner: &&StorePath| host.guests.values().all(|guest| guest.unit.runner != **runner);
            let runners = runners.filter(is_unused).filter(|_| random.percent(20)).cloned().collect();
            let unneeded = NAMES.iter().zip(NEEDS).filter(|(vm, _)| host.guests.keys().all(|id| id.vm != **vm));
            let needs = unneeded.filter(|_| random.percent(40)).map(|(_, need)| need.parse().unwrap()).collect();
            host.gaps = Some(Gaps { needs, runners });
            host.is_dirty = true;
        }
        let gaps: Vec<_> = self.hosts.iter().map(|host| host.gaps.clone()).collect();
        self.note(|| format!("{gaps:?}"));
        self.rest(random);
    }

    /// Runs until nothing happens any more, and every replica that runs counts as ready.
    fn rest(&mut self, random: &mut Random) {
        self.come_to_rest(random);
        self.run_for(600_000, random);
        self.come_to_rest(random);
    }

    /// Plans one operation, runs it without any fault, and compares.
    pub fn check_plan(&mut self, random: &mut Random) {
        let node = self.hosts[random.index(self.hosts.len())].id;
        let before = running(&self.state);
        match random.below(10) {
            0..4 => {
                let Some(plan) = self.drain(node) else { return };
                self.rest(random);
                self.check_departures(&plan, &before);
                self.set_availability(node, Availability::Active);
            }
            4..6 => {
                let Some(plan) = self.reboot(random.percent(50).then_some(node)) else { return };
                self.rest(random);
                self.check_reboot_plan(&plan);
                self.append(Command::HaltReboots { why: None });
            }
            6..8 => self.check_move(node, &before, random),
            _ => self.check_manifest(random),
        }
        self.rest(random);
    }

    fn check_departures(&mut self, plan: &DrainPlan, before: &BTreeMap<InstanceId, (NodeId, StorePath)>) {
        let after = running(&self.state);
        let planned =
            plan.departures.iter().filter(|one| one.shortfall.is_none() && before.contains_key(&one.instance));
        let planned: BTreeSet<_> = planned
            .filter(|one| one.outcome.is_down() && one.outcome.target().is_none())
            .map(|one| &one.instance)
            .collect();
        let is_down = |id: &&InstanceId| !after.contains_key(*id) && !self.state.runs_everywhere(&id.vm);
        let down: BTreeSet<_> = before.keys().filter(is_down).collect();
        let waits = plan.departures.iter().any(|one| one.shortfall.is_some());
        self.checker.counts.planned_outages += planned.len() as u64;
        let is_announced = down.iter().all(|id| plan.down.contains(&id.vm));
        self.checker
            .require(is_announced, Invariant::Plan, || format!("{down:?} are down; planned: {:#?}", plan.departures));
        if !waits {
            let vms: BTreeSet<_> = plan.departures.iter().map(|one| &one.instance.vm).collect();
            self.compare(plan.future.clone(), if vms.len() < plan.departures.len() { Hosts::Any } else { Hosts::Same });
        }
    }

    /// A host's return takes time, so instances may end up on other hosts than planned, but not fewer of them.
    fn check_reboot_plan(&mut self, plan: &DrainPlan) {
        if plan.departures.iter().any(|one| one.shortfall.is_some()) {
            return;
        }
        self.checker.counts.checked_plans += 1;
        let state = &self.state;
        let is_slow =
            state.rolling_reboot().and_then(|reboots| reboots.current).is_some_and(|node| state.is_empty(node));
        let is_finished = state.rolling_reboot().is_none_or(|reboots| reboots.current.is_none()) || is_slow;
        let what =
            || format!("the rolling reboot is stuck: {:?}; planned: {:#?}", state.rolling_reboot(), plan.departures);
        self.checker.require(is_finished, Invariant::Plan, what);
    }

    fn check_move(&mut self, to: NodeId, running: &BTreeMap<InstanceId, (NodeId, StorePath)>, random: &mut Random) {
        let Some(instance) = running.keys().nth(random.index(running.len().max(1))).cloned() else { return };
        let spec = self.state.desired_spec(&instance).expect("a running instance is desired");
        let is_unfit = Capacity::new(&self.state).unfit_reason(&self.state, &instance, to, &spec).is_some();
        let command = Command::Move { instance, to, abandon_volumes: false, force: false };
        let mut future = self.forecast();
        let clock = self.clock();
        if is_unfit || check_request(&self.state, &command, clock).is_err() || future.request(command.clone()).is_err()
        {
            return;
        }
        self.request(command);
        self.rest(random);
        self.compare(future, Hosts::Same);
    }

    fn check_manifest(&mut self, random: &mut Random) {
        let vm = random.index(NAMES.len());
        if random.percent(50) {
            self.scale(vm, random);
        } else {
            self.declared[vm].release = Release::new(random.one_of(&GOOD_RELEASES[vm]).unwrap());
        }
        let mut future = self.forecast();
        future.apply(self.manifest()).expect("the manifest is valid");
        // The plan says that it does not know whether the hosts have runners which are new.
        let mut new = self.declared[vm].runners().iter().filter(|runner| self.state.vm_of_runner(runner).is_none());
        let is_lacking = |runner: &StorePath| {
            self.hosts.iter().flat_map(|host| &host.gaps).any(|gaps| gaps.runners.contains(runner))
        };
        let is_known = !new.any(is_lacking);
        self.declare();
        self.rest(random);
        if is_known {
            self.compare(future, Hosts::Same);
        }
    }

    /// Checks that the same instances run as in the forecast, on the same hosts and with the same runners.
    fn compare(&mut self, mut future: Forecast, hosts: Hosts) {
        future.settle().expect("the cluster is small");
        self.checker.counts.checked_plans += 1;
        let predicted = running(future.state());
        let real = running(&self.state);
        // Which instance moves for balance depends on the order in which guests become ready.
        let is_equal = predicted.keys().eq(real.keys())
            && predicted.values().zip(real.values()).all(|((planned_node, planned_runner), (node, runner))| {
                planned_runner == runner && (planned_node == node || hosts == Hosts::Any || self.policy.rebalance)
            });
        self.checker.require(is_equal, Invariant::Plan, || format!("predicted {predicted:#?}, but found {real:#?}"));
    }
}
