//! Tests of drains that copy the volumes of VMs with placement rules.

use blixard_model::command::{InstancePhase, VolumeDirectory};
use blixard_model::manifest::VmSpec;
use blixard_model::replication::{CopyMode, CopyReport, CopyState};
use blixard_model::types::{Availability, InstanceId};
use blixard_testkit::random::Random;
use serde_json::json;

use super::concurrent_drains::{DRAINED, on_first_node};
use crate::predict::forecast::{Drain, DrainPlan, drain_plan};
use crate::schedule::*;
use crate::state::tests::{Fixture, id, ruled, vm};

/// Returns a VM whose volumes stay behind in a drain.
fn staying(name: &str, replicas: usize) -> VmSpec {
    VmSpec { disk_mib: 10, ..vm(name, replicas) }
}

/// Returns a VM whose volumes a drain copies.
fn copied(name: &str, replicas: usize) -> VmSpec {
    let mut spec = staying(name, replicas);
    spec.volumes.move_on_drain = true;
    spec
}

fn replicated(name: &str) -> VmSpec {
    let mut spec = staying(name, 1);
    spec.volumes.replicas = 2;
    spec
}

fn with(anchor: &str, spec: VmSpec) -> VmSpec {
    ruled(spec, json!({ "affinity": [anchor] }))
}

/// A cluster whose hosts report in a random order.
struct Cluster {
    fixture: Fixture,
    random: Random,
    /// The VMs with several replicas that have had none running.
    outages: Vec<String>,
}

impl Cluster {
    /// Runs `vms` on the first node. The other nodes have `cpus` CPUs.
    fn new(vms: &[(&str, VmSpec)], cpus: &[u32], seed: u64) -> Self {
        let mut fixture = on_first_node(vms, cpus);
        let mut directories = Vec::new();
        for id in fixture.state.instances().keys() {
            if let Some(volumes) = fixture.state.volumes_of(id) {
                directories.push(VolumeDirectory { name: id.to_string(), since: volumes.since, ..<_>::default() });
            }
        }
        fixture.propose(Command::ReportVolumes { node: DRAINED, directories });

        let mut cluster = Self { fixture, random: Random::new(seed), outages: Vec::new() };
        cluster.run();
        cluster
    }

    /// Starts the drain of the first node as its plan has announced it.
    fn start_drain(&mut self) -> DrainPlan {
        let plan = drain_plan(&self.fixture.forecast(), &Drain::of(DRAINED)).unwrap();
        self.fixture.set_node(1, Availability::Draining);
        self.fixture.propose(Command::AcceptDowntime { node: Some(DRAINED), downtime: plan.downtime() });
        plan
    }

    /// Runs the scheduler and the hosts until nothing is left to do.
    fn run(&mut self) {
        let mut has_waited = false;
        for _ in 0..500 {
            let before = self.fixture.index;
            self.schedule();
            self.record_outages();

            let mut instances: Vec<_> = self.fixture.state.instances().keys().cloned().collect();
            while !instances.is_empty() {
                let id = instances.swap_remove(self.random.index(instances.len()));
                if self.report(&id) {
                    break;
                }
            }

            let is_idle = self.fixture.index == before;
            if is_idle && has_waited {
                return;
            }
            if is_idle {
                self.fixture.pass_time(600);
            }
            has_waited = is_idle;
        }
        panic!("the scheduler does not come to rest: {:?}", self.fixture.decisions());
    }

    fn schedule(&mut self) {
        let now = self.fixture.later();
        let mut pass = Pass::at(now);
        while !pass.is_finished() {
            for decision in pass.decide(&self.fixture.state, usize::MAX) {
                self.fixture.decide(decision);
            }
        }
    }

    fn record_outages(&mut self) {
        let state = &self.fixture.state;
        let runs = |id| state.running_placement(id).is_some_and(|placed| placed.phase == InstancePhase::Running);
        for second in state.instances().keys().filter(|id| id.replica == 1) {
            if !state.instances_of(&second.vm).any(|(id, _)| runs(id)) {
                self.outages.push(second.vm.to_string());
            }
        }
        self.outages.sort();
        self.outages.dedup();
    }

    /// Makes the next report about an instance. Returns whether there was one.
    fn report(&mut self, id: &InstanceId) -> bool {
        let name = id.to_string();
        match self.fixture.placement(&name) {
            Some(placed) if placed.stopping => self.fixture.report(&name, InstancePhase::Stopped),
            Some(placed) if placed.phase == InstancePhase::Starting && !placed.is_held => {
                self.fixture.report(&name, InstancePhase::Running);
            }
            _ => {
                let Some(report) = copy_report(&self.fixture.state, id) else { return false };
                self.fixture.propose(report);
            }
        }
        true
    }

    /// Returns what is wrong with the end of a drain that has started with `plan`.
    fn fault(&self, plan: &DrainPlan) -> Option<String> {
        let state = &self.fixture.state;
        let is_moving = |id: &&InstanceId| state.standby(id).is_some_and(|standby| standby.handover.is_some());
        if let Some(id) = state.placed_on(DRAINED).next() {
            let wait = DrainWaits::new(state, self.fixture.later().into()).of(id);
            return Some(format!("{id} has not left: {wait:?}"));
        }
        if let Some(id) = state.instances().keys().find(is_moving) {
            return Some(format!("the move of {id} is stuck"));
        }

        // The host of an instance without volumes may depend on which copy is ready first.
        let planned = plan.future.state();
        let outcome = |state: &State, id| (state.placement(id).is_some(), state.volumes_on(id));
        let id = state.instances().keys().find(|id| outcome(state, id) != outcome(planned, id))?;
        Some(format!("{id} in {:?} differs from the plan {:?}", nodes(state), nodes(planned)))
    }
}

fn copy_report(state: &State, id: &InstanceId) -> Option<Command> {
    let instance = &state.instances()[id];
    let primary = instance.volumes_on()?;
    if let Some(attempt) = instance.incoming_copy() {
        return Some(Command::ReportCopy {
            node: primary,
            instance: id.clone(),
            attempt,
            report: CopyReport::Installed,
        });
    }

    let standby = instance.standby()?;
    let is_stopped = instance.placement.is_none();
    let (node, report) = match standby.copy {
        copy if copy.is_behind() && (is_stopped || standby.mode != CopyMode::Move) => (primary, CopyReport::InSync),
        CopyState::OutOfSync => (primary, CopyReport::Precopied),
        CopyState::InSync if is_stopped => (standby.node, CopyReport::Sealed),
        _ => return None,
    };
    Some(Command::ReportCopy { node, instance: id.clone(), attempt: standby.attempt, report })
}

/// Returns the node of each instance, or 0 if it has none.
fn nodes(state: &State) -> Vec<u64> {
    state.instances().keys().map(|id| state.placement(id).map_or(0, |placed| placed.node.0)).collect()
}

/// Checks that a drain goes as planned, keeps a replica of each VM running, and leaves the instances on `expected`.
#[track_caller]
fn assert_drains_to(vms: &[(&str, VmSpec)], cpus: &[u32], expected: &[u64]) {
    for seed in 0..4 {
        let mut cluster = Cluster::new(vms, cpus, seed);
        let plan = cluster.start_drain();
        cluster.run();
        assert_eq!(cluster.fault(&plan), None, "seed {seed}");
        assert!(cluster.outages.is_empty(), "seed {seed}: {:?}", cluster.outages);
        assert_eq!(nodes(&cluster.fixture.state), expected, "seed {seed}");
    }
}

#[test]
fn replicas_with_volumes_follow_any_anchor_within_their_budget() {
    for db in [copied("db", 1), replicated("db"), vm("db", 1)] {
        assert_drains_to(&[("app", with("db", copied("app", 2))), ("db", db)], &[16, 8], &[2, 2, 2]);
    }
}

#[test]
fn a_chain_of_affinities_is_copied_to_a_host_with_room_for_all_of_it() {
    let web = with("app", VmSpec { vcpus: 2, ..copied("web", 1) });
    for app in [copied("app", 1), vm("app", 1)] {
        let vms = [("app", with("db", app)), ("db", copied("db", 1)), ("web", web.clone())];
        assert_drains_to(&vms, &[3, 4], &[3, 3, 3]);
        assert_drains_to(&vms, &[4, 3], &[2, 2, 2]);
    }
}

#[test]
fn a_vm_that_stops_before_its_anchor_is_copied_to_the_next_host_of_that_anchor() {
    let app = ruled(copied("app", 1), json!({ "affinity": ["db"], "after": ["db"] }));
    for db in [copied("db", 1), vm("db", 1)] {
        assert_drains_to(&[("app", app.clone()), ("db", VmSpec { vcpus: 2, ..db })], &[1, 3], &[3, 3]);
    }
}

#[test]
fn no_move_starts_for_a_vm_whose_anchor_stays_and_both_return_after_an_uncordon() {
    let mut cluster = Cluster::new(&[("app", with("db", copied("app", 1))), ("db", staying("db", 1))], &[16, 16], 0);
    let plan = cluster.start_drain();
    cluster.schedule();
    assert_eq!(cluster.fixture.state.standby(&id("app-0")), None);
    cluster.run();
    assert_eq!((cluster.fault(&plan), nodes(&cluster.fixture.state)), (None, vec![0, 0]));

    cluster.fixture.set_node(1, Availability::Active);
    cluster.run();
    assert_eq!(nodes(&cluster.fixture.state), [1, 1]);
}

/// Drains and uncordons the first node, and returns where the instances are then.
fn nodes_after_uncordon(vms: &[(&str, VmSpec)], meanwhile: impl FnOnce(&mut Fixture)) -> Vec<u64> {
    let mut cluster = Cluster::new(vms, &[16], 0);
    cluster.start_drain();
    cluster.run();
    meanwhile(&mut cluster.fixture);
    cluster.fixture.set_node(1, Availability::Active);
    cluster.run();
    nodes(&cluster.fixture.state)
}

#[test]
fn anchors_return_after_an_uncordon_to_a_vm_whose_volumes_have_stayed() {
    for db in [vm("db", 1), copied("db", 1), replicated("db")] {
        assert_eq!(nodes_after_uncordon(&[("app", with("db", staying("app", 1))), ("db", db)], |_| {}), [1, 1]);
    }

    let app = ruled(staying("app", 1), json!({ "affinity": ["cache", "db"] }));
    let vms = [("app", app), ("cache", vm("cache", 1)), ("db", vm("db", 1))];
    assert_eq!(nodes_after_uncordon(&vms, |_| {}), [1, 1, 1]);
}

#[test]
fn an_anchor_does_not_return_if_that_strands_a_running_vm() {
    let vms = [("app", with("db", staying("app", 1))), ("db", vm("db", 1)), ("web", with("db", copied("web", 1)))];
    let tie_web = |fixture: &mut Fixture| {
        fixture.declare(&[vms[0].clone(), vms[1].clone(), ("web", with("db", staying("web", 1)))]);
    };
    assert_eq!(nodes_after_uncordon(&vms, tie_web), [0, 2, 2]);
}

#[test]
fn a_copy_starts_again_if_the_anchor_goes_to_another_host() {
    let mut cluster = Cluster::new(&[("app", with("db", copied("app", 1))), ("db", copied("db", 1))], &[16, 16], 0);
    cluster.start_drain();
    cluster.schedule();
    assert_eq!(cluster.fixture.standby().node, NodeId(2));
    cluster.fixture.move_db(3);
    cluster.run();
    assert_eq!(nodes(&cluster.fixture.state), [3, 3]);
}

#[test]
fn anti_affine_vms_from_two_drained_hosts_are_not_both_copied_to_the_last_one() {
    let vms = [("app", ruled(copied("app", 1), json!({ "antiAffinity": ["db"] }))), ("db", copied("db", 1))];
    let mut cluster = Cluster::new(&vms, &[16, 16], 0);
    let state = &cluster.fixture.state;
    let second = state.instances().keys().find(|id| state.volumes_on(id) != Some(DRAINED)).unwrap();
    let node = state.volumes_on(second).unwrap();
    let since = state.volumes_of(second).unwrap().since;
    let directories = vec![VolumeDirectory { name: second.to_string(), since, ..<_>::default() }];
    cluster.fixture.propose(Command::ReportVolumes { node, directories });

    for node in [DRAINED, node] {
        cluster.fixture.set_node(node.0, Availability::Draining);
    }
    cluster.schedule();
    assert_eq!(["app-0", "db-0"].map(|name| cluster.fixture.state.standby(&id(name)).is_some()), [true, false]);
}

#[test]
fn a_replica_that_stays_down_stops_only_after_the_other_has_moved() {
    assert_drains_to(&[("app", copied("app", 2))], &[1], &[2, 0]);
    assert_drains_to(&[("app", with("db", copied("app", 2))), ("db", copied("db", 1))], &[2], &[2, 0, 2]);
}

#[test]
fn replicas_whose_anchor_stays_down_do_not_wait_for_each_other() {
    let mut cluster = Cluster::new(&[("app", with("db", vm("app", 2))), ("db", staying("db", 1))], &[16], 0);
    let plan = cluster.start_drain();
    cluster.run();
    assert_eq!(cluster.fault(&plan), None);
}

/// Returns VMs with all kinds of volumes, whose rules name only earlier ones.
fn random_vms(random: &mut Random) -> Vec<(&'static str, VmSpec)> {
    let names = ["c", "a", "e", "b", "d"];
    let mut vms = Vec::new();
    for (position, name) in names.into_iter().enumerate() {
        let replicas = random.one_of(&[1, 1, 2]).unwrap();
        let spec = match random.below(8) {
            0 => staying(name, 1),
            1 => replicated(name),
            2 | 3 => vm(name, replicas),
            _ => copied(name, replicas),
        };
        let spec = match (random.one_of(&names[..position]), random.below(5)) {
            (Some(earlier), 0..3) => with(earlier, spec),
            (Some(earlier), 3) => ruled(spec, json!({ "after": [earlier], "affinity": [earlier] })),
            _ => spec,
        };
        vms.push((name, spec));
    }
    vms
}

#[test]
fn a_drain_with_volumes_and_affinities_ends_as_planned_whichever_copy_is_ready_first() {
    let mut failures = Vec::new();
    for seed in 200..300 {
        let mut random = Random::new(seed);
        let cpus = [(); 2].map(|()| random.one_of(&[12, 16]).unwrap());
        let vms = random_vms(&mut random);
        let mut cluster = Cluster::new(&vms, &cpus, seed);
        let plan = cluster.start_drain();
        cluster.run();

        let state = &cluster.fixture.state;
        let runs = |vm: &&String| state.instances_of(&vm.parse().unwrap()).any(|(_, one)| one.placement.is_some());
        let outage = cluster.outages.iter().find(runs).map(|vm| format!("{vm} had no running replica"));
        let fault = cluster.fault(&plan).or(outage);

        cluster.fixture.set_node(1, Availability::Active);
        cluster.run();
        let placed = nodes(&cluster.fixture.state);
        let down = placed.contains(&0).then(|| format!("{placed:?} are the nodes after an uncordon"));
        if let Some(fault) = fault.or(down) {
            let describe = |(name, it): &(&str, VmSpec)| {
                let rules = it.placement.as_ref().map(|rules| (&rules.affinity, &rules.after));
                let volumes = (it.disk_mib, it.volumes.replicas, it.volumes.move_on_drain);
                format!("{name} x{} {volumes:?} {rules:?}", it.runners.len())
            };
            failures.push(format!("seed {seed}: {fault}: {cpus:?} {:?}", vms.iter().map(describe).collect::<Vec<_>>()));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
