//! Handles ten seconds or more without a leader. Builds a recovery hint that lists the reachable servers, and on a
//! server checks with the configured servers whether this node has been demoted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_core::state::State;
use blixard_model::types::{NodeId, RaftId};

use super::assignments::wait_leaderless;
use super::{Handle, Input, RaftStatus};
use crate::transport::LaterEpoch;

/// Time without a leader that counts as an outage. An election takes far less.
const OUTAGE_THRESHOLD: Duration = Duration::from_secs(10);

impl Handle {
    /// During a leader outage, checks with the configured servers whether `raft` still belongs to a server. All servers
    /// known to this node may have been replaced while it was offline, and the current ones do not contact it. Never
    /// returns.
    pub(super) async fn watch_for_demotion(&self, raft: RaftId) {
        loop {
            wait_leaderless(self.leaders.clone(), OUTAGE_THRESHOLD).await;
            if self.transport.beat_configured().await.is_some_and(|beat| beat.servers.is_retired(raft)) {
                tracing::info!(%raft, "a configured server reports that this host is no longer a server");
                // If the inbox is full, the next check repeats this.
                let _ = self.send(Input::Demoted);
            }
            tokio::time::sleep(OUTAGE_THRESHOLD).await;
        }
    }

    /// Returns the proof that the cluster was recovered or restored without this host, if there is one.
    pub fn later_epoch(&self) -> Option<LaterEpoch> {
        self.transport.later_epoch()
    }

    /// Returns a hint that lists the reachable and unreachable servers, if there is a leader outage and no majority is
    /// reachable.
    pub fn recovery_hint(&self) -> Option<String> {
        if let Some(later) = self.later_epoch() {
            return Some(later.to_string());
        }

        let faults = self.transport.faults();
        let hint = self.read(|state, status| {
            if status.is_leaderless_for(OUTAGE_THRESHOLD) { recovery_hint(state, status, &faults) } else { None }
        });
        hint.ok().flatten()
    }

    /// Returns the servers that this server cannot reach during a leader outage, in which the state cannot record that.
    pub fn unreachable_servers(&self) -> BTreeSet<NodeId> {
        let is_outage = self.read(|_, status| status.raft.is_some() && status.is_leaderless_for(OUTAGE_THRESHOLD));
        if is_outage.unwrap_or(false) { self.transport.faults().into_keys().collect() } else { BTreeSet::new() }
    }
}

/// `faults` contains the connection error for each member that this node cannot reach.
fn recovery_hint(state: &State, status: &RaftStatus, faults: &BTreeMap<NodeId, String>) -> Option<String> {
    // A worker connects to only one server and knows nothing about the others.
    status.raft?;
    let servers: Vec<_> = status.voters.iter().filter_map(|raft| state.node_of_raft(*raft)).collect();
    if servers.is_empty() {
        // A server that has just joined has no data from which to recover a cluster.
        return None;
    }

    let mut connected = Vec::new();
    let mut unreachable = Vec::new();
    for (node, server) in servers {
        match faults.get(&node) {
            Some(fault) if node != status.node => unreachable.push((&server.name, fault)),
            _ => connected.push(server.name.as_str()),
        }
    }
    if connected.len() > status.voters.len() / 2 {
        return None;
    }

    if status.voters.len() == 1
        && let [(name, fault)] = unreachable.as_slice()
    {
        return Some(format!(
            "the only voting server, {name}, is unreachable ({fault}); the cluster continues when it returns\n\
             hint: start {name}, or repair the network. {name} may still be running its VMs: if it is permanently lost, \
             power it off first, then stop the agent on {} and run `blixard cluster recover` there",
            state.name_of(status.node)
        ));
    }

    let unreachable: Vec<_> = unreachable.iter().map(|(name, fault)| format!("{name} ({fault})")).collect();
    Some(format!(
        "no majority of the {} servers is reachable; connected: {}; unreachable: {}\n\
         hint: the cluster continues when a majority returns: start the servers, or repair the network. They may still \
         be running their VMs: if they are permanently lost, power them off first, then stop the agent on a remaining \
         server and run `blixard cluster recover` there",
        status.voters.len(),
        if connected.is_empty() { "none".to_owned() } else { connected.join(", ") },
        unreachable.join(", ")
    ))
}

#[cfg(test)]
mod tests {
    use blixard_model::command::{Command, LogEntry, NewNode};
    use blixard_model::types::{ClusterId, Hash, Level, NodeRole, Term, Timestamp};

    use super::*;

    fn three() -> (State, RaftStatus) {
        let host = |name: &str| NewNode {
            name: name.parse().unwrap(),
            address: "127.0.0.1:1".parse().unwrap(),
            key: Hash::of(name.as_bytes()),
            understands: Level::NEWEST,
            role: NodeRole::Auto,
        };
        let cluster = ClusterId::from_bytes([7; 16]);
        let first = host("alpha");
        let bootstrap =
            Command::Bootstrap { cluster, ca_certificate: vec![1], sealed_ca_key: vec![2], first, listed_servers: 1 };
        let mut state = State::default();
        let commands =
            [(Some(Term(1)), bootstrap), (None, Command::Admit(host("beta"))), (None, Command::Admit(host("gamma")))];
        for (index, (decided_in, command)) in (1..).zip(commands) {
            let entry = LogEntry { at: Timestamp(0), decided_in, request: None, command };
            state.apply(index, Term(1), &entry);
        }
        let status = RaftStatus {
            node: NodeId(2),
            raft: Some(RaftId(2)),
            leader: None,
            leaderless_since: None,
            term: Term(1),
            voters: BTreeSet::from([1, 2, 3].map(RaftId)),
            learners: BTreeSet::new(),
            lagging: Vec::new(),
            applied: 3,
        };
        (state, status)
    }

    #[test]
    fn the_hint_lists_reachable_servers_and_unreachable_ones_with_their_errors() {
        let (state, status) = three();
        let lost = BTreeMap::from([1, 3].map(|node| (NodeId(node), format!("refused {node}"))));
        let hint = recovery_hint(&state, &status, &lost).unwrap();
        assert!(hint.contains("3 servers is reachable; connected: beta;"), "{hint}");
        assert!(hint.contains("alpha (refused 1), gamma (refused 3)\nhint: the cluster continues"), "{hint}");
        assert!(hint.contains("blixard cluster recover"), "{hint}");
    }

    #[test]
    fn a_server_with_an_empty_state_gives_no_hint() {
        let (_, status) = three();
        let uninitialised =
            RaftStatus { node: NodeId(4), raft: Some(RaftId(4)), voters: BTreeSet::from([RaftId(1)]), ..status };
        let lost = BTreeMap::from([(NodeId(1), "refused".to_owned())]);
        assert_eq!(recovery_hint(&State::default(), &uninitialised, &lost), None);
    }

    #[test]
    fn there_is_no_hint_while_a_majority_is_reachable() {
        let (state, status) = three();
        let lost = BTreeMap::from([(NodeId(3), "refused".to_owned())]);
        assert_eq!(recovery_hint(&state, &status, &lost), None);
    }

    #[test]
    fn the_survivor_of_two_hosts_is_advised_to_power_the_other_off_before_it_recovers() {
        let (state, status) = three();
        let learner = RaftStatus { voters: [RaftId(1)].into(), learners: [RaftId(2)].into(), ..status };
        let hint = recovery_hint(&state, &learner, &[(NodeId(1), "refused".to_owned())].into()).unwrap();
        assert!(hint.contains("alpha may still be running"), "{hint}");
        assert!(hint.contains("power it off first, then stop the agent on beta"), "{hint}");
    }
}
