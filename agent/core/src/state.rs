//! The state that all servers replicate. A committed log entry changes it through one door, [`State::apply`].
//!
//! `apply` is deterministic: no clock, no randomness, no IO, ordered maps. Its time is what the leader stamped into the
//! entry. So equal entries make equal states on every server, which `consistency` makes sure of. A command that `apply`
//! refuses leaves the state as it was.

use std::collections::{BTreeMap, BTreeSet};

use packed::Packed;
use serde::{Deserialize, Serialize};
use sessions::Known;

use crate::command::{Answer, Command, Directory, Entry, NewNode, Reply, SavedFiles, User, Worker};
use crate::format;
use crate::manifest::{ClusterSettings, DeclaredNode, VmSpec};
use crate::types::{
    Address, Availability, ClusterEpoch, ClusterId, Generation, Hash, InstanceId, Level, NodeId, NodeName, NodeRole,
    RaftId, Resources, RotationStep, SecretIds, TaskId, TaskName, Term, Timestamp, TokenId, UserName, VmName,
};

mod assignment;
mod cluster;
mod events;
mod index;
mod packed;
mod rows;
mod sessions;
mod storage;
mod table;
mod traces;
mod workload;

pub use assignment::{Assignment, AssignmentError};
pub use cluster::authority::{Other, Rotation};
pub use cluster::consistency::{Check, Diverged};
pub use cluster::epoch::{Absence, BeginError, Beginner, Renewal};
pub use cluster::lease::{Arming, EpochPhase, Lease, ManualBecause, Takeover};
pub use cluster::reboots::Reboots;
pub use cluster::tokens::{MAX_TOKENS, MAX_TTL_MS, MIN_TTL_MS, Token, TokenUse};
pub use cluster::users::{MAX_USERS, Proof};
pub use events::{
    Event, Happening, LostBecause, MAX_EVENTS, OfCluster, OfInstance, OfNode, OfRollout, PlacedBecause, StopBecause,
};
pub use rows::{Change, Loading, RowError};
pub use sessions::WINDOW;
pub use storage::volumes::{Home, MAX_DIRECTORIES, Volumes};
pub use table::Table;
pub use workload::addresses::{Reservation, ReservedAddresses};
pub use workload::instance::{End, Failed, Instance, Past};
pub use workload::manifests::{HeadRecord, HeldManifest};
pub use workload::placement::Placement;
pub use workload::rollouts::{Rollout, RolloutPhase, Take, Turn};
pub use workload::tasks::{MAX_TASKS, Task, TaskTurn};
pub use workload::vms::{Conflict, MAX_VMS};

/// The state on which all servers agree.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct State {
    cluster: Option<Cluster>,
    counters: Counters,
    nodes: BTreeMap<NodeId, Node>,
    worker_status: BTreeMap<NodeId, WorkerStatus>,
    vms: BTreeMap<VmName, Packed<Vm>>,
    /// The VM of each runner; follows from `vms`.
    runners: BTreeMap<workload::vms::RunnerKey, VmName>,
    instances: BTreeMap<InstanceId, Instance>,
    tasks: BTreeMap<TaskId, Task>,
    /// The last occasion on which each scheduled task was submitted.
    occasions: BTreeMap<TaskName, Timestamp>,
    /// By the index of the log entry that made the manifest head.
    manifests: BTreeMap<u64, HeadRecord>,
    held: BTreeMap<NodeId, HeldManifest>,
    tokens: BTreeMap<TokenId, Token>,
    /// The volumes of instances that aren't declared, or have none now.
    kept: BTreeMap<InstanceId, Home>,
    /// The directories with volumes that each node has reported.
    directories: BTreeMap<NodeId, Vec<Directory>>,
    /// The changes of VMs that not all of their instances have taken.
    rollouts: BTreeMap<VmName, Rollout>,
    /// The declarations by which VMs ran before their last rollout.
    earlier: BTreeMap<VmName, Packed<VmSpec>>,
    /// The hosts that are to reboot, one after the other.
    reboots: Option<Reboots>,
    /// The last comparison of the servers' states.
    check: Option<Check>,
    #[cfg(feature = "next-level")]
    greetings: cluster::upgrade_probe::Greetings,
    /// The files that guests have saved.
    files: BTreeMap<InstanceId, SavedFiles>,
    users: BTreeMap<UserName, User>,
    /// The traces of the orders that instances have yet to carry out.
    traces: BTreeMap<InstanceId, traces::Traced>,
    events: events::Events,
    sessions: sessions::Sessions,
    index: index::Index,
    needs: workload::needs::Needs,
    /// The rows that the current entry has written or removed.
    dirty: rows::Dirty,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Cluster {
    pub id: ClusterId,
    /// DER.
    pub ca_certificate: Vec<u8>,
    /// The authority's key, sealed with the cluster secret, whose id it begins with.
    pub sealed_ca_key: Vec<u8>,
    /// The rotation, while another authority takes this one's place.
    pub rotation: Option<Rotation>,
    pub founded_at: Timestamp,
    /// The level at which `apply` carries out commands.
    pub level: Level,
    /// The current epoch: members have certificates of this one.
    pub epoch: ClusterEpoch,
    /// How this epoch began, and when; nothing for the first one.
    pub renewal: Option<(Renewal, Timestamp)>,
    /// The members from before this epoch that haven't come back to it.
    pub absent: BTreeMap<NodeId, Absence>,
    pub takeover: Takeover,
    /// The number of servers in the founder's configuration: so many hosts are to join.
    pub listed_servers: usize,
}

/// The last id given out of each kind; ids start at 1 and are never reused.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Counters {
    pub node: NodeId,
    pub raft: RaftId,
    pub task: u64,
    /// The highest generation of the instances that are gone. No instance starts below it.
    pub generation_floor: Generation,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Node {
    pub name: NodeName,
    pub address: Address,
    pub key: Hash,
    /// The raft id by which it is a server, or is to be one.
    pub raft: Option<RaftId>,
    pub role: NodeRole,
    /// The role in the token with which it joined; its configuration can't change that.
    pub bound: Option<NodeRole>,
    pub joined_at: Timestamp,
    /// The newest level that its agent understood when it last said so.
    pub understands: Level,
    /// Its room and abilities; nothing until it has registered, and nothing is placed on it before.
    pub worker: Option<Worker>,
    /// It is being removed: what runs on it goes, nothing comes.
    pub leaving: bool,
    /// Holds until a person changes it. `Rebooting` ends by itself when the host has booted.
    pub availability: Availability,
    /// The boot of its host in which its agent registered last.
    pub boot: Option<Hash>,
    /// The last step of an authority's rotation that it has reported.
    pub rotated: Option<RotationStep>,
    /// The cluster secrets that it reported last; nothing if it joined with a token or a declared key.
    pub secrets: Option<SecretIds>,
    pub lease: Lease,
    /// Its agent is to reboot its host once nothing is on it.
    #[serde(default, with = "format::since_3")]
    pub reboots: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WorkerStatus {
    pub alive: bool,
    pub since: Timestamp,
}

/// A VM, and its owner.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Vm {
    pub owner: Owner,
    /// Whether it is to run. A VM of a manifest always is.
    pub running: bool,
    pub spec: VmSpec,
}

/// The owner of a VM, who alone may change or remove it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Owner {
    Manifest,
    /// The command line: no manifest touches it.
    Cli,
}

/// The result of an entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Outcome {
    /// The answer. It names an earlier entry if the same request was carried out there.
    pub answer: Answer,
    /// The rows that the store is to write; empty when nothing changed.
    pub changes: Vec<Change>,
    /// The nodes whose placements have changed, so that they have something to do.
    pub nodes: BTreeSet<NodeId>,
}

impl State {
    /// Carries out one committed entry of this `term`.
    pub fn apply(&mut self, index: u64, term: Term, entry: &Entry) -> Outcome {
        let Some(request) = &entry.request else {
            let reply = self.carry_out(index, term, entry);
            return self.outcome(Answer { index, reply });
        };
        match self.sessions.look_up(index, request) {
            Known::Nothing => {
                let reply = self.carry_out(index, term, entry);
                self.sessions.record(index, request, reply.clone());
                self.outcome(Answer { index, reply })
            }
            Known::Outcome(answer) => self.outcome(answer),
            Known::Expired => self.outcome(Answer { index, reply: Reply::Expired }),
        }
    }

    /// Notes that the raft group has removed a server, as of one committed entry: its raft id is spent.
    pub fn apply_removal(&mut self, index: u64, raft: RaftId) -> Outcome {
        self.dismiss(raft);
        self.outcome(Answer { index, reply: Reply::Done })
    }

    /// The result of all changes since the last call.
    fn outcome(&mut self, answer: Answer) -> Outcome {
        let dirty = std::mem::take(&mut self.dirty);
        let mut nodes = self.index(&dirty);
        if dirty.cluster {
            // The cluster's row says whether anything may be started at all, so every node needs it.
            nodes.extend(self.nodes.keys());
        }
        Outcome { answer, nodes, changes: self.rows(dirty) }
    }

    fn carry_out(&mut self, index: u64, term: Term, entry: &Entry) -> Reply {
        match entry.decided_in {
            Some(decided) if decided != term => {
                Reply::Refused(format!("decided in term {decided}, committed in term {term}: its leader was deposed"))
            }
            None if entry.command.is_decision() => {
                Reply::Refused("a decision without the term of the leader that made it".to_owned())
            }
            _ => {
                let is_founded = self.cluster.is_some() || matches!(entry.command, Command::Found { .. });
                let reply = if is_founded {
                    self.dispatch(index, entry.at, &entry.command)
                } else {
                    refuse("there is no cluster yet")
                };
                if reply.is_ok() {
                    self.follow_traces(entry);
                    self.note_deed(entry);
                }
                self.enter_events(index, entry.at);
                reply.unwrap_or_else(|Refusal(why)| Reply::Refused(why))
            }
        }
    }

    fn dispatch(&mut self, index: u64, at: Timestamp, command: &Command) -> Result<Reply, Refusal> {
        match command {
            Command::Found { cluster, ca_certificate, sealed_ca_key, first, listed_servers } => {
                self.found(*cluster, (ca_certificate, sealed_ca_key), first, *listed_servers, at)
            }
            Command::Admit(host) => self.check_undeclared(&host.name).and_then(|()| self.admit(host, at)),
            Command::RegisterWorker { node, address, understands, role, worker, secrets, boot } => {
                let reply = self.register_worker(*node, address, *understands, *role, worker, at);
                reply.inspect(|_| self.note_secrets(*node, *secrets)).inspect(|_| self.note_boot(*node, *boot, at))
            }
            Command::SetWorkerAlive { node, alive } => self.set_worker_alive(*node, *alive, at),
            Command::OfferManifest { manifest, from } => self.offer_manifest(index, manifest, from, at),
            Command::AcceptManifest { node } => self.accept_manifest(index, *node, at),
            Command::RollBackManifest { from } => self.roll_back_manifest(index, from, at),
            Command::Report { node, vms, tasks } => self.report(*node, vms, tasks, at),
            Command::RunTask(spec) => self.run_task(spec, at),
            Command::Place { instance, node, generation } => self.place(instance, *node, *generation, at),
            Command::Unplace { instance, generation } => self.unplace(instance, *generation, at),
            Command::PlaceTask { task, node } => self.place_task(*task, *node, at),
            Command::PutVm { name, spec, running, must } => self.put_vm(name, spec, *running, *must, at),
            Command::SetVmRunning { name, running } => self.set_vm_running(name, *running, at),
            Command::RemoveVm { name } => self.remove_vm(name, at),
            Command::RaiseLevel { level } => self.raise_level(*level),
            Command::CheckState => Ok(self.begin_check(index)),
            Command::StateHash { node, at, hash } => self.enter_hash(*node, *at, *hash),
            Command::RemoveNode { node, dead, abandon_volumes } => self.remove_node(*node, *dead, *abandon_volumes, at),
            Command::ForgetNode { node } => self.forget_node(*node),
            Command::Rejoin { host, was_in } => self.rejoin_by_secret(host, *was_in),
            Command::ReturnNode { node } => self.return_node(*node),
            Command::CreateToken { token, secret, ttl_ms, role } => {
                self.create_token(*token, *secret, (*ttl_ms, *role), at)
            }
            Command::RevokeToken { token } => self.revoke_token(*token, at),
            Command::Redeem { token, secret, expires, host, was_in } => {
                self.redeem(*token, (*secret, *expires), (host, *was_in), at)
            }
            Command::Enlist { node } => self.enlist(*node),
            Command::AdmitDeclared { key, host, was_in } => self.admit_declared(key, host, *was_in, at),
            Command::RotateAuthority { certificate, sealed_key: key } => self.rotate_authority(index, certificate, key),
            Command::Rotated { node, step } => self.note_rotated(*node, *step),
            Command::Reseal { keys } => self.reseal(keys),
            Command::SetAvailability { node, availability, abandon_volumes } => {
                self.set_availability(*node, *availability, *abandon_volumes)
            }
            Command::Move { instance, to, abandon_volumes } => self.move_instance(instance, *to, *abandon_volumes, at),
            Command::Arm { node, expected, nonce, machine } => self.arm(*node, *expected, *nonce, *machine),
            Command::Fence { node, epoch } => self.fence(*node, *epoch),
            Command::ConfirmDead { node, abandon_volumes } => self.confirm_dead(*node, *abandon_volumes, at),
            Command::SetTakeover { is_frozen } => Ok(self.set_takeover(*is_frozen, at)),
            Command::ResumeTakeover => self.resume_takeover(),
            Command::ReportVolumes { node, directories } => self.report_volumes(*node, directories),
            Command::StepRollout { vm, began, step } => self.step_rollout(vm, *began, step, at),
            Command::SteerRollout { vm, back } => self.steer_rollout(vm, *back, at),
            Command::Restart { instance } => self.restart(instance, at),
            Command::BeginReboots { nodes } => self.begin_reboots(nodes, at),
            Command::HaltReboots { why } => self.halt_reboots(why.as_deref()),
            Command::RebootNode { node } => self.reboot_node(*node, at),
            Command::CancelTask { task } => self.cancel_task(*task, at),
            Command::RemoveTask { task } => self.remove_task(*task),
            Command::ExpireTask { task } => self.expire_task(*task, at),
            Command::SaveFiles { node, instance, saved } => self.save_files(*node, instance, saved),
            Command::AddUser { name, user } => self.add_user(name, user),
            Command::RemoveUser { name } => self.remove_user(name),
            Command::Note => Ok(Reply::Done),
            #[cfg(feature = "next-level")]
            Command::Greet { node, words } => self.greet(*node, words),
        }
    }

    fn found(
        &mut self,
        id: ClusterId,
        (ca_certificate, sealed_ca_key): (&[u8], &[u8]),
        first: &NewNode,
        listed_servers: usize,
        at: Timestamp,
    ) -> Result<Reply, Refusal> {
        if let Some(cluster) = &self.cluster {
            return refuse(format!("this is cluster {} already", cluster.id));
        }
        self.cluster = Some(Cluster {
            id,
            ca_certificate: ca_certificate.to_vec(),
            sealed_ca_key: sealed_ca_key.to_vec(),
            rotation: None,
            founded_at: at,
            level: first.understands,
            epoch: ClusterEpoch::FIRST,
            renewal: None,
            absent: BTreeMap::new(),
            takeover: Takeover::Free,
            listed_servers,
        });
        self.dirty.cluster = true;
        self.admit(first, at)
    }

    pub fn cluster(&self) -> Option<&Cluster> {
        self.cluster.as_ref()
    }
    pub fn nodes(&self) -> &BTreeMap<NodeId, Node> {
        &self.nodes
    }
    pub fn node_named(&self, name: &NodeName) -> Option<(NodeId, &Node)> {
        self.nodes.iter().find(|(_, node)| node.name == *name).map(|(id, node)| (*id, node))
    }
    pub fn worker_status(&self, node: NodeId) -> Option<WorkerStatus> {
        self.worker_status.get(&node).copied()
    }
    /// Whether a node is a member that answers.
    pub fn is_alive(&self, node: NodeId) -> bool {
        self.worker_status(node).is_some_and(|status| status.alive)
    }
    pub fn vm(&self, name: &VmName) -> Option<Vm> {
        self.vms.get(name).map(Packed::value)
    }
    pub fn instances(&self) -> &BTreeMap<InstanceId, Instance> {
        &self.instances
    }
    pub fn tasks(&self) -> &BTreeMap<TaskId, Task> {
        &self.tasks
    }
    /// The manifests that were head, oldest first, by the index of the entry that made them so.
    pub fn manifests(&self) -> &BTreeMap<u64, HeadRecord> {
        &self.manifests
    }
    pub fn head(&self) -> Option<&HeadRecord> {
        self.manifests.values().next_back()
    }
    /// The head's settings of the cluster.
    pub fn settings(&self) -> ClusterSettings {
        let manifest = self.head().and_then(|head| head.manifest.as_ref());
        manifest.map(|manifest| manifest.cluster).unwrap_or_default()
    }
    /// The hosts that the head declares.
    pub fn declared_nodes(&self) -> &BTreeMap<NodeName, DeclaredNode> {
        const NONE: &BTreeMap<NodeName, DeclaredNode> = &BTreeMap::new();
        let manifest = self.head().and_then(|head| head.manifest.as_ref());
        manifest.map_or(NONE, |manifest| &manifest.nodes)
    }
    pub fn held(&self) -> &BTreeMap<NodeId, HeldManifest> {
        &self.held
    }

    /// The tokens with which a host may join, and the used and revoked ones for as long as they are remembered.
    pub fn tokens(&self) -> &BTreeMap<TokenId, Token> {
        &self.tokens
    }

    /// The VM to which this instance belongs, whether or not it is to run; nothing if it is being removed.
    pub fn declared(&self, instance: &InstanceId) -> Option<Vm> {
        self.vm(&instance.vm).filter(|vm| usize::from(instance.replica) < vm.spec.runners.len())
    }

    /// The declaration by which this instance is to run, which may be an earlier one while a newer one is rolled out;
    /// nothing if it is to be stopped, or is being removed.
    pub fn desired(&self, instance: &InstanceId) -> Option<VmSpec> {
        let spec = self.declared(instance).filter(|vm| vm.running).map(|vm| vm.spec)?;
        let Some(rollout) = self.rollouts.get(&instance.vm) else { return Some(spec) };
        let turn = self.instances.get(instance).map(Instance::turn).unwrap_or_default();
        Some(rollout.spec(&spec, instance.replica, turn).clone())
    }

    /// The resources that an instance takes of a node if it is placed now.
    pub fn request(&self, spec: &VmSpec) -> Resources {
        spec.request(self.sizing())
    }

    /// The level by whose rule instances are placed; the first level has no room to say it.
    fn sizing(&self) -> Level {
        self.level().filter(|level| *level > Level::OLDEST).unwrap_or_default()
    }
}

/// The reason why a command changes nothing.
struct Refusal(String);

fn refuse<T>(why: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal(why.into()))
}

#[cfg(test)]
pub mod tests;
