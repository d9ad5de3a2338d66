//! Sample log entries of feature level 7 that copy volumes.

use std::num::NonZeroU32;

use blixard_model::command::{Command, LogEntry, NewNode, NodeInfo, VolumeDirectory};
use blixard_model::manifest::Manifest;
use blixard_model::replication::{CopyReport, SINCE, StandbyDecision};
use blixard_model::types::{
    Attempt, Availability, Generation, Hash, Hypervisor, InstanceId, NodeId, Resources, Timestamp,
};

use super::{entry, joiner, offer, samples};

const MANIFEST: &str = r#"{ "version": 1, "vms": { "db": {
    "runners": ["/nix/store/bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb-db"], "system": "x86_64-linux", "hypervisor": "qemu",
    "vcpus": 1, "memoryMiB": 96, "diskMiB": 100, "kvm": false, "failover": "manual",
    "volumes": { "replicas": 2, "syncEveryWrite": true, "moveOnDrain": true, "standbyTimeoutSeconds": 60 } } } }"#;
const FIRST: NodeId = NodeId(1);
const SECOND: NodeId = NodeId(2);

fn db() -> InstanceId {
    "db-0".parse().expect("a name")
}

/// Returns the commands that add a second host, and run `db` with volumes on the first.
fn preparation() -> Vec<Command> {
    let host = NewNode { understands: SINCE, ..joiner(2) };
    let info = NodeInfo {
        hypervisors: vec![Hypervisor::Qemu],
        relay: Some("10.0.1.2:7424".parse().expect("an address")),
        ..NodeInfo::new(Resources { cpus: 4, memory_mib: 4096, disk_mib: 4096 }, "x86_64-linux")
    };
    let address = host.address.clone();
    let role = host.role;
    let boot = Hash::of(&[2]);
    let directory = VolumeDirectory { name: db().to_string(), since: Generation(1), ..VolumeDirectory::default() };
    vec![
        Command::RaiseLevel { level: SINCE },
        Command::Admit(host),
        Command::RegisterNode { node: SECOND, address, understands: SINCE, role, info, secrets: None, boot },
        offer(Manifest::parse(MANIFEST.as_bytes()).expect("the manifest is valid")),
        Command::Place { instance: db(), node: FIRST, generation: Generation(1) },
        Command::ReportVolumes { node: FIRST, directories: vec![directory] },
    ]
}

/// Returns a log that `apply` accepts, with each command about copies. It ends with a promotion that is not installed.
pub fn replication_samples() -> Vec<LogEntry> {
    let mut log: Vec<_> = samples().into_iter().take(2).chain(preparation().into_iter().map(entry)).collect();
    // Returns the attempt that the last of the commands begins.
    let mut append = |commands: &[Command]| {
        log.extend(commands.iter().cloned().map(entry));
        Attempt(log.len() as u64)
    };
    let decide = |decision| Command::DecideStandby { instance: db(), decision };
    let report = |node, attempt, report| Command::ReportCopy { node, instance: db(), attempt, report };
    let complete_at = Timestamp(1_600_000_000_000);
    let attempt = append(&[decide(StandbyDecision::Assign(SECOND))]);
    let moved = Command::MoveVolumes { instance: db(), to: SECOND, force: true, bandwidth_mib: NonZeroU32::new(50) };
    let attempt = append(&[
        moved.clone(),
        report(FIRST, attempt, CopyReport::Faulty(true)),
        report(FIRST, attempt, CopyReport::Precopied),
        report(FIRST, attempt, CopyReport::Failed("the disk is full".to_owned())),
        moved,
        decide(StandbyDecision::Release),
        decide(StandbyDecision::Update),
        report(FIRST, attempt, CopyReport::InSync),
        report(FIRST, attempt, CopyReport::Invalidate),
    ]);
    let attempt = append(&[
        report(SECOND, attempt, CopyReport::Holds(Some(complete_at))),
        Command::SetNodeAlive { node: FIRST, alive: false },
        Command::ConfirmDead { node: FIRST, abandon_volumes: false },
        Command::AcceptCopy { instance: db(), complete_at },
    ]);
    let next = append(&[report(SECOND, attempt, CopyReport::Sealed), decide(StandbyDecision::Promote(attempt))]);
    append(&[
        report(SECOND, attempt, CopyReport::Installed),
        Command::SetNodeAlive { node: FIRST, alive: true },
        report(SECOND, next, CopyReport::InSync),
        report(FIRST, next, CopyReport::Sealed),
        Command::Place { instance: db(), node: FIRST, generation: Generation(3) },
        Command::SetAvailability { node: SECOND, availability: Availability::Draining, abandon_volumes: false },
        Command::DrainVolumes { node: Some(SECOND) },
        Command::BeginReboots { nodes: [SECOND].into() },
        Command::DrainVolumes { node: None },
    ]);
    log
}
