//! Disks of servers that stall in an otherwise healthy cluster. A cluster without three voters is left alone.

use blixard_core::reconcile::should_reboot;
use blixard_model::command::Command;
use blixard_model::types::{Availability, NodeId};
use blixard_model::unit::Observed;

use super::world::{HostId, MILLISECOND, SECOND, World};

/// Powers a worker off, and stalls the disk of each leader in turn. The worker's epoch must end nevertheless.
pub fn fail_over_while_disks_stall_in_turn(world: &mut World) {
    let Some(voters) = three_voters(world) else { return };
    let workers: Vec<_> = members(world).into_iter().filter(|id| world.hosts[id].is_worker()).collect();
    let Some(dead) = world.random.one_of(&workers) else { return };
    let node = world.hosts[&dead].node;
    let terms = world.truth.nodes()[&node].lease.arming().expect("all hosts are armed").terms;
    world.retire(dead);
    world.facts.counts.stalled_failovers += 1;

    let deadline = world.now + 3 * u64::try_from(terms.wait().as_micros()).expect("the wait is short");
    while world.truth.nodes()[&node].lease.live_arming().is_some() {
        assert!(world.now < deadline, "seed {}: the failover is postponed: {}", world.seed, world.describe());
        let leader = world.leader().unwrap_or(voters[0]);
        let stall_ends = world.now + world.random.between(SECOND, 3 * SECOND);
        world.host(leader).disk_stalled_until = stall_ends;
        // A stall shows only if there is something to write.
        world.propose(leader, Command::RecordAction);
        world.until("end of the stall", |world| world.now >= stall_ends || world.leader() != Some(leader));
        world.host(leader).disk_stalled_until = 0;
        world.run_for(500 * MILLISECOND);
    }
}

/// Hangs the disk of a follower, and then asks for a reboot of the leader. No host may lose its lease.
pub fn reboot_while_a_followers_disk_hangs(world: &mut World) {
    let Some(voters) = three_voters(world) else { return };
    let leader = world.leader().expect("the voters are known from the leader");
    let hung = voters.into_iter().find(|id| *id != leader).expect("there are three voters");
    world.host(hung).disk_stalled_until = u64::MAX;
    world.facts.counts.hung_followers += 1;
    // The leader may or may not have had an entry with which to notice.
    if world.random.percent(50) {
        world.propose(leader, Command::RecordAction);
    }
    world.run_for(10 * SECOND);

    let node = world.hosts[&leader].node;
    world.propose(leader, Command::BeginReboots { nodes: [node].into() });
    let end = world.now + 15 * SECOND;
    while world.now < end {
        world.run_for(100 * MILLISECOND);
        if is_reboot_due(world, leader, node) {
            world.shut_down(leader, 30 * SECOND);
            world.run_for(15 * SECOND);
            let suspended = world.hosts.values().filter(|host| host.is_on && !world.holds_lease(host)).count();
            assert_eq!(suspended, 0, "seed {}: a planned reboot has ended leases: {}", world.seed, world.describe());
            return;
        }
    }
}

fn is_reboot_due(world: &mut World, id: HostId, node: NodeId) -> bool {
    let server = world.server(id).expect("the host is a server");
    should_reboot(node, &server.state, &server.lagging(), &Observed::default())
}

/// Waits until the last faults have ended. Returns the hosts of the voters, if there are three and no other servers.
fn three_voters(world: &mut World) -> Option<Vec<HostId>> {
    world.run_for(16 * SECOND);
    // A delayed request may have admitted a host or begun a reboot since the recovery.
    let is_active = world.truth.nodes().values().all(|node| node.availability != Availability::Rebooting);
    if !(is_active && world.is_settled() && world.all_are_armed()) {
        return None;
    }
    let leader = world.leader()?;
    let membership = world.server(leader)?.replica.driver.membership();
    let servers: Vec<_> = members(world).into_iter().filter(|id| !world.hosts[id].is_worker()).collect();
    let is_changing = world.truth.nodes().values().any(|node| node.leaving);
    (membership.voters.len() == 3 && servers.len() == 3 && !is_changing).then_some(servers)
}

fn members(world: &World) -> Vec<HostId> {
    let hosts = world.hosts.values().filter(|host| host.is_on && world.truth.nodes().contains_key(&host.node));
    hosts.map(|host| host.id).collect()
}
