//! A server's event loop, its disk, and its forwarding of renewals.

use std::ops::RangeInclusive;

use blixard_core::driver::{
    Checkpoint, Driver, DriverSettings, Membership, Message, RaftRole, ReadId, ReadRounds, WalWrite,
};
use blixard_model::types::RaftId;
use blixard_testkit::log_image::Image;
use blixard_testkit::random::Random;
use blixard_testkit::sim::raft::Replica;

use super::world::{HostId, Millis, TICK};

/// A server forwards renewals at this interval, which is the longest that they wait.
const BATCH_INTERVAL: Millis = 250;

/// A host's request to renew its lease.
#[derive(Clone, Copy)]
pub struct Renewal {
    pub host: HostId,
    pub sent: Millis,
}

/// The renewals that a server forwards in one call.
pub struct Batch {
    server: HostId,
    renewals: Vec<Renewal>,
}

pub enum Packet {
    Raft(Box<Message>),
    Renew(Renewal),
    Forward(Batch),
    BatchGranted(Batch),
    Granted(Renewal),
}

/// The behaviours of version 0.3.0 that a server has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mutation {
    None,
    IgnoresLateConfirmations,
    ShortElectionTimeout,
}

pub struct Disk {
    pub sync_time: RangeInclusive<Millis>,
    pub log: Image,
}

pub struct Server {
    id: HostId,
    mutation: Mutation,
    replica: Replica,
    /// When the sync in progress ends, and its writes.
    syncing: Option<(Millis, Vec<WalWrite>)>,
    rounds: ReadRounds<Batch>,
    last_round: Option<ReadId>,
    queued: Vec<Renewal>,
    last_leader: Option<RaftId>,
    pub outbox: Vec<(HostId, Packet)>,
}

impl Server {
    pub fn start(mut settings: DriverSettings, mutation: Mutation, disk: &Disk, membership: Membership) -> Self {
        if mutation == Mutation::ShortElectionTimeout {
            settings.election_ticks = 20;
        }
        Self {
            id: settings.id.0,
            mutation,
            replica: Replica::start(settings, &disk.log, Checkpoint { membership, ..Checkpoint::default() }),
            syncing: None,
            rounds: ReadRounds::default(),
            last_round: None,
            queued: Vec::new(),
            last_leader: None,
            outbox: Vec::new(),
        }
    }

    pub fn driver(&mut self) -> &mut Driver {
        &mut self.replica.driver
    }

    fn is_leader(&self) -> bool {
        self.replica.driver.soft_state().role == RaftRole::Leader
    }

    /// Returns whether this server is the leader and has applied an entry of its term.
    pub fn may_grant(&self) -> bool {
        self.is_leader() && self.replica.applied.term == self.replica.driver.term()
    }

    pub fn receive(&mut self, packet: Packet) {
        match packet {
            Packet::Raft(message) => {
                if let Err(error) = self.driver().step(*message) {
                    assert!(error.may_be_stale(), "{error}");
                }
            }
            Packet::Renew(renewal) => self.queued.push(renewal),
            Packet::Forward(batch) if self.is_leader() => self.rounds.push(batch),
            // The hosts retry.
            Packet::Forward(_) => {}
            Packet::BatchGranted(batch) => {
                self.outbox.extend(batch.renewals.iter().map(|renewal| (renewal.host, Packet::Granted(*renewal))));
            }
            Packet::Granted(_) => unreachable!("the host handles its own grants"),
        }
    }

    pub fn tick(&mut self, now: Millis, disk: &mut Disk, random: &mut Random) {
        self.driver().tick();
        if let Some((_, writes)) = self.syncing.take_if(|(ends, _)| *ends <= now) {
            let Ok(durable) = WalWrite::write_all(writes, &mut disk.log);
            let messages = self.replica.persisted(durable.expect("there was a write"));
            self.send(messages);
        }
        let Self { rounds, replica, last_round, .. } = self;
        rounds.start_round(now / TICK, || replica.driver.read_index().inspect(|round| *last_round = Some(*round)));
        self.process_batches();
        self.forward(now);
        if self.syncing.is_none() && !self.replica.writes.is_empty() {
            let writes = std::mem::take(&mut self.replica.writes);
            let sync_time = random.between(*disk.sync_time.start(), *disk.sync_time.end());
            let ends = if writes.iter().any(WalWrite::needs_sync) { now + sync_time } else { now };
            self.syncing = Some((ends, writes));
        }
    }

    fn process_batches(&mut self) {
        while let Some(ready) = self.replica.next_batch() {
            self.send(ready.send);
            if ready.soft.is_some() {
                self.rounds = ReadRounds::default();
            }
            for entry in &ready.committed {
                self.replica.apply(entry);
            }
            let may_grant = self.may_grant();
            for (round, _) in ready.reads {
                if self.mutation != Mutation::IgnoresLateConfirmations || self.last_round == Some(round) {
                    let confirmed = self.rounds.confirm(round);
                    if may_grant {
                        self.outbox.extend(confirmed.map(|batch| (batch.server, Packet::BatchGranted(batch))));
                    }
                }
            }
        }
    }

    fn forward(&mut self, now: Millis) {
        self.last_leader = self.driver().soft_state().leader.or(self.last_leader);
        if !now.is_multiple_of(BATCH_INTERVAL) || self.queued.is_empty() {
            return;
        }
        let renewals = std::mem::take(&mut self.queued);
        if let Some(leader) = self.last_leader {
            self.outbox.push((leader.0, Packet::Forward(Batch { server: self.id, renewals })));
        }
    }

    fn send(&mut self, messages: Vec<Message>) {
        self.outbox.extend(messages.into_iter().map(|message| (message.to, Packet::Raft(Box::new(message)))));
    }
}
