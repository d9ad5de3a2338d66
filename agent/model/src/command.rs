//! The commands that change the cluster's state. Each log entry holds one.
//!
//! Hosts and users send most commands, and followers forward them to the leader. *Decisions* are commands that only the
//! leader proposes: where an instance runs, whether a node is reachable, whether a lease has expired. The log stores
//! the decision but not its inputs, so `apply` needs no scheduler. A decision records the term in which it was made.
//! It is never forwarded, and `apply` rejects it in any other term.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use crate::author::Author;
use crate::fence::Suspension;
use crate::format::{self, Unreadable};
use crate::manifest::{LiveMode, Manifest, VmSpec};
use crate::migration;
use crate::replication::{CopyReport, StandbyDecision};
use crate::runner_history::{ChoiceNumber, HoldReport};
use crate::service::floating;
use crate::types::{
    Address, Attempt, Availability, ClusterEpoch, ClusterId, Generation, Hash, InstanceId, Level, NodeEpoch, NodeId,
    NodeRole, Nonce, PublicKey, RotationStep, SecretIds, TaskId, Term, Timestamp, TokenId, UserName, VmName,
};

mod disk;
mod host;
mod maintenance;
mod properties;
mod reply;
mod report;
mod request;
mod rollout;
mod runners;
mod saved_files;
mod scheduling;
mod task;
mod user;

pub use disk::{DISK_REPORTS_SINCE, DiskReport, HANG_TIMEOUT, IDLE_PROBE_INTERVAL, RecalledStart};
pub use host::{MAX_HOST_ADDRESSES, NewNode, NodeInfo};
pub use maintenance::{Downtime, ShutdownStep};
pub use reply::{CommandResponse, ManifestReply, Reply};
pub use report::{CHECK_FINDINGS_SINCE, CheckFinding, InstancePhase, TaskPhase, TaskReport, VmReport, VolumeDirectory};
pub use request::{AuditAction, RequestIdentity, TraceParent};
pub use rollout::RolloutStep;
pub use runners::{ImageDigest, ImageDigests, RunnerInventory, RunnerPresence, RunnersDigest};
pub use saved_files::{KEPT_FILES_SINCE, MAX_KEPT_FILES, MAX_SAVED_BYTES, SavedFiles};
pub use scheduling::{RULES_SINCE, RelocationReason, SchedulingDecision};
pub use task::{MAX_TASK_COMMAND_BYTES, ScheduledRun, TaskOptions, TaskSpec};
pub use user::User;

/// The feature level from which manifests can be uploaded in parts.
pub const MANIFEST_PARTS_SINCE: Level = Level(7);
/// Maximum length of a report's message, in characters. Longer messages are truncated.
pub const MAX_MESSAGE_CHARS: usize = 500;
/// Maximum size of an encoded command, in bytes: the largest inline manifest plus overhead.
pub const MAX_BYTES: usize = 5 << 20;

/// A command as stored in the Raft log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogEntry {
    /// The leader's clock at the time of the proposal. This is the state machine's only source of time.
    pub at: Timestamp,
    /// The term in which the leader made this decision; `apply` rejects it in any other term. `None` for non-decisions.
    pub decided_in: Option<Term>,
    /// Identifies the client's request, for commands that must not be applied twice.
    pub request: Option<RequestIdentity>,
    pub command: Command,
}

/// A state change. Append new variants at the end: the position is part of the encoding.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Command {
    /// The first entry of every cluster.
    Bootstrap {
        cluster: ClusterId,
        ca_certificate: Vec<u8>,
        sealed_ca_key: Vec<u8>,
        first: NewNode,
        /// The number of servers listed in the first node's configuration.
        listed_servers: usize,
    },
    /// Admits an uninitialised host as a member. Repeating it with the same name and key returns the same IDs.
    Admit(NewNode),
    /// Registers a node's address and resources. The agent sends this at every start.
    RegisterNode {
        node: NodeId,
        address: Address,
        /// The newest feature level that the agent supports.
        understands: Level,
        role: NodeRole,
        info: NodeInfo,
        /// The cluster secrets that the node has; `None` if it joined with a token or a declared key.
        secrets: Option<SecretIds>,
        /// Identifies the current boot of the host.
        boot: Hash,
    },
    /// Submits a manifest, from a host that declares it or from a user.
    OfferManifest {
        manifest: Manifest,
        from: ManifestOrigin,
    },
    /// Makes the manifest that this host declares the current manifest, at a user's request.
    AcceptManifest {
        node: NodeId,
    },
    /// Restores the previous manifest, at a user's request.
    RollBackManifest {
        from: String,
    },
    /// Reports changes in a node's units.
    Report {
        node: NodeId,
        vms: Vec<VmReport>,
        tasks: Vec<TaskReport>,
    },
    RunTask(TaskSpec),
    /// Decision: marks a node as reachable or unreachable.
    SetNodeAlive {
        node: NodeId,
        alive: bool,
    },
    /// Decision: places an instance on a node with this generation. Also replaces a placement on the same node.
    Place {
        instance: InstanceId,
        node: NodeId,
        generation: Generation,
    },
    /// Decision: stops a placement. The instance can be placed again once the stop is confirmed.
    Unplace {
        instance: InstanceId,
        generation: Generation,
        /// The node whose capacity is reserved for the instance meanwhile.
        #[serde(default, with = "format::since_8")]
        to: Option<NodeId>,
    },
    /// Decision: places a task on a node.
    PlaceTask {
        task: TaskId,
        node: NodeId,
    },
    /// Creates or replaces a CLI-managed VM. `must` optionally requires the VM to exist or not to exist.
    PutVm {
        name: VmName,
        spec: VmSpec,
        running: bool,
        must: Option<Presence>,
    },
    /// Starts or stops a CLI-managed VM.
    SetVmRunning {
        name: VmName,
        running: bool,
    },
    /// Stops and removes a CLI-managed VM.
    RemoveVm {
        name: VmName,
    },
    /// Decision: raises the feature level, effective from the next entry.
    RaiseLevel {
        level: Level,
    },
    /// Decision: makes every server hash its state as of this entry.
    CheckState,
    /// The SHA-256 of a server's rows after the entry `at`, which was a [`Command::CheckState`].
    StateHash {
        node: NodeId,
        at: u64,
        hash: Hash,
    },
    /// Removes a node. With `dead`, the operator asserts that nothing runs on the node and nothing ever will.
    RemoveNode {
        node: NodeId,
        dead: bool,
        /// Abandon the node's volumes.
        abandon_volumes: bool,
    },
    /// Decision: ends the membership of a leaving node that runs nothing and no longer votes.
    ForgetNode {
        node: NodeId,
    },
    /// Readmits a member of an earlier cluster epoch that has archived its data.
    Rejoin {
        host: NewNode,
        was_in: ClusterEpoch,
    },
    /// Reports that a rejoined node runs only the instances that are placed on it.
    ReturnNode {
        node: NodeId,
    },
    /// Creates a single-use join token. The cluster receives only the hash of its secret.
    CreateToken {
        token: TokenId,
        /// SHA-256 of the token's secret.
        secret: Hash,
        ttl_ms: u64,
        /// The role of the host that joins with the token. Overrides the host's configuration.
        role: Option<NodeRole>,
    },
    /// Revokes a join token.
    RevokeToken {
        token: TokenId,
    },
    /// [`Command::Admit`] or [`Command::Rejoin`] for a host that presented a token. The same entry consumes the token.
    RedeemToken {
        token: TokenId,
        /// SHA-256 of the secret that the host presented.
        secret: Hash,
        /// The expiry time stated in the token.
        expires: Timestamp,
        host: NewNode,
        /// The earlier epoch, if the host rejoins: see [`Command::Rejoin`].
        was_in: Option<ClusterEpoch>,
    },
    /// Decision: makes a node a server, with a new Raft ID.
    AddServer {
        node: NodeId,
    },
    /// [`Command::Admit`] or [`Command::Rejoin`] for a host that proved possession of this key's private key.
    AdmitDeclared {
        key: PublicKey,
        host: NewNode,
        /// The earlier epoch, if the host rejoins: see [`Command::Rejoin`].
        was_in: Option<ClusterEpoch>,
    },
    /// Replaces the cluster's certificate authority with this certificate (DER) and sealed key.
    RotateAuthority {
        certificate: Vec<u8>,
        sealed_key: Vec<u8>,
    },
    /// Reports that a node has completed and persisted this step of a CA rotation.
    ReportRotation {
        node: NodeId,
        step: RotationStep,
    },
    /// Replaces the current cluster secret with the next one. All sealed keys change atomically.
    Reseal {
        keys: Vec<ResealedKey>,
    },
    /// Cordons, drains or uncordons a node.
    SetAvailability {
        node: NodeId,
        availability: Availability,
        /// Abandon the node's volumes.
        abandon_volumes: bool,
    },
    /// Moves an instance to another node.
    Move {
        instance: InstanceId,
        to: NodeId,
        /// Abandon the instance's volumes, if any.
        abandon_volumes: bool,
        /// Makes the leader skip its check of the disruption budget.
        #[serde(default, with = "format::since_7")]
        force: bool,
    },
    /// Starts the node epoch after `expected`. The node's fence has stopped all automatic instances, verified that none
    /// runs, and generated `nonce`.
    Arm {
        node: NodeId,
        expected: NodeEpoch,
        nonce: Nonce,
        /// Hash of the machine ID in the firmware; `None` if the firmware has no ID.
        machine: Option<Hash>,
    },
    /// Decision: ends a node's epoch. No automatic instance runs on the node any more.
    Fence {
        node: NodeId,
        epoch: NodeEpoch,
    },
    /// Records an operator's assertion that nothing runs on an unreachable node.
    ConfirmDead {
        node: NodeId,
        /// Abandon the node's volumes.
        abandon_volumes: bool,
    },
    /// Decision: freezes failover because too many nodes are unreachable at once, or unfreezes it.
    SetFailoverFrozen {
        is_frozen: bool,
    },
    /// Allows failover although many nodes are unreachable, at an operator's request.
    ResumeFailover,
    /// Reports a node's volume directories.
    ReportVolumes {
        node: NodeId,
        directories: Vec<VolumeDirectory>,
    },
    /// Decision: advances the VM's rollout that started at `began`.
    StepRollout {
        vm: VmName,
        began: Timestamp,
        step: RolloutStep,
    },
    /// Rolls a VM `back` to its previous declaration, or starts a rollout that is on hold.
    ControlRollout {
        vm: VmName,
        back: bool,
    },
    /// Cancels a running or queued task.
    CancelTask {
        task: TaskId,
    },
    /// Removes a finished task.
    RemoveTask {
        task: TaskId,
    },
    /// Starts a rolling reboot of these nodes, or of all nodes if the set is empty.
    BeginReboots {
        nodes: BTreeSet<NodeId>,
    },
    /// Stops the rolling reboot, either at an operator's request or by the leader, which gives the reason in `why`.
    HaltReboots {
        why: Option<String>,
    },
    /// Decision: drains a node and then reboots its host.
    RebootNode {
        node: NodeId,
    },
    /// Restarts an instance on its current node.
    Restart {
        instance: InstanceId,
        /// Makes the leader skip its check of the disruption budget.
        #[serde(default, with = "format::since_7")]
        force: bool,
    },
    /// Decision: stops a task that has exceeded its timeout, or restarts the timeout after the clock was set back.
    ExpireTask {
        task: TaskId,
    },
    /// Stores the files that a guest on this node has saved.
    SaveFiles {
        node: NodeId,
        instance: InstanceId,
        saved: SavedFiles,
    },
    AddUser {
        name: UserName,
        user: User,
    },
    RemoveUser {
        name: UserName,
    },
    /// Changes nothing. Its request holds an audit action that no other command records, such as opening a console.
    RecordAction,
    /// Records which VMs the drain of `node`, or else the rolling reboot, may leave down.
    AcceptDowntime {
        node: Option<NodeId>,
        downtime: Downtime,
    },
    /// Decision: changes an instance's standby.
    DecideStandby {
        instance: InstanceId,
        decision: StandbyDecision,
    },
    /// Reports on the copy of an instance's volumes, from its primary or its standby.
    ReportCopy {
        node: NodeId,
        instance: InstanceId,
        attempt: Attempt,
        report: CopyReport,
    },
    /// Moves an instance with its volumes. A move to their current node cancels a move in progress.
    MoveVolumes {
        instance: InstanceId,
        to: NodeId,
        /// Makes the stop ignore the disruption budget.
        force: bool,
        bandwidth_mib: Option<NonZeroU32>,
    },
    /// Lets an instance continue from its standby's last complete copy, and so loses all later writes.
    AcceptCopy {
        instance: InstanceId,
        complete_at: Timestamp,
    },
    /// Makes the drain of `node`, or else the rolling reboot, move unreplicated volumes.
    DrainVolumes {
        node: Option<NodeId>,
    },
    /// Requests a live migration, with any volumes. A request for the current node cancels a migration.
    Migrate {
        instance: InstanceId,
        to: NodeId,
        bandwidth_mib: Option<NonZeroU32>,
    },
    /// Decision: starts or aborts a live migration.
    DecideMigration {
        instance: InstanceId,
        decision: migration::MigrationDecision,
    },
    /// Reports on a live migration, from its source or its target.
    ReportMigration {
        node: NodeId,
        instance: InstanceId,
        attempt: Attempt,
        report: migration::MigrationReport,
    },
    /// Sets whether the drain of `node`, or else the rolling reboot, migrates guests live.
    DrainLive {
        node: Option<NodeId>,
        mode: LiveMode,
    },
    /// Decision: acts on an instance for a placement rule or a scheduling policy.
    DecideScheduling {
        instance: InstanceId,
        decision: SchedulingDecision,
    },
    /// Like [`Self::OfferManifest`], for a manifest that is uploaded in parts if the state lacks it.
    OfferManifestHash {
        hash: Hash,
        from: ManifestOrigin,
        /// The person is that of the audit action, if the request has one.
        #[serde(default, with = "format::since_12")]
        author: Author,
    },
    /// Lists the parts of the manifest `hash`, after an offer has found it unknown.
    ListManifestParts {
        hash: Hash,
        parts: Vec<Hash>,
        /// The feature level that the manifest requires.
        level: Level,
    },
    /// Uploads a listed part of the manifest `hash`.
    PutManifestPart {
        hash: Hash,
        bytes: Vec<u8>,
    },
    /// Lets failback and rebalancing move an instance again, because its last move was not a user's choice of host.
    ForgetChosenNode {
        instance: InstanceId,
    },
    /// Reports a suspension that has ended, from the node's fence.
    ReportSuspension {
        node: NodeId,
        suspension: Suspension,
    },
    /// Starts a shutdown of the cluster. The hosts power off after `timeout_seconds` at the latest.
    BeginShutdown {
        timeout_seconds: u32,
    },
    /// Cancels a shutdown, so that the instances start again.
    CancelShutdown,
    /// Decision: advances the shutdown that was requested at `began`.
    StepShutdown {
        began: Timestamp,
        step: ShutdownStep,
    },
    /// Decision: gives a floating address a holder, or makes the holder release it.
    DecideFloating {
        address: Ipv4Addr,
        decision: floating::FloatingDecision,
    },
    /// Deletes the saved files of an instance that has been removed.
    DeleteSavedFiles {
        instance: InstanceId,
    },
    /// Reports that a node does not start the runner of a placement on the instance's data.
    ReportHold {
        node: NodeId,
        instance: InstanceId,
        generation: Generation,
        report: Box<HoldReport>,
    },
    /// Reports whether a node's disk completes its writes.
    ReportDisk {
        node: NodeId,
        report: DiskReport,
    },
    /// Rolls a VM back to a release that the state need not know any more.
    RollBackToRelease {
        vm: VmName,
        release: Box<VmSpec>,
    },
    /// Test-only: shows that a node's agent supports the next, unreleased feature level.
    #[cfg(feature = "next-level")]
    UpgradeProbe {
        node: NodeId,
        words: String,
    },
}

/// A key that was sealed again with a different secret.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ResealedKey {
    /// SHA-256 of the sealed key that it replaces.
    pub was: Hash,
    pub sealed: Vec<u8>,
}

/// A precondition on a VM's existence. Of two concurrent requests that create the same VM, the second is rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Presence {
    Absent,
    Present,
}

/// The source of a manifest: a host or a user.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ManifestOrigin {
    /// A host that declares the manifest. It may restore an earlier manifest if its system was just `activated` rather
    /// than booted: always with `authority`, and otherwise only if it is withdrawing the current manifest.
    Host {
        node: NodeId,
        activated: bool,
        authority: bool,
        /// The last log index at which the host is known to have declared the then-current manifest; 0 for never. If
        /// that manifest is still current, an earlier manifest replaces it.
        #[serde(default, with = "format::since_2")]
        carried: u64,
        /// The number under which the host has last seen this manifest current; 0 for never. It orders the manifests
        /// that a restore has lost.
        #[serde(default, with = "format::since_12")]
        number: ChoiceNumber,
    },
    /// A user who applied the manifest. The text names the user and the host.
    User(String),
}

impl ManifestOrigin {
    /// Returns the number under which the source has last seen its manifest current, or 0.
    pub fn number(&self) -> ChoiceNumber {
        match self {
            Self::Host { number, .. } => *number,
            Self::User(_) => ChoiceNumber::default(),
        }
    }
}

impl LogEntry {
    pub fn encode(&self) -> Vec<u8> {
        format::encode_entry(self, self.command.since())
    }

    /// # Errors
    /// Fails if this agent cannot decode the entry. The caller must stop the node: entries are never skipped.
    pub fn decode(bytes: &[u8]) -> Result<Self, Unreadable> {
        let entry: Self = format::decode_entry(bytes)?;
        // An entry that raises the level requires the target level, regardless of its level marker.
        match entry.command.since() {
            later if later > Level::NEWEST => Err(Unreadable::Newer(later)),
            _ => Ok(entry),
        }
    }
}

#[cfg(test)]
mod tests;
