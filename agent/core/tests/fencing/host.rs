//! A simulated host: its clock, processes and units, and the disk that outlives them.

use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use blixard_core::state::State;
use blixard_model::fence::{CgroupState, Fence, FenceStage};
use blixard_model::types::{BootTime, ClusterEpoch, Failover, Generation, Hash, InstanceId, NodeEpoch, NodeId, RaftId};
use blixard_model::unit::{Observed, ObservedVm, UnitChange, UnitPhase, VmUnit};
use blixard_testkit::log_image::Image;

use super::server::{EpochStart, Server};
use super::world::{HostId, Taps, Time};

/// A unit's name: the instance, and the failover policy that selects the unit template.
pub type UnitName = (InstanceId, Failover);

pub struct Host {
    pub id: HostId,
    pub node: NodeId,
    /// The firmware's machine id.
    pub machine: Option<Hash>,
    pub clock: Clock,
    pub is_on: bool,
    /// Set during a graceful shutdown: the delay before the host boots again.
    pub goes_down: Option<Time>,
    /// The host never runs again.
    pub is_retired: bool,
    /// The whole host is frozen until this time.
    pub paused_until: Time,
    pub agent: Option<Agent>,
    pub agent_paused_until: Time,
    pub systemd_paused_until: Time,
    pub fence: Option<FenceProcess>,
    pub taps: Taps,
    /// The unit files in the run directory, which the launcher reads.
    pub installed: BTreeMap<InstanceId, VmUnit>,
    pub units: BTreeMap<UnitName, Unit>,
    /// A process neither exits nor freezes before this time.
    pub stuck_until: Time,
    /// Until when the writes of its server wait.
    pub disk_stalled_until: Time,
    /// Automatic instances write to shared storage, where their writes arrive even while they are frozen.
    pub has_shared_storage: bool,
    pub watchdog: HardwareWatchdog,
    pub disk: Disk,
}

/// The state of a host that survives crashes and reboots.
#[derive(Clone)]
pub struct Disk {
    /// The initial state of the host's cluster epoch.
    pub epoch_start: Rc<EpochStart>,
    /// The cluster data was set aside, and the host is rejoining.
    pub rejoins: bool,
    /// The server's log lacks acknowledged entries, so no agent may start from this disk.
    pub is_forbidden: bool,
    pub log: Option<(RaftId, Image)>,
    /// The last Raft id that the host used as a server.
    pub last_raft_id: RaftId,
}

impl Disk {
    /// Returns the disk of a member that has never been a server.
    pub fn of(beginning: &Rc<EpochStart>) -> Self {
        Self {
            epoch_start: beginning.clone(),
            rejoins: false,
            is_forbidden: false,
            log: None,
            last_raft_id: RaftId::default(),
        }
    }
}

/// The hardware watchdog, which resets the host unless it receives a keepalive in time.
#[derive(Default)]
pub struct HardwareWatchdog {
    pub timeout: Option<Time>,
    pub fires_at: Option<Time>,
}

/// A host's `CLOCK_BOOTTIME`, with drift.
#[derive(Clone, Copy)]
pub struct Clock {
    booted: Time,
    /// Microseconds counted per second of virtual time.
    rate: u64,
}

impl Clock {
    pub fn new(booted: Time, rate: u64) -> Self {
        Self { booted, rate }
    }

    pub fn read(self, now: Time) -> BootTime {
        BootTime((now - self.booted) * self.rate / 1000)
    }

    /// Returns a hash that identifies this boot of the host.
    pub fn boot(self) -> Hash {
        Hash::of(&self.booted.to_be_bytes())
    }

    /// Returns the virtual time at which the clock shows `time`.
    pub fn when(self, time: BootTime) -> Time {
        self.booted + (time.0 * 1000).div_ceil(self.rate)
    }
}

pub struct FenceProcess {
    pub life: u64,
    pub fence: Fence,
    pub paused_until: Time,
    /// systemd's watchdog timeout for the fence, and the time at which it expires.
    pub watchdog: Time,
    pub hangs_at: Time,
    /// The time of the fence's next wake-up. A later iteration may have changed it.
    pub wakes_at: Time,
    /// The invocations that the current suspension freezes.
    pub freezing: Option<Vec<(UnitName, u64)>>,
}

/// A systemd unit that is not inactive.
pub struct Unit {
    /// Unique id of this invocation.
    pub run: u64,
    pub phase: RunPhase,
    pub generation: Generation,
    /// The unit was killed, and systemd or the kernel ensures that it exits.
    pub is_killed: bool,
    /// An operator wrongly confirmed that the unit is not running.
    pub is_denied: bool,
    pub is_frozen: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RunPhase {
    /// The launcher is running in the unit.
    Launcher,
    Running,
    /// The instance may still be running.
    Stopping,
}

/// An agent's in-memory state, which a crash loses.
pub struct Agent {
    pub boot: u64,
    pub server: Option<Server>,
    /// The last assignment received as a worker, with its log index.
    pub assignment: (u64, State),
    /// Whether the cluster has recorded this boot of the host.
    pub is_registered: bool,
    /// The id of the agent's read barrier request, and the index that the agent must reach before it acts.
    pub barrier: Option<u64>,
    pub needs: Option<u64>,
    /// The epoch of each pending renewal, and its send time on the host's clock.
    pub renewals: BTreeMap<u64, (NodeEpoch, BootTime)>,
    pub next_heartbeat: BootTime,
    pub proposes_at: BootTime,
    pub jobs: BTreeMap<InstanceId, Job>,
}

/// The steps of a change to an instance, in order.
pub struct Job {
    pub id: u64,
    pub since: Time,
    pub changes: VecDeque<UnitChange>,
}

impl Agent {
    pub fn new(boot: u64) -> Self {
        Self {
            boot,
            server: None,
            assignment: (0, State::default()),
            is_registered: false,
            barrier: None,
            needs: None,
            renewals: BTreeMap::new(),
            next_heartbeat: BootTime(0),
            proposes_at: BootTime(0),
            jobs: BTreeMap::new(),
        }
    }

    /// Returns the latest cluster state that the agent knows, with its log index.
    pub fn known(&self) -> (u64, &State) {
        match &self.server {
            Some(server) if server.replica.applied.index >= self.assignment.0 => {
                (server.replica.applied.index, &server.state)
            }
            _ => (self.assignment.0, &self.assignment.1),
        }
    }

    /// Returns whether the agent has seen everything that was acknowledged before it started.
    pub fn is_current(&self) -> bool {
        self.needs.is_some_and(|index| self.known().0 >= index)
    }
}

impl Host {
    pub fn new(id: HostId, node: NodeId, machine: Option<Hash>, disk: Disk) -> Self {
        Self {
            id,
            node,
            machine,
            clock: Clock::new(0, 1_000_000),
            is_on: false,
            goes_down: None,
            is_retired: false,
            paused_until: 0,
            agent: None,
            agent_paused_until: 0,
            systemd_paused_until: 0,
            fence: None,
            taps: Taps::default(),
            installed: BTreeMap::new(),
            units: BTreeMap::new(),
            stuck_until: 0,
            disk_stalled_until: 0,
            has_shared_storage: false,
            watchdog: HardwareWatchdog::default(),
            disk,
        }
    }

    /// Returns the host's cluster epoch.
    pub fn epoch(&self) -> ClusterEpoch {
        self.disk.epoch_start.epoch()
    }

    /// Returns whether the host has never been a server.
    pub fn is_worker(&self) -> bool {
        let serves = self.agent.as_ref().is_some_and(|agent| agent.server.is_some());
        !serves && self.disk.last_raft_id == RaftId::default()
    }

    /// Returns whether the unit may be running: its launcher was allowed to start it, and it has neither exited,
    /// nor frozen, nor been confirmed dead.
    pub fn may_be_running(&self, name: &UnitName) -> bool {
        let has_effects = |unit: &Unit| !unit.is_frozen || self.has_shared_storage;
        self.units
            .get(name)
            .is_some_and(|unit| unit.phase != RunPhase::Launcher && !unit.is_denied && has_effects(unit))
    }

    /// Returns whether nothing runs in the slice that the fence kills.
    pub fn is_slice_empty(&self) -> bool {
        self.units.keys().all(|(_, failover)| *failover == Failover::Manual)
    }

    /// Returns the state of an instance's cgroup as the fence sees it. `run` is the requesting invocation, if any.
    pub fn group(&self, instance: &InstanceId, run: Option<u64>) -> CgroupState {
        match self.units.get(&(instance.clone(), Failover::Automatic)) {
            None => CgroupState::Empty,
            Some(unit) if Some(unit.run) == run => CgroupState::ContainsCaller,
            Some(_) => CgroupState::Populated,
        }
    }

    /// Returns the units as the agent observes them.
    pub fn observed(&self) -> Observed {
        let stage = self.fence.as_ref().map(|process| process.fence.status().stage);
        let armed =
            stage.and_then(|stage| if let FenceStage::Armed { epoch, .. } = stage { Some(epoch) } else { None });
        let mut observed = Observed { armed, ..Observed::default() };
        let frozen = self.units.iter().filter(|(_, unit)| unit.is_frozen);
        observed.suspended = frozen.map(|((instance, _), _)| instance.clone()).collect();
        let names = self.installed.keys().chain(self.units.keys().map(|(instance, _)| instance));
        for instance in names {
            let phases = [Failover::Automatic, Failover::Manual]
                .map(|failover| self.units.get(&(instance.clone(), failover)).map(|unit| unit.phase));
            let phase = match phases.into_iter().flatten().next() {
                None => UnitPhase::Inactive,
                Some(RunPhase::Launcher) => UnitPhase::Starting,
                Some(RunPhase::Running) => UnitPhase::Running,
                Some(RunPhase::Stopping) => UnitPhase::Stopping,
            };
            let vm =
                ObservedVm { phase, installed: self.installed.get(instance).cloned(), restarts: 0, last_exit: None };
            observed.vms.insert(instance.clone(), vm);
        }
        observed
    }
}
