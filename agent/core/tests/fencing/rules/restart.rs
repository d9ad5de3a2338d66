//! Shutdowns and restarts: no instance from before a restart keeps running or starts again by mistake.

use super::*;

#[test]
fn restarted_host_starts_nothing_before_it_knows_its_current_placements() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Manual, mutation);
        let [server, _] = followers(&world);
        uncordon(&mut world, server);
        move_to(&mut world, server);
        cordon(&mut world, server);
        world.power_off(server, None);
        // Wait until the host's lease has expired.
        world.run_for(12 * SECOND);
        submit(&mut world, Command::ConfirmDead { node: NodeId(server.0), abandon_volumes: false });
        world.until("start elsewhere", |world| world.alive(&web()).len() == 1);
        let elsewhere = world.alive(&web());
        // The host has only its own stale log.
        world.isolate(server);
        world.wake(server);
        world.run_for(5 * SECOND);
        world.network.cut.clear();
        world.run_for(5 * SECOND);
        assert_eq!(world.alive(&web()), elsewhere);
    };
    assert_rule(scenario, Mutation::ActsOnStaleState, &[TWICE]);
}

#[test]
fn epoch_is_valid_only_for_the_fence_it_was_issued_to() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        let disk = world.hosts[&HERE].disk.clone();
        world.install(HostId(104), NodeId(HERE.0), disk);
        // The clone's boot has ended the original's lease. Either may arm now, but not with the earlier epoch.
        world.run_for(15 * SECOND);
        assert_eq!(world.alive(&web()).len(), 1);
    };
    assert_rule(scenario, Mutation::ResumesEpochs, &[TWICE]);
}

#[test]
fn instances_of_an_epoch_stop_when_its_fence_exits() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        world.isolate(HERE);
        world.kill_fence(HERE);
        wait_for_failover(&mut world);
        world.network.cut.clear();
        world.run_for(10 * SECOND);
        assert_eq!(world.alive(&web()), [THERE]);
    };
    assert_rule(scenario, Mutation::LeavesProcessesRunning, &[TWICE]);
}

#[test]
fn fence_ensures_that_nothing_runs_after_shutdown() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        cordon(&mut world, HERE);
        let now = world.now;
        world.host(HERE).stuck_until = now + 60 * SECOND;
        world.shut_down(HERE, 30 * SECOND);
        wait_for_failover(&mut world);
        assert!(world.facts.counts.resets > 0, "its watchdog has reset the host");
        world.run_for(40 * SECOND);
        assert_eq!(world.alive(&web()), [THERE], "and when it is back it starts nothing");
    };
    assert_rule(scenario, Mutation::ExitsBeforeEmpty, &[TWICE]);
}

#[test]
fn drained_instance_stops_before_it_starts_elsewhere() {
    let scenario = |seed, mutation| {
        for failover in [Failover::Automatic, Failover::Manual] {
            let mut world = running(seed, failover, mutation);
            world.reboot(HERE, 20 * SECOND);
            wait_for_failover(&mut world);
            world.until("end", |world| !world.hosts[&HERE].is_on);
            if mutation == Mutation::None {
                assert_eq!(world.facts.counts.emptied, 1, "the fence waited until the cgroup was empty");
            }
        }
    };
    assert_rule(scenario, Mutation::FreesAtShutdownRequest, &[TWICE]);
}

#[test]
fn host_that_shuts_down_without_quorum_stops_instances_and_keeps_their_placements() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Manual, mutation);
        world.isolate(HERE);
        world.reboot(HERE, 10 * SECOND);
        world.until("end", |world| !world.hosts[&HERE].is_on);
        assert_eq!(world.facts.counts.stopped, 1);
        // The instance cannot be placed elsewhere.
        world.until("boot", |world| world.hosts[&HERE].is_on);
        world.run_for(5 * SECOND);
        assert_eq!(world.alive(&web()), []);
        world.network.cut.clear();
        world.until("start", |world| world.alive(&web()) == [HERE]);
    };
    assert_rule(scenario, Mutation::FreesAtBoot, &[TWICE, "no start"]);
}

#[test]
fn boot_racing_with_confirm_dead_leaves_one_running_instance() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Manual, mutation);
        cordon(&mut world, HERE);
        world.power_off(HERE, None);
        // Wait until the host's lease has expired.
        world.run_for(12 * SECOND);
        world.wake(HERE);
        world.until("agent", |world| world.hosts[&HERE].agent.is_some());
        world.run_for(5 * MILLISECOND * (seed % 8));
        let leader = world.leader().expect("somebody leads");
        world.propose(leader, Command::ConfirmDead { node: NodeId(HERE.0), abandon_volumes: false });
        world.run_for(5 * SECOND);
        assert_eq!(world.alive(&web()).len(), 1);
    };
    assert_rule(scenario, Mutation::ActsUnregistered, &[TWICE]);
}

#[test]
fn boot_does_not_prove_that_earlier_instances_have_stopped() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        world.isolate(HERE);
        // The clone boots, while the original still runs the instance.
        let disk = world.hosts[&HERE].disk.clone();
        world.install(HostId(104), NodeId(HERE.0), disk);
        world.until("failover", |world| !matches!(world.alive(&web())[..], [HERE] | []));
    };
    assert_rule(scenario, Mutation::FreesAtBoot, &[TWICE]);
}

#[test]
fn instances_fail_over_from_a_rebooted_host_that_does_not_arm() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        world.power_off(HERE, Some(SECOND));
        world.until("fence", |world| world.hosts[&HERE].fence.is_some());
        world.pause_fence(HERE, 200 * SECOND);
        wait_for_failover(&mut world);
    };
    assert_rule(scenario, Mutation::SkipsFencingAfterBoot, &["no failover"]);
}

#[test]
fn agent_restart_stops_no_correctly_placed_instance() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        let stops = world.facts.counts.stops;
        for _ in 0..4 {
            world.crash_agent(HERE, Some(2 * SECOND));
            world.run_for(6 * SECOND);
        }
        assert_eq!((world.alive(&web()), world.facts.counts.stops), (vec![HERE], stops));
    };
    assert_rule(scenario, Mutation::ActsOnStaleState, &["which is placed there"]);
}
