//! The rules that keep a floating address from having two holders.

use super::*;

const TWO_HOLDERS: &str = "two holders";

/// Returns a cluster in which the worker [`HERE`] has the address.
fn holding(seed: u64, mutation: Mutation) -> World {
    let mut declared = Declared::new(3);
    declared.vm("web", 1, Failover::Automatic);
    declared.floating = Some(Failover::Automatic);
    let mut world = World::new(seed, 5, declared, mutation);
    world.until("leases", World::all_are_armed);
    for availability in [Availability::Draining, Availability::Active] {
        for node in [1, 2, 3, 5].map(NodeId) {
            submit(&mut world, Command::SetAvailability { node, availability, abandon_volumes: false });
        }
        world.until("holder", |world| world.holders() == [HERE]);
    }
    world
}

fn wait_for_another_holder(world: &mut World) {
    world.until("other holder", |world| world.holders().iter().any(|holder| *holder != HERE));
}

#[test]
fn the_kernel_releases_the_address_of_a_hung_tap_service_in_time() {
    let scenario: Scenario = |seed, mutation| {
        let mut world = holding(seed, mutation);
        world.isolate(HERE);
        world.run_for(SECOND);
        world.host(HERE).taps.paused_until = world.now + 60 * SECOND;
        wait_for_another_holder(&mut world);
    };
    assert_rule(scenario, Mutation::HoldsAddressForEver, &[TWO_HOLDERS]);
}

#[test]
fn a_new_lease_does_not_renew_an_old_assignment() {
    let scenario: Scenario = |seed, mutation| {
        let mut world = holding(seed, mutation);
        world.host(HERE).taps.directory_stuck_until = Time::MAX;
        world.isolate(HERE);
        wait_for_another_holder(&mut world);
        world.network.cut.clear();
        world.until("leases", World::all_are_armed);
        world.run_for(SECOND);
    };
    assert_rule(scenario, Mutation::HoldsAddressInAnyEpoch, &[TWO_HOLDERS]);
}

#[test]
fn a_clone_cannot_release_the_address_of_its_original() {
    let scenario: Scenario = |seed, mutation| {
        let mut world = holding(seed, mutation);
        world.install(HostId(101), world.hosts[&HERE].node, world.image(HERE));
        world.isolate(HERE);
        wait_for_another_holder(&mut world);
    };
    assert_rule(scenario, Mutation::ReleasesAddressUnarmed, &[TWO_HOLDERS]);
}
