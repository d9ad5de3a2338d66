//! After a recovery or restore, earlier members keep their instances until each has rejoined or is confirmed dead.

use super::*;

/// Isolates a follower and returns it. The others continue without it, while the operator believes them lost.
fn cut_off(world: &mut World) -> HostId {
    let [survivor, _] = followers(world);
    world.isolate(survivor);
    survivor
}

/// Heals the network, and rejoins all hosts that are not members of the latest epoch.
fn all_rejoin(world: &mut World) {
    world.network.cut.clear();
    let others: Vec<HostId> =
        world.hosts.values().filter(|host| !host.is_retired && !world.is_member(host)).map(|host| host.id).collect();
    for id in others {
        world.rejoin(id);
    }
}

/// Waits until no host is absent and all declared VMs are running.
fn wait_for_recovery(world: &mut World) {
    world.until("return", |world| world.truth.absent().is_empty());
    world.until("start in the new cluster", |world| world.all_are_armed() && world.is_settled());
}

#[test]
fn recovered_cluster_starts_nothing_that_may_run_under_an_earlier_lease() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        let [survivor, _] = followers(&world);
        uncordon(&mut world, survivor);
        move_to(&mut world, survivor);
        world.isolate(survivor);
        world.until("failover", |world| matches!(world.alive(&web())[..], [HERE | THERE]));
        let holder = world.alive(&web())[0];
        world.recover(survivor);
        world.run_for(20 * SECOND);
        assert_eq!(world.alive(&web()), [holder], "the unreachable nodes continue");
        for closed in [survivor, if holder == HERE { THERE } else { HERE }] {
            cordon(&mut world, closed);
        }
        let gone = HostId(6);
        let node = NodeId(6);
        world.retire(gone);
        submit(&mut world, Command::RemoveNode { node, dead: true, abandon_volumes: false });
        all_rejoin(&mut world);
        wait_for_recovery(&mut world);
    };
    assert_rule(scenario, Mutation::ForgetsTheAbsent, &[TWICE]);
}

#[test]
fn unit_with_the_wrong_failover_policy_is_stopped_before_its_node_returns() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        let survivor = cut_off(&mut world);
        world.declared.vm("web", 1, Failover::Manual);
        let declared = world.declared.command();
        submit(&mut world, declared);
        move_to(&mut world, THERE);
        move_to(&mut world, HERE);
        world.recover(survivor);
        cordon(&mut world, HERE);
        all_rejoin(&mut world);
        wait_for_recovery(&mut world);
    };
    assert_rule(scenario, Mutation::IgnoresUnitTemplate, &[TWICE]);
}

#[test]
fn rejoining_host_always_arms_again() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        let long = LeaseTerms::new(30_000, 1_000, 3_000, 36_000).expect("the lease terms are consistent");
        cordon(&mut world, THERE);
        declare_lease(&mut world, long);
        let before = world.back_up(world.leader().expect("somebody leads"));
        declare_lease(&mut world, LeaseTerms::FAST);
        let epoch = world.truth.nodes()[&NodeId(HERE.0)].lease.epoch.next();
        world.kill_fence(HERE);
        let is_armed = |world: &World| world.truth.nodes()[&NodeId(HERE.0)].lease.epoch == epoch;
        world.until("arming", is_armed);
        world.until("start", World::is_settled);
        let after = world.back_up(world.leader().expect("somebody leads"));

        // This timeline has lost everything after the first backup. In it, the host arms with a longer lease under the
        // same epoch number.
        world.restore(HostId(108), &before);
        all_rejoin(&mut world);
        wait_for_recovery(&mut world);
        assert!(is_armed(&world));
        // The operator abandons this timeline and restores the second backup.
        world.retire(HostId(108));
        world.restore(HostId(109), &after);
        all_rejoin(&mut world);
        world.until("return", |world| world.truth.absent().is_empty());
        world.until("start", |world| world.all_are_armed() && world.alive(&web()) == [HERE]);
        uncordon(&mut world, THERE);
        world.isolate(HERE);
        wait_for_failover(&mut world);
    };
    assert_rule(scenario, Mutation::KeepsLeasesAfterRecovery, &[TWICE]);
}

fn declare_lease(world: &mut World, lease: LeaseTerms) {
    world.declared.lease = lease;
    let declared = world.declared.command();
    submit(world, declared);
}
