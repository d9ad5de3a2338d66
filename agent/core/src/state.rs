//! The replicated state machine. Committed log entries change it through [`State::apply`].
//!
//! `apply` is deterministic: it uses no clock, randomness or IO, and only ordered maps. Its time is the timestamp that
//! the leader put into the entry. The same entries therefore produce the same state on every server, which
//! `cluster::consistency` verifies. A refused command leaves the state unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use blixard_model::command::{
    Command, CommandResponse, Downtime, LogEntry, NewNode, NodeInfo, Reply, RunnersDigest, SavedFiles, User,
    VolumeDirectory,
};
use blixard_model::fence::SuspensionId;
use blixard_model::format;
use blixard_model::manifest::{ClusterSettings, DeclaredNode, LiveMode, VmSpec};
use blixard_model::network::Directory;
use blixard_model::refusal::Refusal;
use blixard_model::runner_history::{ChoiceNumber, NumberedManifest};
use blixard_model::service::floating::Holder;
use blixard_model::types::{
    Address, Availability, ClusterEpoch, ClusterId, Generation, Hash, HostSlot, InstanceId, Level, NodeId, NodeName,
    NodeRole, RaftId, Resources, RotationStep, SecretIds, TaskId, TaskName, Term, Timestamp, TokenId, UserName, VmName,
};
use packed::Packed;
use serde::{Deserialize, Serialize};
use sessions::SessionLookup;

mod assignment;
mod cached;
mod cluster;
mod cost;
mod dispatch;
mod events;
mod firewalls;
mod floating;
mod index;
mod networks;
mod packed;
mod replay;
mod rows;
mod services;
mod sessions;
mod storage;
mod table;
mod traces;
mod uplinks;
mod workload;

pub use assignment::{Assignment, AssignmentError};
pub use cached::CachedState;
pub use cluster::authority::{CaRotation, OtherCa};
pub use cluster::consistency::{ConsistencyCheck, Divergence};
pub use cluster::epoch::{Absence, BeginEpochError, EpochOrigin, InitialNode};
pub use cluster::lease::{Arming, EpochPhase, FailoverState, Lease, ManualFailoverReason};
pub use cluster::reboots::RollingReboot;
pub use cluster::shutdown::{Shutdown, ShutdownPhase};
pub use cluster::tokens::{MAX_TOKENS, MAX_TTL_MS, MIN_TTL_MS, Token, TokenUse};
pub use cluster::users::{CredentialHash, MAX_USERS};
pub use events::{
    ClusterEvent, CopyEvent, Event, EventKind, InstanceEvent, LostReason, MAX_EVENTS, MigrationEvent, NodeEvent,
    PlacementReason, RolloutEvent, StopReason,
};
pub use firewalls::RuleResolver;
pub use index::queue::QueueOrder;
pub use rows::{RowChange, RowError, StateLoader};
pub use sessions::SESSION_WINDOW;
pub use storage::volumes::{MAX_DIRECTORIES, VolumeLocation};
pub use table::StateTable;
pub use workload::addresses::{Reservation, ReservedAddresses};
pub use workload::authors::{OtherRelease, ReleaseRecord};
pub use workload::default_check::CheckRecord;
pub use workload::earlier_releases::KnownRelease;
pub use workload::fencing::FencingRecord;
pub use workload::held_updates::UpdateHold;
pub use workload::instance::{CrashLoopRecord, FinalExit, Instance, InstanceHistory, Transit};
pub use workload::manifests::{MAX_LISTED_MANIFESTS, ManifestRecord, PendingManifest, StoredManifest};
pub use workload::placement::Placement;
pub use workload::rollouts::{Probation, ReplicaPhase, Rollout, RolloutPhase, UpdateStart};
pub use workload::runners::StartBlocker;
pub use workload::scheduling::{ReserveAdmission, SchedulingRecord};
pub use workload::tasks::ordering::{LastRun, MAX_QUEUED_RUNS};
pub use workload::tasks::{AbortReason, AfterStop, MAX_TASKS, Task, TaskOrdering, is_in_future};

/// The cluster state, identical on all servers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct State {
    cluster: Option<ClusterRecord>,
    counters: IdCounters,
    nodes: BTreeMap<NodeId, Node>,
    node_liveness: BTreeMap<NodeId, NodeLiveness>,
    vms: BTreeMap<VmName, Packed<Vm>>,
    /// The VM that owns each runner. Derived from `vms`.
    runners: BTreeMap<workload::vms::RunnerKey, VmName>,
    /// The digest of the keys of `runners`. A worker knows only its own VMs, so it receives this in its assignment.
    runners_digest: RunnersDigest,
    instances: BTreeMap<InstanceId, Instance>,
    tasks: BTreeMap<TaskId, Task>,
    /// The last submitted run of each scheduled task.
    last_scheduled: BTreeMap<TaskName, LastRun>,
    /// The manifest history, keyed by the index of the log entry that made each manifest current.
    manifests: BTreeMap<u64, ManifestRecord>,
    pending_manifests: BTreeMap<NodeId, PendingManifest>,
    manifest_contents: workload::manifest_contents::ManifestContents,
    known_conflict: workload::manifests::KnownConflict,
    tokens: BTreeMap<TokenId, Token>,
    /// The retained volumes of instances that are no longer declared, or are now declared without volumes.
    retained_volumes: BTreeMap<InstanceId, VolumeLocation>,
    /// The volume directories that each node has reported.
    directories: BTreeMap<NodeId, Vec<VolumeDirectory>>,
    /// The unfinished rollouts.
    rollouts: BTreeMap<VmName, Rollout>,
    /// The spec that each VM ran before its last rollout.
    previous_specs: BTreeMap<VmName, Packed<VmSpec>>,
    /// Who has declared each VM, when, and from which revision.
    releases: BTreeMap<VmName, Packed<ReleaseRecord>>,
    /// The rolling reboot in progress.
    rolling_reboot: Option<RollingReboot>,
    /// The last consistency check.
    consistency_check: Option<ConsistencyCheck>,
    #[cfg(feature = "next-level")]
    upgrade_probes: cluster::upgrade_probe::UpgradeProbes,
    /// The files that guests have saved.
    saved_files: BTreeMap<InstanceId, SavedFiles>,
    users: BTreeMap<UserName, User>,
    /// The traces of user actions that have yet to take effect on each instance.
    traces: BTreeMap<InstanceId, traces::ActiveTrace>,
    events: events::EventLog,
    sessions: sessions::Sessions,
    index: index::Indexes,
    needs: workload::needs::Needs,
    /// What a worker has received in its assignment. A server derives it.
    received_directory: Option<Box<Directory>>,
    /// The rows that the current entry has written or removed.
    dirty: rows::Dirty,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterRecord {
    pub id: ClusterId,
    /// The CA certificate, in DER.
    pub ca_certificate: Vec<u8>,
    /// The CA key, sealed with the cluster secret and prefixed with that secret's id.
    pub sealed_ca_key: Vec<u8>,
    /// The CA rotation in progress.
    pub rotation: Option<CaRotation>,
    pub bootstrapped_at: Timestamp,
    /// The feature level at which `apply` executes commands.
    pub level: Level,
    /// The current cluster epoch. Member certificates are issued for this epoch.
    pub epoch: ClusterEpoch,
    /// How and when this epoch began; `None` in the first epoch.
    pub epoch_origin: Option<(EpochOrigin, Timestamp)>,
    /// The members of an earlier epoch that have not yet returned.
    pub absent: BTreeMap<NodeId, Absence>,
    pub failover_state: FailoverState,
    /// The number of servers listed in the bootstrap host's configuration, and so expected to join.
    pub listed_servers: usize,
    /// The identity of the shared storage on which the first VM that needed each mount point was placed.
    #[serde(default, with = "blixard_model::format::since_8")]
    pub storage_ids: BTreeMap<String, Hash>,
    #[serde(default, with = "blixard_model::format::since_8")]
    pub shutdown: Option<Shutdown>,
    /// The internal addresses of services.
    #[serde(default, with = "blixard_model::format::since_9")]
    pub service_addresses: BTreeMap<VmName, Ipv4Addr>,
    #[serde(default, with = "blixard_model::format::since_9")]
    pub floating: BTreeMap<Ipv4Addr, Holder>,
    /// `None` until a manifest has been applied at feature level 12.
    #[serde(default, with = "blixard_model::format::since_12")]
    pub current_manifest: Option<NumberedManifest>,
}

/// The last id allocated of each kind. Ids start at 1 and are never reused.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct IdCounters {
    pub node: NodeId,
    pub raft: RaftId,
    pub task: u64,
    /// The highest generation of any removed instance. New instances start from it.
    pub generation_floor: Generation,
    /// The highest number that a choice of runners is known to have had.
    #[serde(default, with = "format::since_12")]
    pub choice: ChoiceNumber,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts of a stored format")]
pub struct Node {
    pub name: NodeName,
    pub address: Address,
    pub key: Hash,
    /// The node's Raft id, if it is a server or is becoming one.
    pub raft: Option<RaftId>,
    pub role: NodeRole,
    /// The role fixed by the node's join token, which overrides its configuration.
    pub token_role: Option<NodeRole>,
    pub joined_at: Timestamp,
    /// The newest feature level that the node's agent supports, as last reported.
    pub supported_level: Level,
    /// The node's capacity and capabilities; `None` until it registers. Nothing is placed on it before then.
    pub info: Option<NodeInfo>,
    /// Whether the node is being removed. Its workloads move away and it gets no new ones.
    pub leaving: bool,
    /// Set by an operator. Only `Rebooting` clears automatically, once the host has booted.
    pub availability: Availability,
    /// The host boot in which the agent last registered.
    pub boot: Option<Hash>,
    /// The last CA rotation step that the node has acknowledged.
    pub rotation_step: Option<RotationStep>,
    /// The cluster secrets that the node last reported; `None` if it joined with a token or a declared key.
    pub secrets: Option<SecretIds>,
    pub lease: Lease,
    /// Whether the agent should reboot its host once the node is empty.
    #[serde(default, with = "format::since_3")]
    pub reboot_requested: bool,
    /// When the agent first registered after its host's last reboot.
    #[serde(default, with = "format::since_7")]
    pub booted_at: Option<Timestamp>,
    /// The VMs that the node's current drain may leave down.
    #[serde(default, with = "format::since_7")]
    pub accepted_downtime: Downtime,
    /// Whether the node's current drain moves unreplicated volumes.
    #[serde(default, with = "format::since_7")]
    pub moves_volumes: bool,
    /// Whether the node's current or next drain migrates guests live.
    #[serde(default, with = "format::since_7")]
    pub live_mode: LiveMode,
    /// The last suspension that the node has reported.
    #[serde(default, with = "format::since_8")]
    pub last_suspension: Option<SuspensionId>,
    /// Assigned when the node first registers a tunnel.
    #[serde(default, with = "format::since_9")]
    pub slot: Option<HostSlot>,
    /// Whether the node has reported that its disk does not complete writes. Nothing new is placed on it meanwhile.
    #[serde(default, with = "format::since_12")]
    pub is_disk_stalled: bool,
}

impl Node {
    /// Returns whether the node has registered a fence that can be armed.
    pub fn has_fence(&self) -> bool {
        self.info.as_ref().is_some_and(|info| info.no_fence.is_none())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeLiveness {
    pub alive: bool,
    pub since: Timestamp,
}

/// A VM and its owner.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Vm {
    pub owner: Owner,
    /// Whether the VM should run. Before feature level 3, always true for a VM that the manifest owns.
    pub running: bool,
    pub spec: VmSpec,
}

/// The owner of a VM. Only the owner may change the VM's spec or remove it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Owner {
    Manifest,
    /// Created with the CLI; manifests do not affect it.
    Cli,
}

/// The result of applying an entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ApplyOutcome {
    /// The response. For a duplicate request, its index is that of the entry that first executed the request.
    pub answer: CommandResponse,
    /// The rows to write to the store; empty if nothing changed.
    pub changes: Vec<RowChange>,
    /// The nodes that are affected by the entry and need to reconcile.
    pub nodes: BTreeSet<NodeId>,
}

impl State {
    /// Applies an entry that was committed in `term`.
    pub fn apply(&mut self, index: u64, term: Term, entry: &LogEntry) -> ApplyOutcome {
        let Some(request) = &entry.request else {
            let reply = self.execute(index, term, entry);
            return self.take_outcome(CommandResponse { index, reply });
        };
        match self.sessions.look_up(index, request) {
            SessionLookup::New => {
                let reply = self.execute(index, term, entry);
                self.sessions.record(index, request, reply.clone());
                self.take_outcome(CommandResponse { index, reply })
            }
            SessionLookup::Duplicate(answer) => self.take_outcome(answer),
            SessionLookup::Expired => self.take_outcome(CommandResponse { index, reply: Reply::Expired }),
        }
    }

    /// Applies a committed entry that removes a server from the Raft group. Its Raft id is never used again.
    pub fn apply_removal(&mut self, index: u64, raft: RaftId) -> ApplyOutcome {
        self.demote(raft);
        self.take_outcome(CommandResponse { index, reply: Reply::Done })
    }

    /// Updates the indexes and collects all changes since the last call.
    fn take_outcome(&mut self, answer: CommandResponse) -> ApplyOutcome {
        let dirty = std::mem::take(&mut self.dirty);
        let mut nodes = self.update_indexes(&dirty);
        if dirty.cluster || dirty.runners {
            // The cluster row determines whether anything may start at all, and every node looks for new runners.
            nodes.extend(self.nodes.keys());
        }
        if self.may_change_directories(&dirty) {
            // A server reads its directory from the state. Only its delayed stops need a notification.
            let is_manifest = !dirty.manifests.is_empty();
            nodes.extend(self.nodes.iter().filter(|(_, node)| is_manifest || node.raft.is_none()).map(|(id, _)| id));
            nodes.extend(self.departures().map(|(node, _)| node));
        }
        // The target of a move keeps its copy while the primary is unreachable.
        let copies = dirty.node_liveness.iter().flat_map(|node| self.copies_on(*node));
        nodes.extend(copies.filter_map(|id| self.move_target(id)));
        if !(dirty.nodes.is_empty() && dirty.node_liveness.is_empty()) {
            // The selected host may be empty already, or waiting for another server.
            nodes.extend(self.rolling_reboot.as_ref().and_then(|reboots| reboots.current));
        }
        ApplyOutcome { answer, nodes, changes: self.rows(dirty) }
    }

    fn execute(&mut self, index: u64, term: Term, entry: &LogEntry) -> Reply {
        self.try_execute(index, term, entry).unwrap_or_else(|refusal| self.stored_refusal(refusal))
    }

    fn try_execute(&mut self, index: u64, term: Term, entry: &LogEntry) -> Result<Reply, Refusal> {
        match entry.decided_in {
            Some(decided) if decided != term => return Err(Refusal::StaleDecision { decided, committed: term }),
            None if entry.command.is_decision() => return Err(Refusal::DecisionWithoutTerm),
            _ => {}
        }
        let is_bootstrapped = self.cluster.is_some() || matches!(entry.command, Command::Bootstrap { .. });
        let reply = if is_bootstrapped { self.dispatch(index, entry) } else { Err(Refusal::NoCluster) };
        if reply.as_ref().is_ok_and(|reply| !reply.awaits_manifest_content()) {
            if let Command::Move { instance, to, .. }
            | Command::MoveVolumes { instance, to, .. }
            | Command::Migrate { instance, to, .. } = &entry.command
            {
                self.record_chosen_node(instance, *to);
            }
            self.update_traces(entry);
            self.record_audit_event(entry);
        }
        self.commit_events(index, entry.at);
        reply
    }

    fn bootstrap(
        &mut self,
        id: ClusterId,
        ca_certificate: &[u8],
        sealed_ca_key: &[u8],
        first: &NewNode,
        listed_servers: usize,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        if let Some(cluster) = &self.cluster {
            return Err(Refusal::AlreadyBootstrapped { cluster: cluster.id });
        }
        self.cluster = Some(ClusterRecord {
            id,
            ca_certificate: ca_certificate.to_vec(),
            sealed_ca_key: sealed_ca_key.to_vec(),
            rotation: None,
            bootstrapped_at: at,
            level: first.understands,
            epoch: ClusterEpoch::FIRST,
            epoch_origin: None,
            absent: BTreeMap::new(),
            failover_state: FailoverState::Enabled,
            listed_servers,
            storage_ids: BTreeMap::new(),
            shutdown: None,
            service_addresses: BTreeMap::new(),
            floating: BTreeMap::new(),
            current_manifest: None,
        });
        self.dirty.cluster = true;
        self.admit(first, at)
    }

    pub fn cluster(&self) -> Option<&ClusterRecord> {
        self.cluster.as_ref()
    }
    pub fn nodes(&self) -> &BTreeMap<NodeId, Node> {
        &self.nodes
    }
    pub fn node_named(&self, name: &NodeName) -> Option<(NodeId, &Node)> {
        self.nodes.iter().find(|(_, node)| node.name == *name).map(|(id, node)| (*id, node))
    }

    /// Returns what a node has registered.
    pub fn node_info(&self, node: NodeId) -> Option<&NodeInfo> {
        self.nodes.get(&node)?.info.as_ref()
    }

    /// Returns whether a node offers no CPUs, and has no instance or standby left from a time when it did.
    pub fn is_witness(&self, node: NodeId) -> bool {
        self.offers_no_cpus(node) && self.used(node).cpus == 0
    }

    /// Returns whether a node is a witness, or becomes one once it is empty.
    pub fn offers_no_cpus(&self, node: NodeId) -> bool {
        self.node_info(node).is_some_and(|info| info.resources.cpus == 0)
    }

    /// Returns whether a node that can run VMs has a fence.
    pub fn has_fence_for_vms(&self) -> bool {
        self.nodes.iter().any(|(id, node)| node.has_fence() && !self.is_witness(*id))
    }

    pub fn node_liveness(&self, node: NodeId) -> Option<NodeLiveness> {
        self.node_liveness.get(&node).copied()
    }
    /// Returns whether `node` is a member and reachable.
    pub fn is_alive(&self, node: NodeId) -> bool {
        self.node_liveness(node).is_some_and(|status| status.alive)
    }
    pub fn vm(&self, name: &VmName) -> Option<Vm> {
        self.vms.get(name).map(Packed::value)
    }
    pub fn instances(&self) -> &BTreeMap<InstanceId, Instance> {
        &self.instances
    }

    /// Returns the placement of an instance, even if it is stopping.
    pub fn placement(&self, id: &InstanceId) -> Option<&Placement> {
        self.instances.get(id)?.placement.as_deref()
    }
    pub fn tasks(&self) -> &BTreeMap<TaskId, Task> {
        &self.tasks
    }
    /// Returns the manifest history, oldest first, keyed by the index of the entry that made each manifest current.
    pub fn manifests(&self) -> &BTreeMap<u64, ManifestRecord> {
        &self.manifests
    }
    pub fn current_manifest(&self) -> Option<&ManifestRecord> {
        self.manifests.values().next_back()
    }
    /// Returns the cluster settings of the current manifest.
    pub fn settings(&self) -> ClusterSettings {
        self.manifest_outline().map_or_default(|manifest| manifest.cluster)
    }
    /// Returns the hosts that the current manifest declares.
    pub fn declared_nodes(&self) -> &BTreeMap<NodeName, DeclaredNode> {
        const NONE: &BTreeMap<NodeName, DeclaredNode> = &BTreeMap::new();
        self.manifest_outline().map_or(NONE, |manifest| &manifest.nodes)
    }
    pub fn pending_manifests(&self) -> &BTreeMap<NodeId, PendingManifest> {
        &self.pending_manifests
    }

    /// Returns the join tokens, including used, revoked and expired ones that have not been pruned yet.
    pub fn tokens(&self) -> &BTreeMap<TokenId, Token> {
        &self.tokens
    }

    /// Returns the VM that declares `instance`, running or stopped; `None` if the instance is being removed.
    pub fn declaring_vm(&self, instance: &InstanceId) -> Option<Vm> {
        self.vm(&instance.vm).filter(|vm| usize::from(instance.replica) < vm.spec.runners.len())
    }

    /// Returns the spec that `instance` should run, which may be the previous spec during a rollout.
    ///
    /// Returns `None` if the instance should be stopped or is being removed.
    pub fn desired_spec(&self, instance: &InstanceId) -> Option<VmSpec> {
        let spec = self.declaring_vm(instance).filter(|vm| vm.running).map(|vm| vm.spec)?;
        let Some(rollout) = self.rollouts.get(&instance.vm) else { return Some(spec) };
        let replica_phase = self.instances.get(instance).map_or_default(Instance::replica_phase);
        Some(rollout.spec(&spec, instance.replica, replica_phase).clone())
    }

    /// Returns the resources that an instance of `spec` would reserve if placed now.
    pub fn request(&self, spec: &VmSpec) -> Resources {
        spec.request(self.sizing_level())
    }

    /// Returns the feature level whose sizing rule applies to new placements. Level 1 rows cannot store it, so it
    /// maps to the default.
    fn sizing_level(&self) -> Level {
        self.level().filter(|level| *level > Level::OLDEST).unwrap_or_default()
    }
}

#[cfg(test)]
pub mod tests;
