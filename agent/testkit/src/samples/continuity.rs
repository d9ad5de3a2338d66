//! Sample log entries of feature level 8 that keep a copy in sync through maintenance.

use blixard_model::command::{Command, InstancePhase, LogEntry, NewNode, NodeInfo, VmReport, VolumeDirectory};
use blixard_model::manifest::Manifest;
use blixard_model::migration::{MigrationDecision, MigrationReport, Mobility};
use blixard_model::replication::{CONTINUITY_SINCE, CopyReport, StandbyDecision};
use blixard_model::types::{Attempt, Generation, Hash, Hypervisor, InstanceId, NodeId, Resources};

use super::{entry, joiner, offer, samples};

const MANIFEST: &str = r#"{ "version": 1, "vms": { "db": {
    "runners": ["/nix/store/bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb-db"], "system": "x86_64-linux", "hypervisor": "qemu",
    "vcpus": 1, "memoryMiB": 96, "diskMiB": 100, "kvm": false, "failover": "manual", "volumes": { "replicas": 2 } } } }"#;
const FIRST: NodeId = NodeId(1);
const SECOND: NodeId = NodeId(2);
const THIRD: NodeId = NodeId(3);

fn db() -> InstanceId {
    "db-0".parse().expect("a name")
}

fn add_host(number: u64) -> [Command; 2] {
    let host = NewNode { understands: CONTINUITY_SINCE, ..joiner(number) };
    let registration = Command::RegisterNode {
        node: NodeId(number),
        address: host.address.clone(),
        understands: CONTINUITY_SINCE,
        role: host.role,
        info: NodeInfo {
            hypervisors: vec![Hypervisor::Qemu],
            relay: Some(format!("10.0.1.{number}:7424").parse().expect("an address")),
            ..NodeInfo::new(Resources { cpus: 4, memory_mib: 4096, disk_mib: 4096 }, "x86_64-linux")
        },
        secrets: None,
        boot: Hash::of(&number.to_be_bytes()),
    };
    [Command::Admit(host), registration]
}

/// Returns the commands that add two hosts, and run `db` with volumes on the first.
fn preparation() -> Vec<Command> {
    let directory = VolumeDirectory { name: db().to_string(), since: Generation(1), ..VolumeDirectory::default() };
    let running = VmReport {
        instance: db(),
        generation: Generation(1),
        phase: InstancePhase::Running,
        restarts: 0,
        message: String::new(),
        ends: 0,
        last_exit: None,
        mobility: Some(Mobility::NamedCpu),
        finding: None,
    };
    let mut commands = vec![Command::RaiseLevel { level: CONTINUITY_SINCE }];
    commands.extend([2, 3].into_iter().flat_map(add_host));
    commands.extend([
        offer(Manifest::parse(MANIFEST.as_bytes()).expect("the manifest is valid")),
        Command::Place { instance: db(), node: FIRST, generation: Generation(1) },
        Command::ReportVolumes { node: FIRST, directories: vec![directory] },
        Command::Report { node: FIRST, vms: vec![running], tasks: vec![] },
    ]);
    commands
}

/// Returns a log that `apply` accepts. `db-0` reopens its copy and migrates to its standby. At the end, the third host is
/// replacing its former primary as the standby.
pub fn continuity_samples() -> Vec<LogEntry> {
    let mut log: Vec<_> = samples().into_iter().take(2).chain(preparation().into_iter().map(entry)).collect();
    // Returns the attempt that the last of the commands begins.
    let mut append = |commands: &[Command]| {
        log.extend(commands.iter().cloned().map(entry));
        Attempt(log.len() as u64)
    };
    let assign = |node| Command::DecideStandby { instance: db(), decision: StandbyDecision::Assign(node) };
    let on_copy = |node, attempt, report| Command::ReportCopy { node, instance: db(), attempt, report };
    let on_migration = |node, attempt, report| Command::ReportMigration { node, instance: db(), attempt, report };
    let booted = "/nix/store/bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb-db".parse().expect("a store path");
    let copy = append(&[assign(SECOND)]);
    let copy = append(&[on_copy(FIRST, copy, CopyReport::InSync), on_copy(FIRST, copy, CopyReport::Reopen)]);
    let migration = append(&[
        Command::Migrate { instance: db(), to: SECOND, bandwidth_mib: None },
        Command::DecideMigration {
            instance: db(),
            decision: MigrationDecision::Start { generation: Generation(1), to: SECOND },
        },
    ]);
    append(&[
        on_migration(FIRST, migration, MigrationReport::Checked(booted)),
        on_migration(SECOND, migration, MigrationReport::Ready),
        on_migration(SECOND, migration, MigrationReport::ReceivedMirrored),
        on_copy(SECOND, copy, CopyReport::Installed),
        on_migration(SECOND, migration, MigrationReport::Activated { pause_ms: Some(40) }),
        assign(THIRD),
    ]);
    log
}
