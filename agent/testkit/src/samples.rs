//! Sample log entries of each kind.

use blixard_model::command::{
    Command, InstancePhase, LogEntry, ManifestOrigin, NewNode, NodeInfo, Presence, RequestIdentity, ResealedKey,
    TaskPhase, TaskReport, TaskSpec, VmReport,
};
use blixard_model::manifest::Manifest;
use blixard_model::runner_history::ChoiceNumber;
use blixard_model::types::{
    Availability, ClientId, ClusterEpoch, Exit, Generation, Hash, Hypervisor, Level, NodeEpoch, NodeId, NodeRole,
    Nonce, PublicKey, Resources, RotationStep, SecretId, SecretIds, TaskId, Term, Timestamp, TokenId,
};

use crate::fixture::{self, SEALED_KEY};

mod continuity;
mod migration;
mod replication;
mod scheduling;

pub use continuity::continuity_samples;
pub use migration::migration_samples;
pub use replication::replication_samples;
pub use scheduling::scheduling_samples;

pub const TERM: Term = Term(1);
pub const MANIFEST: &str = r#"{ "version": 1, "vms": {
    "web": { "runners": ["/nix/store/aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa-web-0", "/nix/store/aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa-web-1"],
        "system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 96, "restart": "always" },
    "db": { "runners": ["/nix/store/bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb-db"], "system": "x86_64-linux", "hypervisor": "firecracker",
        "vcpus": 2, "memoryMiB": 512, "memoryOverheadMiB": 12, "diskMiB": 100, "kvm": false, "requires": { "disk": "ssd" },
        "notifies": true, "failover": "manual", "priority": 900, "minAvailable": 0 } },
    "nodes": { "node3": { "publicKey": "MCowBQYDK2VwAyEAAwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMDAwM=" } } }"#;

pub fn offer(manifest: Manifest) -> Command {
    Command::OfferManifest {
        manifest,
        from: ManifestOrigin::Host {
            node: NodeId(1),
            activated: true,
            authority: false,
            carried: 0,
            number: ChoiceNumber::default(),
        },
    }
}

pub fn entry(command: Command) -> LogEntry {
    fixture::entry(command, TERM, Timestamp(1_700_000_000_000))
}

pub fn joiner(id: u64) -> NewNode {
    NewNode { key: Hash::of(&[7]), understands: Level::OLDEST, role: NodeRole::Auto, ..fixture::lan_host(NodeId(id)) }
}

/// Returns the membership commands: joining, removal and roles.
fn of_members() -> Vec<Command> {
    let node = NodeId(2);
    vec![
        Command::CreateToken {
            token: TokenId(1),
            secret: Hash::of(&[8]),
            ttl_ms: 3_600_000,
            role: Some(NodeRole::Worker),
        },
        Command::RedeemToken {
            token: TokenId(1),
            secret: Hash::of(&[8]),
            expires: Timestamp(1),
            host: joiner(3),
            was_in: None,
        },
        Command::RevokeToken { token: TokenId(1) },
        Command::Rejoin { host: joiner(2), was_in: ClusterEpoch::FIRST },
        Command::ReturnNode { node },
        Command::AddServer { node },
        Command::AdmitDeclared { key: PublicKey::from_bytes([3; 32]), host: joiner(3), was_in: None },
        Command::Reseal { keys: vec![ResealedKey { was: Hash::of(&SEALED_KEY), sealed: vec![3; 9] }] },
        Command::RemoveNode { node, dead: false, abandon_volumes: true },
        Command::ForgetNode { node },
        Command::RotateAuthority { certificate: vec![4], sealed_key: vec![5; 9] },
        Command::ReportRotation { node: NodeId(1), step: RotationStep { began: 33, is_reissued: true } },
    ]
}

/// Returns the failover commands: where instances may run, and whether a node is dead.
fn of_failover() -> Vec<Command> {
    let node = NodeId(1);
    vec![
        Command::Arm { node, expected: NodeEpoch(0), nonce: Nonce([6; 16]), machine: Some(Hash::of(b"a machine")) },
        Command::SetAvailability { node, availability: Availability::Draining, abandon_volumes: false },
        Command::Move { instance: "db-0".parse().expect("an instance"), to: node, abandon_volumes: true, force: false },
        Command::SetFailoverFrozen { is_frozen: true },
        Command::ResumeFailover,
        Command::Fence { node, epoch: NodeEpoch(1) },
        Command::ConfirmDead { node, abandon_volumes: true },
    ]
}

/// Returns a user's change to a host's manifest, then the host's repeated offer, which becomes a pending manifest.
fn of_two_manifests() -> Vec<Command> {
    let parse = |json: &str| Manifest::parse(json.as_bytes()).expect("the manifest is valid");
    let changed = MANIFEST.replace("\"vcpus\": 1", "\"vcpus\": 3");
    let from = ManifestOrigin::User("me".to_owned());
    vec![Command::OfferManifest { manifest: parse(&changed), from }, offer(parse(MANIFEST))]
}

/// Returns one entry of each kind. The first entries bootstrap a cluster with one registered node and work to run.
pub fn samples() -> Vec<LogEntry> {
    let node = NodeId(1);
    let generation = Generation(1);
    let instance = || "web-0".parse().expect("an instance");
    let name = || "cli".parse().expect("a name");
    let manifest = Manifest::parse(MANIFEST.as_bytes()).expect("the manifest is valid");
    let spec = manifest.vms.values().next().expect("the manifest declares two VMs").clone();
    let resources = Resources { cpus: 4, memory_mib: 4096, disk_mib: 4096 };
    let kvm = true;
    let no_fence = Some("it has none".to_owned());
    let info =
        NodeInfo { kvm, no_fence, hypervisors: Hypervisor::ALL.to_vec(), ..NodeInfo::new(resources, "x86_64-linux") };
    let report = |phase| {
        let instance = instance();
        let message = "so".to_owned();
        VmReport {
            instance,
            generation,
            phase,
            restarts: 1,
            message,
            ends: 0,
            last_exit: None,
            mobility: None,
            finding: None,
        }
    };
    let task = TaskId(1);
    let commands = [
        fixture::bootstrap(joiner(1), 3, &SEALED_KEY),
        Command::RegisterNode {
            node,
            address: joiner(1).address,
            understands: Level::OLDEST,
            role: NodeRole::Server,
            info,
            secrets: Some(SecretIds { current: SecretId([2; 8]), next: Some(SecretId([3; 8])) }),
            boot: Hash::of(b"a boot"),
        },
        offer(manifest),
        Command::Place { instance: instance(), node, generation },
        Command::RunTask(TaskSpec::new(vec!["true".to_owned()], resources)),
        Command::Admit(joiner(2)),
        Command::AcceptManifest { node },
        Command::RollBackManifest { from: "me".to_owned() },
        Command::Report { node, vms: vec![report(InstancePhase::Running)], tasks: vec![] },
        Command::Report { node, vms: vec![report(InstancePhase::Ended(Exit::Exited(1)))], tasks: vec![] },
        Command::Report {
            node,
            vms: vec![report(InstancePhase::Stopped)],
            tasks: vec![TaskReport { task, phase: TaskPhase::Running, message: String::new() }],
        },
        Command::SetNodeAlive { node, alive: true },
        Command::Unplace { instance: instance(), generation, to: None },
        Command::PlaceTask { task, node },
        Command::PutVm { name: name(), spec, running: true, must: Some(Presence::Absent) },
        Command::SetVmRunning { name: name(), running: false },
        Command::RemoveVm { name: name() },
        Command::RaiseLevel { level: Level::OLDEST },
        Command::CheckState,
        Command::StateHash { node, at: 19, hash: Hash::of(&[7]) },
    ];
    let others = of_members().into_iter().chain(of_failover()).chain(of_two_manifests());
    let mut samples: Vec<LogEntry> = commands.into_iter().chain(others).map(entry).collect();
    let request = RequestIdentity::new(ClientId(3), 2, 1, 40);
    let with_request = samples
        .iter()
        .skip(5)
        .map(|entry| LogEntry { request: Some(request.clone()), ..entry.clone() })
        .collect::<Vec<_>>();
    samples.extend(with_request);
    samples
}
