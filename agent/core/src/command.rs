//! The commands that change the cluster's state. Each log entry holds one.
//!
//! Hosts and persons send most commands, and a follower forwards them to the leader. Decisions are the leader's own:
//! where an instance runs, whether a node answers, whether a lease has ended. The log holds the decision and not what
//! led to it, so `apply` needs no scheduler. A decision carries the term in which it was taken. It is never forwarded,
//! and `apply` refuses it in any other term.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::format::{self, Unreadable};
use crate::manifest::{Manifest, VmSpec};
use crate::types::{
    Address, Availability, ClusterEpoch, ClusterId, Generation, Hash, InstanceId, Level, NodeEpoch, NodeId, NodeRole,
    Nonce, PublicKey, RotationStep, SecretIds, TaskId, Term, Timestamp, TokenId, UserName, VmName,
};

mod host;
mod reply;
mod report;
mod request;
mod rollout;
mod saved_files;
mod task;
mod user;

pub use host::{MAX_HOST_ADDRESSES, NewNode, Worker};
pub use reply::{Answer, ManifestReply, Reply};
pub use report::{Directory, InstancePhase, TaskPhase, TaskReport, VmReport};
pub use request::{Deed, Request, TraceParent};
pub use rollout::RolloutStep;
pub use saved_files::{MAX_SAVED_BYTES, SavedFiles};
pub use task::{Due, TaskSpec, TaskTerms};
pub use user::User;

/// Longest message of a report, in characters; the rest is cut off.
pub const MAX_MESSAGE_CHARS: usize = 500;
/// Largest encoded command, in bytes: a manifest of the largest size and room for the rest.
pub const MAX_BYTES: usize = 5 << 20;

/// A command as it lies in the log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The leader's clock when it proposed: the only time that the state knows.
    pub at: Timestamp,
    /// The term in which the leader took this decision; `apply` refuses it in any other term. Other commands have none.
    pub decided_in: Option<Term>,
    /// The client's request, where it would matter that the command is carried out twice.
    pub request: Option<Request>,
    pub command: Command,
}

/// A change of the state. New kinds go to the end: the position is part of the encoding.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Command {
    /// The first entry of every cluster.
    Found {
        cluster: ClusterId,
        ca_certificate: Vec<u8>,
        sealed_ca_key: Vec<u8>,
        first: NewNode,
        /// How many servers its configuration lists.
        listed_servers: usize,
    },
    /// A blank host asks to become a member. The same name with the same key gets the same ids again.
    Admit(NewNode),
    /// A node's address and resources, which its agent sends at each start.
    RegisterWorker {
        node: NodeId,
        address: Address,
        /// The newest level that its agent understands.
        understands: Level,
        role: NodeRole,
        worker: Worker,
        /// The cluster secrets that the node has; none if it joined with a token or a declared key.
        secrets: Option<SecretIds>,
        /// Tells this boot of its host from others.
        boot: Hash,
    },
    /// A manifest, by a host that carries it or by a person.
    OfferManifest {
        manifest: Manifest,
        from: Origin,
    },
    /// A person wants the manifest that this host carries to be the head.
    AcceptManifest {
        node: NodeId,
    },
    /// A person wants the manifest that was head before to be it again.
    RollBackManifest {
        from: String,
    },
    /// Units of a node have changed.
    Report {
        node: NodeId,
        vms: Vec<VmReport>,
        tasks: Vec<TaskReport>,
    },
    RunTask(TaskSpec),
    /// Decision: whether a worker answers.
    SetWorkerAlive {
        node: NodeId,
        alive: bool,
    },
    /// Decision: run this instance on this node, as this generation; also replaces the placement on the same node.
    Place {
        instance: InstanceId,
        node: NodeId,
        generation: Generation,
    },
    /// Decision: stop this placement; once it is confirmed stopped, the instance can be placed anew.
    Unplace {
        instance: InstanceId,
        generation: Generation,
    },
    /// Decision: run this task on this node.
    PlaceTask {
        task: TaskId,
        node: NodeId,
    },
    /// Makes or replaces a VM of the command line; `must` says whether the VM has to exist, if that matters.
    PutVm {
        name: VmName,
        spec: VmSpec,
        running: bool,
        must: Option<Presence>,
    },
    /// Starts or stops a VM of the command line.
    SetVmRunning {
        name: VmName,
        running: bool,
    },
    /// Stops a VM of the command line and forgets it.
    RemoveVm {
        name: VmName,
    },
    /// Decision: from the next entry on, `apply` does what this level says.
    RaiseLevel {
        level: Level,
    },
    /// Decision: all servers hash their state as it is after this entry.
    CheckState,
    /// The SHA-256 of a server's rows after the entry `at`, which was a [`Command::CheckState`].
    StateHash {
        node: NodeId,
        at: u64,
        hash: Hash,
    },
    /// A person removes a node. With `dead`, they vouch that nothing runs on it and never will again.
    RemoveNode {
        node: NodeId,
        dead: bool,
        /// Give up the volumes that it has.
        abandon_volumes: bool,
    },
    /// Decision: a node that is being removed runs nothing and has no vote any more, so its membership ends.
    ForgetNode {
        node: NodeId,
    },
    /// A member of an earlier epoch of the cluster has put its data aside, and asks to become a member again.
    Rejoin {
        host: NewNode,
        was_in: ClusterEpoch,
    },
    /// A node that has rejoined runs nothing but the instances that are placed on it.
    ReturnNode {
        node: NodeId,
    },
    /// A person makes a token with which one host can join. The cluster is told only the hash of its secret.
    CreateToken {
        token: TokenId,
        /// SHA-256 of its secret.
        secret: Hash,
        ttl_ms: u64,
        /// The role of the host that joins with the token, whatever its configuration says.
        role: Option<NodeRole>,
    },
    /// A person revokes a token.
    RevokeToken {
        token: TokenId,
    },
    /// [`Command::Admit`] or [`Command::Rejoin`] for a host that has shown a token. The same entry uses the token up.
    Redeem {
        token: TokenId,
        /// SHA-256 of the secret that the host has shown.
        secret: Hash,
        /// The token's expiry, as the token itself says.
        expires: Timestamp,
        host: NewNode,
        /// The earlier epoch, if the host rejoins: see [`Command::Rejoin`].
        was_in: Option<ClusterEpoch>,
    },
    /// Decision: this node becomes a server, by a fresh raft id.
    Enlist {
        node: NodeId,
    },
    /// [`Command::Admit`] or [`Command::Rejoin`] for a host that has proved that it has the private part of this key.
    AdmitDeclared {
        key: PublicKey,
        host: NewNode,
        /// The earlier epoch, if the host rejoins: see [`Command::Rejoin`].
        was_in: Option<ClusterEpoch>,
    },
    /// A person replaces the authority of the cluster's certificates by one with this certificate (DER) and this sealed
    /// key.
    RotateAuthority {
        certificate: Vec<u8>,
        sealed_key: Vec<u8>,
    },
    /// A node has carried out this step of an authority's rotation, and has that on disk.
    Rotated {
        node: NodeId,
        step: RotationStep,
    },
    /// A person has the next cluster secret take the place of the current one. All sealed keys change at once.
    Reseal {
        keys: Vec<Resealed>,
    },
    /// A person cordons, drains or uncordons a node.
    SetAvailability {
        node: NodeId,
        availability: Availability,
        /// Give up the volumes that it has.
        abandon_volumes: bool,
    },
    /// A person moves an instance to this node.
    Move {
        instance: InstanceId,
        to: NodeId,
        /// Give up its volumes, if it has any.
        abandon_volumes: bool,
    },
    /// A node's fence has stopped all that it may stop, has seen that nothing of it runs, and has drawn this nonce. The
    /// node begins the epoch after the `expected` one.
    Arm {
        node: NodeId,
        expected: NodeEpoch,
        nonce: Nonce,
        /// A hash of the machine's id in its firmware; none if the firmware has none.
        machine: Option<Hash>,
    },
    /// Decision: this epoch of a node is over, and nothing automatic runs on it any more.
    Fence {
        node: NodeId,
        epoch: NodeEpoch,
    },
    /// A person vouches that nothing runs on a node that doesn't answer.
    ConfirmDead {
        node: NodeId,
        /// Give up the volumes that it has.
        abandon_volumes: bool,
    },
    /// Decision: takeover is frozen because too many nodes are silent at once, or is no longer frozen.
    SetTakeover {
        is_frozen: bool,
    },
    /// A person allows takeover although many nodes are silent.
    ResumeTakeover,
    /// The directories of a node that have volumes.
    ReportVolumes {
        node: NodeId,
        directories: Vec<Directory>,
    },
    /// Decision: the next step of a VM's rollout, which `began` at this time.
    StepRollout {
        vm: VmName,
        began: Timestamp,
        step: RolloutStep,
    },
    /// A person has a VM go `back` to its earlier declaration, or begins a rollout that rests.
    SteerRollout {
        vm: VmName,
        back: bool,
    },
    /// A person ends a task, or has one that waits never run.
    CancelTask {
        task: TaskId,
    },
    /// A person has a task forgotten that is over.
    RemoveTask {
        task: TaskId,
    },
    /// A person has these nodes' hosts reboot, one after the other; all, if none is named.
    BeginReboots {
        nodes: BTreeSet<NodeId>,
    },
    /// A person ends the reboots, or the leader halts them for this reason.
    HaltReboots {
        why: Option<String>,
    },
    /// Decision: empty this node, and have it reboot its host.
    RebootNode {
        node: NodeId,
    },
    /// A person has an instance stop and start again on its node.
    Restart {
        instance: InstanceId,
    },
    /// Decision: end a task that takes longer than it may.
    ExpireTask {
        task: TaskId,
    },
    /// The files that a guest on this node has saved.
    SaveFiles {
        node: NodeId,
        instance: InstanceId,
        saved: SavedFiles,
    },
    /// A person adds a user.
    AddUser {
        name: UserName,
        user: User,
    },
    /// A person removes a user.
    RemoveUser {
        name: UserName,
    },
    /// Changes nothing. Its request has a deed that no other command records, such as a console that was opened.
    Note,
    /// A node's agent says that it understands the level behind the newest.
    #[cfg(feature = "next-level")]
    Greet {
        node: NodeId,
        words: String,
    },
}

/// A key that was sealed with another secret.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Resealed {
    /// SHA-256 of the sealed key that it replaces.
    pub was: Hash,
    pub sealed: Vec<u8>,
}

/// Whether a VM has to be there already: of two that create the same one, the second is refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Presence {
    Absent,
    Present,
}

/// The source of a manifest: a host or a person.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Origin {
    /// A host that carries the manifest. It may bring back an earlier head if its system was just `activated`, and not
    /// merely booted: always with `authority`, and otherwise if it takes the present head back.
    Host {
        node: NodeId,
        activated: bool,
        authority: bool,
        /// The last log entry as of which the host is known to have carried the head; 0 for none. If that is the head
        /// still, an earlier manifest takes its place.
        #[serde(default, with = "format::since_2")]
        carried: u64,
    },
    /// A person who applied it; the text says who and where.
    Person(String),
}

impl Entry {
    pub fn encode(&self) -> Vec<u8> {
        format::entry(self, self.command.since())
    }

    /// # Errors
    /// The caller stops the node: an entry that this agent can't decode is never skipped.
    pub fn decode(bytes: &[u8]) -> Result<Self, Unreadable> {
        let entry: Self = format::read_entry(bytes)?;
        // An entry that raises the level needs the level that it raises to, whatever its mark says.
        match entry.command.since() {
            later if later > Level::NEWEST => Err(Unreadable::Newer(later)),
            _ => Ok(entry),
        }
    }
}

impl Command {
    /// The level from which it may be used; a field in it may be of a later one.
    pub fn since(&self) -> Level {
        match self {
            Self::Found { .. }
            | Self::Admit(_)
            | Self::RegisterWorker { .. }
            | Self::OfferManifest { .. }
            | Self::AcceptManifest { .. }
            | Self::RollBackManifest { .. }
            | Self::Report { .. }
            | Self::RunTask(_)
            | Self::SetWorkerAlive { .. }
            | Self::Place { .. }
            | Self::Unplace { .. }
            | Self::PlaceTask { .. }
            | Self::PutVm { .. }
            | Self::SetVmRunning { .. }
            | Self::RemoveVm { .. }
            | Self::CheckState
            | Self::StateHash { .. }
            | Self::RemoveNode { .. }
            | Self::ForgetNode { .. }
            | Self::Rejoin { .. }
            | Self::ReturnNode { .. }
            | Self::CreateToken { .. }
            | Self::RevokeToken { .. }
            | Self::Redeem { .. }
            | Self::Enlist { .. }
            | Self::AdmitDeclared { .. }
            | Self::RotateAuthority { .. }
            | Self::Rotated { .. }
            | Self::Reseal { .. }
            | Self::SetAvailability { .. }
            | Self::Move { .. }
            | Self::Arm { .. }
            | Self::Fence { .. }
            | Self::ConfirmDead { .. }
            | Self::SetTakeover { .. }
            | Self::ResumeTakeover => Level::OLDEST,
            Self::ReportVolumes { .. } => Level(2),
            Self::BeginReboots { .. }
            | Self::HaltReboots { .. }
            | Self::RebootNode { .. }
            | Self::StepRollout { .. }
            | Self::SteerRollout { .. }
            | Self::CancelTask { .. }
            | Self::RemoveTask { .. }
            | Self::Restart { .. } => Level(3),
            Self::ExpireTask { .. } => Level(4),
            Self::SaveFiles { .. } => Level(5),
            Self::AddUser { .. } | Self::RemoveUser { .. } | Self::Note => Level(6),
            // From this entry on an older agent must not go on.
            Self::RaiseLevel { level } => *level,
            #[cfg(feature = "next-level")]
            Self::Greet { .. } => Level(8),
        }
    }

    /// The only node that may send this command, if a node speaks of itself in it.
    pub fn speaker(&self) -> Option<NodeId> {
        match self {
            #[cfg(feature = "next-level")]
            Self::Greet { node, .. } => Some(*node),
            Self::RegisterWorker { node, .. }
            | Self::Report { node, .. }
            | Self::ReportVolumes { node, .. }
            | Self::SaveFiles { node, .. }
            | Self::StateHash { node, .. }
            | Self::ReturnNode { node }
            | Self::Rotated { node, .. }
            | Self::Arm { node, .. }
            | Self::OfferManifest { from: Origin::Host { node, .. }, .. } => Some(*node),
            _ => None,
        }
    }

    /// Whether the command says that nothing of an epoch of a node runs any more. The leader takes it only once the
    /// node may not act.
    pub fn ends_epoch(&self) -> bool {
        matches!(self, Self::Arm { .. } | Self::ConfirmDead { .. } | Self::RemoveNode { dead: true, .. })
    }

    /// Whether only the leader may propose the command, for the term in which it took the decision.
    pub fn is_decision(&self) -> bool {
        matches!(
            self,
            Self::SetWorkerAlive { .. }
                | Self::Place { .. }
                | Self::Unplace { .. }
                | Self::PlaceTask { .. }
                | Self::RaiseLevel { .. }
                | Self::CheckState
                | Self::ForgetNode { .. }
                | Self::Enlist { .. }
                | Self::Fence { .. }
                | Self::SetTakeover { .. }
                | Self::StepRollout { .. }
                | Self::RebootNode { .. }
                | Self::ExpireTask { .. }
                | Self::Found { .. }
        )
    }
}

#[cfg(test)]
mod tests;
