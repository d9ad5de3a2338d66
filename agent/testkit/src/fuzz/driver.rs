//! Fuzzes one server's Raft driver with arbitrary peer messages. The harness stands in for the agent's event loop.

use std::collections::BTreeSet;

use blixard_core::driver::{
    Checkpoint, DriverSettings, Membership, MembershipChange, Message, RaftRole, ReadyBatch, RefusedMessage,
    announced_snapshot,
};
use blixard_model::types::RaftId;
use raft::eraftpb::MessageType;

use super::bytes::Bytes;
use super::disk::Disk;
use super::invariants::Invariants;
use super::malformed::{self, OWN, View};
use crate::sim::raft::{Replica, Stage};

/// Maximum number of steps per case. Longer cases are slower and find nothing more.
const MAX_STEPS: usize = 300;

/// Event counts, which show whether a case exercised enough behaviour.
#[derive(Default, Debug)]
pub struct Counts {
    pub taken: u64,
    pub refused: u64,
    pub terms_led: u64,
    pub committed: u64,
    pub installed: u64,
    /// Times that the server concluded that its disk had been replaced, and stopped.
    pub lost: u64,
}

struct Server {
    replica: Replica,
    disk: Disk,
    facts: Invariants,
    /// The snapshot being fetched. `incoming` is the one already fetched.
    fetching: Option<Message>,
    incoming: Option<Checkpoint>,
    contexts: Vec<Vec<u8>>,
    boots: u64,
    counts: Counts,
}

/// Runs one case.
///
/// # Panics
/// Panics if an invariant is violated.
pub fn run(bytes: &[u8]) -> Counts {
    let mut bytes = Bytes::new(bytes);
    let mut server = Server::begin(&mut bytes);
    for _ in 0..MAX_STEPS {
        if bytes.is_empty() {
            break;
        }
        server.random_step(&mut bytes);
    }
    // Whatever it received, the server must be able to restart from what it wrote.
    server.restart();
    server.process_ready();
    server.counts.terms_led += server.facts.terms_led();
    server.counts
}

fn settings(boots: u64) -> DriverSettings {
    DriverSettings {
        election_ticks: 5,
        heartbeat_ticks: 1,
        // Small limits, so that a few entries reach all of them.
        max_message_bytes: 150,
        max_inflight_messages: 4,
        max_uncommitted_bytes: 1_000,
        max_committed_bytes: 200,
        cache_bytes: 300,
        max_cache_bytes: 900,
        ..DriverSettings::new(RaftId(OWN), boots)
    }
}

impl Server {
    /// Starts a server in a role chosen by the input.
    fn begin(bytes: &mut Bytes) -> Self {
        let of = |voters: &[u64], learners: &[u64]| {
            let ids = |ids: &[u64]| ids.iter().copied().map(RaftId).collect::<BTreeSet<_>>();
            Membership { voters: ids(voters), learners: ids(learners) }
        };
        let role = bytes.below(7);
        let disk = match role {
            0 => Disk::uninitialised(Membership::bootstrapped_by(RaftId(2))),
            1 => Disk::of(of(&[2, 3], &[OWN])),
            2 => Disk::of(of(&[OWN], &[2, 3])),
            _ => Disk::of(of(&[OWN, 2, 3], &[4])),
        };
        let mut server = Self::start(disk, Invariants::default(), 0);
        server.process_ready();
        if role >= 2 {
            server.persist();
            server.campaign(role);
        }
        server
    }

    fn start(mut disk: Disk, mut facts: Invariants, boots: u64) -> Self {
        disk.recover();
        facts.started(&disk);
        let mut replica = Replica::start(settings(boots), &disk.log, disk.checkpoint.clone());
        if replica.applied.index > 0 && !disk.installed {
            replica.driver.checkpointed(disk.checkpoint.clone());
        }
        Self {
            replica,
            disk,
            facts,
            fetching: None,
            incoming: None,
            contexts: Vec::new(),
            boots,
            counts: Counts::default(),
        }
    }

    /// Makes the server a candidate or a leader if `role` requires it. Roles from 3 up start as voting followers.
    fn campaign(&mut self, role: usize) {
        let kinds = [MessageType::MsgRequestPreVoteResponse, MessageType::MsgRequestVoteResponse];
        if role > 3 {
            (0..10).for_each(|_| self.replica.driver.tick());
            self.settle();
        }
        // The last role wins the election. Role 2 becomes the leader because it is the only voter.
        for kind in &kinds[..role.saturating_sub(4)] {
            let granted = Message { msg_type: (*kind).into(), from: 2, to: OWN, term: 6, ..Message::default() };
            self.step(granted);
            self.settle();
        }
        if role == 2 {
            self.replica.driver.campaign_if_sole_voter();
            self.settle();
        }
        let leads = self.replica.driver.soft_state().role == RaftRole::Leader;
        assert_eq!(leads, role == 2 || role == 6, "{:?} as {role}", self.replica.driver.status());
    }

    fn settle(&mut self) {
        for _ in 0..3 {
            self.process_ready();
            self.persist();
            self.write_checkpoint();
        }
    }

    fn restart(&mut self) {
        let blank =
            Self::start(Disk::uninitialised(Membership::bootstrapped_by(RaftId(OWN))), Invariants::default(), 0);
        let Self { disk, facts, boots, counts, .. } = std::mem::replace(self, blank);
        *self = Self { counts, ..Self::start(disk, facts, boots + 1) };
    }

    /// Performs one step chosen by the input.
    fn random_step(&mut self, bytes: &mut Bytes) {
        if self.fetching.is_some() && bytes.chance(96) {
            self.fetched();
        }
        match bytes.below(32) {
            0..=15 => {
                let status = self.replica.driver.status();
                let view = View { status: &status, disk: &self.disk, contexts: &self.contexts };
                if let Some(message) = malformed::message(bytes, &view) {
                    self.step(message);
                }
            }
            16..=18 => (0..=bytes.below(12)).for_each(|_| self.replica.driver.tick()),
            19 => self.process_ready(),
            20..=22 => self.persist(),
            23 => self.write_checkpoint(),
            24 => drop(self.replica.driver.propose(vec![5; 1 + bytes.below(100)])),
            25 => drop(self.replica.driver.read_index()),
            26 => self.begin_checkpoint(),
            27 => {
                let id = bytes.one_of(&[OWN, 2, 3, 4, 5]);
                let changes = [MembershipChange::AddLearner, MembershipChange::Promote, MembershipChange::Remove];
                drop(self.replica.driver.propose_membership(bytes.one_of(&changes)(RaftId(id)), Vec::new()));
            }
            28 => drop(self.replica.driver.transfer_leader(RaftId(bytes.one_of(&[OWN, 2, 3, 4, 9])))),
            29 => self.replica.driver.snapshot_failed(RaftId(bytes.one_of(&[2, 3, 4, 9]))),
            30 => self.replica.driver.report_unreachable(RaftId(bytes.one_of(&[2, 3, 4, 9]))),
            _ if bytes.chance(64) => self.restart(),
            _ => self.replica.driver.campaign_if_sole_voter(),
        }
        // Several messages may arrive before the next ready batch is processed.
        if !bytes.chance(64) {
            self.process_ready();
        }
        self.facts.check(&self.replica.driver.status());
    }

    fn step(&mut self, message: Message) {
        let before = self.replica.driver.status();
        if announced_snapshot(&message).is_some() {
            if self.replica.driver.check_snapshot(&message).is_ok() {
                self.fetching = Some(message);
            }
            return;
        }
        match self.replica.driver.step(message.clone()) {
            Ok(()) => {
                self.counts.taken += 1;
                self.facts.received(&before, &self.disk, &message);
            }
            Err(refused) => {
                self.counts.refused += 1;
                Invariants::check_rejection_has_no_effect(&before, &self.replica.driver.status(), &refused);
                if matches!(refused, RefusedMessage::LostLog(_)) {
                    self.counts.lost += 1;
                    self.restart();
                }
            }
        }
    }

    /// Completes the fetch of the announced snapshot.
    fn fetched(&mut self) {
        let Some(message) = self.fetching.take() else { return };
        if self.replica.installing.is_some() {
            return;
        }
        let before = self.replica.driver.status();
        let checkpoint = announced_snapshot(&message);
        match self.replica.driver.step_snapshot(message) {
            Ok(is_installed) => {
                let status = self.replica.driver.status();
                self.facts.fetched(&status);
                if is_installed {
                    self.incoming = checkpoint;
                    self.facts.replaced(&status);
                }
            }
            Err(refused) => Invariants::check_rejection_has_no_effect(&before, &self.replica.driver.status(), &refused),
        }
    }

    fn process_ready(&mut self) {
        loop {
            self.install();
            let Some(ReadyBatch { send, committed, .. }) = self.replica.next_batch() else { break };
            self.send(&send);
            Invariants::check_committed_is_durable(&committed, &self.disk);
            for entry in committed {
                self.replica.apply(&entry);
                self.counts.committed += 1;
            }
        }
        if self.disk.installed {
            self.begin_checkpoint();
        }
    }

    fn send(&mut self, messages: &[Message]) {
        self.facts.sent(messages, &self.disk);
        let contexts = messages.iter().map(|message| &message.context).filter(|context| context.len() > 20);
        self.contexts.extend(contexts.cloned());
    }

    /// Writes the queued writes to disk.
    fn persist(&mut self) {
        let messages = self.replica.persist(&mut self.disk.log);
        self.send(&messages);
    }

    fn begin_checkpoint(&mut self) {
        if self.replica.applied.index > 0 && self.replica.can_checkpoint() {
            self.replica.begin_checkpoint(Stage::Recording);
        }
    }

    /// Writes the pending checkpoint to the store if its commit index is durable.
    fn write_checkpoint(&mut self) {
        if let Some((checkpoint, _)) = self.replica.checkpointing.take_if(|(_, stage)| *stage == Stage::Recorded) {
            self.disk.checkpoint = checkpoint.clone();
            self.disk.installed = false;
            let needed = self.replica.driver.checkpointed(checkpoint);
            self.disk.log.release_before(needed);
        }
    }

    fn install(&mut self) {
        let Some(install) = self.replica.take_install() else { return };
        let checkpoint = self.incoming.take().expect("Raft accepts only a snapshot that was received");
        self.counts.installed += 1;
        self.replica.installed(install, &checkpoint);
        self.disk.checkpoint = checkpoint;
        self.disk.installed = true;
    }
}
