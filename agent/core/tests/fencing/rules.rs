//! One scenario per safety rule. Each scenario must pass, and must fail with the mutation that breaks its rule.

use blixard_core::state::FailoverState;
use blixard_model::command::Command;
use blixard_model::types::{Availability, Failover, InstanceId, LeaseTerms, NodeEpoch, NodeId};
use blixard_testkit::sim::seeds::assert_panics;

use super::cluster::Declared;
use super::host::UnitName;
use super::mutations::Mutation;
use super::world::{HostId, MILLISECOND, SECOND, Time, World};

mod floating;
mod recovery;
mod restart;
mod stale;
mod stalls;
mod suspension;

/// The worker that initially runs the instance, and the worker that it moves to.
const HERE: HostId = HostId(4);
const THERE: HostId = HostId(5);
/// The number of seeds per rule, and the number within which its mutation must be caught. Seeds vary the leader and the
/// timing.
const SEEDS: u64 = 6;
const SEEDS_TO_CATCH: u64 = 100;

type Scenario = fn(u64, Mutation);

/// Runs `scenario` without a mutation, then with `mutation` until it fails. The failure message must contain one of the
/// `expected` strings.
#[track_caller]
fn assert_rule(scenario: Scenario, mutation: Mutation, expected: &[&str]) {
    (0..SEEDS).for_each(|seed| scenario(seed, Mutation::None));
    assert_panics(scenario, SEEDS_TO_CATCH, mutation, expected);
}

const TWICE: &str = "two live units";

fn web() -> InstanceId {
    "web-0".parse().expect("the name is valid")
}

fn unit() -> UnitName {
    (web(), Failover::Automatic)
}

/// Returns three servers and four workers, two of which are schedulable. The first worker runs the instance.
fn running(seed: u64, failover: Failover, mutation: Mutation) -> World {
    running_on(3, seed, failover, mutation)
}

/// Like [`running`], with the given number of servers.
fn running_on(servers: usize, seed: u64, failover: Failover, mutation: Mutation) -> World {
    let mut declared = Declared::new(servers);
    declared.vm("web", 1, failover);
    let mut world = World::new(seed, 7, declared, mutation);
    world.until("leases", World::all_are_armed);
    for host in [1, 2, 3, 6, 7] {
        cordon(&mut world, HostId(host));
    }
    move_to(&mut world, HERE);
    world
}

/// Submits an operator's command to the leader.
fn submit(world: &mut World, command: Command) {
    world.until("leader", |world| world.leader().is_some());
    let leader = world.leader().expect("as just seen");
    world.propose(leader, command);
    world.run_for(100 * MILLISECOND);
}

fn move_to(world: &mut World, id: HostId) {
    let to = world.hosts[&id].node;
    let end = world.now + 90 * SECOND;
    while world.alive(&web()) != [id] {
        assert!(world.now < end, "the VM did not move to {id:?}: {}", world.describe());
        submit(world, Command::Move { instance: web(), to, abandon_volumes: false, force: false });
        world.run_for(SECOND);
    }
}

fn wait_for_failover(world: &mut World) {
    world.until("failover", |world| world.alive(&web()) == [THERE]);
}

/// Returns the two followers.
fn followers(world: &World) -> [HostId; 2] {
    let leader = world.leader();
    let others: Vec<HostId> = (1..=3).map(HostId).filter(|id| Some(*id) != leader).collect();
    others.try_into().expect("there are three servers")
}

/// Delays all messages from the servers to [`HERE`] by `time`.
fn delay_messages(world: &mut World, time: Time) {
    world.network.slow.extend((1..=3).map(|server| ((HostId(server), HERE), time)));
}

fn cordon(world: &mut World, id: HostId) {
    let node = world.hosts[&id].node;
    let availability = Availability::Cordoned;
    submit(world, Command::SetAvailability { node, availability, abandon_volumes: false });
}

fn uncordon(world: &mut World, id: HostId) {
    let node = world.hosts[&id].node;
    let availability = Availability::Active;
    submit(world, Command::SetAvailability { node, availability, abandon_volumes: false });
}

/// Transfers leadership to `to`.
fn transfer(world: &mut World, to: HostId) {
    while world.leader() != Some(to) {
        if let Some(leader) = world.leader() {
            let raft = world.server(to).expect("the host is a server").id;
            let server = world.server(leader).expect("the leader is running");
            // The result is ignored, because the loop retries.
            let _ = server.replica.driver.transfer_leader(raft);
        }
        world.run_for(200 * MILLISECOND);
    }
}

/// Pauses the worker's agent for `time` after the cluster has armed its node but before the agent has armed the fence.
/// The instance is placed there, in an epoch that is not renewed.
fn armed_and_paused(seed: u64, mutation: Mutation, time: Time) -> World {
    let mut world = running(seed, Failover::Automatic, mutation);
    let node = NodeId(HERE.0);
    let elsewhere = NodeId(THERE.0);
    let epoch = world.truth.nodes()[&node].lease.epoch;
    cordon(&mut world, THERE);
    world.kill_fence(HERE);
    world.until("arming", |world| world.truth.nodes()[&node].lease.epoch > epoch);
    world.pause_fence(HERE, 600 * MILLISECOND);
    world.until("a placement that it knows of", |world| {
        let agent = world.hosts[&HERE].agent.as_ref().expect("the agent is running");
        let instance = agent.known().1.instances().get(&web());
        let placement = instance.and_then(|instance| instance.placement.as_ref());
        placement.is_some_and(|placement| placement.node == node && placement.epoch > epoch)
    });
    let end = world.now + time;
    world.host(HERE).agent_paused_until = end;
    let availability = Availability::Active;
    submit(&mut world, Command::SetAvailability { node: elsewhere, availability, abandon_volumes: false });
    world
}

#[test]
fn a_deadline_counts_from_when_the_renewal_was_sent() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        for slow in [2_500, 5_000, 7_500] {
            delay_messages(&mut world, slow * MILLISECOND);
            world.run_for(6 * SECOND);
        }
        world.isolate(HERE);
        wait_for_failover(&mut world);
    };
    assert_rule(scenario, Mutation::CountsFromReceipt, &[TWICE]);
}

#[test]
fn new_leader_assumes_that_all_leases_were_just_renewed() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        let first = world.leader().expect("somebody leads");
        let [second, _] = followers(&world);
        world.run_for(2 * SECOND);
        transfer(&mut world, second);
        world.run_for(10 * SECOND);
        world.isolate(HERE);
        world.host(HERE).stuck_until = world.now + 60 * SECOND;
        transfer(&mut world, first);
        wait_for_failover(&mut world);
    };
    assert_rule(scenario, Mutation::KeepsGrants, &[TWICE]);
}

#[test]
fn leader_waits_until_the_fence_has_stopped_an_unkillable_instance() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        world.isolate(HERE);
        let now = world.now;
        world.host(HERE).stuck_until = now + 60 * SECOND;
        wait_for_failover(&mut world);
        assert!(world.facts.counts.resets > 0, "its watchdog has reset the host");
    };
    assert_rule(scenario, Mutation::WaitsForTheLeaseOnly, &[TWICE]);
}

#[test]
fn leader_grants_no_renewal_without_a_quorum() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        let first = world.leader().expect("somebody leads");
        let others = followers(&world);
        for other in others {
            world.network.cut.extend([(first, other), (other, first), (HERE, other), (other, HERE)]);
        }
        // The leader is paused most of the time, so it does not notice the partition.
        for _ in 0..5 {
            let now = world.now;
            world.host(first).agent_paused_until = now + 4_300 * MILLISECOND;
            world.run_for(4_400 * MILLISECOND);
        }
        wait_for_failover(&mut world);
    };
    assert_rule(scenario, Mutation::GrantsWithoutQuorum, &[TWICE]);
}

#[test]
fn lease_that_is_being_fenced_is_not_renewed() {
    let scenario = |seed, mutation| {
        // The renewal request arrives at about the time of the decision to fence.
        let mut world = armed_and_paused(seed, mutation, 8_300 * MILLISECOND + seed * 50 * MILLISECOND);
        for server in 1..=3 {
            let others = (1..=3).filter(|other| *other != server);
            let ways = others.map(|other| ((HostId(server), HostId(other)), 120 * MILLISECOND));
            world.network.slow.extend(ways);
        }
        world.until("another start", |world| !world.alive(&web()).is_empty());
        world.network.slow.clear();
        world.isolate(HERE);
        wait_for_failover(&mut world);
    };
    assert_rule(scenario, Mutation::GrantsWhileFencing, &[TWICE]);
}

#[test]
fn new_leader_grants_nothing_before_applying_earlier_decisions() {
    let scenario = |seed, mutation| {
        let mut world = armed_and_paused(seed, mutation, 14 * SECOND);
        for follower in followers(&world) {
            world.server(follower).expect("the follower is running").is_behind = true;
        }
        wait_for_failover(&mut world);
        let leader = world.leader().expect("the cluster has a leader");
        world.power_off(leader, None);
        world.run_for(8 * SECOND);
    };
    assert_rule(scenario, Mutation::GrantsBeforeCatchingUp, &[TWICE]);
}

#[test]
fn stale_epoch_is_not_renewed_under_the_nodes_current_epoch() {
    let scenario = |seed, mutation| {
        let mut world = armed_and_paused(seed, mutation, 16 * SECOND);
        wait_for_failover(&mut world);
        let disk = world.hosts[&HERE].disk.clone();
        world.install(HostId(104), NodeId(HERE.0), disk);
        let epoch = world.truth.nodes()[&NodeId(HERE.0)].lease.epoch;
        world.until("arming of the copy", |world| world.truth.nodes()[&NodeId(HERE.0)].lease.epoch > epoch);
        world.drops_assignments.insert(HERE);
        world.run_for(8 * SECOND);
    };
    assert_rule(scenario, Mutation::GrantsAnyEpoch, &[TWICE]);
}

#[test]
fn delayed_arm_command_ends_no_epoch() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        let lease = world.truth.nodes()[&NodeId(HERE.0)].lease;
        let node = NodeId(HERE.0);
        let arming = lease.arming().expect("the lease is armed");
        let expected = NodeEpoch(lease.epoch.0 - 1);
        world.propose(HERE, Command::Arm { node, expected, nonce: arming.nonce, machine: arming.machine });
        world.run_for(3 * SECOND);
        assert_eq!(world.alive(&web()), [HERE], "the instance must keep running");
    };
    assert_rule(scenario, Mutation::IgnoresExpectedEpoch, &[TWICE, "the instance must keep running"]);
}

#[test]
fn cloned_disk_waits_until_the_original_is_fenced() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        let disk = world.hosts[&HERE].disk.clone();
        world.install(HostId(104), NodeId(HERE.0), disk);
        world.run_for(20 * SECOND);
        // The clone's boot has ended the original's lease. Either may have armed since.
        let alive = world.alive(&web());
        assert_eq!(alive.len(), 1);
        world.isolate(alive[0]);
        world.until("failover", |world| !world.alive(&web()).is_empty() && world.alive(&web()) != alive);
    };
    assert_rule(scenario, Mutation::LetsClonesArm, &[TWICE]);
}

#[test]
fn leader_decisions_expire_with_their_term() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        let first = world.leader().expect("somebody leads");
        let [other, _] = followers(&world);
        uncordon(&mut world, other);
        // Without this the leader would wait, because it has not renewed any lease for a long time.
        (5..=7).for_each(|host| world.isolate(HostId(host)));
        world.until("brake", |world| matches!(world.truth.failover_state(), FailoverState::Frozen { .. }));
        submit(&mut world, Command::ResumeFailover);
        // Vary what the leader does first when it resumes.
        world.run_for(20 * MILLISECOND * (seed % 5));
        let now = world.now;
        world.host(first).agent_paused_until = now + 12 * SECOND;
        world.network.cut.clear();
        world.run_for(20 * SECOND);
        assert_eq!(world.alive(&web()), [HERE], "the instance must keep running");
    };
    // The failure depends on whether the instance's host learns of the decision in time.
    assert_rule(scenario, Mutation::ForwardsDecisions, &[TWICE, "the instance must keep running"]);
}

#[test]
fn stopped_instance_does_not_start_again() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        let file = world.hosts[&HERE].installed[&web()].clone();
        move_to(&mut world, THERE);
        // An operator restores the unit's file and starts the unit.
        world.host(HERE).installed.insert(web(), file);
        world.start_by_hand(HERE, web(), Failover::Automatic);
        world.run_for(SECOND);
        assert_eq!(world.alive(&web()), [THERE]);
    };
    assert_rule(scenario, Mutation::ForgetsTombstones, &[TWICE]);
}

#[test]
fn nothing_starts_in_the_last_second_of_a_lease() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        world.isolate(HERE);
        for _ in 0..12 {
            world.run_for(500 * MILLISECOND);
            world.crash_unit(HERE, &unit());
        }
        wait_for_failover(&mut world);
    };
    assert_rule(scenario, Mutation::StartsAtTheEnd, &["before its lease ends"]);
}

#[test]
fn manual_start_without_a_lease_is_refused() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        world.suspension_limit_seconds = 0;
        world.run_for(2 * SECOND);
        world.isolate(HERE);
        wait_for_failover(&mut world);
        assert!(world.hosts[&HERE].installed.contains_key(&web()), "the unit is still installed on the host");
        world.start_by_hand(HERE, web(), Failover::Automatic);
        world.run_for(SECOND);
        assert_eq!(world.alive(&web()), [THERE]);
    };
    assert_rule(scenario, Mutation::BypassesFence, &[TWICE]);
}

#[test]
fn a_fence_is_armed_only_once_nothing_runs() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        cordon(&mut world, HERE);
        let now = world.now;
        world.host(HERE).stuck_until = now + 60 * SECOND;
        world.kill_fence(HERE);
        world.run_for(9 * SECOND);
    };
    assert_rule(scenario, Mutation::ArmsBeforeItIsEmpty, &[TWICE]);
}

#[test]
fn watchdog_resets_the_host_if_neither_fence_nor_systemd_stops_an_instance() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        let now = world.now;
        world.host(HERE).systemd_paused_until = now + 60 * SECOND;
        world.kill_fence(HERE);
        world.isolate(HERE);
        wait_for_failover(&mut world);
        assert!(world.facts.counts.resets > 0, "its watchdog has reset the host");
    };
    assert_rule(scenario, Mutation::LacksWatchdog, &[TWICE]);
}

#[test]
fn placed_failover_policy_applies_despite_later_declarations() {
    let scenario = |seed, mutation| {
        for failover in [Failover::Manual, Failover::Automatic] {
            let mut world = running(seed, failover, mutation);
            world.isolate(HERE);
            let other = if failover == Failover::Manual { Failover::Automatic } else { Failover::Manual };
            world.declared.vm("web", 1, other);
            let declared = world.declared.command();
            submit(&mut world, declared);
            world.run_for(14 * SECOND);
            let stays = if failover == Failover::Manual { HERE } else { THERE };
            assert_eq!(world.alive(&web()), [stays]);
        }
    };
    assert_rule(scenario, Mutation::FreesByDeclaration, &[TWICE]);
}

#[test]
fn arming_releases_no_manual_instance() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Manual, mutation);
        cordon(&mut world, HERE);
        delay_messages(&mut world, 2 * SECOND);
        world.kill_fence(HERE);
        world.run_for(5 * SECOND);
        assert_eq!(world.alive(&web()), [HERE]);
    };
    assert_rule(scenario, Mutation::FreesManualOnArm, &[TWICE]);
}

#[test]
fn instance_is_reported_stopped_only_after_it_has_stopped() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        move_to(&mut world, THERE);
        move_to(&mut world, HERE);
    };
    assert_rule(scenario, Mutation::AcknowledgesTooEarly, &[TWICE]);
}

#[test]
fn node_that_may_hold_a_lease_is_not_confirmed_dead() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        world.isolate(HERE);
        world.until("silence", |world| !world.truth.node_liveness(NodeId(HERE.0)).expect("a member").alive);
        submit(&mut world, Command::ConfirmDead { node: NodeId(HERE.0), abandon_volumes: false });
        wait_for_failover(&mut world);
    };
    assert_rule(scenario, Mutation::ConfirmsDeadDespiteLease, &[TWICE]);
}

#[test]
fn cloned_disk_does_not_report_for_the_originals_instances() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        let disk = world.hosts[&HERE].disk.clone();
        world.install(HostId(104), NodeId(HERE.0), disk);
        world.run_for(3 * SECOND);
        move_to(&mut world, THERE);
    };
    assert_rule(scenario, Mutation::ReportsUnarmed, &[TWICE]);
}

#[test]
fn host_stops_automatic_instances_before_it_suspends() {
    let scenario = |seed, mutation| {
        let mut world = running(seed, Failover::Automatic, mutation);
        world.suspend(HERE, 30 * SECOND);
        wait_for_failover(&mut world);
        world.run_for(20 * SECOND);
        assert_eq!(world.alive(&web()), [THERE]);
    };
    assert_rule(scenario, Mutation::SuspendsWithFenceRunning, &[TWICE]);
}

#[test]
fn failover_freezes_when_many_hosts_become_unreachable_even_with_short_leases() {
    for seed in 0..SEEDS {
        let mut world = running(seed, Failover::Automatic, Mutation::None);
        world.declared.lease = LeaseTerms::new(1003, 1, 2000, 3024).expect("the lease terms are consistent");
        let declared = world.declared.command();
        submit(&mut world, declared);
        (1..=7).for_each(|host| world.kill_fence(HostId(host)));
        world.run_for(3 * SECOND);
        world.until("leases", World::all_are_armed);
        let fenced = world.facts.counts.fenced;
        let frozen = world.facts.counts.frozen;
        (4..=6).for_each(|host| world.isolate(HostId(host)));
        world.run_for(20 * SECOND);
        assert_eq!((world.facts.counts.fenced, world.facts.counts.frozen), (fenced, frozen + 1), "seed {seed}");
        world.network.cut.clear();
        world.until("return", |world| world.truth.failover_state() == FailoverState::Enabled && world.all_are_armed());
    }
}

#[test]
fn with_fewer_than_three_servers_the_loss_of_one_stops_nothing() {
    let scenario = |seed, mutation| {
        let mut world = running_on(1, seed, Failover::Automatic, mutation);
        world.power_off(HostId(1), None);
        for _ in 0..20 {
            world.run_for(SECOND);
            assert_eq!(world.alive(&web()), [HERE], "the instance must keep running");
        }
        world.wake(HostId(1));
        world.until("leader", |world| world.leader().is_some());
        for _ in 0..10 {
            world.run_for(SECOND);
            assert_eq!(world.alive(&web()), [HERE], "the instance must keep running");
        }
    };
    assert_rule(scenario, Mutation::PlacesAsDeclared, &["the instance must keep running"]);
}
