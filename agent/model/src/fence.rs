//! The fence's state machine: which instances may start, and when all of them are suspended, resumed or killed. The
//! fence process in `agent/host/src/fence` performs the IO.
//!
//! ```text
//!   start ─▶ Clearing ── nothing runs, seen twice ──▶ Idle{nonce} ── Arm{nonce, epoch} ──▶ Armed{epoch, D}
//!               ▲                     │  ▲                                                    │  ▲
//!               │   prerequisite lost ▼  │ restored                                  D passed ▼  │ Renewed
//!               │                    Unable                                                Suspended
//!               └──────────── the limit (which may be zero), Denied, unsynced writes, or End ─┘
//! ```
//!
//! * The fence generates a **nonce** after it has twice observed its slice empty, and is armed with an epoch for that
//!   nonce. So once the cluster has accepted the nonce, nothing of an older epoch runs on this host.
//! * The **lease** counts from the time its renewal was sent, on a clock that keeps running while the host sleeps.
//!   At its expiry the fence refuses all starts and freezes the instances. Those that do not freeze in time are killed.
//! * Only a renewal of the same epoch whose lease is still ahead **resumes** them. It proves what any renewal proves:
//!   the cluster has not fenced the host, and cannot before the new deadline. Every other end of a suspension kills
//!   the instances while they are frozen, and ends the epoch.
//! * **Keepalives** stop shortly after the expiry unless every instance is frozen or gone, so the watchdog resets the
//!   host by the same time whether or not the fence suspends.
//! * A **start** requires more than one second of lease, a generation that is placed here and not permanently stopped,
//!   and a caller inside the cgroup that would be killed.
//!
//! So every running process was admitted in the current epoch and is killed when that epoch ends. The fence assumes
//! nothing beyond the requests it has received, and refuses unknown requests.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::types::{BootTime, Generation, InstanceId, LeaseTerms, Level, NodeEpoch, Nonce};

mod protocol;
mod suspension_record;
#[cfg(test)]
mod tests;

pub use protocol::{FenceRefusal, FenceReply, FenceRequest, FenceStage, FenceStatus, Unable};
pub use suspension_record::{SuspendedInstances, Suspension, SuspensionId, SuspensionOutcome, SuspensionPolicy};

/// Maximum number of instances allowed at once: a status must fit in one packet.
pub const MAX_ALLOWED: usize = 1024;
/// Maximum number of instances, allowed or stopped, that a fence tracks over its lifetime.
pub const MAX_INSTANCES: usize = 16_384;

/// A start requires more than this much remaining lease time.
const START_MARGIN: Duration = Duration::from_secs(1);
/// Interval between checks that all processes are gone or frozen.
const CLEARING_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Watchdog keepalive interval of a fence that was never armed. Short enough for any device timeout that an earlier
/// fence has set.
const UNARMED_KEEPALIVE_INTERVAL: Duration = Duration::from_millis(200);

/// The processes in the cgroup of an instance's unit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CgroupState {
    Empty,
    /// The cgroup has processes, but the caller is not among them.
    Populated,
    /// The cgroup contains the caller.
    ContainsCaller,
}

/// The processes that the fence has admitted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SliceState {
    /// All have exited.
    Empty,
    /// All are frozen or have exited, since the last [`FenceAction::Freeze`].
    Frozen,
    Running,
    /// Their writes may not have reached shared storage. Freezing does not hold those back.
    Unsynced,
}

/// What the fence process must do next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FenceStep {
    pub action: FenceAction,
    /// Whether to send a keepalive to the watchdog device. If false, a process that should be dead still runs, and only
    /// a host reset can stop it in time.
    pub pet: bool,
    /// The latest time for the next tick.
    pub wake: BootTime,
}

/// See [`FenceStep`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FenceAction {
    Wait,
    /// Kill all processes in the slice.
    Kill,
    /// Start freezing all processes in the slice. They are thawed only after a [`FenceRequest::Renewed`] has succeeded.
    Freeze,
    /// Kill the instances that are not frozen yet.
    KillUnfrozen,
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
    last_suspension: Option<Suspension>,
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
    suspension_limit: Duration,
    /// `Some` while the lease is expired.
    freezing: Option<Freezing>,
}

/// The progress of a suspension.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Freezing {
    Due,
    Requested,
    Confirmed,
}

impl Armed {
    fn suspended_until(&self) -> BootTime {
        self.expiry().after(self.suspension_limit)
    }

    /// Returns the lease's expiry or, before the first renewal, the deadline for that renewal.
    fn expiry(&self) -> BootTime {
        self.deadline.unwrap_or_else(|| self.since.after(self.terms.lease()))
    }

    /// Returns the next step of a suspension. `period` is the time of the next keepalive.
    fn suspend(&mut self, now: BootTime, slice: SliceState, period: BootTime) -> FenceStep {
        let is_in_time = now < self.expiry().after(self.terms.keepalive_window());
        let poll = now.after(CLEARING_POLL_INTERVAL);
        if self.freezing == Some(Freezing::Due) {
            self.freezing = Some(Freezing::Requested);
            return FenceStep { action: FenceAction::Freeze, pet: is_in_time, wake: poll };
        }
        // Later processes in the slice were not admitted: they are refused starts and systemd's cleanups.
        if self.freezing == Some(Freezing::Confirmed) || matches!(slice, SliceState::Frozen | SliceState::Empty) {
            self.freezing = Some(Freezing::Confirmed);
            return FenceStep { action: FenceAction::Wait, pet: true, wake: period.min(self.suspended_until()) };
        }
        let action = if is_in_time { FenceAction::Wait } else { FenceAction::KillUnfrozen };
        FenceStep { action, pet: is_in_time, wake: poll }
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
            FenceRequest::LastSuspension => return FenceReply::LastSuspension(self.last_suspension.clone()),
            FenceRequest::CanReset => Ok(()),
            FenceRequest::LimitSuspension { epoch, seconds } => self.limit_suspension(*epoch, *seconds),
            FenceRequest::Denied { epoch } => self.deny(now, *epoch),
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
    pub fn tick(&mut self, now: BootTime, slice: SliceState) -> FenceStep {
        self.expire(now);
        if slice == SliceState::Unsynced && self.is_suspended() {
            self.end_epoch(now, SuspensionOutcome::UnsyncedWrites);
        }
        let is_empty = slice == SliceState::Empty;
        let period = now.after(self.keepalive_interval());
        match &mut self.phase {
            Phase::Clearing { seen_empty, pet_until } => {
                let action = match (is_empty, *seen_empty) {
                    (false, _) => FenceAction::Kill,
                    (true, false) => FenceAction::Wait,
                    (true, true) if self.is_exiting => FenceAction::Exit,
                    (true, true) => FenceAction::GenerateNonce,
                };
                *seen_empty = is_empty;
                let pet = now < *pet_until || matches!(action, FenceAction::GenerateNonce | FenceAction::Exit);
                FenceStep { action, pet, wake: now.after(CLEARING_POLL_INTERVAL) }
            }
            Phase::Unable(_) if is_empty => FenceStep { action: FenceAction::GenerateNonce, pet: true, wake: period },
            Phase::Armed(armed) if armed.freezing.is_some() => armed.suspend(now, slice, period),
            Phase::Armed(armed) => FenceStep { action: FenceAction::Wait, pet: true, wake: period.min(armed.expiry()) },
            Phase::Unable(_) | Phase::Idle { .. } => FenceStep { action: FenceAction::Wait, pet: true, wake: period },
        }
    }

    /// Sets the new nonce, or the reason why the fence cannot be armed. Call this after [`FenceAction::GenerateNonce`], or
    /// when the watchdogs reject the terms that the fence was armed with.
    pub fn ready(&mut self, generated: Result<Nonce, Unable>) {
        let has_run = matches!(&self.phase, Phase::Armed(armed) if armed.deadline.is_some());
        assert!(!has_run, "a fence that may have allowed a start must be cleared first");
        self.phase = match generated {
            Ok(nonce) => Phase::Idle { nonce },
            Err(unable) => Phase::Unable(unable),
        };
    }

    /// Records what has become of the instances in the current suspension.
    pub fn record_instances(&mut self, instances: &SuspendedInstances) {
        if let Some(suspension) = self.current_suspension() {
            suspension.instances.clone_from(instances);
        }
    }

    pub fn status(&self) -> FenceStatus {
        let allowed = match &self.phase {
            Phase::Armed(armed) => armed.allowed.clone(),
            Phase::Clearing { .. } | Phase::Unable(_) | Phase::Idle { .. } => BTreeMap::new(),
        };
        FenceStatus { stage: self.stage(), allowed }
    }

    pub fn stage(&self) -> FenceStage {
        match &self.phase {
            Phase::Clearing { .. } => FenceStage::Clearing,
            Phase::Unable(unable) => FenceStage::Unable(unable.clone()),
            Phase::Idle { nonce } => FenceStage::Idle { nonce: *nonce },
            Phase::Armed(armed) if armed.freezing.is_some() => {
                FenceStage::Suspended { epoch: armed.epoch, terms: armed.terms, until: armed.suspended_until() }
            }
            Phase::Armed(Armed { epoch, terms, deadline, .. }) => {
                FenceStage::Armed { epoch: *epoch, terms: *terms, deadline: *deadline }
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
                self.phase = Phase::Armed(Armed {
                    epoch,
                    terms,
                    since: now,
                    deadline: None,
                    allowed: BTreeMap::new(),
                    suspension_limit: Duration::ZERO,
                    freezing: None,
                });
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
        armed.freezing = None;
        self.record_outcome(now, SuspensionOutcome::Resumed);
        Ok(())
    }

    fn limit_suspension(&mut self, epoch: NodeEpoch, seconds: u32) -> Result<(), FenceRefusal> {
        let armed = self.armed_with(epoch)?;
        armed.suspension_limit = Duration::from_secs(seconds.into());
        let until = armed.suspended_until();
        if let Some(suspension) = self.current_suspension() {
            suspension.until = until;
        }
        Ok(())
    }

    /// Instances that still have a lease keep it, because a leader may deny an epoch that it has yet to apply.
    fn deny(&mut self, now: BootTime, epoch: NodeEpoch) -> Result<(), FenceRefusal> {
        self.armed_with(epoch)?;
        if self.is_suspended() {
            self.end_epoch(now, SuspensionOutcome::EpochEnded);
        }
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
            self.end_epoch(now, SuspensionOutcome::FenceStopped);
        }
    }

    /// Begins a suspension if the lease has expired, and ends the epoch if the instances may not stay suspended.
    fn expire(&mut self, now: BootTime) {
        let Phase::Armed(armed) = &mut self.phase else { return };
        let since = armed.expiry();
        if now < since {
            return;
        }
        let until = armed.suspended_until();
        if now >= until || armed.deadline.is_none() {
            self.end_epoch(now, SuspensionOutcome::TimedOut);
        } else if armed.freezing.is_none() {
            armed.freezing = Some(Freezing::Due);
            let id = SuspensionId { epoch: armed.epoch, since };
            self.last_suspension =
                Some(Suspension { id, instances: SuspendedInstances::default(), until, outcome: None });
        }
    }

    /// Starts killing all instances. The fence must then be armed with a new epoch.
    ///
    /// Watchdog keepalives continue for a short time, so the host is reset in time if a process does not die. That time
    /// counts from the lease's expiry, unless nothing has executed since.
    fn end_epoch(&mut self, now: BootTime, outcome: SuspensionOutcome) {
        let is_harmless = outcome != SuspensionOutcome::UnsyncedWrites;
        let since = match &self.phase {
            Phase::Armed(armed) if armed.freezing == Some(Freezing::Confirmed) && is_harmless => now,
            Phase::Armed(armed) => now.min(armed.expiry()),
            Phase::Clearing { .. } | Phase::Unable(_) | Phase::Idle { .. } => now,
        };
        let keepalive_window = self.terms.map_or(Duration::ZERO, LeaseTerms::keepalive_window);
        self.phase = Phase::Clearing { seen_empty: false, pet_until: since.after(keepalive_window) };
        self.record_outcome(now, outcome);
    }

    fn is_suspended(&self) -> bool {
        matches!(&self.phase, Phase::Armed(armed) if armed.freezing.is_some())
    }

    fn current_suspension(&mut self) -> Option<&mut Suspension> {
        self.last_suspension.as_mut().filter(|suspension| suspension.outcome.is_none())
    }

    fn record_outcome(&mut self, now: BootTime, outcome: SuspensionOutcome) {
        if let Some(suspension) = self.current_suspension() {
            suspension.until = now;
            suspension.outcome = Some(outcome);
        }
    }

    /// Returns the keepalive interval: a third of the fence's watchdog timeout.
    fn keepalive_interval(&self) -> Duration {
        self.terms.map_or(UNARMED_KEEPALIVE_INTERVAL, |terms| terms.fence_watchdog() / 3)
    }
}
