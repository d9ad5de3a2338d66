//! The states that the API reports, with their labels on the wire and in JSON.
//!
//! To add a state, add a line to its enum here. The compiler then reports each match that needs a decision, and
//! `tests/states.rs` reports each list in `api.proto`, `docs/reference/json.md` and the web UI that lacks it.
//!
//! Messages carry the label as a string, because a newer agent may send a state that this build does not know. Display
//! the field (`instance.state`), and branch on the method of the same name (`instance.state()`). The method returns
//! `None` for such a state.

pub use blixard_model::types::Availability;

use crate::api::{BringRunnerRequest, Instance, Migration, Node, Rollout, Standby, Task, Token, Volumes};

/// An enum that the API sends as a string. A released label never changes.
pub trait Label: Copy + 'static {
    /// Every value of the enum.
    const ALL: &'static [Self];

    /// Returns the string that represents this value on the wire and in JSON.
    fn label(self) -> &'static str;

    /// Returns the value with this label, or `None` if this build does not know the label.
    fn from_label(label: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|value| value.label() == label)
    }
}

/// Implements [`Label`] for an enum. Fails to compile if a variant is missing.
macro_rules! labels {
    ($name:ident { $($variant:ident => $label:literal,)+ }) => {
        impl Label for $name {
            const ALL: &'static [Self] = &[$(Self::$variant),+];

            fn label(self) -> &'static str {
                match self {
                    $(Self::$variant => $label,)+
                }
            }
        }
    };
}

/// Defines an enum that implements [`Label`] and is displayed as its label.
macro_rules! states {
    ($(#[$doc:meta])* $name:ident { $($(#[$variant_doc:meta])* $variant:ident => $label:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum $name {
            $($(#[$variant_doc])* $variant,)+
        }

        labels!($name { $($variant => $label,)+ });

        impl std::fmt::Display for $name {
            fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                formatter.pad(self.label())
            }
        }
    };
}

// Declared after the macros, which it uses.
mod instance_state;
mod standby;
mod volume_job;
pub use instance_state::InstanceState;
pub use standby::{StandbyPurpose, SyncState, copy_date};
pub use volume_job::{BackupTrigger, JobState, Readiness, VolumeOperation};

states! {
    /// The step that a live migration is at.
    MigrationPhase {
        /// A requested migration waits for the copy of the volumes, or for another migration.
        Waiting => "waiting",
        Preparing => "preparing",
        Copying => "copying",
        Resuming => "resuming",
        Aborting => "aborting",
    }
}

states! {
    /// The phase of a shutdown of the cluster.
    ShutdownPhase {
        Stopping => "stopping",
        PoweringOff => "powering-off",
        /// A host has booted, and the instances wait for the others.
        Starting => "starting",
    }
}

states! {
    /// A node's current role in the cluster, as opposed to the `NodeRole` that its configuration requests.
    MemberRole {
        Leader => "leader",
        Follower => "follower",
        /// A server without a vote.
        Learner => "learner",
        Worker => "worker",
        /// A member of an earlier epoch that has not rejoined.
        Absent => "absent",
    }
}

impl MemberRole {
    /// Returns whether a node with this role counts towards the quorum.
    pub fn is_voter(self) -> bool {
        match self {
            Self::Leader | Self::Follower => true,
            Self::Learner | Self::Worker | Self::Absent => false,
        }
    }
}

labels! {
    Availability {
        Active => "active",
        Cordoned => "cordoned",
        Draining => "draining",
        Rebooting => "rebooting",
    }
}

states! {
    /// The state of a node's lease.
    LeaseState {
        NoFence => "none",
        Unarmed => "unarmed",
        Armed => "armed",
        Fenced => "fenced",
        /// An operator has confirmed that nothing runs on the node.
        Dead => "dead",
    }
}

states! {
    /// The state of a directory of volumes.
    VolumeState {
        Used => "used",
        /// Retained for an instance that is not declared or currently has no volumes.
        Kept => "kept",
        Unused => "unused",
        Abandoned => "given-up",
        /// A standby's copy.
        Standby => "standby",
        /// The instance has moved to a copy. The host removes the directory, or reuses it as a standby.
        Superseded => "superseded",
    }
}

states! {
    /// The state of a task.
    TaskState {
        /// The task is waiting for a host.
        Pending => "pending",
        Placed => "placed",
        Running => "running",
        Done => "done",
        Failed => "failed",
        Cancelled => "cancelled",
        /// The previous run was still in progress.
        Skipped => "skipped",
    }
}

states! {
    /// The phase of a rollout that is not complete.
    RolloutPhase {
        Waiting => "waiting",
        OnRestart => "on-restart",
        Progressing => "going",
        Halted => "halted",
        RollingBack => "returning",
        RolledBack => "returned",
    }
}

states! {
    /// The state of a join token.
    TokenState {
        Unused => "unused",
        Used => "used",
        Revoked => "revoked",
    }
}

/// Defines a method that parses the message's field of the same name.
macro_rules! accessors {
    ($($message:ident.$field:ident: $state:ident,)+) => {$(
        impl $message {
            /// Parses the field of the same name. Returns `None` for a label that this build does not know.
            pub fn $field(&self) -> Option<$state> {
                $state::from_label(&self.$field)
            }
        }
    )+};
}

accessors! {
    Instance.state: InstanceState,
    Migration.phase: MigrationPhase,
    Node.role: MemberRole,
    Node.availability: Availability,
    Node.lease: LeaseState,
    Volumes.state: VolumeState,
    Standby.purpose: StandbyPurpose,
    Standby.state: SyncState,
    Task.state: TaskState,
    Rollout.state: RolloutPhase,
    Token.state: TokenState,
}

impl Instance {
    /// Returns whether the instance should be running but is not. An unrecognised state counts as down.
    pub fn is_down(&self) -> bool {
        self.state().is_none_or(InstanceState::is_down)
    }

    /// Returns the request that should precede a restart, if that updates a running guest with volumes.
    pub fn update_preparation(&self) -> Option<BringRunnerRequest> {
        let is_running_with_volumes = self.state() == Some(InstanceState::Running) && self.volumes_host == self.node;
        (is_running_with_volumes && !self.pending_runner.is_empty()).then(|| BringRunnerRequest {
            host: self.node.clone(),
            runner: self.pending_runner.clone(),
            updates: Some(self.name.clone()),
        })
    }
}

impl Volumes {
    /// Returns whether the cluster keeps this directory as a copy of volumes that are elsewhere.
    pub fn is_copy(&self) -> bool {
        matches!(self.state(), Some(VolumeState::Standby | VolumeState::Superseded))
    }
}

impl Node {
    /// Returns whether the node counts towards the quorum. An unrecognised role does not.
    pub fn is_voter(&self) -> bool {
        self.role().is_some_and(MemberRole::is_voter)
    }

    /// Returns whether the node offers no CPUs, so that no VM is placed on it.
    pub fn is_witness(&self) -> bool {
        self.worker.as_ref().and_then(|worker| worker.cpus).is_some_and(|cpus| cpus.total == 0)
    }
}
