//! The reasons why `apply` refuses a command.
//!
//! The state keeps each client's unacknowledged replies, and servers compare their states. Whatever a reply contains is
//! therefore part of the stored format.
//!
//! | feature level | `apply` stores | the text comes from |
//! | --- | --- | --- |
//! | 1 to 6 | a sentence | the core's `state/replay`, which is frozen |
//! | 7 and later | the [`Refusal`] | `message`, outside `apply`; free to change |

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::command::{DISK_REPORTS_SINCE, MAX_MESSAGE_CHARS, Reply};
use crate::format::{MinLevel, VALUES_SINCE};
use crate::manifest::Violation;
use crate::runner_history::RUNNER_HISTORY_SINCE;
use crate::types::{
    Address, Availability, ClusterEpoch, ClusterId, Exit, Generation, InstanceId, Level, NodeEpoch, NodeId, NodeName,
    PublicKey, StorePath, TaskId, TaskName, Term, TokenId, UserName, VmName,
};

mod code;
mod copy;
mod message;
mod migration;

pub use copy::CopyRefusal;
pub use message::{LIST_VMS_HINT, vm_not_found};
pub use migration::MigrationRefusal;

/// Maximum number of instances named in a refusal.
const MAX_LISTED_INSTANCES: usize = 3;

/// The reason why a command was refused. Append new variants at the end: the position is part of the encoding.
///
/// Variants contain values and no prose.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Refusal {
    // Entries and the cluster
    StaleDecision { decided: Term, committed: Term },
    DecisionWithoutTerm,
    NoCluster,
    AlreadyBootstrapped { cluster: ClusterId },
    LevelAlreadyReached { level: Level },
    StaleStateHash { index: u64 },

    // Joining
    AgentTooOld { node: NodeName, level: Level, supported: Level },
    NodeNameTaken { node: NodeName, address: Address },
    TooManyNodes { max: usize },
    KeyNotDeclared { node: NodeName, key: PublicKey },
    KeyMismatch { node: NodeName, key: PublicKey },
    DeclaredKeyRequired { node: NodeName },
    RejoinNotMember { node: NodeName },
    RejoinSameEpoch { node: NodeName, epoch: ClusterEpoch },
    AlreadyRejoined { node: NodeName },
    NotRejoined { node: NodeRef },

    // Join tokens
    InvalidTokenTtl,
    TokenExists { token: TokenId },
    TooManyTokens { max: usize },
    TokenNotFound { token: TokenId },
    TokenNotRevocable { token: TokenId, node: NodeRef },
    TokenUnknown { token: TokenId },
    TokenSecretMismatch { token: TokenId },
    TokenExpired { token: TokenId },
    TokenRevoked { token: TokenId },
    TokenUsed { token: TokenId, node: NodeRef },

    // Roles and removal
    NotAMember { node: NodeId },
    AlreadyServer { node: NodeName },
    NodeIsWorker { node: NodeName },
    RemovalInProgress { node: NodeName },
    LastNode { node: NodeName },
    RemoveReachableAsDead { node: NodeName },
    RemoveAbsent { node: NodeName },
    RemoveUnreachable { node: NodeName, instances: InstanceList },
    RemovalLosesVolumes { node: NodeName, instances: InstanceList },
    NodeNotLeaving { node: NodeName },
    NodeNotEmpty { node: NodeName },
    AvailabilityOfLeavingNode { node: NodeName },
    NoRollingReboot,
    RebootOutOfOrder { node: NodeRef },

    // Leases and failover
    StaleArm { node: NodeName, epoch: NodeEpoch, expected: NodeEpoch },
    StaleFence { node: NodeName, epoch: NodeEpoch },
    FailoverFrozen,
    FailoverNotFrozen,
    NodeNotDead { node: NodeRef },
    ConfirmAbsentAsDead { node: NodeName },

    // The CA and the cluster secret
    RotationInProgress,
    CaUnchanged,
    SecretChanged,
    CaKeyChanged,
    InvalidSeal,
    NextSecretMissing { servers: Vec<NodeName> },

    // Users
    UserExists { user: UserName },
    TooManyUsers { max: usize },
    CredentialInUse { user: UserName },
    UserNotFound { user: UserName },

    // Manifests and VMs
    InvalidManifest { path: String, reason: Violation },
    InvalidVm { path: String, reason: Violation },
    NoPendingManifest { node: NodeRef },
    NoEarlierManifest,
    ManifestNameConflict { vm: VmName },
    ManifestRunnerConflict { vm: VmName, runner: StorePath, owner: VmName },
    VmNotFound { vm: VmName },
    VmExists { vm: VmName },
    VmOwnedByManifest { vm: VmName },
    TooManyVms { max: usize },
    RunnerInUse { vm: VmName, runner: StorePath, owner: VmName },
    RolloutFinished { vm: VmName },
    NoPendingUpdate { vm: VmName },
    AlreadyRolledBack { vm: VmName },
    NoRollbackTarget { vm: VmName },

    // Placement
    InstanceNotDesired { instance: InstanceId },
    StaleGeneration { instance: InstanceId, current: Generation, requested: Generation },
    InstanceStillPlaced { instance: InstanceId, node: NodeRef },
    InstanceNotPlaced { instance: InstanceId },
    VolumesElsewhere { instance: InstanceId, node: NodeRef },
    NodeAbsent { node: NodeRef },
    NodeUnschedulable { node: NodeName, availability: Availability },
    NodeNotRegistered { node: NodeName },
    NodeLeaving { node: NodeName },
    NodeUnreachable { node: NodeName },
    NodeNotArmed { node: NodeName },
    NodeEpochMismatch { node: NodeName, epoch: NodeEpoch, expected: NodeEpoch },
    InsufficientCapacity { node: NodeName },
    TooManyVcpus { node: NodeRef, vcpus: u32, cpus: u32 },
    NoFreeAddress { instance: InstanceId, network: String },
    MoveNotPlaced { instance: InstanceId },
    MoveToSameNode { instance: InstanceId, node: NodeRef },
    MoveLosesVolumes { instance: InstanceId, node: NodeRef },
    MoveWithoutLease { instance: InstanceId, node: NodeName },
    RestartNotDesired { instance: InstanceId },
    RestartNotRunning { instance: InstanceId },

    // Storage
    SavedFilesFromOtherNode { instance: InstanceId },
    SavedFilesTooLarge { instance: InstanceId, bytes: usize, max: usize },
    SavedFilesOutdated { instance: InstanceId },
    TooManyVolumeDirectories { max: usize },

    // Tasks
    TaskWithoutCommand,
    TaskCommandTooLong { max: usize },
    TaskCommandContainsNul,
    TaskWithoutResources,
    TooManyRetries { max: u32 },
    TaskLabelsTooLong { max: usize },
    TaskAlreadySubmitted { name: TaskName },
    TaskNotDue { name: TaskName },
    TaskQueueFull,
    TooManyTasks { max: usize },
    TaskNotFound { task: TaskId },
    PlaceUnknownTask { task: TaskId },
    TaskAlreadyPlaced { task: TaskId },
    TaskFinished { task: TaskId, exit: Exit },
    TaskNotFinished { task: TaskId },
    TaskNotTimedOut { task: TaskId },
    BelowMinAvailable { instance: InstanceId, ready: usize, min_available: usize, awaited: InstanceId },
    ReplicaWarmingUp { instance: InstanceId, awaited: InstanceId },
    WouldStayDown { instance: InstanceId },
    Copy { instance: InstanceId, why: CopyRefusal },
    Migration { instance: InstanceId, why: MigrationRefusal },
    AntiAffinity { instance: InstanceId, other: InstanceId, node: NodeRef },
    UpdateGoesBack { vm: VmName },
    DiskStalled { node: NodeName },
}

/// A node's id, and its name if the node is a member.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeRef {
    pub id: NodeId,
    pub name: Option<NodeName>,
}

/// The first few instances of a list, and the number of the others.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct InstanceList {
    pub first: Vec<InstanceId>,
    pub more: usize,
}

impl InstanceList {
    pub fn new<'a>(instances: impl IntoIterator<Item = &'a InstanceId>) -> Self {
        let mut instances = instances.into_iter();
        let first = instances.by_ref().take(MAX_LISTED_INSTANCES).cloned().collect();
        Self { first, more: instances.count() }
    }
}

impl Refusal {
    /// Returns the reply that `apply` stores.
    pub fn into_stored_reply(mut self) -> Reply {
        // These strings quote the command, which may be megabytes long. All other fields are bounded by their types.
        match &mut self {
            Self::InvalidManifest { path, reason } | Self::InvalidVm { path, reason } => {
                truncate(path);
                if let Some(input) = reason.unbounded_input() {
                    truncate(input);
                }
            }
            Self::NoFreeAddress { network, .. } => truncate(network),
            _ => {}
        }
        Reply::Refusal(Box::new(self))
    }
}

impl MinLevel for Refusal {
    /// A variant that is added after the release of level 7 must return its own level here.
    fn since(&self) -> Level {
        match self {
            Self::UpdateGoesBack { .. } => RUNNER_HISTORY_SINCE,
            Self::DiskStalled { .. } => DISK_REPORTS_SINCE,
            _ => VALUES_SINCE,
        }
    }
}

impl std::error::Error for Refusal {}

/// The reason in either form of a refused [`Reply`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RefusalReason<'a> {
    Text(&'a str),
    Typed(&'a Refusal),
}

impl RefusalReason<'_> {
    /// Returns the stable code, or `None` if the reply has only text.
    pub fn code(self) -> Option<&'static str> {
        match self {
            Self::Text(_) => None,
            Self::Typed(refusal) => Some(refusal.code()),
        }
    }

    /// Returns the message and the hint on one line; see [`Refusal::one_line`].
    pub fn one_line(self) -> String {
        match self {
            Self::Text(text) => text.to_owned(),
            Self::Typed(refusal) => refusal.one_line(),
        }
    }
}

impl fmt::Display for RefusalReason<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(text) => f.write_str(text),
            Self::Typed(refusal) => refusal.fmt(f),
        }
    }
}

fn truncate(text: &mut String) {
    *text = text.chars().take(MAX_MESSAGE_CHARS).collect();
}
