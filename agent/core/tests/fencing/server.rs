//! A simulated server: the driver, the replicated state and the leader's in-memory state.

use std::collections::BTreeMap;
use std::time::Duration;

use blixard_core::driver::{
    self, Committed, DriverSettings, EntryContent, LogPosition, MembershipChange, Message, PeerDisk, PeerStatus,
    RaftRole, ReadId, Recovered,
};
use blixard_core::lease::{Grants, Liveness};
use blixard_core::membership::{self, MembershipStep};
use blixard_core::schedule::maintenance::reboots;
use blixard_core::schedule::schedule;
use blixard_core::state::{Arming, FailoverState, State};
use blixard_model::command::{Command, LogEntry};
use blixard_model::types::{BootTime, ClusterEpoch, NodeEpoch, NodeId, RaftId, Term, Timestamp};
use blixard_testkit::log_image::Image;
use blixard_testkit::sim::raft::Replica;

use super::mutations::Mutation;
use super::world::{HostId, TICK};

/// In ticks: the interval of the leader's checks, and the time until a node is unreachable. The latter is longer than
/// the shortest failover wait.
const CHECK_INTERVAL_TICKS: u64 = 5;
const UNREACHABLE_TIMEOUT_TICKS: u64 = 200;
/// Makes elections as fast as with a very short lease, which is the worst case for fencing.
const LEASE_MARGIN_TICKS: u16 = 80;

/// The start of a cluster epoch: the initial log position, membership and state.
pub struct EpochStart {
    pub start: Recovered,
    pub state: State,
}

impl EpochStart {
    pub fn epoch(&self) -> ClusterEpoch {
        self.state.cluster().expect("there is one").epoch
    }

    /// Returns the WAL of an uninitialised server.
    pub fn empty_log(&self) -> Image {
        Image { base: self.start.base, entries: Vec::new(), hard_state: self.start.hard_state.clone() }
    }
}

/// A request that waits for a read index.
pub enum Waiting {
    Heartbeat { from: HostId, request: u64, node: NodeId, epoch: NodeEpoch },
    Barrier { from: HostId, request: u64 },
}

/// A server's response to an agent.
pub enum Response {
    Granted {
        to: HostId,
        request: u64,
    },
    Denied {
        to: HostId,
        request: u64,
    },
    /// The entries up to `index` include everything that was applied before the barrier.
    Index {
        to: HostId,
        request: u64,
        index: u64,
    },
}

/// The output from processing a server's batches.
#[derive(Default)]
pub struct Output {
    pub messages: Vec<Message>,
    pub responses: Vec<Response>,
    pub applied: Vec<(LogPosition, LogEntry)>,
    /// Servers that the group has removed.
    pub removed: Vec<(u64, RaftId)>,
}

pub struct Server {
    pub id: RaftId,
    pub node: NodeId,
    pub mutation: Mutation,
    pub replica: Replica,
    pub state: State,
    /// The WAL never fails and is never compacted. The Raft simulation covers that.
    log: Image,
    /// While set, writes to the WAL are queued. Otherwise they take no time.
    pub is_stalled: bool,
    reads: BTreeMap<ReadId, Waiting>,
    pub grants: Grants,
    liveness: Liveness,
    /// The last term in which this server was the leader.
    led: u64,
    ticks: u64,
    /// The index of this server's latest decision in its term. One of an earlier term may have been overwritten.
    decided: u64,
    /// While set, committed entries are queued instead of applied.
    pub is_behind: bool,
    committed: Vec<Committed>,
    /// The decisions to forward, with [`Mutation::ForwardsDecisions`].
    pub forwards: Vec<Command>,
}

impl Server {
    /// Starts a server from its log.
    pub fn start(
        id: RaftId,
        node: NodeId,
        seed: u64,
        mutation: Mutation,
        log: Image,
        epoch_start: &EpochStart,
    ) -> Self {
        Self {
            id,
            node,
            mutation,
            replica: Replica::start(
                DriverSettings { lease_margin_ticks: LEASE_MARGIN_TICKS, ..DriverSettings::new(id, seed) },
                &log,
                epoch_start.start.checkpoint(),
            ),
            state: epoch_start.state.clone(),
            log,
            is_stalled: false,
            reads: BTreeMap::new(),
            grants: Grants::default(),
            liveness: Liveness::default(),
            led: 0,
            ticks: 0,
            decided: 0,
            is_behind: false,
            committed: Vec::new(),
            forwards: Vec::new(),
        }
    }

    /// Returns the server's WAL.
    pub fn log(&self) -> &Image {
        &self.log
    }

    pub fn into_log(self) -> Image {
        self.log
    }

    pub fn leads(&self) -> bool {
        self.replica.driver.soft_state().role == RaftRole::Leader
    }

    /// Returns whether this server is the leader and has applied all entries of earlier terms.
    fn is_caught_up_leader(&self) -> bool {
        self.leads() && self.replica.applied.term == self.replica.driver.term()
    }

    pub fn tick(&mut self, now: BootTime) {
        self.ticks += 1;
        self.keep_leading_for_failover(now);
        self.replica.driver.tick();
        self.begin_to_lead(now);
        if self.is_caught_up_leader() && self.ticks.is_multiple_of(CHECK_INTERVAL_TICKS) {
            self.lead(now);
        }
    }

    fn keep_leading_for_failover(&mut self, now: BootTime) {
        let waits = self.is_caught_up_leader() && self.mutation != Mutation::GivesWayDuringFailover;
        let wait = if waits && self.replica.driver.is_stalling() {
            self.grants.overdue_wait(&self.state, now)
        } else {
            Duration::ZERO
        };
        // The simulated ticks are longer than the driver assumes.
        let slowdown = u128::from(TICK) / driver::TICK.as_micros();
        self.replica.driver.tolerate_stall(wait / u32::try_from(slowdown).expect("the factor is small"));
    }

    /// Returns the other servers that this leader knows to be up to date and working.
    fn caught_up_servers(&self) -> Vec<NodeId> {
        let counts = |peer: &PeerStatus| match self.mutation {
            Mutation::TrustsHeartbeats => peer.recently_active,
            _ => peer.caught_up,
        };
        let peers = self.replica.driver.status().peers.into_iter().filter(counts);
        peers.filter_map(|peer| Some(self.state.node_of_raft(peer.id)?.0)).collect()
    }

    /// Returns the servers whose disk this leader reports as stalled.
    pub fn lagging(&self) -> Vec<NodeId> {
        let has_stalled =
            |peer: &PeerStatus| peer.disk == PeerDisk::Stalled && self.mutation != Mutation::TrustsHeartbeats;
        let peers = self.replica.driver.status().peers.into_iter().filter(has_stalled);
        peers.filter_map(|peer| Some(self.state.node_of_raft(peer.id)?.0)).collect()
    }

    fn begin_to_lead(&mut self, now: BootTime) {
        if self.leads() && self.led != self.replica.driver.term() {
            self.led = self.replica.driver.term();
            self.decided = 0;
            self.liveness.restart(self.ticks);
            if self.mutation != Mutation::KeepsGrants {
                self.grants.restart(now);
            }
        }
    }

    /// Runs the leader's periodic work.
    fn lead(&mut self, now: BootTime) {
        if self.replica.applied.index < self.decided {
            return;
        }
        let Self { state, liveness, ticks, node, replica: Replica { driver, .. }, .. } = self;
        let mut decisions = liveness.decide(state, *node, *ticks, UNREACHABLE_TIMEOUT_TICKS);
        let status = driver.status();
        let own = self.id;
        match membership::next_step(state, own, &status, |_| false) {
            // The change is refused while another is pending, and is retried later.
            Some(MembershipStep::Change(change)) => drop(driver.propose_membership(change, Vec::new())),
            Some(MembershipStep::TransferLeadership(peer)) => drop(driver.transfer_leader(peer)),
            Some(MembershipStep::AddServer(node)) => decisions.push(Command::AddServer { node }),
            None => {}
        }
        decisions
            .extend(membership::removable_nodes(state, &status.membership).map(|node| Command::ForgetNode { node }));
        decisions.append(&mut self.lease_decisions(now));
        let at = Timestamp(now.0 / 1_000_000);
        if self.state.rolling_reboot().is_some() {
            let caught_up = self.caught_up_servers();
            decisions.extend(reboots::next(
                &self.state,
                self.node,
                |node| node == self.node || caught_up.contains(&node),
                at,
            ));
        }
        decisions.extend(schedule(&self.state, at));
        for decision in decisions {
            self.decide(decision, now);
        }
    }

    /// Returns the leader's decisions about leases.
    fn lease_decisions(&mut self, now: BootTime) -> Vec<Command> {
        let Self { state, liveness, ticks, grants, .. } = self;
        // A leader that forgets a freeze does not wait for the hosts to return after it.
        let is_frozen = matches!(state.failover_state(), FailoverState::Frozen { .. });
        let mut forgotten = (is_frozen && self.mutation == Mutation::FencesReturningHosts).then(|| grants.clone());
        let mut decisions = forgotten.as_mut().unwrap_or(&mut *grants).decide(
            state,
            |node| liveness.is_unreachable_for(node, *ticks, UNREACHABLE_TIMEOUT_TICKS),
            now,
        );
        match self.mutation {
            Mutation::WaitsForTheLeaseOnly => {
                let unended = state
                    .nodes()
                    .iter()
                    .filter_map(|(id, member)| Some((*id, member.lease.epoch, member.lease.live_arming()?)));
                let is_over = |(node, _, arming): &(NodeId, NodeEpoch, &Arming)| {
                    let lease =
                        u64::try_from(arming.terms.lease().as_micros()).expect("the lease duration fits in 64 bits");
                    liveness.is_unreachable_for(*node, *ticks, lease / TICK)
                };
                decisions.extend(unended.filter(is_over).map(|(node, epoch, _)| Command::Fence { node, epoch }));
            }
            Mutation::SkipsFencingAfterBoot => {
                let is_armed = |node: &NodeId| state.nodes()[node].lease.arming().is_some();
                decisions.retain(|decision| !matches!(decision, Command::Fence { node, .. } if !is_armed(node)));
            }
            _ => {}
        }
        decisions
    }

    fn decide(&mut self, command: Command, now: BootTime) {
        if self.mutation == Mutation::ForwardsDecisions && matches!(command, Command::Fence { .. }) {
            self.forwards.push(command.clone());
        }
        self.append(command, now);
    }

    fn append(&mut self, command: Command, now: BootTime) {
        let decided_in = Some(Term(self.replica.driver.term()));
        let entry = LogEntry { at: Timestamp(now.0 / 1_000_000), decided_in, request: None, command };
        if let Ok(position) = self.replica.driver.propose(entry.encode()) {
            self.decided = position.index;
        }
    }

    /// Proposes a client's command. If it cannot be accepted now, the client retries.
    pub fn propose(&mut self, command: Command, now: BootTime) {
        self.begin_to_lead(now);
        if command.is_decision() {
            // Only reached with the mutation: decisions are otherwise never forwarded.
            return self.append(command, now);
        }
        let is_waived = match command {
            Command::Arm { .. } => matches!(self.mutation, Mutation::LetsClonesArm | Mutation::IgnoresExpectedEpoch),
            Command::ConfirmDead { .. } => self.mutation == Mutation::ConfirmsDeadDespiteLease,
            _ => false,
        };
        if !self.is_caught_up_leader()
            || (!is_waived && self.grants.rejection_reason(&self.state, &command, now).is_some())
        {
            return;
        }
        let entry = LogEntry { at: Timestamp(now.0 / 1_000_000), decided_in: None, request: None, command };
        // A refused proposal is retried.
        let _ = self.replica.driver.propose(entry.encode());
    }

    /// Handles a node's heartbeat, which may request a lease renewal.
    pub fn heartbeat(
        &mut self,
        from: HostId,
        request: u64,
        node: NodeId,
        epoch: Option<NodeEpoch>,
        now: BootTime,
    ) -> Option<Response> {
        if !self.leads() {
            return None;
        }
        self.begin_to_lead(now);
        self.liveness.record_contact(node, self.ticks);
        let epoch = epoch?;
        if self.mutation == Mutation::GrantsWithoutQuorum {
            return self.grant(from, request, node, epoch, now);
        }
        // If the driver cannot read yet, the request is dropped and the node retries.
        let read = self.replica.driver.read_index().ok()?;
        self.reads.insert(read, Waiting::Heartbeat { from, request, node, epoch });
        None
    }

    fn grant(&mut self, to: HostId, request: u64, node: NodeId, epoch: NodeEpoch, now: BootTime) -> Option<Response> {
        self.begin_to_lead(now);
        let is_ready =
            self.is_caught_up_leader() || (self.leads() && self.mutation == Mutation::GrantsBeforeCatchingUp);
        let epoch = match self.state.nodes().get(&node) {
            Some(member) if self.mutation == Mutation::GrantsAnyEpoch => member.lease.epoch,
            _ => epoch,
        };
        let mut granted = is_ready && self.grants.grant(&self.state, node, epoch, now).is_ok();
        if self.mutation == Mutation::GrantsWhileFencing {
            granted = is_ready && Grants::default().grant(&self.state, node, epoch, now).is_ok();
        }
        is_ready.then_some(if granted { Response::Granted { to, request } } else { Response::Denied { to, request } })
    }

    /// Handles an agent's request for the index that it must reach before it acts.
    pub fn barrier(&mut self, from: HostId, request: u64) {
        if let Ok(read) = self.replica.driver.read_index() {
            self.reads.insert(read, Waiting::Barrier { from, request });
        }
    }

    /// Processes all pending batches.
    pub fn process_batches(&mut self, now: BootTime) -> Output {
        let mut output = Output { messages: self.persist(), ..Output::default() };
        while let Some(batch) = self.replica.next_batch() {
            assert!(self.replica.installing.is_none(), "no log is ever cut");
            output.messages.extend(batch.send);
            self.committed.extend(batch.committed);
            if self.apply(&mut output) {
                // Without this write, the server would use the earlier voters after a crash.
                self.replica.record_commit();
            }
            output.messages.extend(self.persist());
            for (read, index) in batch.reads {
                match self.reads.remove(&read) {
                    Some(Waiting::Heartbeat { from, request, node, epoch }) => {
                        output.responses.extend(self.grant(from, request, node, epoch, now));
                    }
                    Some(Waiting::Barrier { from, request }) => {
                        output.responses.push(Response::Index { to: from, request, index });
                    }
                    None => {}
                }
            }
        }
        output
    }

    fn persist(&mut self) -> Vec<Message> {
        if self.is_stalled { Vec::new() } else { self.replica.persist(&mut self.log) }
    }

    /// Applies committed entries, and returns whether the membership changed.
    fn apply(&mut self, output: &mut Output) -> bool {
        let mut has_changed = false;
        let committed = if self.is_behind { Vec::new() } else { std::mem::take(&mut self.committed) };
        for committed in committed {
            let index = committed.position.index;
            let change = self.replica.apply(&committed);
            has_changed |= change.is_some();
            if let Some(MembershipChange::Remove(raft)) = change {
                self.state.apply_removal(index, raft);
                output.removed.push((index, raft));
            }
            if let EntryContent::Command(bytes) = committed.content {
                let entry = LogEntry::decode(&bytes).expect("the test encoded this entry");
                self.mutation.apply(&mut self.state, committed.position, &entry);
                output.applied.push((committed.position, entry));
            }
        }
        has_changed
    }
}
