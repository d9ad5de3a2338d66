//! Servers, disks, network and clocks in virtual time. The seed determines the whole run.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::driver::{Checkpoint, DriverStatus, EntryContent, Membership, MembershipChange, RaftRole};
use blixard_core::state;
use blixard_model::command::Command;
use blixard_model::types::{NodeId, RaftId};
use blixard_testkit::log_image::Image;
use blixard_testkit::random::Random;
use blixard_testkit::sim::network::Network;
pub use blixard_testkit::sim::network::{MILLISECOND, SECOND, Time};

use super::cluster;
use super::disk::{Disks, Failed, State, StoreDisk};
use super::invariants::Checker;
use super::mutations::Mutation;
use super::output::Output;
use super::server::Server;

mod network;

use network::Sent;
pub use network::format_message;

pub const FOUNDER: RaftId = RaftId(1);

/// The length of a tick on an accurate clock.
pub const TICK: Time = 10 * MILLISECOND;
/// The election timeout of a very short lease, with which a history has the most elections and transfers.
pub const ELECTION_TICKS: u16 = 20;
const DUPLICATE_LATENCY: Time = 50 * MILLISECOND;

enum Event {
    Tick {
        server: RaftId,
        boot: u64,
        due: Time,
    },
    Deliver(Sent),
    LogDone {
        server: RaftId,
        boot: u64,
    },
    StoreDone {
        server: RaftId,
        boot: u64,
    },
    /// A snapshot transfer to a follower completes or fails.
    Fetched {
        sent: Sent,
        state: Box<State>,
        arrived: bool,
    },
    /// The leader's timeout for a snapshot transfer expires.
    OfferExpires {
        server: RaftId,
        boot: u64,
        peer: RaftId,
    },
}

impl Event {
    /// Returns the target server, and the target process if it is already known.
    fn process(&self) -> (RaftId, Option<u64>) {
        match self {
            Self::Tick { server, boot, .. }
            | Self::LogDone { server, boot }
            | Self::StoreDone { server, boot }
            | Self::OfferExpires { server, boot, .. } => (*server, Some(*boot)),
            Self::Deliver(sent) | Self::Fetched { sent, .. } => (RaftId(sent.message.to), None),
        }
    }
}

pub struct World {
    pub seed: u64,
    pub mutation: Mutation,
    pub random: Random,
    pub now: Time,
    queue: BTreeMap<(Time, u64), Event>,
    queued: u64,
    pub servers: BTreeMap<RaftId, Server>,
    /// A second process of one server, running from a copy of its disk.
    pub twin: Option<Server>,
    /// The server that had a second process.
    cloned: Option<RaftId>,
    /// Counters for process starts and disks.
    boots: u64,
    disks: u64,
    /// Servers that never start again, because they were removed or their host is dead.
    pub retired: BTreeSet<RaftId>,
    pub dead: BTreeSet<NodeId>,
    /// Earlier disk images of some servers.
    pub images: BTreeMap<RaftId, Disks>,
    /// The number of hosts created so far.
    pub hosts: u64,
    /// Whether leaders change the membership towards the desired servers.
    pub is_managed: bool,
    bootstrap: (Membership, state::State),
    pub network: Network<RaftId>,
    pub facts: Checker,
    /// The events so far, in order: messages delivered, writes started and entries applied.
    pub trace: Vec<String>,
    commands: u64,
}

impl World {
    /// Returns a world with a single bootstrap server, which is the leader.
    pub fn bootstrapped(seed: u64) -> Self {
        let mut world = Self::empty(seed, 1, Mutation::None);
        world.install(FOUNDER);
        world.with(FOUNDER, |server| server.driver().campaign_if_sole_voter());
        world.until("leader", |world| world.leader().is_some());
        world
    }

    /// Returns a world with voters 1 to `size` and no leader yet.
    pub fn of_voters(seed: u64, size: u64, mutation: Mutation) -> Self {
        let mut world = Self::empty(seed, size, mutation);
        (1..=size).for_each(|id| world.install(RaftId(id)));
        world
    }

    /// Returns a world in which none of the `size` initial servers has started.
    fn empty(seed: u64, size: u64, mutation: Mutation) -> Self {
        let voters = (1..=size).map(RaftId).collect();
        let membership = Membership { voters, learners: BTreeSet::new() };
        let mut facts = Checker::new(seed);
        facts.record_bootstrap(&membership);
        Self {
            seed,
            mutation,
            random: Random::new(seed),
            now: 0,
            queue: BTreeMap::new(),
            queued: 0,
            servers: BTreeMap::new(),
            twin: None,
            cloned: None,
            boots: 0,
            disks: 0,
            retired: BTreeSet::new(),
            dead: BTreeSet::new(),
            images: BTreeMap::new(),
            hosts: size,
            is_managed: false,
            bootstrap: (membership, cluster::bootstrapped(size, seed)),
            network: Network::healthy(DUPLICATE_LATENCY),
            facts,
            trace: Vec::new(),
            commands: 0,
        }
    }

    /// Starts an uninitialised server on the node with the same number.
    pub fn install(&mut self, id: RaftId) {
        self.install_on(NodeId(id.0), id);
    }

    fn install_on(&mut self, node: NodeId, id: RaftId) {
        let disks = self.uninitialised_disks();
        let server = self.new_server(id, node, disks);
        self.servers.insert(id, server);
        self.start(id);
    }

    /// Returns a server with the given disk contents, not yet started.
    fn new_server(&mut self, id: RaftId, node: NodeId, disks: Disks) -> Server {
        self.disks += 1;
        Server::new(id, node, &self.bootstrap.0, self.disks, disks, self.mutation)
    }

    /// Stops a server permanently.
    pub fn retire(&mut self, id: RaftId) {
        self.crash(id);
        self.retired.insert(id);
    }

    pub fn start(&mut self, id: RaftId) {
        self.boots += 1;
        let seed = self.seed;
        let boot = self.boots;
        self.servers.get_mut(&id).expect("the server is installed").start(seed, boot);
        self.begin(id, boot);
    }

    /// Starts every server that is down and not retired.
    pub fn start_all(&mut self) {
        for id in self.ids() {
            if !self.servers[&id].is_up() && !self.retired.contains(&id) {
                self.start(id);
            }
        }
    }

    /// Starts a second process of a running server from the given disk contents.
    pub fn start_twin(&mut self, id: RaftId, disks: Disks) {
        let mut twin = self.new_server(id, self.servers[&id].member, disks);
        self.boots += 1;
        let boot = self.boots;
        twin.start(self.seed, boot);
        self.twin = Some(twin);
        self.cloned = Some(id);
        self.begin(id, boot);
    }

    /// Restarts a server with different disks.
    pub fn change_disk(&mut self, id: RaftId, disks: Disks) {
        self.crash(id);
        let server = self.new_server(id, self.servers[&id].member, disks);
        self.servers.insert(id, server);
        self.start(id);
    }

    fn begin(&mut self, id: RaftId, boot: u64) {
        self.act(id, boot, |_| ());
        self.tick_after(TICK, id, boot);
    }

    fn tick_after(&mut self, time: Time, server: RaftId, boot: u64) {
        self.schedule(time, Event::Tick { server, boot, due: self.now + time });
    }

    /// Ticks a server's clock. A `late` tick makes the clock jump.
    pub fn tick(&mut self, id: RaftId, late: Time) {
        self.tick_of(id, self.servers[&id].boot, late);
    }

    fn tick_of(&mut self, id: RaftId, boot: u64, late: Time) {
        let ticks = self.act(id, boot, |server| server.tick(late));
        self.facts.counts.jumps += u64::from(ticks > 1);
    }

    /// Crashes a server, leaving only its disks. An in-flight write is either kept entirely or lost.
    pub fn crash(&mut self, id: RaftId) {
        let keeps = self.random.percent(50);
        let server = self.servers.get_mut(&id).unwrap();
        self.facts.counts.crashes += 1;
        self.facts.counts.after_install.crashes += u64::from(server.is_up() && server.store.installed);
        server.crash(keeps);
        self.facts.check_disks(server);
    }

    pub fn ids(&self) -> Vec<RaftId> {
        self.servers.keys().copied().collect()
    }

    pub fn running(&self) -> Vec<RaftId> {
        self.servers.values().filter(|server| server.is_up()).map(|server| server.id).collect()
    }

    pub fn status(&self, id: RaftId) -> DriverStatus {
        self.servers[&id].status()
    }

    /// Returns the running leader with the highest term.
    pub fn leader(&self) -> Option<RaftId> {
        let running = self.servers.values().filter(|server| server.is_up());
        let leaders = running.filter(|server| server.status().soft.role == RaftRole::Leader);
        leaders.max_by_key(|server| server.status().term).map(|server| server.id)
    }

    /// Cuts the connections between `id` and all others, in both directions.
    pub fn isolate(&mut self, id: RaftId) {
        self.network.isolate(id, self.servers.keys().copied());
    }

    pub fn heal(&mut self) {
        self.network = Network::healthy(DUPLICATE_LATENCY);
        for server in self.servers.values_mut() {
            server.log.writes_left = None;
            server.store.writes_left = None;
            server.sync_time = 0;
            server.clock_percent = 100;
            server.paused_until = 0;
        }
    }

    /// Returns disks that hold only the bootstrap state.
    pub fn uninitialised_disks(&self) -> Disks {
        Disks { log: Image::default(), store: StoreDisk::bootstrapped(&self.bootstrap.1) }
    }

    /// Returns the voters as of a store's checkpoint.
    pub fn voters_on<'a>(&'a self, store: &'a StoreDisk) -> &'a BTreeSet<RaftId> {
        let Checkpoint { position, membership } = &store.checkpoint;
        if position.index == 0 { &self.bootstrap.0.voters } else { &membership.voters }
    }

    /// Proposes a unique client command.
    pub fn propose(&mut self, id: RaftId) -> Option<Vec<u8>> {
        self.commands += 1;
        let command = self.commands.to_be_bytes().to_vec();
        let taken = self.with(id, |server| server.propose(&command));
        taken.then_some(command)
    }

    /// Proposes a cluster command.
    pub fn propose_cluster_command(&mut self, id: RaftId, command: Command) -> bool {
        self.with(id, |server| cluster::propose(server, command))
    }

    pub fn change(
        &mut self,
        id: RaftId,
        change: MembershipChange,
    ) -> Result<(), blixard_core::driver::RefusedProposal> {
        self.with(id, |server| server.driver().propose_membership(change, Vec::new()).map(drop))
    }

    pub fn read(&mut self, id: RaftId) {
        let known = self.facts.last_acknowledged();
        self.with(id, |server| server.read(known));
    }

    /// Runs `act` on a server, then processes all immediate consequences.
    pub fn with<T>(&mut self, id: RaftId, act: impl FnOnce(&mut Server) -> T) -> T {
        self.act(id, self.servers[&id].boot, act)
    }

    /// Like [`Self::with`], for one specific process of the server.
    fn act<T>(&mut self, id: RaftId, boot: u64, act: impl FnOnce(&mut Server) -> T) -> T {
        let server = self.processes_mut(id).find(|server| server.boot == boot).expect("the server was started");
        let done = act(server);
        match server.process_batches() {
            Ok(output) => self.handle_output(id, boot, output),
            Err(failed) => {
                self.facts.counts.failed.record(failed);
                if failed != Failed::LostLog {
                    self.crash(id);
                } else if self.stop_process(id, boot) {
                    // An operator replaces it with a reinitialised host.
                    self.retired.insert(id);
                    self.dead.insert(self.servers[&id].member);
                }
            }
        }
        done
    }

    /// Returns a server's processes: the original and its clone, if any.
    fn processes_mut(&mut self, id: RaftId) -> impl Iterator<Item = &mut Server> {
        let twin = self.twin.as_mut().filter(|twin| twin.id == id);
        self.servers.get_mut(&id).into_iter().chain(twin)
    }

    /// Stops a process without restarting it, and returns whether it was the server's last process.
    fn stop_process(&mut self, id: RaftId, boot: u64) -> bool {
        if self.twin.take_if(|twin| twin.boot == boot).is_some() {
            return false;
        }
        self.crash(id);
        let twin = self.twin.take();
        let is_last = twin.is_none();
        self.servers.extend(twin.map(|twin| (id, twin)));
        is_last
    }

    /// Checks the invariants, then sends the messages and schedules the writes in a server's output.
    fn handle_output(&mut self, id: RaftId, boot: u64, output: Output) {
        let all: Vec<&Server> = self.servers.values().chain(&self.twin).collect();
        let server =
            *all.iter().find(|server| server.id == id && server.boot == boot).expect("the server process exists");
        self.facts.check(server, &output, &all);
        let snapshot = output.installed.as_ref().map(|_| server.store.checkpoint.position.index);
        self.record_trace(id, &output, snapshot);
        if let Some(time) = output.log_latency {
            self.schedule(time, Event::LogDone { server: id, boot });
        }
        if let Some(time) = output.store_latency {
            self.schedule(time, Event::StoreDone { server: id, boot });
        }
        for message in output.messages {
            self.send(Sent { message, boot, at: self.now });
        }
        for (node, raft) in output.added_servers {
            if !self.servers.contains_key(&raft) && !self.dead.contains(&node) {
                self.install_on(node, raft);
            }
        }
    }

    fn record_trace(&mut self, id: RaftId, output: &Output, snapshot: Option<u64>) {
        if let Some(soft) = output.soft {
            self.trace.push(format!("{id} is a {:?}", soft.role).to_lowercase());
        }
        if output.log_latency.is_some() {
            self.trace.push(format!("{id} writes"));
        }
        if let Some(index) = snapshot {
            self.trace.push(format!("{id} installs a snapshot up to {index}"));
        }
        if let (Some(first), Some(last)) = (output.committed.first(), output.committed.last()) {
            self.trace.push(format!("{id} applies {} to {}", first.position.index, last.position.index));
        }
        for entry in &output.committed {
            if let EntryContent::Membership { change, .. } = &entry.content {
                self.trace.push(format!("{id} applies {}: {change}", entry.position.index));
            }
        }
    }

    fn schedule(&mut self, time: Time, event: Event) {
        self.queued += 1;
        self.queue.insert((self.now + time, self.queued), event);
    }

    /// Advances time to the next event and processes it.
    pub fn step(&mut self) {
        let ((time, _), event) = self.queue.pop_first().expect("clocks tick for ever");
        self.now = time;
        let (id, boot) = event.process();
        // If a server has two processes, the network delivers to either.
        let skips = usize::from(boot.is_none() && self.twin.is_some() && self.random.percent(50));
        let is_meant = |server: &&mut Server| server.is_up() && boot.is_none_or(|boot| server.boot == boot);
        let Some(server) = self.processes_mut(id).filter(is_meant).take(skips + 1).last() else { return };
        if server.paused_until > time {
            // All events of the pause are processed together when the server resumes.
            let pause = server.paused_until - time;
            return self.schedule(pause, event);
        }
        let boot = server.boot;
        let clock_percent = server.clock_percent;
        match event {
            Event::Tick { due, .. } => {
                self.tick_of(id, boot, time - due);
                let is_managed = self.is_managed;
                if is_managed && self.processes_mut(id).any(|server| server.boot == boot && server.decides()) {
                    let dead = self.dead.clone();
                    if let Some(removal) = self.act(id, boot, |server| cluster::lead(server, &dead)) {
                        self.facts.no_removal_loses_the_quorum(id, &removal);
                    }
                }
                self.tick_after(TICK * 100 / clock_percent, id, boot);
            }
            Event::Deliver(sent) => {
                if self.accepts(id, boot, &sent) {
                    self.trace.push(format_message(&sent.message));
                    self.act(id, boot, |server| server.step(sent.message));
                }
            }
            Event::LogDone { .. } => self.act(id, boot, Server::log_done),
            Event::StoreDone { .. } => self.act(id, boot, Server::store_done),
            Event::Fetched { sent, state, arrived } => {
                if arrived && self.accepts(id, boot, &sent) {
                    self.fetched(id, boot, sent.message, *state);
                }
            }
            Event::OfferExpires { peer, .. } => {
                if server.driver().awaits_snapshot(peer) {
                    self.act(id, boot, |server| server.driver().snapshot_failed(peer));
                }
            }
        }
    }

    pub fn run_for(&mut self, time: Time) {
        let end = self.now + time;
        while self.queue.first_key_value().is_some_and(|((at, _), _)| *at <= end) {
            self.step();
        }
        self.now = end;
    }

    /// Runs the simulation until `found` returns true.
    pub fn until(&mut self, what: &str, mut found: impl FnMut(&Self) -> bool) {
        let end = self.now + 60 * SECOND;
        while !found(self) {
            if self.now > end {
                let all: Vec<_> = self.running().into_iter().map(|id| (id, self.status(id))).collect();
                panic!("seed {}: no {what} within a minute; last: {all:#?}", self.seed);
            }
            self.step();
        }
    }

    pub fn elect(&mut self) -> RaftId {
        self.until("leader that all follow", |world| {
            let Some(leader) = world.leader() else { return false };
            let follows = |id: &RaftId| world.status(*id).soft.leader == Some(leader);
            world.status(leader).commit > 0 && world.running().iter().all(follows)
        });
        self.leader().unwrap()
    }
}
