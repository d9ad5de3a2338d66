//! A cluster of three hosts with two replicas of `web`, to which a test adds facts.

use blixard_core::state::State;
use blixard_model::command::{Command, InstancePhase, ManifestOrigin, NodeInfo, VmReport};
use blixard_model::manifest::VmSpec;
use blixard_model::types::{
    Availability, Exit, Generation, Hash, Hypervisor, InstanceId, NodeEpoch, NodeId, NodeRole, Nonce, Resources, Term,
    Timestamp,
};
use blixard_proto::api as proto;
use blixard_proto::state::{JobState, VolumeOperation};
use blixard_testkit::fixture::{self, SEALED_KEY, store_path};
use serde_json::json;

/// The time of every entry, and of the view.
pub const NOW: Timestamp = Timestamp(1_000_000);

/// Something that is true of a replica or of its host.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Fact {
    // The state records these.
    Unplaced,
    Phase(InstancePhase),
    CrashLoop,
    Unplacing,
    HostDraining,
    HostLost,
    // The answering host observes these.
    HostUnreachable,
    HostUpgraded,
    // The replica's host reports these.
    HostRebooted,
    Suspended,
    Killed,
    AwaitsMirror,
    PausedForBackup,
    Snapshot,
}

pub const FAILED: InstancePhase = InstancePhase::Ended(Exit::Exited(3));

/// A replica with its facts. Replica 0 is on node2, and replica 1 on node3.
#[derive(Clone, Copy)]
pub struct Replica<'a> {
    pub number: u16,
    pub facts: &'a [Fact],
}

impl Replica<'_> {
    pub fn has(self, fact: Fact) -> bool {
        self.facts.contains(&fact)
    }

    pub fn id(self) -> InstanceId {
        InstanceId { vm: "web".parse().unwrap(), replica: self.number }
    }

    pub fn node(self) -> NodeId {
        NodeId(u64::from(self.number) + 2)
    }

    /// Returns the commands that record the facts. A replica is running unless a fact says otherwise.
    fn commands(self) -> Vec<Command> {
        let node = self.node();
        let generation = Generation(1);
        let mut commands = Vec::new();
        if !self.has(Fact::Unplaced) {
            commands.push(Command::Place { instance: self.id(), node, generation });
            commands.push(Command::Report { node, vms: vec![self.vm_report(generation)], tasks: Vec::new() });
            if self.has(Fact::Unplacing) {
                commands.push(Command::Unplace { instance: self.id(), generation, to: None });
            }
        }
        if self.has(Fact::HostDraining) {
            commands.push(Command::SetAvailability {
                node,
                availability: Availability::Draining,
                abandon_volumes: false,
            });
        }
        if self.has(Fact::HostLost) {
            commands.push(Command::SetNodeAlive { node, alive: false });
        }
        commands
    }

    fn vm_report(self, generation: Generation) -> VmReport {
        let phase = self.facts.iter().find_map(|fact| if let Fact::Phase(phase) = fact { Some(*phase) } else { None });
        let exits = if self.has(Fact::CrashLoop) { 5 } else { 0 };
        VmReport {
            instance: self.id(),
            generation,
            phase: phase.unwrap_or(InstancePhase::Running),
            restarts: exits,
            message: String::new(),
            ends: exits,
            last_exit: None,
            mobility: None,
            finding: None,
        }
    }

    /// Returns the report of the replica's host.
    pub fn host_report(self) -> proto::VolumeReport {
        let host = format!("node{}", self.node());
        let instance = self.id().to_string();
        let suspension = if self.has(Fact::Suspended) {
            Some(proto::Suspension { instances: vec![instance.clone()], since: 5, until: 9, is_killed: false })
        } else {
            self.has(Fact::Killed).then(|| proto::Suspension { is_killed: true, ..<_>::default() })
        };
        let snapshot = self.has(Fact::Snapshot).then(|| proto::VolumeJob {
            host: host.clone(),
            spec: Some(proto::VolumeJobSpec::new(VolumeOperation::Snapshot, &instance)),
            state: JobState::Running.to_string(),
            ..<_>::default()
        });
        let guest = proto::GuestReport {
            instance,
            awaits_mirror: self.has(Fact::AwaitsMirror),
            is_paused_for_backup: self.has(Fact::PausedForBackup),
            ..<_>::default()
        };
        let boot = self.has(Fact::HostRebooted).then(|| Hash::of(b"a later boot"));
        proto::VolumeReport {
            host,
            boot: boot.map_or_default(|boot| boot.to_string()),
            suspension,
            jobs: snapshot.into_iter().collect(),
            guests: vec![guest],
            ..<_>::default()
        }
    }
}

/// Returns the state that records the facts of `replicas`.
pub fn state(replicas: &[Replica<'_>]) -> State {
    let host = |number| fixture::host(number, NodeRole::Server);
    let mut commands = fixture::found((1..=3).map(host), 3, &SEALED_KEY);
    for node in (1..=3).map(NodeId) {
        let resources = Resources { cpus: 4, memory_mib: 4096, disk_mib: 4096 };
        let info = NodeInfo { hypervisors: vec![Hypervisor::Qemu], ..NodeInfo::new(resources, "x86_64-linux") };
        commands.push(fixture::register(node, host(node.0), info, Hash::of(b"a boot")));
        commands.push(Command::Arm { node, expected: NodeEpoch(0), nonce: Nonce([1; 16]), machine: None });
    }

    let runners = ["web-0", "web-1"].map(store_path).into();
    let check = "tcp://192.0.2.1:80".parse().ok();
    let web = VmSpec { kvm: false, ready: check, ..VmSpec::new(runners, "x86_64-linux", Hypervisor::Qemu, 1, 128) };
    let service = json!({"network": "lan", "publish": [{"port": 8080, "guestPort": 80}]});
    let mut web = serde_json::to_value(web).unwrap();
    web["addresses"] = json!(["lan"]);
    web["live"] = web["ready"].clone();
    let networks = json!({"lan": ["192.0.2.10-192.0.2.20/24"]});
    let manifest = json!({"version": 1, "networks": networks, "vms": {"web": web}, "services": {"web": service}});
    let manifest = serde_json::from_value(manifest).unwrap();
    commands.push(Command::OfferManifest { manifest, from: ManifestOrigin::User("admin".to_owned()) });
    commands.extend(replicas.iter().flat_map(|replica| replica.commands()));

    let mut state = State::default();
    for (index, command) in (1..).zip(commands) {
        let entry = fixture::entry(command, Term(1), NOW);
        let reply = state.apply(index, Term(1), &entry).answer.reply;
        assert!(reply.refusal().is_none(), "{:?}: {reply:?}", entry.command);
    }
    state
}
