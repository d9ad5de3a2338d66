//! Hosts that return with stale state: with an earlier disk image, or after an operator confirmed them dead.

use super::*;

/// Isolates a host until its lease has expired.
fn isolate_until_lease_expires(world: &mut World, id: HostId) {
    world.isolate(id);
    world.run_for(12 * SECOND);
}

#[test]
fn rolled_back_disk_starts_nothing_that_has_moved() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Manual, mutation);
        let [server, _] = followers(&world);
        uncordon(&mut world, server);
        move_to(&mut world, server);
        let image = world.image(server);
        move_to(&mut world, THERE);
        world.power_off(server, Some(SECOND));
        world.host(server).disk = image;
        // The agent exits at the leader's first heartbeat, which may be before it is seen.
        world.until("agent", |world| world.hosts[&server].agent.is_some() || world.facts.counts.lost_logs > 0);
        world.run_for(10 * SECOND);
        assert_eq!(world.alive(&web()), [THERE]);
    };
    assert_rule(scenario, Mutation::ActsOnStaleState, &[TWICE]);
}

#[test]
fn server_with_a_rolled_back_disk_does_not_vote_after_detecting_the_lost_log() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Manual, mutation);
        let leader = world.leader().expect("somebody leads");
        let [server, other] = followers(&world);
        world.isolate(other);
        let image = world.image(server);
        move_to(&mut world, THERE);
        world.crash_agent(server, None);
        world.host(server).disk = image;
        world.wake(server);
        world.until("word of the leader", |world| world.facts.counts.lost_logs > 0);
        // The remaining servers lack the move, and must not form a quorum.
        world.power_off(leader, None);
        world.network.cut.clear();
        world.crash_agent(HERE, Some(SECOND));
        world.run_for(20 * SECOND);
        assert_eq!(world.alive(&web()), [THERE]);
        world.wake(leader);
        world.until("leader", |world| world.leader().is_some());
        world.run_for(5 * SECOND);
        assert_eq!(world.alive(&web()), [THERE]);
    };
    assert_rule(scenario, Mutation::IgnoresLostLog, &[TWICE]);
}

#[test]
fn host_wrongly_confirmed_dead_stops_its_instances_on_return() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Manual, mutation);
        isolate_until_lease_expires(&mut world, HERE);
        world.deny(HERE);
        submit(&mut world, Command::ConfirmDead { node: NodeId(HERE.0), abandon_volumes: false });
        wait_for_failover(&mut world);
        let runs = |world: &World| !world.hosts[&HERE].units.is_empty();
        match seed % 3 {
            0 => assert!(runs(&world), "the operator was wrong"),
            1 => world.crash_agent(HERE, Some(SECOND)),
            _ => world.power_off(HERE, Some(SECOND)),
        }
        world.run_for(5 * SECOND);
        world.network.cut.clear();
        world.until("stop of an unwanted instance", |world| !runs(world));
        world.run_for(10 * SECOND);
        assert_eq!(world.alive(&web()), [THERE]);
        // The host is usable again.
        move_to(&mut world, HERE);
    };
    assert_rule(scenario, Mutation::KeepsUnplacedInstances, &["no stop of an unwanted instance"]);
}
