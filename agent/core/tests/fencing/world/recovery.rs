//! Disaster recovery from one host's data or from a backup, and the rejoining of the other hosts.

use std::rc::Rc;

use blixard_core::driver::{LogPosition, Recovered};
use blixard_core::state::{Absence, EpochOrigin, InitialNode, State};
use blixard_model::command::{Command, LogEntry, NewNode};
use blixard_model::types::{ClusterEpoch, NodeId, NodeRole, RaftId, Term, Timestamp};
use blixard_testkit::fixture;
use blixard_testkit::sim::raft;

use super::network::Message;
use super::{Event, HostId, World};
use crate::host::{Disk, Host};
use crate::server::EpochStart;

/// A server's state at one log position.
pub struct Backup {
    state: State,
    position: LogPosition,
}

impl Backup {
    /// Returns the node id of a host that restores this backup.
    pub fn newcomer(&self) -> NodeId {
        NodeId(self.state.newest_node().0 + 1)
    }
}

impl World {
    /// Starts a host that was admitted.
    pub fn admit(&mut self, id: HostId, node: NodeId) {
        let disk = Disk::of(&self.epoch_start);
        self.install(id, node, disk);
    }

    /// Returns a backup of the leader's applied state.
    pub fn back_up(&mut self, leader: HostId) -> Backup {
        let server = self.server(leader).expect("the leader is running");
        Backup { state: server.state.clone(), position: server.replica.applied }
    }

    /// Recovers the cluster on one server, from all entries in its log.
    pub fn recover(&mut self, id: HostId) {
        self.crash_agent(id, None);
        let host = &self.hosts[&id];
        let (_, log) = host.disk.log.as_ref().expect("the host is a server");
        let recovered = raft::recovered(log, host.disk.epoch_start.start.checkpoint());
        let node = host.node;
        let mut state = host.disk.epoch_start.state.clone();
        for (LogPosition { index, term }, command) in recovered.unapplied() {
            state.apply(index, Term(term), &LogEntry::decode(command).expect("the test encoded this entry"));
        }
        self.begin_epoch(id, EpochOrigin::Recovered, InitialNode::Survivor(node), &recovered, state);
    }

    /// Restores a backup on a host that was not a member.
    pub fn restore(&mut self, id: HostId, backup: &Backup) {
        let node = backup.newcomer();
        let host = fixture::host(node.0, NodeRole::Server);
        let recovered = Recovered { base: backup.position, ..Recovered::default() };
        self.admit(id, node);
        let beginner = InitialNode::Newcomer { host: &host, replaces: false };
        self.begin_epoch(id, EpochOrigin::Restored, beginner, &recovered, backup.state.clone());
    }

    fn begin_epoch(
        &mut self,
        id: HostId,
        how: EpochOrigin,
        beginner: InitialNode,
        recovered: &Recovered,
        mut state: State,
    ) {
        let tag = u32::try_from(self.number()).expect("there aren't so many");
        let before = state.clone();
        let (_, raft) = state.begin_epoch(how, beginner, tag, self.wall_clock()).expect("a new epoch can begin");
        let start = recovered.force_new_group(raft);
        let state = self.mutation.initial_state(&before, state);
        self.truth_at = start.base.index;
        self.truth = state.clone();
        self.epoch_start = Rc::new(EpochStart { start, state });
        match how {
            EpochOrigin::Recovered => self.facts.counts.recovered += 1,
            EpochOrigin::Restored => self.facts.counts.restored += 1,
        }
        self.note(|| format!("{id:?} restarts the cluster from its state"));
        let log = Some((raft, self.epoch_start.empty_log()));
        self.host(id).disk = Disk { log, last_raft_id: raft, ..Disk::of(&self.epoch_start) };
        self.schedule(0, id, Event::StartAgent);
    }

    /// Returns the wall clock. It advances one day per virtual second, so that there are fewer placements than seconds.
    fn wall_clock(&self) -> Timestamp {
        Timestamp(self.now * 86_400 / 1000)
    }

    /// Returns whether the host is a member of the latest epoch.
    pub fn is_member(&self, host: &Host) -> bool {
        host.epoch() == self.epoch()
    }

    /// Sets a host's cluster data aside, so that it joins the latest epoch.
    pub fn rejoin(&mut self, id: HostId) {
        self.crash_agent(id, None);
        let disk = &mut self.host(id).disk;
        disk.log = None;
        disk.last_raft_id = RaftId::default();
        disk.rejoins = true;
        disk.is_forbidden = false;
        self.schedule(0, id, Event::StartAgent);
    }

    /// Sends a rejoin request from a host that is not a member.
    pub(super) fn request_rejoin(&mut self, id: HostId) {
        let node = self.hosts[&id].node;
        let servers = self.servers_of(self.epoch());
        let role = self.epoch_start.state.nodes().get(&node).map_or(NodeRole::Auto, |member| member.role);
        if let Some(to) = self.random.one_of(&servers) {
            self.send(id, to, Message::Rejoin(fixture::host(node.0, role)));
        }
    }

    pub(super) fn handle_rejoin_request(&mut self, id: HostId, from: HostId, host: NewNode, was_in: ClusterEpoch) {
        let at = self.time_on(id);
        let node = self.hosts[&from].node;
        let Some(server) = self.server(id).filter(|server| server.leads()) else { return };
        if server.state.absent().get(&node) == Some(&Absence::Away) {
            server.propose(Command::Rejoin { host, was_in }, at);
            self.process_batches(id);
        } else {
            self.send(id, from, Message::Rejoined);
        }
    }

    pub(super) fn handle_rejoined(&mut self, id: HostId, epoch: ClusterEpoch) {
        if self.hosts[&id].disk.rejoins && epoch == self.epoch() {
            self.crash_agent(id, Some(0));
            self.host(id).disk = Disk::of(&self.epoch_start);
        }
    }
}
