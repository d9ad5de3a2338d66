//! One simulation run: a phase of faults chosen by the seed, then a recovery phase in which all servers must catch up.

use std::collections::BTreeSet;

use blixard_core::membership;
use blixard_model::types::{NodeId, NodeRole, RaftId};

use super::members;
use super::mutations::Mutation;
use super::world::{MILLISECOND, SECOND, TICK, World};

/// Duration of the fault phase.
const FAULT_DURATION: u64 = 12 * SECOND;
/// Timeout for all servers to catch up once the faults are healed.
const RECOVERY_TIMEOUT: u64 = 30 * SECOND;

/// Runs the simulation for `seed`.
///
/// # Panics
/// Panics if an invariant is violated.
pub fn simulate(seed: u64, mutation: Mutation) -> World {
    let size = [1, 3, 3, 3, 5][usize::try_from(seed % 5).unwrap()];
    let mut world = World::of_voters(seed, size, mutation);
    // Some clocks drift from the start.
    for server in world.servers.values_mut() {
        server.clock_percent = 90 + (seed / 7 + server.id.0 * 3) % 21;
    }
    world.is_managed = true;
    let mut end = world.now + FAULT_DURATION;
    while world.now < end {
        let pause = world.random.between(MILLISECOND, 40 * MILLISECOND);
        world.run_for(pause);
        clients(&mut world);
        if world.random.percent(12) {
            inject_fault(&mut world);
        }
        if world.random.percent(4) {
            members::change(&mut world);
        }
        if world.random.percent(6) {
            let ids = world.ids();
            let id = world.random.one_of(&ids).expect("there are servers");
            world.images.insert(id, world.servers[&id].disks());
        }
        if world.random.below(250) == 0 {
            let begun = world.now;
            members::change_disks(&mut world);
            // No faults were injected meanwhile, so that time does not count.
            end += world.now - begun;
        }
        let overtaken = world.running().into_iter().find(|id| world.servers[id].store.installed);
        if let Some(id) = overtaken
            && world.random.percent(30)
        {
            request_snapshot_early(&mut world, id);
        }
    }
    heal_and_converge(&mut world);
    world
}

fn clients(world: &mut World) {
    let running = world.running();
    for _ in 0..world.random.below(4) {
        let Some(id) = world.random.one_of(&running) else { return };
        let id = if world.random.percent(70) { world.leader().unwrap_or(id) } else { id };
        if world.random.percent(80) {
            world.propose(id);
        } else {
            world.read(id);
        }
    }
}

fn inject_fault(world: &mut World) {
    let ids = world.ids();
    let id = world.random.one_of(&ids).expect("there are servers");
    let is_up = world.servers[&id].is_up();
    match world.random.below(89) {
        0..14 if is_up => world.crash(id),
        0..34 if !is_up && !world.retired.contains(&id) => world.start(id),
        14..20 => world.isolate(id),
        20..28 => {
            let other = world.random.one_of(&ids).expect("there are servers");
            // One direction only.
            world.network.cut.insert((id, other));
        }
        28..40 => world.network.cut.clear(),
        40..46 => {
            world.network.drop_percent = world.random.below(20);
            world.network.duplicate_percent = world.random.below(20);
            world.network.latency = world.random.between(MILLISECOND, 120 * MILLISECOND);
        }
        46..56 => {
            let pause = world.random.between(10 * MILLISECOND, 2 * SECOND);
            let server = world.servers.get_mut(&id).expect("the server exists");
            server.paused_until = world.now + pause;
        }
        56..66 => {
            let slow = world.random.between(0, 300 * MILLISECOND);
            world.servers.get_mut(&id).expect("the server exists").sync_time = slow;
        }
        66..70 if is_up => {
            let left = u32::try_from(world.random.below(20)).expect("the count fits in 32 bits");
            world.servers.get_mut(&id).expect("the server exists").log.writes_left = Some(left);
        }
        70..75 => {
            // This also applies to a server that is down, whose first write may then be a snapshot.
            let left = u32::try_from(world.random.below(3)).expect("the count fits in 32 bits");
            world.servers.get_mut(&id).expect("the server exists").store.writes_left = Some(left);
        }
        75..80 => {
            let percent = world.random.between(90, 110);
            world.servers.get_mut(&id).expect("the server exists").clock_percent = percent;
        }
        80..83 if is_up => {
            let late = world.random.between(TICK, 10 * TICK);
            world.tick(id, late);
        }
        83..89 => {
            if let Some(leader) = world.leader() {
                // The group must cope with any server as the target.
                let _ = world.with(leader, |server| server.driver().transfer_leader(id));
            }
        }
        _ => {}
    }
}

/// Tries to make a server with a newly installed snapshot the leader, while others need a snapshot that it cannot
/// offer.
fn request_snapshot_early(world: &mut World, id: RaftId) {
    match world.leader() {
        Some(leader) if leader == id => {
            world.network.cut.clear();
            world.start_all();
            if world.random.percent(30) {
                members::join(world, id, NodeRole::Server);
            }
        }
        Some(leader) => _ = world.with(leader, |server| server.driver().transfer_leader(id)),
        None => {}
    }
}

fn heal_and_converge(world: &mut World) {
    world.heal();
    let end = world.now + RECOVERY_TIMEOUT;
    let mut last = None;
    loop {
        world.start_all();
        world.run_for(50 * MILLISECOND);
        if let Some(leader) = world.leader() {
            members::replace_dead_nodes(world, leader);
            let is_applied = |command: &Vec<u8>| world.facts.acknowledged.contains_key(command);
            if last.as_ref().is_some_and(is_applied) && has_converged(world, leader) {
                return;
            }
            if last.is_none() || !last.as_ref().is_some_and(is_applied) {
                last = world.propose(leader);
            }
        }
        assert!(world.now < end, "seed {}: the group doesn't recover: {}", world.seed, describe(world));
    }
}

/// Returns whether the membership is the desired one and all servers have applied everything.
fn has_converged(world: &World, leader: RaftId) -> bool {
    let servers = world.status(leader).membership;
    let cluster = world.servers[&leader].cluster();
    let rafts = |nodes: BTreeSet<NodeId>| -> BTreeSet<RaftId> {
        nodes.iter().filter_map(|node| cluster.nodes()[node].raft).collect()
    };
    let wanted = membership::desired_servers(cluster, &servers, |node| world.dead.contains(&node));
    let all: BTreeSet<RaftId> = servers.voters.union(&servers.learners).copied().collect();
    let is_current = |id: &RaftId| {
        let server = world.servers.get(id).filter(|server| server.is_up());
        server.is_some_and(|server| server.status().applied == world.facts.last_committed())
    };
    // If no node may be a server, the current servers stay.
    let is_any = wanted.servers.is_empty();
    let are_wanted = is_any || (servers.voters == rafts(wanted.voting) && all == rafts(wanted.servers));
    if !are_wanted || !all.iter().all(is_current) {
        return false;
    }
    for id in all {
        world.facts.nothing_acknowledged_is_lost(&world.servers[&id]);
    }
    true
}

/// Formats the state of all servers for a failure message.
fn describe(world: &World) -> String {
    let status = world.running().into_iter().map(|id| (id, world.status(id))).collect::<Vec<_>>();
    let nodes = world.leader().map(|leader| world.servers[&leader].cluster().nodes());
    let World { retired, dead, .. } = world;
    format!("{status:#?} of {nodes:#?}; told that they were removed, or dead: {retired:?}, dead: {dead:?}")
}
