//! The fence's state machine: which instances may start, and when all of them are killed. The fence process in
//! `agent/host/src/fence` performs the IO.
//!
//! ```text
//!   start ─▶ Clearing ── nothing runs, seen twice ──▶ Idle{nonce} ── Arm{nonce, epoch} ──▶ Armed{epoch, D}
//!               ▲                     │  ▲                                                    │
//!               │   prerequisite lost ▼  │ restored                                           │
//!               │                    Unable                                                   │
//!               └─────────────────────────── deadline D passed, or End request ───────────────┘
//! ```
//!
//! * The fence generates a **nonce** after it has twice observed its slice empty, and is armed with an epoch for that
//!   nonce. So once the cluster has accepted the nonce, nothing of an older epoch runs on this host.
//! * The **lease** counts from the time its renewal was sent, on a clock that keeps running during suspend. Its expiry
//!   also ends the epoch: the fence refuses all starts, kills the slice's cgroup, and generates a new nonce.
//! * A **start** requires more than one second of lease, a generation that is placed here and not permanently stopped,
//!   and a caller inside the cgroup that would be killed.
//!
//! So every running process was admitted in the current epoch and is killed when that epoch ends. The fence assumes
//! nothing beyond the requests it has received, and refuses unknown requests.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::{BootTime, Generation, InstanceId, LeaseTerms, Level, NodeEpoch, Nonce};

#[cfg(test)]
mod tests;

/// Maximum number of instances allowed at once: a status must fit in one packet.
pub const MAX_ALLOWED: usize = 1024;
/// Maximum number of instances, allowed or stopped, that a fence tracks over its lifetime.
pub const MAX_INSTANCES: usize = 16_384;

/// A start requires more than this much remaining lease time.
const START_MARGIN: Duration = Duration::from_secs(1);
/// Interval between checks that all killed processes are gone.
const CLEARING_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Watchdog keepalive interval of a fence that was never armed. Short enough for any device timeout that an earlier
/// fence has set.
const UNARMED_KEEPALIVE_INTERVAL: Duration = Duration::from_millis(200);

/// A request to the fence. Only root can open the fence's socket.
///
/// A fence outlives upgrades of its clients, so existing variants never change and new ones are appended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FenceRequest {
    Status,
    /// The cluster has raised the node's epoch for this nonce.
    Arm {
        nonce: Nonce,
        epoch: NodeEpoch,
        terms: LeaseTerms,
    },
    /// The leader has granted the renewal that was sent at `sent`.
    Renewed {
        epoch: NodeEpoch,
        sent: BootTime,
    },
    /// The instance is placed on this node.
    Allow {
        epoch: NodeEpoch,
        instance: InstanceId,
        generation: Generation,
    },
    /// Requests permission to start. The launcher sends this from inside the instance's unit, before it runs the VM.
    Start {
        instance: InstanceId,
        generation: Generation,
    },
    /// Permanently stops this generation. The reply says whether any process of the instance remains. Once none does,
    /// the stop may be reported to the cluster.
    Stop {
        instance: InstanceId,
        generation: Generation,
    },
    /// Stops all instances, closes the watchdog device and exits.
    End,
    /// Requests the newest feature level that this fence supports. A level 1 fence does not know this request.
    Level,
    /// Asks whether this fence resets the host if writes to shared storage outlast its lease. A fence below level 7
    /// does not know this request.
    CanReset,
}

/// The fence's reply to a [`FenceRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FenceReply {
    Done,
    Status(FenceStatus),
    Refused(FenceRefusal),
    Level(Level),
}

/// Why a fence refuses a request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum FenceRefusal {
    #[error("this host's fence is not armed: the host has no lease; run `blixard status` for the cause")]
    NotArmed,
    #[error("the nonce is stale: arm this host's fence with the nonce from its current status")]
    Nonce,
    #[error("this host's fence is armed with epoch {armed}, not {requested}")]
    Epoch {
        armed: NodeEpoch,
        // The running fence may be older than the agent, so the JSON name is fixed.
        #[serde(rename = "asked")]
        requested: NodeEpoch,
    },
    #[error("the renewal arrived too late: the lease has already expired")]
    Late,
    #[error("the renewal's timestamp is in the future: it was sent during another boot")]
    Future,
    #[error("the host's lease expires within a second: the instance starts when the lease is renewed")]
    Ending,
    #[error("generation {requested} is not placed on this host{}", now_allowed(*allowed))]
    NotAllowed {
        #[serde(rename = "asked")]
        requested: Generation,
        allowed: Option<Generation>,
    },
    #[error("generation {stopped} was stopped permanently: the instance may be running on another host")]
    IsStopped { stopped: Generation },
    #[error("an instance can be started only by its unit; run `systemctl start blixard-auto@NAME`")]
    Outside,
    #[error("processes of the instance are still running")]
    Runs,
    #[error(
        "this host's fence has reached its limit of tracked instances; drain the host and restart \
         blixard-fence.service"
    )]
    Full,
    #[error("this host's fence is older than the agent and does not support the request; drain and reboot the host")]
    Unknown,
    #[error(transparent)]
    Unable(#[from] Unable),
    #[error("this host's fence has no watchdog device that keeps running if the fence crashes")]
    NoWatchdog,
}

fn now_allowed(allowed: Option<Generation>) -> String {
    allowed.map_or_else(String::new, |generation| format!(" (the placed generation is {generation})"))
}

/// Why a fence cannot be armed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Unable {
    #[error(
        "this host is a virtual machine ({hypervisor}), and its clock may not advance while it is paused; set \
         fence.allow_virtual_hosts if it is never paused"
    )]
    Virtual { hypervisor: String },
    #[error("cannot use the watchdog device {device}: {reason}; set fence.watchdog to another device or to \"none\"")]
    Watchdog { device: String, reason: String },
    #[error("cannot kill processes by cgroup: {reason}; cgroup v2 and Linux 5.14 or newer are required")]
    ControlGroups { reason: String },
}

/// The state that a fence reports.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FenceStatus {
    pub stage: Stage,
    /// The only generation of each instance that may start.
    pub allowed: BTreeMap<InstanceId, Generation>,
}

/// The stage of the fence's state machine.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Stage {
    /// The fence is killing the processes in its slice.
    Clearing,
    /// Nothing runs, and the fence cannot be armed.
    Unable(Unable),
    /// Nothing runs, and nothing starts until the fence is armed for this nonce.
    Idle { nonce: Nonce },
    /// Instances may run until `deadline`, which the first renewal sets. After one lease duration without a renewal,
    /// the fence returns to `Clearing`.
    Armed { epoch: NodeEpoch, terms: LeaseTerms, deadline: Option<BootTime> },
}

impl fmt::Display for Stage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Clearing => f.write_str("killing remaining processes"),
            Self::Unable(unable) => write!(f, "cannot be armed: {unable}"),
            Self::Idle { .. } => f.write_str("not armed"),
            Self::Armed { epoch, terms, .. } => write!(f, "armed with epoch {epoch} ({terms})"),
        }
    }
}

/// The processes in the cgroup of an instance's unit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CgroupState {
    Empty,
    /// The cgroup has processes, but the caller is not among them.
    Populated,
    /// The cgroup contains the caller.
    ContainsCaller,
}

/// What the fence process must do next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FenceStep {
    pub action: Action,
    /// Whether to send a keepalive to the watchdog device. If false, a process that should be dead still runs, and only
    /// a host reset can stop it in time.
    pub pet: bool,
    /// The latest time for the next tick.
    pub wake: BootTime,
}

/// See [`FenceStep`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    Wait,
    /// Kill all processes in the slice.
    Kill,
    /// Nothing runs: generate a nonce and pass it to [`Fence::ready`].
    GenerateNonce,
    /// Nothing runs or will start: close the watchdog device and exit.
    Exit,
}

/// The state of one fence process. The caller supplies the time, which must be monotonic.
#[derive(Debug, Default)]
pub struct Fence {
    phase: Phase,
    /// Tombstones: the highest permanently stopped generation of each instance.
    stopped: BTreeMap<InstanceId, Generation>,
    /// The terms of the last arming. The watchdogs still use them.
    terms: Option<LeaseTerms>,
    is_exiting: bool,
}

#[derive(Debug)]
enum Phase {
    Clearing { seen_empty: bool, pet_until: BootTime },
    Unable(Unable),
    Idle { nonce: Nonce },
    Armed(Armed),
}

#[derive(Debug)]
struct Armed {
    epoch: NodeEpoch,
    terms: LeaseTerms,
    since: BootTime,
    deadline: Option<BootTime>,
    allowed: BTreeMap<InstanceId, Generation>,
}

impl Armed {
    /// Returns the lease's expiry or, before the first renewal, the deadline for that renewal. The epoch cannot be
    /// renewed after this time.
    fn expiry(&self) -> BootTime {
        self.deadline.unwrap_or_else(|| self.since.after(self.terms.lease()))
    }
}

/// A new fence sends no watchdog keepalive until its slice is empty, because an earlier fence may have left the device
/// counting down.
impl Default for Phase {
    fn default() -> Self {
        Self::Clearing { seen_empty: false, pet_until: BootTime(0) }
    }
}

impl Fence {
    /// Handles one request. `group` inspects the cgroup of the instance that the request names.
    pub fn handle(
        &mut self,
        now: BootTime,
        request: &FenceRequest,
        group: impl FnOnce(&InstanceId) -> CgroupState,
    ) -> FenceReply {
        self.expire(now);
        let done = match request {
            FenceRequest::Status => return FenceReply::Status(self.status()),
            FenceRequest::Level => return FenceReply::Level(Level::NEWEST),
            FenceRequest::CanReset => Ok(()),
            FenceRequest::Arm { nonce, epoch, terms } => self.arm(now, *nonce, *epoch, *terms),
            FenceRequest::Renewed { epoch, sent } => self.renew(now, *epoch, *sent),
            FenceRequest::Allow { epoch, instance, generation } => self.allow(*epoch, instance, *generation),
            FenceRequest::Start { instance, generation } => self.may_start(now, instance, *generation, group(instance)),
            FenceRequest::Stop { instance, generation } => self.stop(instance, *generation, group(instance)),
            FenceRequest::End => {
                self.end(now);
                Ok(())
            }
        };
        done.map_or_else(FenceReply::Refused, |()| FenceReply::Done)
    }

    /// Returns the next step. Call this after every request and at the previous step's `wake` time.
    ///
    /// `is_empty` is whether all admitted processes have exited, and none of their writes still waits for shared storage.
    pub fn tick(&mut self, now: BootTime, is_empty: bool) -> FenceStep {
        self.expire(now);
        let period = now.after(self.keepalive_interval());
        match &mut self.phase {
            Phase::Clearing { seen_empty, pet_until } => {
                let action = match (is_empty, *seen_empty) {
                    (false, _) => Action::Kill,
                    (true, false) => Action::Wait,
                    (true, true) if self.is_exiting => Action::Exit,
                    (true, true) => Action::GenerateNonce,
                };
                *seen_empty = is_empty;
                let pet = now < *pet_until || matches!(action, Action::GenerateNonce | Action::Exit);
                FenceStep { action, pet, wake: now.after(CLEARING_POLL_INTERVAL) }
            }
            Phase::Unable(_) if is_empty => FenceStep { action: Action::GenerateNonce, pet: true, wake: period },
            Phase::Armed(armed) => FenceStep { action: Action::Wait, pet: true, wake: period.min(armed.expiry()) },
            Phase::Unable(_) | Phase::Idle { .. } => FenceStep { action: Action::Wait, pet: true, wake: period },
        }
    }

    /// Sets the new nonce, or the reason why the fence cannot be armed. Call this after [`Action::GenerateNonce`], or
    /// when the watchdogs reject the terms that the fence was armed with.
    pub fn ready(&mut self, generated: Result<Nonce, Unable>) {
        let has_run = matches!(&self.phase, Phase::Armed(armed) if armed.deadline.is_some());
        assert!(!has_run, "a fence that may have allowed a start must be cleared first");
        self.phase = match generated {
            Ok(nonce) => Phase::Idle { nonce },
            Err(unable) => Phase::Unable(unable),
        };
    }

    pub fn status(&self) -> FenceStatus {
        let allowed = match &self.phase {
            Phase::Armed(armed) => armed.allowed.clone(),
            Phase::Clearing { .. } | Phase::Unable(_) | Phase::Idle { .. } => BTreeMap::new(),
        };
        FenceStatus { stage: self.stage(), allowed }
    }

    pub fn stage(&self) -> Stage {
        match &self.phase {
            Phase::Clearing { .. } => Stage::Clearing,
            Phase::Unable(unable) => Stage::Unable(unable.clone()),
            Phase::Idle { nonce } => Stage::Idle { nonce: *nonce },
            Phase::Armed(Armed { epoch, terms, deadline, .. }) => {
                Stage::Armed { epoch: *epoch, terms: *terms, deadline: *deadline }
            }
        }
    }

    fn armed(&mut self) -> Result<&mut Armed, FenceRefusal> {
        match &mut self.phase {
            Phase::Armed(armed) => Ok(armed),
            Phase::Unable(unable) => Err(unable.clone().into()),
            Phase::Clearing { .. } | Phase::Idle { .. } => Err(FenceRefusal::NotArmed),
        }
    }

    fn armed_with(&mut self, epoch: NodeEpoch) -> Result<&mut Armed, FenceRefusal> {
        let armed = self.armed()?;
        if armed.epoch == epoch { Ok(armed) } else { Err(FenceRefusal::Epoch { armed: armed.epoch, requested: epoch }) }
    }

    fn arm(&mut self, now: BootTime, nonce: Nonce, epoch: NodeEpoch, terms: LeaseTerms) -> Result<(), FenceRefusal> {
        match &self.phase {
            Phase::Idle { nonce: generated } if *generated == nonce => {
                let allowed = BTreeMap::new();
                self.phase = Phase::Armed(Armed { epoch, terms, since: now, deadline: None, allowed });
                self.terms = Some(terms);
                Ok(())
            }
            Phase::Unable(unable) => Err(unable.clone().into()),
            Phase::Clearing { .. } | Phase::Idle { .. } | Phase::Armed(_) => Err(FenceRefusal::Nonce),
        }
    }

    fn renew(&mut self, now: BootTime, epoch: NodeEpoch, sent: BootTime) -> Result<(), FenceRefusal> {
        let armed = self.armed_with(epoch)?;
        if sent > now {
            return Err(FenceRefusal::Future);
        }
        let deadline = sent.after(armed.terms.lease());
        if deadline <= now {
            return Err(FenceRefusal::Late);
        }
        armed.deadline = armed.deadline.max(Some(deadline));
        Ok(())
    }

    fn allow(&mut self, epoch: NodeEpoch, instance: &InstanceId, generation: Generation) -> Result<(), FenceRefusal> {
        let tombstone = self.stopped.get(instance).copied();
        let tracked = self.tracked_count();
        let armed = self.armed_with(epoch)?;
        if let Some(stopped) = tombstone.filter(|stopped| generation <= *stopped) {
            return Err(FenceRefusal::IsStopped { stopped });
        }
        let allowed = armed.allowed.get(instance).copied();
        if allowed.is_some_and(|allowed| generation < allowed) {
            return Err(FenceRefusal::NotAllowed { requested: generation, allowed });
        }
        // Allow an instance only if its tombstone will fit.
        let has_capacity = tombstone.is_some() || tracked < MAX_INSTANCES;
        if allowed.is_none() && !(has_capacity && armed.allowed.len() < MAX_ALLOWED) {
            return Err(FenceRefusal::Full);
        }
        armed.allowed.insert(instance.clone(), generation);
        Ok(())
    }

    fn may_start(
        &mut self,
        now: BootTime,
        instance: &InstanceId,
        generation: Generation,
        group: CgroupState,
    ) -> Result<(), FenceRefusal> {
        let tombstone = self.stopped.get(instance).copied();
        let armed = self.armed()?;
        if let Some(stopped) = tombstone.filter(|stopped| generation <= *stopped) {
            return Err(FenceRefusal::IsStopped { stopped });
        }
        let allowed = armed.allowed.get(instance).copied();
        if allowed != Some(generation) {
            return Err(FenceRefusal::NotAllowed { requested: generation, allowed });
        }
        if armed.deadline.is_none_or(|deadline| deadline <= now.after(START_MARGIN)) {
            return Err(FenceRefusal::Ending);
        }
        if group != CgroupState::ContainsCaller {
            return Err(FenceRefusal::Outside);
        }
        Ok(())
    }

    fn stop(&mut self, instance: &InstanceId, generation: Generation, group: CgroupState) -> Result<(), FenceRefusal> {
        if let Phase::Armed(Armed { allowed, .. }) = &mut self.phase {
            allowed.retain(|other, allowed| other != instance || *allowed > generation);
        }
        let tracked = self.tracked_count();
        match self.stopped.get_mut(instance) {
            Some(stopped) => *stopped = generation.max(*stopped),
            None if tracked >= MAX_INSTANCES => return Err(FenceRefusal::Full),
            None => _ = self.stopped.insert(instance.clone(), generation),
        }
        if group == CgroupState::Empty { Ok(()) } else { Err(FenceRefusal::Runs) }
    }

    /// Returns the number of instances that have, or will need, a tombstone.
    fn tracked_count(&self) -> usize {
        let allowed = match &self.phase {
            Phase::Armed(armed) => armed.allowed.keys().filter(|allowed| !self.stopped.contains_key(allowed)).count(),
            Phase::Clearing { .. } | Phase::Unable(_) | Phase::Idle { .. } => 0,
        };
        self.stopped.len() + allowed
    }

    fn end(&mut self, now: BootTime) {
        self.is_exiting = true;
        if !matches!(self.phase, Phase::Clearing { .. }) {
            self.clear(now);
        }
    }

    /// Ends the epoch if its lease has expired. The fence must then be armed with a new epoch.
    fn expire(&mut self, now: BootTime) {
        if let Phase::Armed(armed) = &self.phase
            && armed.expiry() <= now
        {
            self.clear(armed.expiry());
        }
    }

    /// Starts killing all instances. Watchdog keepalives continue for a short time after `since`, so the host is reset
    /// in time if a process does not die.
    fn clear(&mut self, since: BootTime) {
        let keepalive_window = self.terms.map_or(Duration::ZERO, LeaseTerms::keepalive_window);
        self.phase = Phase::Clearing { seen_empty: false, pet_until: since.after(keepalive_window) };
    }

    /// Returns the keepalive interval: a third of the fence's watchdog timeout.
    fn keepalive_interval(&self) -> Duration {
        self.terms.map_or(UNARMED_KEEPALIVE_INTERVAL, |terms| terms.fence_watchdog() / 3)
    }
}
