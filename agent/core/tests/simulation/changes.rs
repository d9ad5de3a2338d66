//! Membership changes, as short scripted scenarios with golden traces.

use std::collections::BTreeSet;

use blixard_core::driver::MembershipChange;
use blixard_model::types::{NodeId, RaftId};

use super::scripts::{acknowledged, applied_everywhere, assert_golden_trace, other_than, three};
use super::world::{FOUNDER, MILLISECOND, SECOND, World};

/// Returns a world with a bootstrap server and a learner that has caught up.
fn with_a_learner(golden: &str) -> (World, RaftId) {
    let mut world = World::bootstrapped(6);
    applied_everywhere(&mut world, FOUNDER);
    let from = world.trace.len();
    let learner = RaftId(2);
    world.change(FOUNDER, MembershipChange::AddLearner(learner)).unwrap();
    world.install(learner);
    let keeps_up = |world: &World| world.status(FOUNDER).peers.iter().all(|peer| peer.caught_up);
    world.until("a learner that keeps up", |world| !world.status(FOUNDER).peers.is_empty() && keeps_up(world));
    assert_golden_trace(&world, from, golden);
    (world, learner)
}

fn until_voters(world: &mut World, ids: &[RaftId]) {
    let voters: BTreeSet<RaftId> = ids.iter().copied().collect();
    world.until("the servers", |world| ids.iter().all(|id| world.status(*id).membership.voters == voters));
}

#[test]
fn learner_is_added_promoted_and_removed_with_one_entry_each() {
    let (mut world, learner) = with_a_learner(include_str!("traces/learner_added.txt"));
    let from = world.trace.len();
    world.change(FOUNDER, MembershipChange::Promote(learner)).unwrap();
    until_voters(&mut world, &[FOUNDER, learner]);
    assert_golden_trace(&world, from, include_str!("traces/learner_promoted.txt"));
    world.run_for(SECOND);
    let from = world.trace.len();
    world.change(FOUNDER, MembershipChange::Remove(learner)).unwrap();
    until_voters(&mut world, &[FOUNDER]);
    assert_golden_trace(&world, from, include_str!("traces/server_removed.txt"));
}

#[test]
fn leader_is_removed_by_its_transfer_target() {
    let mut world = three(10);
    let old = world.elect();
    world.run_for(SECOND);
    let from = world.trace.len();
    let new = other_than(&world, &[old]);
    world.with(old, |server| server.driver().transfer_leader(new)).unwrap();
    world.until("an entry of its term", |world| world.leader() == Some(new) && world.status(new).commit > 1);
    world.change(new, MembershipChange::Remove(old)).unwrap();
    let third = other_than(&world, &[old, new]);
    until_voters(&mut world, &[new, third]);
    assert_golden_trace(&world, from, include_str!("traces/leader_removed.txt"));
    let may_leave = |world: &World| world.servers[&new].notifies_removal(NodeId(old.0), old);
    world.until("removal notification", may_leave);
}

#[test]
fn responsive_peers_are_always_active_and_unreachable_peers_become_inactive() {
    let mut world = three(14);
    let leader = world.elect();
    applied_everywhere(&mut world, leader);
    world.run_for(SECOND);
    let active = |world: &World| world.status(leader).peers.iter().filter(|peer| peer.recently_active).count();
    for _ in 0..3000 {
        world.run_for(MILLISECOND);
        assert_eq!(active(&world), 2, "at {}", world.now);
    }
    let unreachable = other_than(&world, &[leader]);
    world.isolate(unreachable);
    world.run_for(SECOND / 2);
    assert_eq!(active(&world), 1);
}

/// The servers whose disks hold an entry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Holders {
    All,
    Leader,
}

/// Returns three servers whose leader crashed with a membership change that is on its disk but not applied.
fn with_a_pending_change(holders: Holders) -> (World, RaftId, usize) {
    let mut world = three(12);
    let leader = world.elect();
    applied_everywhere(&mut world, leader);
    world.run_for(SECOND);
    let from = world.trace.len();
    if holders == Holders::Leader {
        world.isolate(leader);
    }
    world.change(leader, MembershipChange::AddLearner(RaftId(9))).unwrap();
    let last = world.status(leader).last_index;
    let holders = if holders == Holders::All { world.ids() } else { vec![leader] };
    world.until("the entry on disk", |world| holders.iter().all(|id| world.servers[id].log.durable.last() == last));
    assert!(world.status(leader).membership.learners.is_empty(), "the change is not applied yet");
    world.crash(leader);
    (world, leader, from)
}

#[test]
fn replicated_change_is_applied_by_the_crashed_leaders_successor() {
    let (mut world, old, from) = with_a_pending_change(Holders::All);
    let learners = BTreeSet::from([RaftId(9)]);
    world.until("the change", |world| {
        world.running().iter().all(|id| world.status(*id).membership.learners == learners)
    });
    assert_golden_trace(&world, from, include_str!("traces/change_survives.txt"));
    world.start(old);
    world.until("the change there", |world| world.status(old).membership.learners == learners);
}

#[test]
fn unreplicated_change_is_superseded_and_does_not_block_the_next() {
    let (mut world, old, from) = with_a_pending_change(Holders::Leader);
    world.heal();
    world.until("a successor", |world| world.leader().is_some());
    let new = world.elect();
    let at = world.servers[&old].log.durable.last();
    world.until("another entry in its place", |world| world.running().iter().all(|id| world.status(*id).applied >= at));
    assert_golden_trace(&world, from, include_str!("traces/change_superseded.txt"));
    world.start(old);
    world.change(new, MembershipChange::AddLearner(RaftId(8))).unwrap();
    let learners = BTreeSet::from([RaftId(8)]);
    world.until("the other change", |world| {
        world.ids().iter().all(|id| world.status(*id).membership.learners == learners)
    });
    let command = world.propose(new).unwrap();
    acknowledged(&mut world, &command);
}

#[test]
fn promotion_survives_a_crash_of_all_servers() {
    let (mut world, learner) = with_a_learner(include_str!("traces/learner_added.txt"));
    world.change(FOUNDER, MembershipChange::Promote(learner)).unwrap();
    until_voters(&mut world, &[FOUNDER, learner]);
    world.run_for(SECOND / 10);
    for id in world.ids() {
        world.crash(id);
        world.start(id);
        assert!(world.status(id).membership.voters.contains(&learner), "server {id} relies on the previous voters");
    }
}
