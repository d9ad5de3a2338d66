//! One history: a healthy cluster, some overlapping operations and faults, and then time to recover.

use std::sync::LazyLock;

use blixard_model::command::Command;
use blixard_model::manifest::{AdoptionPolicy, UpdatePolicy};
use blixard_model::types::{Availability, RestartPolicy};
use blixard_testkit::random::Random;
use blixard_testkit::sim::seeds::Tracing;

use super::host::Gaps;
use super::invariants::{Counts, Invariant};
use super::mutations::Mutation;
use super::releases::{Declaration, NAMES, NEEDS, POLICIES, Release, Storage};
use super::rules::Rule;
use super::systems::System;
use super::world::World;

/// Longer than every timeout of an operation, also if a jump of the clock has doubled it.
const REST_MS: u64 = 2 * 3_600_000;
/// A history with more steps does not come to rest.
const MAX_STEPS: u32 = 20_000;

/// The clusters from which histories start, with all VMs ready.
static STARTS: LazyLock<Vec<World>> = LazyLock::new(|| {
    let start = |seed| {
        let random = &mut Random::new(seed);
        let mut world = World::new(random.between(3, 4), [0, 8].map(|runners| Declaration::random(random, runners)));
        world.come_to_rest(random);
        world.declare();
        world.come_to_rest(random);
        world.advance_to(world.now + 60_000);
        world.check_converged();
        world.checker.counts = Counts::default();
        world
    };
    (0..256).map(start).collect()
});

/// Like [`STARTS`], with hosts that declare the manifest, at least one VM with data, and a backup.
static STARTS_WITH_DATA: LazyLock<Vec<World>> = LazyLock::new(|| {
    let start = |seed| {
        let random = &mut Random::new(seed);
        let storage = [Storage::Volumes, Storage::Shared, Storage::None];
        let declared = [0, 1].map(|vm| Declaration {
            storage: storage[random.index(2 + vm)],
            policy: if random.percent(30) { UpdatePolicy::Rolling } else { random.one_of(&POLICIES).unwrap() },
            ..Declaration::random(random, 8 * vm)
        });
        let mut world = World::new(random.between(3, 4), declared);
        if random.percent(20) {
            world.adopt = AdoptionPolicy::MostHosts;
        }
        if random.percent(40) {
            for (number, host) in world.hosts.iter_mut().enumerate() {
                let needs = NEEDS.get(number).into_iter().map(|need| need.parse().unwrap()).collect();
                host.gaps = Some(Gaps { needs, ..Gaps::default() });
            }
        }
        let manifest = world.build_manifest();
        world.hosts.iter_mut().for_each(|host| host.system = Some(System::new(manifest)));
        world.come_to_rest(random);
        world.advance_to(world.now + 60_000);
        world.check_converged();
        world.checker.counts = Counts::default();
        world.back_up();
        world
    };
    (0..128).map(start).collect()
});

/// Whether the VMs of a history have placement rules.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rules {
    Absent,
    Changing,
}

/// Runs the history of `seed`. The result has the first violation, if there was one.
pub fn simulate(seed: u64, mutation: Mutation, tracing: Tracing) -> World {
    let random = &mut Random::new(seed);
    let mut world = disturbed(random, mutation, tracing, Rules::Absent);
    if random.percent(20) {
        world.repair(random);
        world.check_converged();
        if random.percent(50) {
            world.restart_all_hosts(random);
            world.check_converged();
            world.check_spread();
        }
    }
    world
}

/// Like [`simulate`], with placement rules and scheduling policies that change along the way.
pub fn simulate_with_rules(seed: u64, mutation: Mutation, tracing: Tracing) -> World {
    let random = &mut Random::new(seed);
    let mut world = disturbed(random, mutation, tracing, Rules::Changing);
    world.check_rules();
    if world.checker.declared[1].rule == Some(Rule::After) {
        world.repair(random);
        world.restart_all_hosts(random);
    } else {
        world.check_prediction(random);
    }
    world
}

/// Runs operations one after another on hosts that lack runners, bridges and secrets, and checks the plan of each.
pub fn simulate_plans(seed: u64, mutation: Mutation, tracing: Tracing) -> World {
    let random = &mut Random::new(seed);
    let mut world = STARTS[random.index(STARTS.len())].clone();
    world.mutation = mutation;
    world.trace = tracing.begin(|| format!("{:?}\n", world.declared));
    world.open_gaps(random);
    for _ in 0..random.between(1, 4) {
        world.check_plan(random);
    }
    world.check_prediction(random);
    world
}

/// Deploys, rolls back and restores a cluster whose VMs have data. Then follows the advice for each hold.
pub fn simulate_with_data(seed: u64, mutation: Mutation, tracing: Tracing) -> World {
    let random = &mut Random::new(seed);
    let mut world = STARTS_WITH_DATA[random.index(STARTS_WITH_DATA.len())].clone();
    world.mutation = mutation;
    world.trace = tracing.begin(|| format!("{:?} {:?}\n", world.adopt, world.declared));
    for _ in 0..random.between(4, 20) {
        world.disturb_releases(random);
        world.pause(random);
    }
    world.come_to_rest(random);
    world.check_waits();
    world.check_holds();

    world.remove_obstacles(random);
    world.check_holds();
    if random.percent(70) {
        world.follow_advice(random);
    }

    // A new release is a way out of every hold.
    let releases = [0, 1].map(|_| world.build_release(0));
    world.declare_good(releases, random);
    world.check_holds();
    world.confirm_directories(random);
    world.check_converged();
    world
}

/// Returns a cluster that has come to rest after some operations and faults.
fn disturbed(random: &mut Random, mutation: Mutation, tracing: Tracing, rules: Rules) -> World {
    let mut world = STARTS[random.index(STARTS.len())].clone();
    world.mutation = mutation;
    world.trace = tracing.begin(|| format!("{:?}\n", world.declared));
    world.checker.ignores_retries = mutation == Mutation::RetriesAfterAnyChange;
    world.slice_budget = if random.percent(30) { 2 } else { usize::MAX };
    for step in 0..random.between(2, 8) {
        if rules == Rules::Changing && world.has_quorum() && (step == 0 || random.percent(10)) {
            world.change_rules(random);
        }
        world.disturb(random);
        world.pause(random);
    }
    world.come_to_rest(random);
    world.check_waits();
    world
}

impl World {
    /// Lets anything from a few steps to most of an hour pass before the next operation.
    fn pause(&mut self, random: &mut Random) {
        match random.below(10) {
            0..3 => (0..random.below(6)).for_each(|_| _ = self.act(random)),
            3..7 => self.run_for(random.between(100, 12_000), random),
            7..9 => self.run_for(random.between(12_000, 120_000), random),
            _ => self.run_for(random.between(120_000, 3_000_000), random),
        }
    }

    pub fn run_for(&mut self, duration_ms: u64, random: &mut Random) {
        let end = self.now + duration_ms;
        self.run(random, |world| {
            let next = world.next_timer().into_iter().chain(world.next_poll()).fold(end, u64::min);
            (world.now < end).then_some(next)
        });
    }

    pub fn come_to_rest(&mut self, random: &mut Random) {
        self.run(random, |world| {
            let poll = world.next_poll();
            let timer = world.next_timer();
            if world.idle_ms() < REST_MS { timer.into_iter().chain(poll).min() } else { timer }
        });
    }

    /// Runs until `next` returns no time to advance to.
    fn run(&mut self, random: &mut Random, next: impl Fn(&mut Self) -> Option<u64>) {
        for _ in 0..MAX_STEPS {
            if self.checker.violation.is_some() {
                return;
            }
            if !self.act(random) {
                let Some(at) = next(self) else { return };
                self.advance_to(at);
            }
        }
        self.checker.violate(Invariant::Progress, || "the cluster does not come to rest".to_owned());
    }

    /// Removes every cause for which an operation may wait, and declares good releases.
    fn repair(&mut self, random: &mut Random) {
        self.remove_obstacles(random);
        self.declare_good([16, 17].map(Release::new), random);
    }

    /// Ends all reboots and drains, and starts all VMs.
    fn remove_obstacles(&mut self, random: &mut Random) {
        self.note(|| "repair".to_owned());
        self.append(Command::HaltReboots { why: None });
        for node in self.hosts.iter().map(|host| host.id).collect::<Vec<_>>() {
            self.set_availability(node, Availability::Active);
        }
        for name in NAMES.iter() {
            self.append(Command::SetVmRunning { name: name.clone(), running: true });
        }
        self.come_to_rest(random);
    }

    /// Rolls out `releases`, whose guests work.
    fn declare_good(&mut self, releases: [Release; 2], random: &mut Random) {
        for (declared, release) in self.declared.iter_mut().zip(releases) {
            declared.release = release;
            declared.policy = UpdatePolicy::Rolling;
            declared.restart = RestartPolicy::Always;
        }
        self.declare();
        self.come_to_rest(random);
    }

    /// Cuts the power of all hosts, or shuts them down together. They return one after another.
    fn restart_all_hosts(&mut self, random: &mut Random) {
        self.checker.counts.power_cycles += 1;
        if random.percent(50) {
            for node in self.hosts.iter().map(|host| host.id).collect::<Vec<_>>() {
                self.begin_shutdown(node);
                self.run_for(random.below(1_500), random);
            }
            self.run_for(random.below(8_000), random);
        }
        for host in 0..self.hosts.len() {
            self.power_off(host, 30_000 + random.one_of(&[0, 2_000, 50_000, 900_000]).unwrap());
        }
        self.checker.awaits_api = self.checker.declared[1].rule == Some(Rule::After);
        self.checker.timed_out.clear();
        self.come_to_rest(random);
    }
}
