//! Sample log entries of feature level 7 that migrate guests.

use std::num::NonZeroU32;

use blixard_model::command::{Command, InstancePhase, LogEntry, NewNode, NodeInfo, VmReport};
use blixard_model::manifest::{LiveMode, Manifest};
use blixard_model::migration::{HostCpu, MigrationDecision, MigrationFailure, MigrationReport, Mobility, SINCE};
use blixard_model::types::{Attempt, Generation, Hash, Hypervisor, InstanceId, NodeId, Resources};

use super::{entry, joiner, offer, samples};

const MANIFEST: &str = r#"{ "version": 1, "vms": { "web": {
    "runners": ["/nix/store/aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa-web-0", "/nix/store/aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa-web-1"],
    "system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 96, "kvm": false, "failover": "manual",
    "migration": { "live": "always", "maxPauseMs": 50, "timeoutSeconds": 600 } } } }"#;
const FIRST: NodeId = NodeId(1);
const SECOND: NodeId = NodeId(2);

fn web(replica: u8) -> InstanceId {
    format!("web-{replica}").parse().expect("a name")
}

/// Returns the commands that add a second host, and run both replicas of `web` on the first.
fn preparation() -> Vec<Command> {
    let host = NewNode { understands: SINCE, ..joiner(2) };
    let info = NodeInfo {
        hypervisors: vec![Hypervisor::Qemu],
        relay: Some("10.0.1.2:7424".parse().expect("an address")),
        cpu: Some(HostCpu { model: "AuthenticAMD/25/1".to_owned(), level: 3 }),
        ..NodeInfo::new(Resources { cpus: 4, memory_mib: 4096, disk_mib: 4096 }, "x86_64-linux")
    };
    let address = host.address.clone();
    let role = host.role;
    let boot = Hash::of(&[2]);
    let generation = Generation(1);
    let running = |replica, mobility| VmReport {
        instance: web(replica),
        generation,
        phase: InstancePhase::Running,
        restarts: 0,
        message: String::new(),
        ends: 0,
        last_exit: None,
        mobility: Some(mobility),
        finding: None,
    };
    let vms = vec![running(0, Mobility::NamedCpu), running(1, Mobility::HostCpu)];
    vec![
        Command::RaiseLevel { level: SINCE },
        Command::Admit(host),
        Command::RegisterNode { node: SECOND, address, understands: SINCE, role, info, secrets: None, boot },
        offer(Manifest::parse(MANIFEST.as_bytes()).expect("the manifest is valid")),
        Command::Place { instance: web(0), node: FIRST, generation },
        Command::Place { instance: web(1), node: FIRST, generation },
        Command::Report { node: FIRST, vms, tasks: vec![] },
    ]
}

/// Returns a log that `apply` accepts, with each command about migrations. At its end, `web-0` has migrated, and a
/// migration of `web-1` is copying after one that has failed.
pub fn migration_samples() -> Vec<LogEntry> {
    let mut log: Vec<_> = samples().into_iter().take(2).chain(preparation().into_iter().map(entry)).collect();
    // Returns the attempt that the last of the commands begins.
    let mut append = |commands: &[Command]| {
        log.extend(commands.iter().cloned().map(entry));
        Attempt(log.len() as u64)
    };
    let request = |replica| Command::Migrate { instance: web(replica), to: SECOND, bandwidth_mib: NonZeroU32::new(50) };
    let decide = |replica, decision| Command::DecideMigration { instance: web(replica), decision };
    let start = |replica| decide(replica, MigrationDecision::Start { generation: Generation(1), to: SECOND });
    let report =
        |node, replica, attempt, report| Command::ReportMigration { node, instance: web(replica), attempt, report };
    let booted =
        || MigrationReport::Checked("/nix/store/bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb-web".parse().expect("a store path"));
    let attempt = append(&[request(0), start(0)]);
    let attempt = append(&[
        report(FIRST, 0, attempt, booted()),
        report(SECOND, 0, attempt, MigrationReport::Ready),
        report(SECOND, 0, attempt, MigrationReport::Received),
        report(SECOND, 0, attempt, MigrationReport::Activated { pause_ms: Some(40) }),
        start(1),
    ]);
    let attempt = append(&[
        report(FIRST, 1, attempt, booted()),
        report(SECOND, 1, attempt, MigrationReport::Ready),
        report(
            SECOND,
            1,
            attempt,
            MigrationReport::Failed(MigrationFailure::Error("the connection was lost".to_owned())),
        ),
        report(FIRST, 1, attempt, MigrationReport::Released),
        request(1),
        decide(1, MigrationDecision::Abort(MigrationFailure::TargetUnavailable)),
        request(1),
        start(1),
    ]);
    append(&[
        report(FIRST, 1, attempt, booted()),
        report(SECOND, 1, attempt, MigrationReport::Ready),
        Command::DrainLive { node: Some(FIRST), mode: LiveMode::Always },
        Command::BeginReboots { nodes: [SECOND].into() },
        Command::DrainLive { node: None, mode: LiveMode::Never },
    ]);
    log
}
