//! Cluster members: the commands that change them, and the leader's choice of servers.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::driver::{DriverStatus, LogPosition, MembershipChange, PeerDisk};
use blixard_core::lease::Liveness;
use blixard_core::membership::{self, MembershipStep};
use blixard_core::state::State;
use blixard_model::command::{Command, LogEntry, ManifestOrigin, NewNode, NodeInfo};
use blixard_model::manifest::Manifest;
use blixard_model::types::{Hash, NodeId, NodeRole, RaftId, Resources, Term, Timestamp};
use blixard_testkit::fixture::{self, ANONYMOUS_KEY};

use super::mutations::Mutation;
use super::server::Server;
use super::world::ELECTION_TICKS;

/// First byte of a client command. No encoded cluster command starts with it.
pub const CLIENT: u8 = 0;
/// In ticks: the interval of the leader's checks, the time until a server is unreachable, and until it is replaced.
const CHECK_INTERVAL_TICKS: u64 = 10;
const UNREACHABLE_TIMEOUT_TICKS: u64 = 100;
const REPLACE_TIMEOUT_TICKS: u64 = 300;

/// Returns a cluster with nodes 1 to `size`, some of which are declared as servers.
pub fn bootstrapped(size: u64, seed: u64) -> State {
    let first_host = |number: u64| {
        let is_declared = (seed / 5 + number).is_multiple_of(4);
        fixture::host(number, if is_declared { NodeRole::Server } else { NodeRole::Auto })
    };
    let mut commands = fixture::found((1..=size).map(first_host), 1, &ANONYMOUS_KEY);
    commands.insert(1, set_server_count(if size > 3 { 5 } else { 3 }));
    fixture::initial_state(commands)
}

/// Returns the command with which a host registers with a different role.
pub fn register_with_role(node: NodeId, state: &State, role: NodeRole) -> Command {
    let address = state.nodes()[&node].address.clone();
    let resources = Resources { cpus: 1, memory_mib: 1, disk_mib: 1 };
    let info = NodeInfo { no_fence: Some("it has none".to_owned()), ..NodeInfo::new(resources, "") };
    fixture::register(node, NewNode { address, ..fixture::host(node.0, role) }, info, Hash::of(b"a boot"))
}

/// Returns the command that sets the desired number of servers.
pub fn set_server_count(servers: usize) -> Command {
    let json = format!(r#"{{"version": 1, "cluster": {{"servers": {servers}}}, "vms": {{}}}}"#);
    let manifest = Manifest::parse(json.as_bytes()).expect("the manifest is valid");
    Command::OfferManifest { manifest, from: ManifestOrigin::User("admin".to_owned()) }
}

/// Proposes a cluster command, and returns whether the server accepted it.
pub fn propose(server: &mut Server, command: Command) -> bool {
    let DriverStatus { term, last_index, .. } = server.status();
    // The timestamp makes each proposal unique.
    let at = Timestamp(term << 32 | (last_index + 1));
    server.propose(&fixture::entry(command, Term(term), at).encode())
}

/// Applies `command` to `state` if it is a cluster command, and returns whether it is.
pub fn apply(state: &mut State, at: LogPosition, command: &[u8]) -> bool {
    let is_about_members = command.first() != Some(&CLIENT);
    if is_about_members {
        let entry = LogEntry::decode(command).expect("the test encoded this entry");
        state.apply(at.index, Term(at.term), &entry);
    }
    is_about_members
}

/// A leader's record of when it last heard from each server, and the timer for its checks.
#[derive(Default)]
pub struct FailureDetector {
    ticks: u64,
    leads: bool,
    liveness: Liveness,
    /// The tick of each server's last message.
    heard: BTreeMap<RaftId, u64>,
}

impl FailureDetector {
    pub fn heard(&mut self, id: RaftId, state: &State) {
        self.heard.insert(id, self.ticks);
        if let Some((node, _)) = state.node_of_raft(id) {
            self.liveness.record_contact(node, self.ticks);
        }
    }

    /// Counts a tick, and returns whether the leader's check is due.
    pub fn tick(&mut self, leads: bool) -> bool {
        self.ticks += 1;
        if leads && !self.leads {
            self.liveness.restart(self.ticks);
        }
        self.leads = leads;
        leads && self.ticks.is_multiple_of(CHECK_INTERVAL_TICKS)
    }

    /// Returns the leader's liveness decisions. All workers are reachable except the `dead`.
    fn decide(&mut self, state: &State, own: NodeId, dead: &BTreeSet<NodeId>) -> Vec<Command> {
        let workers = state.nodes().iter().filter(|(id, node)| node.raft.is_none() && !dead.contains(id));
        workers.for_each(|(id, _)| self.liveness.record_contact(*id, self.ticks));
        self.liveness.decide(state, own, self.ticks, UNREACHABLE_TIMEOUT_TICKS)
    }

    /// Returns whether a server was active recently. Raft resets its own flags once per election timeout.
    fn is_recently_active(&self, id: RaftId) -> bool {
        self.heard.get(&id).is_some_and(|heard| self.ticks - heard <= 2 * u64::from(ELECTION_TICKS))
    }

    fn is_lost(&self, node: NodeId) -> bool {
        self.liveness.is_unreachable_for(node, self.ticks, REPLACE_TIMEOUT_TICKS)
    }
}

/// The removal of a voter: the remaining voters, and those of them that were recently active.
pub struct Removal {
    pub remaining: BTreeSet<RaftId>,
    pub active: BTreeSet<RaftId>,
}

/// Runs the leader's periodic work as the agent's event loop does: the next step towards the desired membership.
pub fn lead(server: &mut Server, dead: &BTreeSet<NodeId>) -> Option<Removal> {
    let mut status = server.status();
    if server.mutation == Mutation::RemovesWithoutQuorum {
        for peer in &mut status.peers {
            peer.recently_active = true;
            peer.disk = PeerDisk::Writing;
        }
    }
    let own = server.id;
    let member = server.member;
    let (cluster, watch) = server.watched();
    let mut decisions = watch.decide(cluster, member, dead);
    let step = membership::next_step(cluster, own, &status, |node| node != member && watch.is_lost(node));
    decisions.extend(membership::removable_nodes(cluster, &status.membership).map(|node| Command::ForgetNode { node }));
    let removed = |change| matches!(change, MembershipChange::Remove(id) if status.membership.voters.contains(&id));
    let mut removal = None;
    match step {
        Some(MembershipStep::Change(change)) => {
            let mut left = status.membership.voters.clone();
            left.retain(|id| change != MembershipChange::Remove(*id));
            let is_active = |id: &&RaftId| **id == own || watch.is_recently_active(**id);
            let heard = left.iter().filter(is_active).copied().collect();
            // The change is refused while another is pending, and is retried later.
            let is_accepted = server.driver().propose_membership(change, Vec::new()).is_ok();
            removal = (is_accepted && removed(change)).then_some(Removal { remaining: left, active: heard });
        }
        Some(MembershipStep::TransferLeadership(peer)) => _ = server.driver().transfer_leader(peer),
        Some(MembershipStep::AddServer(node)) => decisions.push(Command::AddServer { node }),
        None => {}
    }
    for decision in decisions {
        propose(server, decision);
    }
    removal
}
