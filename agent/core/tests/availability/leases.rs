//! No lease ends within the limits of `docs/manual/requirements.md`.

use super::for_each_seed;
use super::server::Mutation;
use super::world::{FOREVER, World};

/// Returns whether all leases outlast `condition`, which continues for half a minute.
fn leases_hold(seed: u64, servers: &[Mutation], condition: impl Fn(&mut World)) -> bool {
    let mut world = World::new(seed, servers);
    condition(&mut world);
    world.run_for(30_000);
    world.expired.is_empty()
}

fn assert_leases_hold(condition: impl Fn(&mut World)) {
    for_each_seed(|seed| {
        let servers = if seed.is_multiple_of(4) { 5 } else { 3 };
        assert!(leases_hold(seed, &vec![Mutation::None; servers], &condition));
    });
}

fn long_round_trips(world: &mut World) {
    world.round_trip = 450..=550;
}

fn kill_leader(world: &mut World) {
    world.run_for(4000);
    world.kill(world.leader().unwrap());
}

#[test]
fn with_a_leader_whose_syncs_are_slow_or_never_return() {
    for sync_time in [1500, 5000, FOREVER] {
        assert_leases_hold(|world| world.set_sync_time(world.leader().unwrap(), sync_time..=sync_time));
    }
}

#[test]
fn with_all_disks_stalled() {
    assert_leases_hold(|world| world.set_all_sync_times(FOREVER..=FOREVER));
}

#[test]
fn with_syncs_of_a_second_and_a_restart_of_the_leader() {
    assert_leases_hold(|world| {
        world.set_all_sync_times(900..=1100);
        world.run_for(4000);
        let leader = world.leader().unwrap();
        world.stop(leader);
        world.run_for(8000);
        world.start(leader, Mutation::None);
    });
}

#[test]
fn with_syncs_of_half_a_second_and_a_dead_leader() {
    assert_leases_hold(|world| {
        world.set_all_sync_times(400..=600);
        kill_leader(world);
    });
}

#[test]
fn with_round_trips_of_half_a_second() {
    assert_leases_hold(long_round_trips);
}

#[test]
fn with_round_trips_of_a_quarter_second_and_a_dead_leader() {
    assert_leases_hold(|world| {
        world.round_trip = 225..=275;
        kill_leader(world);
    });
}

#[test]
fn with_packet_loss() {
    assert_leases_hold(|world| world.loss_percent = 10);
}

#[test]
fn with_the_jitter_and_loss_of_a_full_queue() {
    assert_leases_hold(|world| {
        world.round_trip = 0..=400;
        world.loss_percent = 1;
    });
}

#[test]
fn with_mixed_election_timeouts_and_a_dead_leader() {
    for_each_seed(|seed| {
        let mut servers = [Mutation::None; 3];
        servers[..=usize::from(seed.is_multiple_of(2))].fill(Mutation::ShortElectionTimeout);
        assert!(leases_hold(seed, &servers, |world| {
            world.set_all_sync_times(100..=300);
            kill_leader(world);
        }));
    });
}

#[test]
fn the_read_rounds_and_the_election_timeout_of_version_0_3_fail_the_check() {
    for mutation in [Mutation::IgnoresLateConfirmations, Mutation::ShortElectionTimeout] {
        assert!((0..10).any(|seed| !leases_hold(seed, &[mutation; 3], long_round_trips)), "{mutation:?}");
    }
}
