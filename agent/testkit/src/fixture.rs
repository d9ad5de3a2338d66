//! The commands that found a cluster and register its hosts, and the entries that carry commands.

use blixard_core::state::State;
use blixard_model::command::{Command, LogEntry, NewNode, NodeInfo};
use blixard_model::types::{ClusterId, Hash, Level, NodeId, NodeRole, StorePath, Term, Timestamp};

/// The authority's key, sealed with the cluster secret whose id it begins with.
pub const SEALED_KEY: [u8; 9] = [2; 9];
/// A sealed key that is too short to name a cluster secret.
pub const ANONYMOUS_KEY: [u8; 1] = [2];

/// Returns the host with this number, which becomes its node id if hosts are admitted in order.
pub fn host(number: u64, role: NodeRole) -> NewNode {
    NewNode {
        name: format!("node{number}").parse().expect("a name"),
        address: format!("127.0.0.1:{number}").parse().expect("an address"),
        key: Hash::of(&number.to_be_bytes()),
        understands: Level::NEWEST,
        role,
    }
}

/// Returns a host with an IP address of its own. The first three are servers, and the others are workers.
pub fn lan_host(node: NodeId) -> NewNode {
    let role = if node.0 <= 3 { NodeRole::Server } else { NodeRole::Worker };
    NewNode { address: format!("10.0.0.{node}:7420").parse().expect("an address"), ..host(node.0, role) }
}

pub fn bootstrap(first: NewNode, listed_servers: usize, sealed_key: &[u8]) -> Command {
    let cluster = ClusterId::from_bytes([7; 16]);
    Command::Bootstrap { cluster, ca_certificate: vec![1], sealed_ca_key: sealed_key.to_vec(), first, listed_servers }
}

/// Returns the commands with which the first of `hosts` founds a cluster and admits the others.
pub fn found(mut hosts: impl Iterator<Item = NewNode>, listed_servers: usize, sealed_key: &[u8]) -> Vec<Command> {
    let first = hosts.next().expect("a cluster has a host");
    std::iter::once(bootstrap(first, listed_servers, sealed_key)).chain(hosts.map(Command::Admit)).collect()
}

/// Returns the command that registers `host` as `node` for `boot`.
pub fn register(node: NodeId, host: NewNode, info: NodeInfo, boot: Hash) -> Command {
    let NewNode { address, understands, role, .. } = host;
    Command::RegisterNode { node, address, understands, role, info, secrets: None, boot }
}

/// Returns the entry that the leader of `term` appends for a command without a client session.
#[inline]
pub fn entry(command: Command, term: Term, at: Timestamp) -> LogEntry {
    LogEntry { at, decided_in: command.is_decision().then_some(term), request: None, command }
}

/// Returns the state from which a Raft group starts if `commands` precede its log.
pub fn initial_state(commands: Vec<Command>) -> State {
    let mut state = State::default();
    for command in commands {
        state.apply(0, Term(0), &entry(command, Term(0), Timestamp(0)));
    }
    state
}

pub fn store_path(name: &str) -> StorePath {
    format!("/nix/store/{}-{name}", "a".repeat(32)).parse().expect("a store path")
}
