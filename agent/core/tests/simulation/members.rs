//! Operator and host actions: members join, are removed and are replaced.

use std::collections::BTreeSet;

use blixard_core::driver::DriverStatus;
use blixard_core::membership;
use blixard_core::state::Node;
use blixard_model::command::Command;
use blixard_model::types::{NodeId, NodeRole, RaftId};
use blixard_testkit::fixture;
use blixard_testkit::log_image::Image;
use raft::eraftpb::{Entry, EntryType};

use super::cluster;
use super::server::Server;
use super::world::{MILLISECOND, World};

/// Maximum number of members, which exceeds the maximum number of servers.
const MAX_MEMBERS: usize = 8;

/// Half of the hosts have no declared role.
const ROLES: [NodeRole; 4] = [NodeRole::Auto, NodeRole::Auto, NodeRole::Server, NodeRole::Worker];

/// An action of an operator or a host. It is counted when it is requested.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Action {
    Join,
    Remove,
    /// The leader's node is removed.
    RemoveLeader,
    /// A reinitialised host takes over the name of a dead host.
    Replace,
    /// The manifest changes the desired number of servers.
    Resize,
    /// A host changes its role.
    Declare,
    /// A server starts from an earlier disk image.
    RollBack,
    /// A server starts from empty disks.
    Wipe,
    /// A second process of a server starts from a current or earlier copy of its disks.
    Clone,
}

impl Action {
    pub const ALL: [Self; 9] = [
        Self::Join,
        Self::Remove,
        Self::RemoveLeader,
        Self::Replace,
        Self::Resize,
        Self::Declare,
        Self::RollBack,
        Self::Wipe,
        Self::Clone,
    ];
}

/// Performs a random action on the members, if there is a leader.
pub fn change(world: &mut World) {
    let Some(leader) = world.leader() else { return };
    if nodes(world, leader).iter().any(|node| world.dead.contains(node)) {
        // One change at a time: neither of the two remaining servers may leave.
        return replace_dead_nodes(world, leader);
    }
    match world.random.below(12) {
        0..3 => {
            let role = world.random.one_of(&ROLES).expect("the list is not empty");
            join(world, leader, role);
        }
        3..5 => {
            let others: Vec<NodeId> =
                nodes(world, leader).into_iter().filter(|id| *id != world.servers[&leader].member).collect();
            if let Some(node) = world.random.one_of(&others) {
                remove(world, leader, node, Action::Remove);
            }
        }
        5 => {
            let node = world.servers[&leader].member;
            remove(world, leader, node, Action::RemoveLeader);
        }
        6..9 => replace(world, leader),
        9..11 => declare(world, leader),
        _ => {
            let servers = world.random.one_of(&[1, 3, 5, 5]).expect("the list is not empty");
            if world.propose_cluster_command(leader, cluster::set_server_count(servers)) {
                world.facts.count(Action::Resize);
            }
        }
    }
}

fn nodes(world: &World, at: RaftId) -> Vec<NodeId> {
    world.servers[&at].cluster().nodes().keys().copied().collect()
}

/// Adds a new host, unless the cluster is full.
pub fn join(world: &mut World, leader: RaftId, role: NodeRole) {
    if nodes(world, leader).len() < MAX_MEMBERS {
        world.hosts += 1;
        let host = fixture::host(world.hosts, role);
        if world.propose_cluster_command(leader, Command::Admit(host)) {
            world.facts.count(Action::Join);
        }
    }
}

/// Changes a host's role, leaving at least one other host that may be a server.
fn declare(world: &mut World, leader: RaftId) {
    let all = nodes(world, leader);
    let Some(node) = world.random.one_of(&all) else { return };
    let role = world.random.one_of(&ROLES).expect("the list is not empty");
    let cluster = world.servers[&leader].cluster();
    let may_serve = |other: &NodeId| {
        let member = &cluster.nodes()[other];
        *other != node && member.role != NodeRole::Worker && !member.leaving
    };
    if cluster.nodes()[&node].role == role || (role == NodeRole::Worker && !all.iter().any(may_serve)) {
        return;
    }
    let command = cluster::register_with_role(node, cluster, role);
    if world.propose_cluster_command(leader, command) {
        world.facts.count(Action::Declare);
    }
}

/// Returns whether the leader allows the removal of `node`, given the servers that it can reach.
fn may_remove(world: &World, leader: RaftId, node: NodeId) -> bool {
    let server = &world.servers[&leader];
    let status = server.status();
    let is_of =
        |raft: RaftId, node: NodeId| server.cluster().nodes().get(&node).is_some_and(|of| of.raft == Some(raft));
    let is_reachable = |other: NodeId| {
        let is_active = || status.peers.iter().any(|peer| peer.recently_active && is_of(peer.id, other));
        other == server.member || is_active()
    };
    let voters = &status.membership.voters;
    voters.len() > 2 && membership::check_removal(server.cluster(), node, voters, is_reachable).is_none()
}

fn remove(world: &mut World, leader: RaftId, node: NodeId, action: Action) {
    let remove = Command::RemoveNode { node, dead: false, abandon_volumes: false };
    if may_remove(world, leader, node) && world.propose_cluster_command(leader, remove) {
        world.facts.count(action);
    }
}

/// Kills a host permanently, and admits a reinitialised host under its name.
fn replace(world: &mut World, leader: RaftId) {
    let voters = world.status(leader).membership.voters;
    let others: Vec<RaftId> = voters.iter().copied().filter(|id| *id != leader).collect();
    // One at a time: two dead servers out of three lose the quorum.
    if !is_settled(world, leader) || !voters.iter().all(|id| world.servers.get(id).is_some_and(Server::is_up)) {
        return;
    }
    let Some(id) = world.random.one_of(&others) else { return };
    let node = world.servers[&id].member;
    if may_remove(world, leader, node) {
        world.retire(id);
        world.dead.insert(node);
        replace_dead_nodes(world, leader);
        world.facts.count(Action::Replace);
    }
}

/// Restarts a follower with different disks, or clones it, while all other servers are up and follow one leader. This
/// counts as the loss of one server. The server must either stop or catch up, and one of two clones must stop. Images
/// in which the server was the only voter are excluded: it would contact no peer, and continue as the old cluster.
pub fn change_disks(world: &mut World) {
    if [Action::RollBack, Action::Wipe, Action::Clone].iter().any(|action| world.facts.counts.actions.of(*action) > 0) {
        return;
    }
    let Some(leader) = stabilise(world) else { return };
    let voters = world.status(leader).membership.voters;
    let others: Vec<RaftId> = voters.into_iter().filter(|id| *id != leader).collect();
    let Some(id) = world.random.one_of(&others) else { return };
    let image = world.images.remove(&id);
    let image = image.filter(|disks| {
        is_from_another_term(&disks.log, &world.servers[&leader]) && world.voters_on(&disks.store).len() > 1
    });
    match (world.random.below(4), image) {
        (0, image) => {
            let disks = image.unwrap_or_else(|| world.servers[&id].disks());
            world.facts.count(Action::Clone);
            world.start_twin(id, disks);
            world.until("exit of one of two servers that share a disk", |world| world.twin.is_none());
        }
        (1..3, Some(image)) => {
            world.facts.count(Action::RollBack);
            world.change_disk(id, image);
        }
        _ => {
            let empty_disks = world.uninitialised_disks();
            world.facts.count(Action::Wipe);
            world.change_disk(id, empty_disks);
        }
    }
    wait_until_stopped_or_caught_up(world, id);
}

/// Waits until the server has caught up with the leader, or no longer runs from that disk.
fn wait_until_stopped_or_caught_up(world: &mut World, id: RaftId) {
    while !world.retired.contains(&id) {
        if !world.servers[&id].is_up() {
            world.start(id);
        }
        let boot = world.servers[&id].boot;
        world.run_for(200 * MILLISECOND);
        let all = world.facts.last_committed();
        let has_all = |world: &World| world.status(id).applied >= all;
        world.until("exit of a server that has lost its log, or its recovery", |world| {
            !world.servers[&id].is_up() || has_all(world)
        });
        if world.servers[&id].is_up() && world.servers[&id].boot == boot {
            return;
        }
    }
}

/// Heals all faults, then waits until all servers follow one leader with no membership change pending. The condition
/// must hold twice in a row, so that no election is in progress either.
fn stabilise(world: &mut World) -> Option<RaftId> {
    world.heal();
    world.start_all();
    let mut before = None;
    for _ in 0..6 {
        world.run_for(500 * MILLISECOND);
        let led = all_follow(world);
        if led.is_some() && led == before {
            return led.map(|(leader, _)| leader);
        }
        before = led;
    }
    None
}

/// Returns the leader that all servers follow, and its term.
fn all_follow(world: &World) -> Option<(RaftId, u64)> {
    let leader = world.leader()?;
    let DriverStatus { membership, term, peers, .. } = world.status(leader);
    let follows = |id: &RaftId| {
        let status = world.servers.get(id).filter(|server| server.is_up()).map(Server::status);
        let is_reachable = *id == leader || peers.iter().any(|peer| peer.id == *id && peer.recently_active);
        is_reachable && status.is_some_and(|status| status.term == term && status.soft.leader == Some(leader))
    };
    let all_follow = membership.voters.len() >= 3 && membership.voters.iter().all(follows);
    (all_follow && is_settled(world, leader)).then_some((leader, term))
}

/// Returns whether the leader can detect that `image` predates its last contact with the server. It cannot if the image
/// is from the leader's own term, but from before the server first heard from it.
fn is_from_another_term(image: &Image, leader: &Server) -> bool {
    let last = image.last();
    image.hard_state.term < leader.status().term || image.term_at(last) == leader.log.live.term_at(last)
}

/// Returns whether no membership change is pending in any log or about to be proposed.
fn is_settled(world: &World, leader: RaftId) -> bool {
    let server = &world.servers[&leader];
    let status = server.status();
    let written = server.log.live.last();
    let is_old = |entry: &Entry| entry.entry_type() == EntryType::EntryNormal || entry.index <= status.applied;
    let is_done = |server: &Server| server.log.live.entries.iter().all(is_old);
    let step = membership::next_step(server.cluster(), leader, &status, |_| false);
    let is_quiet = status.last_index == written && status.applied == written && step.is_none();
    is_quiet && server.cluster().removable_nodes().next().is_none() && world.servers.values().all(is_done)
}

/// Removes every dead host that is still a member, and admits a reinitialised host under its name.
pub fn replace_dead_nodes(world: &mut World, leader: RaftId) {
    let members: BTreeSet<NodeId> = nodes(world, leader).into_iter().collect();
    let dead: Vec<NodeId> = world.dead.intersection(&members).copied().collect();
    for node in dead {
        let Node { name, role, .. } = world.servers[&leader].cluster().nodes()[&node].clone();
        // By now the leader has marked the host unreachable.
        world.propose_cluster_command(leader, Command::SetNodeAlive { node, alive: false });
        if world.propose_cluster_command(leader, Command::RemoveNode { node, dead: true, abandon_volumes: false }) {
            world.hosts += 1;
            let replacement = blixard_model::command::NewNode { name, ..fixture::host(world.hosts, role) };
            world.propose_cluster_command(leader, Command::Admit(replacement));
        }
    }
}
