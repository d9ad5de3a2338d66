//! One simulation run: a phase of faults chosen by the seed, then a recovery phase in which all VMs must start, and
//! finally one fault of the servers' disks.

use std::collections::BTreeMap;

use blixard_core::state::FailoverState;
use blixard_model::command::Command;
use blixard_model::types::{Availability, Failover, InstanceId, LeaseTerms, NodeId, NodeRole};
use blixard_testkit::fixture;
use blixard_testkit::sim::network::Network;

use super::cluster::Declared;
use super::host::{Host, UnitName};
use super::mutations::Mutation;
use super::stalls;
use super::world::{Backup, HostId, MILLISECOND, SECOND, World};

/// Duration of the fault phase.
const FAULT_DURATION: u64 = 90 * SECOND;
/// Timeout for all declared VMs to run once the faults are healed.
const RECOVERY_TIMEOUT: u64 = 60 * SECOND;
/// Initial number of hosts.
const HOSTS: u64 = 5;

/// Runs the simulation for `seed`.
///
/// # Panics
/// Panics if an invariant is violated.
pub fn simulate(seed: u64, mutation: Mutation) -> World {
    let servers = if seed.is_multiple_of(7) && !has_copies(seed) { 1 } else { 3 };
    let mut declared = Declared::new(servers);
    declared.vm("web", 3, Failover::Automatic);
    declared.vm("db", 2, if has_copies(seed) { Failover::Automatic } else { Failover::Manual });
    declared.vm("cache", 1, Failover::Automatic);
    declared.floating = Some(Failover::Automatic);
    let mut world = World::new(seed, HOSTS, declared, mutation);
    world.suspension_limit_seconds = [300, 0, 300, 3][usize::try_from(seed / 8 % 4).expect("the index is in range")];
    world.run_for(6 * SECOND);
    world.network.latency = world.random.between(MILLISECOND, 100 * MILLISECOND);
    let mut backups = Vec::new();
    let end = world.now + FAULT_DURATION;
    while world.now < end {
        let pause = world.random.between(10 * MILLISECOND, 1200 * MILLISECOND);
        world.run_for(pause);
        match world.random.below(10) {
            0..6 => inject_fault(&mut world),
            6..8 => (0..2).for_each(|_| operator_action(&mut world)),
            _ => units(&mut world),
        }
        if has_recovery(seed) {
            recovery_action(&mut world, &mut backups);
        }
        repair(&mut world);
    }
    heal_and_converge(&mut world);
    // The seeds of each shard take turns, because chance can leave one of the two out of its ten histories.
    if (seed / 4).is_multiple_of(2) {
        stalls::fail_over_while_disks_stall_in_turn(&mut world);
    } else {
        stalls::reboot_while_a_followers_disk_hangs(&mut world);
    }
    world
}

/// Returns whether the run clones disks. An agent starts on a different machine only after an operator has confirmed
/// that the original is permanently off. Such runs have no manual VMs, because only that confirmation would keep them
/// from running twice.
fn has_copies(seed: u64) -> bool {
    seed % 3 == 1
}

/// Returns whether operators recover or restore the cluster in the run. No node joins or leaves in such runs: the
/// cluster does not wait for a node that the earlier state does not know, or considers a returned member.
fn has_recovery(seed: u64) -> bool {
    seed % 5 >= 3 && !has_copies(seed)
}

/// Returns whether the run removes nodes.
fn removes_nodes(seed: u64) -> bool {
    !has_copies(seed) && !has_recovery(seed)
}

/// Returns whether the run injects all faults into one host at a time, so that a host stays unreachable long enough for
/// a failover.
fn targets_one_host(seed: u64) -> bool {
    (seed / 4).is_multiple_of(2)
}

fn victim(world: &World, ids: &[HostId]) -> HostId {
    let turn = world.now / (15 * SECOND) + world.seed;
    ids[usize::try_from(turn % ids.len() as u64).expect("the index is in range")]
}

/// Injects a host or network fault.
fn inject_fault(world: &mut World) {
    let ids: Vec<HostId> = world.hosts.keys().copied().collect();
    let any = match world.leader() {
        Some(leader) if world.random.percent(25) => leader,
        _ => world.random.one_of(&ids).expect("there are hosts"),
    };
    let id = if targets_one_host(world.seed) { victim(world, &ids) } else { any };
    let now = world.now;
    let is_on = world.hosts[&id].is_on;
    let short = world.random.between(10 * MILLISECOND, 4 * SECOND);
    let long = world.random.between(SECOND, 15 * SECOND);
    let time = if world.random.percent(60) { short } else { long };
    if is_on && world.random.percent(15) {
        world.host(id).taps.paused_until = now + long;
    }
    if world.random.percent(10) {
        world.host(id).disk_stalled_until = now + time;
    }
    match world.random.below(100) {
        0..14 => world.isolate(id),
        14..22 => {
            let other = world.random.one_of(&ids).expect("there are hosts");
            // One direction only.
            world.network.cut.insert((id, other));
        }
        22..32 => world.network.cut.retain(|(from, to)| *from != id && *to != id),
        32..36 => world.network.cut.clear(),
        36..42 => {
            world.network.drop_percent = world.random.below(25);
            world.network.duplicate_percent = world.random.below(25);
            world.network.latency = world.random.between(MILLISECOND, 300 * MILLISECOND);
            world.network.duplicate_latency = world.random.between(SECOND, 20 * SECOND);
        }
        42..52 if is_on => world.host(id).agent_paused_until = now + time,
        52..58 if is_on => world.pause_fence(id, time),
        58..64 if is_on => world.host(id).paused_until = now + time,
        64..74 if is_on => world.crash_agent(id, Some(time)),
        74..80 if is_on => world.kill_fence(id),
        80..90 if is_on => {
            let boots = if world.random.percent(70) { time } else { 30 * SECOND };
            match world.random.below(8) {
                0..4 => return world.power_off(id, Some(boots)),
                // The host cannot be drained.
                4 | 5 => world.isolate(id),
                _ => {}
            }
            world.reboot(id, boots);
        }
        90..92 if is_on => world.suspend(id, time),
        92..94 if is_on => world.host(id).systemd_paused_until = now + time,
        94..96 => world.host(id).stuck_until = now + time,
        96..100 if has_copies(world.seed) => clone(world, id),
        // An outage that ends around the expiry of the leases.
        96..98 => {
            let time = world.random.between(3 * SECOND, 8 * SECOND);
            let running: Vec<HostId> = ids.into_iter().filter(|id| world.hosts[id].is_on).collect();
            for id in running {
                world.crash_agent(id, Some(time));
            }
        }
        _ => {}
    }
}

/// Starts a clone of a worker's disk on another machine, or stops the existing clone.
fn clone(world: &mut World, of: HostId) {
    let copies: Vec<HostId> = world.hosts.keys().copied().filter(|id| id.0 > 100).collect();
    if let Some(copy) = copies.into_iter().find(|id| !world.hosts[id].is_retired) {
        world.retire(copy);
    } else if world.hosts[&of].is_worker() && of.0 <= 100 && !world.hosts[&of].is_retired {
        let id = HostId(100 + world.number());
        let node = world.hosts[&of].node;
        let disk = world.hosts[&of].disk.clone();
        world.install(id, node, disk);
    }
}

/// Crashes a unit, or starts one by hand where it should not be started.
fn units(world: &mut World) {
    let all: Vec<(HostId, UnitName)> =
        world.hosts.values().flat_map(|host| host.units.keys().map(|name| (host.id, name.clone()))).collect();
    let picked = (!all.is_empty()).then(|| all[usize::try_from(world.random.below(all.len() as u64)).unwrap()].clone());
    let Some((id, name)) = picked else { return };
    if world.random.percent(60) {
        world.crash_unit(id, &name);
    } else {
        let failover = if world.random.percent(50) { Failover::Automatic } else { Failover::Manual };
        let ids: Vec<HostId> = world.hosts.keys().copied().collect();
        let at = match world.random.one_of(&ids) {
            Some(any) if world.random.percent(50) => any,
            _ => id,
        };
        world.start_by_hand(at, name.0, failover);
    }
}

/// Submits a random operator command: declare, move, drain, remove or confirm dead.
fn operator_action(world: &mut World) {
    let Some(leader) = world.leader() else { return };
    let nodes: Vec<NodeId> = world.truth.nodes().keys().copied().collect();
    let instances: Vec<InstanceId> = world.truth.instances().keys().cloned().collect();
    let node = world.random.one_of(&nodes).expect("there are some");
    let pick = world.random.below(instances.len().max(1) as u64);
    let instance = instances.get(usize::try_from(pick).unwrap()).cloned();
    let command = match world.random.below(20) {
        0..5 => {
            declare(world);
            world.declared.command()
        }
        5..9 => match instance {
            Some(instance) => Command::Move { instance, to: node, abandon_volumes: false, force: false },
            None => return,
        },
        9..12 => {
            let all = [Availability::Active, Availability::Active, Availability::Cordoned, Availability::Draining];
            let availability = world.random.one_of(&all).unwrap();
            Command::SetAvailability { node, availability, abandon_volumes: false }
        }
        12..16 => match confirmed(world) {
            Some(node) => Command::ConfirmDead { node, abandon_volumes: false },
            None => return,
        },
        16 => Command::ResumeFailover,
        17 => match confirmed(world) {
            Some(node) if nodes.len() > 4 && removes_nodes(world.seed) => {
                Command::RemoveNode { node, dead: true, abandon_volumes: false }
            }
            _ => return,
        },
        18 if nodes.len() > 4 && removes_nodes(world.seed) => {
            Command::RemoveNode { node, dead: false, abandon_volumes: false }
        }
        _ if has_recovery(world.seed) => return,
        _ => return join(world, leader),
    };
    world.propose(leader, command);
}

/// Returns a node that an operator may safely confirm dead: its hosts are all off, or no manual instance is running,
/// installed or placed there. The fence stops automatic instances.
fn confirmed(world: &mut World) -> Option<NodeId> {
    let is_manual = |node: NodeId| {
        world.truth.placed_on(node).any(|id| {
            let placement = world.truth.instances()[id].placement.as_ref().expect("the instance is placed");
            placement.unit.failover == Failover::Manual
        }) || world.truth.floating_on(node).any(|(_, holder)| holder.failover() == Failover::Manual)
    };
    let is_bare = |node: &NodeId| {
        let hosts = || world.hosts.values().filter(|host| host.node == *node);
        let is_off = hosts().all(|host| !host.is_on);
        let runs = hosts().any(|host| {
            let installed = host.installed.values().any(|unit| unit.failover == Failover::Manual);
            let has_address = host.taps.held_until == u64::MAX;
            installed || has_address || host.units.keys().any(|(_, failover)| *failover == Failover::Manual)
        });
        is_off || (!is_manual(*node) && !runs)
    };
    let is_unreachable = |node: &NodeId| world.truth.node_liveness(*node).is_some_and(|status| !status.alive);
    let nodes = world.truth.nodes().keys().copied().filter(is_unreachable);
    let nodes: Vec<NodeId> = nodes.filter(is_bare).collect();
    world.random.one_of(&nodes)
}

/// Changes the declarations.
fn declare(world: &mut World) {
    let names: Vec<&str> = world.declared.vms.keys().copied().collect();
    let name = world.random.one_of(&names).unwrap_or("web");
    let version = world.random.below(3);
    let replicas = world.random.between(1, 3);
    match world.random.below(5) {
        0 | 1 if !has_copies(world.seed) => {
            if let Some(vm) = world.declared.vms.get_mut(name) {
                let is_automatic = vm.failover == Failover::Automatic;
                vm.failover = if is_automatic { Failover::Manual } else { Failover::Automatic };
                world.declared.floating = Some(vm.failover);
            }
        }
        2 => {
            if let Some(vm) = world.declared.vms.get_mut(name) {
                vm.version = u32::try_from(version).unwrap();
            }
        }
        3 => world.declared.vm(name, usize::try_from(replicas).unwrap(), Failover::Automatic),
        _ => {
            let other = LeaseTerms::new(6_000, 1_200, 3_000, 10_000).expect("the lease terms are consistent");
            world.declared.lease = if world.random.percent(50) { other } else { LeaseTerms::FAST };
        }
    }
}

/// Randomly recovers the cluster from a server of any epoch, restores a backup, or rejoins a former member.
fn recovery_action(world: &mut World, backups: &mut Vec<Backup>) {
    let is_up = |host: &&Host| host.is_on && host.paused_until <= world.now;
    let is_server = |host: &&Host| host.agent.as_ref().is_some_and(|agent| agent.server.is_some());
    let servers: Vec<HostId> = world.hosts.values().filter(is_up).filter(is_server).map(|host| host.id).collect();
    let is_outside = |host: &&Host| !world.is_member(host) && !host.disk.rejoins;
    let others: Vec<HostId> = world.hosts.values().filter(is_up).filter(is_outside).map(|host| host.id).collect();
    if let Some(leader) = world.leader()
        && world.random.percent(5)
    {
        backups.push(world.back_up(leader));
    }
    match world.random.below(100) {
        0..3 => {
            if let Some(survivor) = world.random.one_of(&servers) {
                world.recover(survivor);
            }
        }
        3..5 if !backups.is_empty() => {
            let pick = usize::try_from(world.random.below(backups.len() as u64)).expect("the index is in range");
            let backup = &backups[pick];
            let id = HostId(backups[pick].newcomer().0);
            if world.hosts.contains_key(&id) {
                world.retire(id);
            }
            world.restore(id, backup);
        }
        5..30 => {
            if let Some(other) = world.random.one_of(&others) {
                world.rejoin(other);
            }
        }
        _ => {}
    }
    // The cluster does not wait for a host that the new state does not know.
    let unknown = |host: &&Host| !world.truth.nodes().contains_key(&host.node);
    let unknown: Vec<HostId> = world.hosts.values().filter(unknown).map(|host| host.id).collect();
    for id in unknown {
        world.retire(id);
    }
}

/// Admits a new host.
fn join(world: &mut World, leader: HostId) {
    let id = HostId(world.hosts.keys().filter(|id| id.0 <= 100).count() as u64 + 1);
    if id.0 <= HOSTS + 3 && world.truth.newest_node().0 + 1 == id.0 {
        world.propose(leader, Command::Admit(fixture::host(id.0, NodeRole::Auto)));
    }
}

/// Installs admitted hosts, powers off removed hosts, and removes hosts that are permanently off.
pub fn repair(world: &mut World) {
    let truth = &world.truth;
    let known: BTreeMap<NodeId, HostId> =
        world.hosts.values().filter(|host| host.id.0 <= 100).map(|host| (host.node, host.id)).collect();
    let admitted: Vec<NodeId> = truth.nodes().keys().copied().filter(|node| !known.contains_key(node)).collect();
    let gone: Vec<HostId> = world
        .hosts
        .values()
        .filter(|host| truth.is_removed(host.node) && !host.is_retired && host.units.is_empty())
        .map(|host| host.id)
        .collect();
    let awaited = truth.absent().keys().find(|node| known.get(node).is_some_and(|id| world.hosts[id].is_retired));
    if let Some(leader) = world.leader()
        && let Some(node) = awaited.copied()
    {
        world.propose(leader, Command::RemoveNode { node, dead: true, abandon_volumes: false });
    }
    for node in admitted {
        world.admit(HostId(node.0), node);
    }
    for id in gone {
        world.retire(id);
    }
}

/// Heals all faults, undoes all operator actions that keep instances from running, and waits for recovery.
fn heal_and_converge(world: &mut World) {
    world.network = Network::healthy(SECOND);
    let ids: Vec<HostId> = world.hosts.keys().copied().collect();
    for id in ids {
        if id.0 > 100 {
            world.retire(id);
            continue;
        }
        world.wake(id);
    }
    let end = world.now + RECOVERY_TIMEOUT;
    while !(world.is_settled() && world.all_are_armed() && world.holders().len() == 1) {
        assert!(world.now < end, "seed {}: not everything runs that is declared: {}", world.seed, world.describe());
        if let Some(leader) = world.leader() {
            let closed: Vec<NodeId> = world
                .truth
                .nodes()
                .iter()
                .filter(|(_, member)| member.availability != Availability::Active)
                .map(|(id, _)| *id)
                .collect();
            for node in closed {
                let command =
                    Command::SetAvailability { node, availability: Availability::Active, abandon_volumes: false };
                world.propose(leader, command);
            }
            if matches!(world.truth.failover_state(), FailoverState::Frozen { .. }) {
                world.propose(leader, Command::ResumeFailover);
            }
        }
        let is_outside = |host: &&Host| host.is_on && !host.disk.rejoins && !world.is_member(host);
        let outside: Vec<HostId> = world.hosts.values().filter(is_outside).map(|host| host.id).collect();
        for id in outside {
            world.rejoin(id);
        }
        repair(world);
        world.run_for(200 * MILLISECOND);
    }
}
