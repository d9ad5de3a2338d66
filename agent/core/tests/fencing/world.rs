//! The simulated hosts, network and time.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use blixard_core::driver::{Membership, Recovered};
use blixard_core::state::State;
use blixard_model::fence::{FenceReply, FenceRequest, FenceStage};
use blixard_model::types::{ClusterEpoch, Failover, Hash, InstanceId, NodeId, RaftId};
use blixard_testkit::log_image::Image;
use blixard_testkit::random::Random;
use blixard_testkit::sim::network::Network;
pub use blixard_testkit::sim::network::{MILLISECOND, SECOND, Time};

use super::cluster::{self, Declared};
use super::host::{Agent, Disk, Host, UnitName};
use super::invariants::Checker;
use super::mutations::Mutation;
use super::server::{EpochStart, Server};

mod agent;
mod floating;
mod freezer;
mod network;
mod power;
mod recovery;
mod units;

pub use floating::Taps;
use network::Sent;
pub use recovery::Backup;

pub const TICK: Time = 20 * MILLISECOND;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct HostId(pub u64);

enum Event {
    Tick {
        boot: u64,
    },
    /// An agent polls for work.
    Poll {
        boot: u64,
    },
    Deliver(Box<Sent>),
    /// An agent's job continues.
    Work {
        boot: u64,
        instance: InstanceId,
        job: u64,
    },
    /// A request reaches the fence. The next variant delivers the response to the caller.
    FenceRequest {
        life: u64,
        asker: Caller,
        request: FenceRequest,
    },
    FenceResponse {
        asker: Caller,
        request: FenceRequest,
        reply: FenceReply,
    },
    FenceWakes {
        life: u64,
    },
    /// systemd checks the fence's service watchdog.
    FenceHangs {
        life: u64,
    },
    /// systemd kills the units bound to a fence that has exited.
    FenceIsLost,
    WatchdogFires,
    /// systemd starts a unit.
    Start {
        name: UnitName,
    },
    LauncherReads {
        name: UnitName,
        run: u64,
    },
    /// The launcher has permission and executes the instance.
    Executes {
        name: UnitName,
        run: u64,
    },
    /// The launcher's request to the fence times out.
    LauncherTimesOut {
        name: UnitName,
        run: u64,
    },
    Dies {
        name: UnitName,
        run: u64,
    },
    Freezes {
        name: UnitName,
        run: u64,
    },
    SyncFloating {
        boot: Hash,
    },
    StartFence,
    StartAgent,
    Boot,
    /// A host that is shutting down checks whether it is drained.
    CheckDrain(power::Drain),
    /// A host powers off once nothing runs on it.
    PowerOffWhenEmpty,
}

/// The process that waits for the fence's response.
#[derive(Clone)]
enum Caller {
    Agent { boot: u64 },
    Job { boot: u64, instance: InstanceId, job: u64 },
    Launcher { name: UnitName, run: u64 },
    Nobody,
}

/// The component that handles an event. While that component is paused, the event is delayed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Actor {
    Agent,
    Fence,
    Systemd,
    Taps,
    /// The kernel, and the processes in units.
    Host,
    /// Hardware, which is never paused.
    Hardware,
}

impl Event {
    fn actor(&self) -> Actor {
        match self {
            Self::Tick { .. }
            | Self::Poll { .. }
            | Self::Deliver(_)
            | Self::Work { .. }
            | Self::FenceResponse { asker: Caller::Agent { .. } | Caller::Job { .. }, .. } => Actor::Agent,
            Self::FenceRequest { .. } | Self::FenceWakes { .. } => Actor::Fence,
            Self::SyncFloating { .. } => Actor::Taps,
            Self::WatchdogFires | Self::Boot => Actor::Hardware,
            Self::FenceHangs { .. }
            | Self::FenceIsLost
            | Self::Start { .. }
            | Self::StartFence
            | Self::StartAgent
            | Self::CheckDrain(_)
            | Self::PowerOffWhenEmpty => Actor::Systemd,
            _ => Actor::Host,
        }
    }
}

pub struct World {
    pub seed: u64,
    pub mutation: Mutation,
    pub random: Random,
    pub now: Time,
    queue: BTreeMap<(Time, u64), (HostId, Event)>,
    /// The last unique id issued.
    numbers: u64,
    pub hosts: BTreeMap<HostId, Host>,
    /// The host of each server, by cluster epoch tag and Raft id.
    rafts: BTreeMap<(u32, RaftId), HostId>,
    /// The initial state of the latest cluster epoch. Members of earlier epochs may not know of it.
    epoch_start: Rc<EpochStart>,
    pub network: Network<HostId>,
    /// Hosts that do not receive their assignments.
    pub drops_assignments: BTreeSet<HostId>,
    pub declared: Declared,
    /// How long all fences may suspend.
    pub suspension_limit_seconds: u32,
    /// The state as of the latest entry that any server has applied.
    pub truth: State,
    truth_at: u64,
    pub facts: Checker,
    /// The events so far, in order, for failure messages.
    pub trace: Vec<String>,
}

impl World {
    /// Returns a world whose hosts were just powered on. The first hosts are the servers.
    pub fn new(seed: u64, hosts: u64, mut declared: Declared, mutation: Mutation) -> Self {
        let state = cluster::bootstrapped(hosts, &mut declared);
        let servers: Vec<(RaftId, NodeId)> = state.servers().filter_map(|(id, node)| Some((node.raft?, *id))).collect();
        let voters = servers.iter().map(|(raft, _)| *raft).collect();
        let membership = Membership { voters, learners: BTreeSet::new() };
        let start = Recovered { membership, ..Recovered::default() };
        let epoch_start = Rc::new(EpochStart { start, state: state.clone() });
        let mut world = Self {
            seed,
            mutation,
            random: Random::new(seed),
            now: 0,
            queue: BTreeMap::new(),
            numbers: 0,
            hosts: BTreeMap::new(),
            rafts: BTreeMap::new(),
            epoch_start: epoch_start.clone(),
            truth: state,
            network: Network::healthy(SECOND),
            drops_assignments: BTreeSet::new(),
            declared,
            suspension_limit_seconds: 300,
            truth_at: 0,
            facts: Checker::new(seed),
            trace: Vec::new(),
        };
        for number in 1..=hosts {
            let node = NodeId(number);
            let raft = servers.iter().find(|(_, id)| *id == node).map(|(raft, _)| *raft);
            let log = raft.map(|raft| (raft, epoch_start.empty_log()));
            let disk = Disk { log, last_raft_id: raft.unwrap_or_default(), ..Disk::of(&epoch_start) };
            world.install(HostId(number), node, disk);
        }
        world
    }

    /// Adds a host with the given disk.
    pub fn install(&mut self, id: HostId, node: NodeId, disk: Disk) {
        // Some firmware reports no machine id.
        let machine = (self.seed % 5 != 2).then(|| Hash::of(&id.0.to_be_bytes()));
        self.hosts.insert(id, Host::new(id, node, machine, disk));
        self.schedule(0, id, Event::Boot);
    }

    pub fn note(&mut self, what: impl FnOnce() -> String) {
        let line = format!("{:>7} ms  {}", self.now / MILLISECOND, what());
        self.trace.push(line);
    }

    pub fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    fn schedule(&mut self, time: Time, host: HostId, event: Event) {
        let number = self.number();
        self.queue.insert((self.now + time, number), (host, event));
    }

    pub fn host(&mut self, id: HostId) -> &mut Host {
        self.hosts.get_mut(&id).expect("the host is installed")
    }

    pub fn pause_fence(&mut self, id: HostId, time: Time) {
        let now = self.now;
        if let Some(process) = &mut self.host(id).fence {
            process.paused_until = now + time;
        }
    }

    /// Kills a host's agent. It restarts after `starts_after`, if given.
    pub fn crash_agent(&mut self, id: HostId, starts_after: Option<Time>) {
        let host = self.host(id);
        if let Some(server) = host.agent.take().and_then(|agent| agent.server) {
            host.disk.log = Some((server.id, server.into_log()));
        }
        if let Some(time) = starts_after {
            self.schedule(time, id, Event::StartAgent);
        }
    }

    fn start_agent(&mut self, id: HostId) {
        let boot = self.number();
        let host = self.host(id);
        if !host.is_on || host.goes_down.is_some() || host.agent.is_some() || host.disk.is_forbidden {
            return;
        }
        host.agent = Some(Agent::new(boot));
        host.agent_paused_until = 0;
        if let Some((raft, log)) = host.disk.log.take() {
            self.start_server(id, raft, log);
        }
        self.schedule(0, id, Event::Poll { boot });
        self.schedule(TICK, id, Event::Tick { boot });
    }

    fn start_server(&mut self, id: HostId, raft: RaftId, log: Image) {
        let seed = self.seed ^ (self.number() << 32);
        let mutation = self.mutation;
        let host = &self.hosts[&id];
        let server = Server::start(raft, host.node, seed, mutation, log, &host.disk.epoch_start);
        self.rafts.insert((host.epoch().tag, raft), id);
        let host = self.host(id);
        host.disk.last_raft_id = raft;
        host.agent.as_mut().expect("the agent is running").server = Some(server);
        self.process_batches(id);
    }

    /// Returns the latest cluster epoch.
    fn epoch(&self) -> ClusterEpoch {
        self.epoch_start.epoch()
    }

    /// Returns the host of the leader with the highest term.
    pub fn leader(&self) -> Option<HostId> {
        let members = self.hosts.values().filter(|host| host.epoch() == self.epoch());
        let servers = members.filter_map(|host| Some((host.id, host.agent.as_ref()?.server.as_ref()?)));
        let leaders = servers.filter(|(_, server)| server.leads());
        leaders.max_by_key(|(_, server)| server.replica.driver.term()).map(|(id, _)| id)
    }

    /// Returns the host's server, if it runs one.
    pub fn server(&mut self, id: HostId) -> Option<&mut Server> {
        self.host(id).agent.as_mut()?.server.as_mut()
    }

    /// Returns the hosts that run servers of `epoch`.
    fn servers_of(&self, epoch: ClusterEpoch) -> Vec<HostId> {
        let runs = |host: &&Host| host.agent.as_ref().is_some_and(|agent| agent.server.is_some());
        self.hosts.values().filter(|host| host.epoch() == epoch).filter(runs).map(|host| host.id).collect()
    }

    /// Applies newly applied entries to `truth`, each only once.
    fn note_applied(&mut self, of: ClusterEpoch, output: &super::server::Output) {
        if of != self.epoch() {
            return;
        }
        let applied = output.applied.iter().map(|(position, entry)| (position.index, Some((*position, entry)), None));
        let removed = output.removed.iter().map(|(index, raft)| (*index, None, Some(*raft)));
        let mut all: Vec<_> = applied.chain(removed).collect();
        all.sort_by_key(|(index, ..)| *index);
        for (index, entry, removed) in all {
            if index <= self.truth_at {
                continue;
            }
            self.truth_at = index;
            if let Some((position, entry)) = entry {
                let reply = self.mutation.apply(&mut self.truth, position, entry);
                self.facts.applied(&entry.command, &reply);
                self.note(|| format!("applied {index}: {:?}: {reply:?}", entry.command));
            }
            if let Some(raft) = removed {
                self.truth.apply_removal(index, raft);
            }
        }
    }

    /// Advances time to the next event and processes it.
    pub fn step(&mut self) {
        let ((time, _), (id, event)) = self.queue.pop_first().expect("clocks tick for ever");
        self.now = time;
        let host = &self.hosts[&id];
        if !host.is_on && !matches!(event, Event::Boot) {
            return;
        }
        let actor = event.actor();
        let fence_paused = host.fence.as_ref().map_or(0, |fence| fence.paused_until);
        let paused_until = match actor {
            Actor::Agent => host.agent_paused_until.max(host.paused_until),
            Actor::Fence => fence_paused.max(host.paused_until),
            Actor::Systemd => host.systemd_paused_until.max(host.paused_until),
            Actor::Taps => host.taps.paused_until.max(host.paused_until),
            Actor::Host => host.paused_until,
            Actor::Hardware => 0,
        };
        if paused_until > time {
            return self.schedule(paused_until - time, id, event);
        }
        if self.is_for_frozen_launcher(id, &event) {
            return self.schedule(TICK, id, event);
        }
        match event {
            Event::Boot => self.boot(id),
            Event::CheckDrain(emptying) => self.check_drain(id, emptying),
            Event::PowerOffWhenEmpty => self.power_off_when_empty(id),
            Event::SyncFloating { boot } if boot == host.clock.boot() => self.sync_floating(id),
            Event::SyncFloating { .. } => {}
            Event::StartAgent => self.start_agent(id),
            Event::Tick { .. } | Event::Poll { .. } | Event::Deliver(_) | Event::Work { .. } => {
                self.agent_event(id, event);
            }
            Event::FenceResponse { asker: Caller::Launcher { name, run }, reply, .. } => {
                self.handle_launcher_response(id, &name, run, &reply);
            }
            Event::FenceResponse { asker: caller, request, reply } => {
                self.handle_agent_response(id, &caller, &request, &reply);
            }
            _ => self.unit_event(id, event),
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
        let end = self.now + 90 * SECOND;
        while !found(self) {
            assert!(self.now < end, "seed {}: no {what} within 90 s: {}", self.seed, self.describe());
            self.run_for(10 * MILLISECOND);
        }
    }

    /// Returns the hosts on which `instance` may currently be running.
    pub fn alive(&self, instance: &InstanceId) -> Vec<HostId> {
        let names = [Failover::Automatic, Failover::Manual].map(|failover| (instance.clone(), failover));
        let on = |host: &Host| names.iter().filter(|name| host.may_be_running(name)).count();
        self.hosts.values().flat_map(|host| std::iter::repeat_n(host.id, on(host))).collect()
    }

    /// Returns whether every declared instance is running on the host where it is placed.
    pub fn is_settled(&self) -> bool {
        let runs = |(id, instance): (&InstanceId, &blixard_core::state::Instance)| {
            let Some(placement) = &instance.placement else { return false };
            let is_running = placement.phase == blixard_model::command::InstancePhase::Running && !placement.stopping;
            let alive = self.alive(id);
            is_running && alive.len() == 1 && self.hosts[&alive[0]].node == placement.node
        };
        self.truth.instances().iter().all(runs) && !self.truth.instances().is_empty()
    }

    /// Returns whether every member holds a lease.
    pub fn all_are_armed(&self) -> bool {
        let is_armed = |node: &NodeId| self.hosts.values().any(|host| host.node == *node && self.holds_lease(host));
        self.truth.nodes().keys().all(is_armed)
    }

    /// Returns whether a host's fence has an unexpired lease of its node's current epoch.
    pub fn holds_lease(&self, host: &Host) -> bool {
        let Some(member) = self.truth.nodes().get(&host.node) else { return false };
        let stage = host.fence.as_ref().map(|process| process.fence.stage());
        let Some(FenceStage::Armed { epoch, deadline: Some(deadline), .. }) = stage else { return false };
        member.lease.arming().is_some() && epoch == member.lease.epoch && host.clock.read(self.now) < deadline
    }

    /// Formats the state of all hosts for a failure message.
    pub fn describe(&self) -> String {
        let trace = self.trace[self.trace.len().saturating_sub(200)..].join("\n");
        let nodes: Vec<_> = self
            .truth
            .nodes()
            .iter()
            .map(|(id, node)| {
                (id, node.lease, node.raft, node.leaving, self.truth.node_liveness(*id).map(|status| status.alive))
            })
            .collect();
        let placed: Vec<_> = self
            .truth
            .instances()
            .iter()
            .map(|(id, instance)| {
                let placement = instance.placement.as_ref();
                let placement =
                    placement.map(|p| (p.node, p.unit.generation, p.epoch, p.unit.failover, p.stopping, p.phase));
                (id.to_string(), placement, self.alive(id))
            })
            .collect();
        let hosts: Vec<_> = self
            .hosts
            .values()
            .map(|host| {
                let fence = host.fence.as_ref().map(|process| process.fence.status());
                let agent = host.agent.as_ref().map(|agent| (agent.known().0, agent.is_current(), agent.jobs.len()));
                (host.id, host.node, host.is_on, host.is_retired, fence, agent)
            })
            .collect();
        format!(
            "{trace}\nat {} s: leader {:?}, failover {:?}\n{nodes:#?}\n{placed:#?}\n{hosts:#?}",
            self.now / SECOND,
            self.leader(),
            self.truth.failover_state()
        )
    }
}
