//! The rules of suspending instances instead of killing them.

use super::*;

fn partition_all(world: &mut World) {
    (1..=7).for_each(|host| world.isolate(HostId(host)));
}

fn invocation(world: &World) -> Option<u64> {
    world.hosts[&HERE].units.get(&unit()).map(|unit| unit.run)
}

/// Returns a world in which the instance runs on [`THERE`], and is still suspended on [`HERE`], which is cut off.
fn failed_over(seed: u64, mutation: Mutation) -> World {
    let mut world = running(seed, Failover::Automatic, mutation);
    world.isolate(HERE);
    wait_for_failover(&mut world);
    assert!(invocation(&world).is_some(), "the instance must be suspended");
    world
}

/// The instance neither freezes nor dies.
fn stuck(seed: u64, mutation: Mutation) {
    let mut world = running(seed, Failover::Automatic, mutation);
    world.isolate(HERE);
    world.host(HERE).stuck_until = world.now + 60 * SECOND;
    wait_for_failover(&mut world);
    assert!(world.facts.counts.resets > 0, "its watchdog has reset the host");
}

#[test]
fn an_instance_resumes_after_an_outage_of_the_whole_network_or_of_all_agents() {
    let outages: [fn(&mut World); 2] =
        [partition_all, |world| (1..=7).for_each(|host| world.crash_agent(HostId(host), Some(45 * SECOND)))];
    for seed in 0..SEEDS {
        for outage in outages {
            let mut world = running(seed, Failover::Automatic, Mutation::None);
            let before = invocation(&world);
            outage(&mut world);
            world.run_for(45 * SECOND);
            assert_eq!(world.alive(&web()), [], "seed {seed}");
            world.network.cut.clear();
            world.run_for(20 * SECOND);
            assert_eq!(world.alive(&web()), [HERE], "seed {seed}");
            assert_eq!(invocation(&world), before, "seed {seed}");
        }
    }
}

#[test]
fn a_suspension_does_not_delay_a_failover() {
    for seed in 0..SEEDS {
        let mut world = running(seed, Failover::Automatic, Mutation::None);
        world.run_for(2 * SECOND);
        world.isolate(HERE);
        let wait = Time::try_from(LeaseTerms::FAST.wait().as_micros()).unwrap();
        world.run_for(wait + 100 * MILLISECOND);
        assert_eq!(world.facts.counts.fenced, 1, "seed {seed}");
    }
}

#[test]
fn a_renewal_that_was_granted_before_the_failover_resumes_nothing() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        delay_messages(&mut world, 20 * SECOND);
        world.run_for(2 * SECOND);
        world.isolate(HERE);
        wait_for_failover(&mut world);
        world.run_for(15 * SECOND);
    };
    assert_rule(scenario, Mutation::ResumesOnLateRenewal, &[TWICE]);
}

#[test]
fn a_suspended_instance_dies_frozen_when_its_fence_dies_or_its_host_shuts_down() {
    let scenario = |seed, mutation| {
        let mut world = failed_over(seed, mutation);
        match seed % 3 {
            0 => world.kill_fence(HERE),
            1 => world.shut_down(HERE, 60 * SECOND),
            _ => world.network.cut.clear(),
        }
        world.until("the kill", |world| invocation(world).is_none());
    };
    assert_rule(scenario, Mutation::ThawsBeforeKilling, &[TWICE]);
}

#[test]
fn an_instance_counts_as_running_until_its_freeze_is_confirmed() {
    assert_rule(stuck, Mutation::TrustsTheFreezer, &[TWICE]);
}

#[test]
fn an_instance_that_neither_freezes_nor_dies_resets_its_host() {
    assert_rule(stuck, Mutation::PetsWhileFreezing, &[TWICE]);
}

#[test]
fn suspended_instances_are_gone_before_the_next_epoch() {
    let scenario = |seed, mutation| {
        let mut world = failed_over(seed, mutation);
        world.network.cut.clear();
        world.until("leases", World::all_are_armed);
        assert_eq!(invocation(&world), None);
    };
    assert_rule(scenario, Mutation::ArmsWhileSuspended, &[TWICE]);
}

#[test]
fn a_host_with_unsynced_writes_suspends_nothing() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        world.host(HERE).has_shared_storage = true;
        world.isolate(HERE);
        wait_for_failover(&mut world);
    };
    assert_rule(scenario, Mutation::SuspendsUnsyncedWrites, &[TWICE]);
}

#[test]
fn a_fenced_host_returns_without_waiting_for_the_limit() {
    let scenario = |seed, mutation| {
        let mut world = failed_over(seed, mutation);
        world.network.cut.clear();
        world.run_for(5 * SECOND);
        assert!(world.all_are_armed(), "seed {seed}: the host must have a lease");
    };
    assert_rule(scenario, Mutation::IgnoresDenials, &["must have a lease"]);
}

#[test]
fn a_suspension_ends_at_its_limit() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        world.suspension_limit_seconds = 20;
        world.run_for(2 * SECOND);
        partition_all(&mut world);
        world.run_for(22 * SECOND);
        assert!(invocation(&world).is_some());
        world.run_for(4 * SECOND);
        assert_eq!(invocation(&world), None, "the instance must be killed");
    };
    assert_rule(scenario, Mutation::SuspendsForEver, &["must be killed"]);
}

#[test]
fn the_last_host_to_return_from_a_network_failure_keeps_its_instances() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        let before = invocation(&world);
        (4..=7).for_each(|host| world.isolate(HostId(host)));
        world.run_for(15 * SECOND);
        world.network.cut.retain(|(from, to)| [*from, *to].contains(&HERE));
        world.run_for(3 * SECOND);
        world.network.cut.clear();
        world.run_for(8 * SECOND);
        assert_eq!(invocation(&world), before, "the instance must keep running");
    };
    assert_rule(scenario, Mutation::FencesReturningHosts, &["the instance must keep running"]);
}
