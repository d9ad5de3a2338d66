//! Who leads after a leader's disk stalls, or after it stops.

use blixard_model::types::RaftId;

use super::for_each_seed;
use super::server::Mutation;
use super::world::{FOREVER, World};

#[test]
fn a_stalled_leader_gives_way_and_is_not_chosen_again() {
    for_each_seed(|seed| {
        let mut world = World::new(seed, &[Mutation::None; 5]);
        let slow = world.leader().unwrap();
        let sync_time = if seed.is_multiple_of(2) { 5000 } else { FOREVER };
        world.set_sync_time(slow, sync_time..=sync_time);
        world.driver(slow).propose(vec![1]).unwrap();
        let took = world.until_replaced(slow);
        assert!(took < 2500, "{took} ms");
        let term = world.term();
        world.run_for(20_000);
        let second = world.leader().unwrap();
        world.stop(second);
        world.start(second, Mutation::None);
        world.run_for(20_000);
        world.kill(world.leader().unwrap());
        world.run_for(20_000);
        assert!(world.leader().is_some_and(|leader| leader != slow));
        assert!(world.term() >= term + 2 && world.expired.is_empty());
    });
}

#[test]
fn leadership_stays_if_all_disks_are_slow() {
    for sync_time in [3000..=3000, 2000..=3500] {
        for_each_seed(|seed| {
            let mut world = World::of_three(seed);
            let term = world.term();
            world.set_all_sync_times(sync_time.clone());
            world.run_for(60_000);
            assert_eq!(world.term(), term);
        });
    }
}

#[test]
fn a_followers_earlier_stall_delays_a_transfer_only_briefly() {
    for_each_seed(|seed| {
        let mut world = World::of_three(seed);
        let leader = world.leader().unwrap();
        for sync_time in [6000, 0] {
            world.set_sync_time(world.followers()[0], sync_time..=sync_time);
            world.driver(leader).propose(vec![1]).unwrap();
            world.run_for(7000);
        }
        world.set_sync_time(leader, FOREVER..=FOREVER);
        world.driver(leader).propose(vec![1]).unwrap();
        let took = world.until_replaced(leader);
        assert!((3500..5000).contains(&took), "{took} ms");
    });
}

#[test]
fn a_stalled_leader_stays_and_renews_leases_if_an_election_would_need_its_disk() {
    for_each_seed(|seed| {
        let mut world = World::of_three(seed);
        let leader = world.leader().unwrap();
        world.kill(world.followers()[0]);
        world.set_sync_time(leader, FOREVER..=FOREVER);
        world.run_for(30_000);
        assert!(world.leader() == Some(leader) && world.expired.is_empty());
    });
}

#[test]
fn a_stopping_leader_chooses_the_faster_follower() {
    for_each_seed(|seed| {
        let mut world = World::of_three(seed);
        let leader = world.leader().unwrap();
        let [fast, slow] = world.followers().try_into().unwrap();
        world.set_sync_time(slow, 400..=400);
        world.driver(leader).propose(vec![1]).unwrap();
        world.run_for(2000);
        world.stop(leader);
        assert_eq!(world.leader(), Some(fast));
    });
}

#[test]
fn a_handover_on_slow_disks_takes_one_election() {
    for_each_seed(|seed| {
        let mut world = World::of_three(seed);
        let term = world.term();
        let leader = world.leader().unwrap();
        world.set_all_sync_times(1000..=1200);
        world.run_for(3000);
        if seed.is_multiple_of(2) {
            world.stop(leader);
        } else {
            let target = RaftId(world.followers()[0]);
            world.driver(leader).transfer_leader(target).unwrap();
        }
        world.until_replaced(leader);
        assert_eq!(world.term(), term + 1);
    });
}

#[test]
fn a_stop_waits_for_no_server_that_has_stopped() {
    for_each_seed(|seed| {
        let mut world = World::of_three(seed);
        assert_eq!(world.stop(world.followers()[1]), 0);
        assert!(world.stop(world.leader().unwrap()) < 200);
        assert!(world.stop(world.leader().unwrap()) <= 1000);
    });
}

#[test]
fn a_handover_that_cannot_succeed_ends_before_any_lease() {
    for_each_seed(|seed| {
        let mut world = World::of_three(seed);
        let leader = world.leader().unwrap();
        world.set_all_sync_times(FOREVER..=FOREVER);
        assert!(world.stop(leader) <= 8000 && world.expired.is_empty());
    });
}
