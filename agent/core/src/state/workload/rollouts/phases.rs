//! The stored progress of a rollout and of each of its replicas.

use blixard_model::format;
use blixard_model::manifest::VmSpec;
use blixard_model::types::Timestamp;
use serde::{Deserialize, Serialize};

use crate::state::{Instance, UpdateHold};

/// A change to a VM's spec that has not reached all of its instances.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Rollout {
    /// The last spec that all instances ran.
    pub last_good: VmSpec,
    /// The start time, which distinguishes this rollout from others of the same VM.
    pub started_at: Timestamp,
    pub phase: RolloutPhase,
    /// The reason for a halt or rollback; empty if nothing failed or a user requested the rollback.
    pub reason: String,
    /// Why the rollout waits, if a host has refused the declared runner.
    #[serde(default, with = "format::since_12")]
    pub hold: Option<Box<UpdateHold>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RolloutPhase {
    /// Waiting for a user to start the rollout.
    Waiting,
    /// Each instance gets the new spec at its next placement.
    OnRestart,
    Progressing,
    /// An instance with volumes did not become ready. All instances stay as they are.
    Halted,
    /// The instances are reverting to the good spec, one after another.
    RollingBack,
    /// All instances run the good spec.
    RolledBack,
    /// The rollout is complete, but a crash still fails it. From feature level 7 on.
    Probation,
}

/// An instance's phase in its VM's rollout.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum ReplicaPhase {
    /// Not updated yet.
    #[default]
    Pending,
    /// Not updated yet. An earlier rollout may have changed its volumes, so it never reverts automatically.
    PendingNoRollback,
    /// The instance should run the rollout's target spec.
    Updating(UpdateStart),
    /// The instance became ready after its update.
    Ready {
        /// The restart count before the update.
        prior_restarts: u32,
        #[serde(default, with = "format::since_7")]
        probation: Option<Probation>,
    },
}

/// The state of an instance when it became ready with a new release.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Probation {
    pub since: Timestamp,
    pub restarts: u32,
}

/// The state of an instance when its update began.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UpdateStart {
    pub at: Timestamp,
    /// The restart count, if the instance keeps the same runner; otherwise 0.
    pub prior_restarts: u32,
    /// Whether the instance was placed.
    pub was_placed: bool,
}

impl ReplicaPhase {
    pub const fn has_started(self) -> bool {
        matches!(self, Self::Updating(_) | Self::Ready { .. })
    }

    pub const fn probation(self) -> Option<Probation> {
        match self {
            Self::Ready { probation, .. } => probation,
            _ => None,
        }
    }

    /// Returns the phase after a placement. Restarts are counted from 0 unless the instance `was_placed` before.
    pub(in crate::state) fn after_placement(self, was_placed: bool) -> Self {
        if !was_placed && let Some(probation) = self.probation() {
            Self::Ready { prior_restarts: 0, probation: Some(Probation { restarts: 0, ..probation }) }
        } else {
            self
        }
    }
}

impl Rollout {
    /// Returns whether the rollout has no next step until a user acts or an instance is placed again.
    pub const fn is_idle(&self) -> bool {
        !self.is_changing_replicas() && !matches!(self.phase, RolloutPhase::Probation)
    }

    /// Returns whether the leader is updating or rolling back one replica after another.
    pub const fn is_changing_replicas(&self) -> bool {
        matches!(self.phase, RolloutPhase::Progressing | RolloutPhase::RollingBack)
    }

    /// Returns whether the target is the last good spec.
    pub const fn is_going_back(&self) -> bool {
        matches!(self.phase, RolloutPhase::RollingBack | RolloutPhase::RolledBack)
    }

    /// Returns whether an instance stays unchanged until the rollout reaches it. One whose runner was refused is down,
    /// and so may get another at once.
    pub(in crate::state) fn holds_back(&self, instance: &Instance) -> bool {
        let is_refused = instance.placement.as_ref().is_some_and(|placement| placement.is_refused);
        self.phase != RolloutPhase::Probation && !instance.replica_phase().has_started() && !is_refused
    }

    /// Returns the spec that all instances converge to, unless a user intervenes.
    pub fn target<'a>(&'a self, declared: &'a VmSpec) -> &'a VmSpec {
        if self.is_going_back() { &self.last_good } else { declared }
    }

    /// Returns the target spec of one replica. A replica that the good spec lacks uses the newest spec.
    pub fn target_of<'a>(&'a self, declared: &'a VmSpec, replica: u16) -> &'a VmSpec {
        let target = self.target(declared);
        if usize::from(replica) < target.runners.len() { target } else { declared }
    }

    /// Returns the spec for an instance's next placement.
    pub(in crate::state) fn spec<'a>(
        &'a self,
        declared: &'a VmSpec,
        replica: u16,
        replica_phase: ReplicaPhase,
    ) -> &'a VmSpec {
        if self.uses_last_good(replica, replica_phase) { &self.last_good } else { declared }
    }

    /// See [`State::volume_spec`](crate::state::State::volume_spec).
    pub(in crate::state) fn volume_spec<'a>(
        &'a self,
        declared: &'a VmSpec,
        replica: u16,
        replica_phase: ReplicaPhase,
    ) -> &'a VmSpec {
        if self.last_good.root_volume == declared.root_volume {
            declared
        } else {
            self.spec(declared, replica, replica_phase)
        }
    }

    /// Returns whether the instance's next placement uses the good spec.
    pub(super) fn uses_last_good(&self, replica: u16, replica_phase: ReplicaPhase) -> bool {
        let is_new = match self.phase {
            RolloutPhase::OnRestart | RolloutPhase::Probation => true,
            RolloutPhase::Waiting | RolloutPhase::Progressing | RolloutPhase::Halted => {
                replica_phase != ReplicaPhase::Pending
            }
            RolloutPhase::RollingBack | RolloutPhase::RolledBack => false,
        };
        !is_new && usize::from(replica) < self.last_good.runners.len()
    }
}
