//! Servers and one worker with the default lease, connected by TCP, with a log that is being written.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

use blixard_core::driver::{Driver, DriverSettings, Membership};
use blixard_core::lease::renewal::{RESPONSE_WAIT, RETRY_DELAY};
use blixard_model::types::{LeaseTerms, RaftId};
use blixard_testkit::log_image::Image;
use blixard_testkit::random::Random;

use super::server::{Disk, Mutation, Packet, Renewal, Server};

pub type Millis = u64;
/// Servers have their Raft id.
pub type HostId = u64;

pub const TICK: Millis = 10;
pub const FOREVER: Millis = 1 << 40;
const WORKER: HostId = 99;
/// Linux's least retransmission timeout, beyond the round trip.
const MIN_RTO: Millis = 200;
/// The mean number of ticks between two proposals.
const PROPOSAL_INTERVAL_TICKS: u64 = 30;

pub fn millis(duration: Duration) -> Millis {
    duration.as_millis().try_into().unwrap()
}

#[derive(Default)]
struct Lease {
    deadline: Option<Millis>,
    next_request: Millis,
    /// When the last timely grant arrived, which cancels all outstanding requests.
    cancelled_at: Millis,
    attempts: usize,
}

pub struct World {
    pub now: Millis,
    pub round_trip: RangeInclusive<Millis>,
    pub loss_percent: u64,
    /// The hosts whose lease has expired while their agent was running.
    pub expired: BTreeSet<HostId>,
    random: Random,
    disks: BTreeMap<HostId, Disk>,
    servers: BTreeMap<HostId, Server>,
    /// The hosts that are up without an agent, so that connections to them fail at once.
    refusing: BTreeSet<HostId>,
    leases: BTreeMap<HostId, Lease>,
    /// The packets from one host to another with their arrival times. A late one delays those after it.
    links: BTreeMap<(HostId, HostId), VecDeque<(Millis, Packet)>>,
}

impl World {
    pub fn of_three(seed: u64) -> Self {
        Self::new(seed, &[Mutation::None; 3])
    }

    /// Returns a healthy cluster with one server per mutation, at a random point of the renewal interval.
    pub fn new(seed: u64, mutations: &[Mutation]) -> Self {
        let ids = 1..=mutations.len() as u64;
        let mut world = Self {
            now: 0,
            round_trip: 0..=0,
            loss_percent: 0,
            expired: BTreeSet::new(),
            random: Random::new(seed),
            disks: ids.clone().map(|id| (id, Disk { sync_time: 0..=0, log: Image::default() })).collect(),
            servers: BTreeMap::new(),
            refusing: BTreeSet::new(),
            leases: BTreeMap::from([(WORKER, Lease::default())]),
            links: BTreeMap::new(),
        };
        for (id, mutation) in ids.zip(mutations) {
            world.start(id, *mutation);
        }
        world.until("the first leases", |world| world.leases.values().all(|lease| lease.deadline.is_some()));
        let phase = world.random.below(millis(LeaseTerms::DEFAULT.renew()));
        world.run_for(phase);
        world
    }

    pub fn start(&mut self, id: HostId, mutation: Mutation) {
        let membership = Membership { voters: self.disks.keys().copied().map(RaftId).collect(), ..<_>::default() };
        let settings = DriverSettings::new(RaftId(id), self.random.below(u64::MAX));
        self.servers.insert(id, Server::start(settings, mutation, &self.disks[&id], membership));
        self.refusing.remove(&id);
        self.leases.insert(id, Lease::default());
    }

    /// Powers a server off. Its peers get no error.
    pub fn kill(&mut self, id: HostId) {
        self.servers.remove(&id);
        self.leases.remove(&id);
    }

    /// Stops a server in order, and returns how long that took.
    pub fn stop(&mut self, id: HostId) -> Millis {
        self.driver(id).begin_stop();
        let took = self.until("the handover", |world| world.driver(id).may_stop());
        self.kill(id);
        self.refusing.insert(id);
        took
    }

    pub fn set_sync_time(&mut self, id: HostId, sync_time: RangeInclusive<Millis>) {
        self.disks.get_mut(&id).unwrap().sync_time = sync_time;
    }

    pub fn set_all_sync_times(&mut self, sync_time: RangeInclusive<Millis>) {
        self.disks.values_mut().for_each(|disk| disk.sync_time = sync_time.clone());
    }

    pub fn driver(&mut self, id: HostId) -> &mut Driver {
        self.servers.get_mut(&id).unwrap().driver()
    }

    /// Returns the server that grants leases.
    pub fn leader(&self) -> Option<HostId> {
        self.servers.iter().find(|(_, server)| server.may_grant()).map(|(id, _)| *id)
    }

    pub fn followers(&self) -> Vec<HostId> {
        self.servers.keys().copied().filter(|id| Some(*id) != self.leader()).collect()
    }

    pub fn term(&mut self) -> u64 {
        self.servers.values_mut().map(|server| server.driver().term()).max().unwrap()
    }

    /// Waits for a leader other than `former`, and returns how long that took.
    pub fn until_replaced(&mut self, former: HostId) -> Millis {
        self.until("another leader", |world| world.leader().is_some_and(|leader| leader != former))
    }

    fn until(&mut self, what: &str, is_done: impl Fn(&mut Self) -> bool) -> Millis {
        let began = self.now;
        while !is_done(self) {
            assert!(self.now - began < 120_000, "waited two minutes for {what}");
            self.tick();
        }
        self.now - began
    }

    pub fn run_for(&mut self, time: Millis) {
        (0..time / TICK).for_each(|_| self.tick());
    }

    fn tick(&mut self) {
        self.now += TICK;
        self.deliver();
        let mut packets = self.request_renewals();
        for (id, server) in &mut self.servers {
            if self.random.below(PROPOSAL_INTERVAL_TICKS) == 0 {
                // Only a leader without a transfer accepts it.
                let _ = server.driver().propose(vec![1]);
            }
            server.tick(self.now, self.disks.get_mut(id).unwrap(), &mut self.random);
            packets.extend(server.outbox.drain(..).map(|(to, packet)| (*id, to, packet)));
        }
        for (from, to, packet) in packets {
            if self.refusing.contains(&to) && from != WORKER {
                self.driver(from).report_unreachable(RaftId(to));
            }
            let arrival = if from == to { self.now } else { self.now + self.transit_time() };
            self.links.entry((from, to)).or_default().push_back((arrival, packet));
        }
    }

    /// Returns a one-way delay. Up to two retransmissions are modelled, because no limit holds for unbounded bad luck.
    fn transit_time(&mut self) -> Millis {
        let round_trip = self.random.between(*self.round_trip.start(), *self.round_trip.end());
        let losses = (0..2).take_while(|_| self.random.percent(self.loss_percent)).count();
        round_trip / 2 + ((1 << losses) - 1) * (round_trip + MIN_RTO)
    }

    fn deliver(&mut self) {
        for ((_, to), packets) in &mut self.links {
            let arrived = packets.iter().take_while(|(arrival, _)| *arrival <= self.now).count();
            for (_, packet) in packets.drain(..arrived) {
                if let Packet::Granted(renewal) = packet {
                    self.leases.entry(*to).and_modify(|lease| lease.extend(renewal, self.now));
                } else if let Some(server) = self.servers.get_mut(to) {
                    server.receive(packet);
                }
            }
        }
    }

    fn request_renewals(&mut self) -> Vec<(HostId, HostId, Packet)> {
        let mut requests = Vec::new();
        for (&host, lease) in &mut self.leases {
            if lease.deadline.is_some_and(|deadline| deadline <= self.now) {
                self.expired.insert(host);
            }
            if lease.next_request <= self.now {
                let server = if host == WORKER { 1 + (lease.attempts % self.disks.len()) as u64 } else { host };
                lease.attempts += 1;
                lease.next_request = self.now + millis(RESPONSE_WAIT + RETRY_DELAY);
                requests.push((host, server, Packet::Renew(Renewal { host, sent: self.now })));
            }
        }
        requests
    }
}

impl Lease {
    fn extend(&mut self, Renewal { sent, .. }: Renewal, now: Millis) {
        let terms = LeaseTerms::DEFAULT;
        if sent < self.cancelled_at || now - sent >= millis(terms.renewal_timeout()) {
            return;
        }
        self.deadline = self.deadline.max(Some(sent + millis(terms.lease())));
        self.attempts = 0;
        let due = sent + millis(terms.renew());
        if due > now {
            self.next_request = due;
            self.cancelled_at = now;
        }
    }
}
