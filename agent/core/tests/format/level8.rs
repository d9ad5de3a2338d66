//! Golden encoding of level 8: the identities of shared storage, copies that stay in sync through maintenance, runner
//! inventories, the nodes of instances in transit, suspensions, shutdowns, shared directories, disk
//! limits and limited users.

use blixard_core::state::State;
use blixard_model::command::{Command, LogEntry, RunnerInventory, RunnersDigest, ShutdownStep, User};
use blixard_model::fence::{SuspendedInstances, Suspension, SuspensionId, SuspensionOutcome, SuspensionPolicy};
use blixard_model::format::level_of_entry;
use blixard_model::manifest::{DiskLimits, Manifest, VmSpec};
use blixard_model::replication::CopyState;
use blixard_model::types::{
    BootTime, Failover, Generation, Hash, Hypervisor, InstanceId, Level, NodeEpoch, NodeId, Timestamp, UserRole,
};
use blixard_testkit::samples::{MANIFEST, TERM, continuity_samples, entry, offer, samples};

use super::assert_golden_encoding;

const GOLDEN: &str = include_str!("golden/8.txt");
const CONTINUITY: &str = include_str!("golden/8-continuity.txt");
const PLACEMENT: &str = include_str!("golden/8-placement.txt");
const DIRECTORIES: &str = include_str!("golden/8-directories.txt");
const LIMITS: &str = include_str!("golden/8-limits.txt");
const OUTAGES: &str = include_str!("golden/8-outages.txt");

fn registration(mount_points: &[&str]) -> LogEntry {
    let mut commands = samples().into_iter().map(|entry| entry.command);
    let mut command = commands.find(|command| matches!(command, Command::RegisterNode { .. })).unwrap();
    if let Command::RegisterNode { info, understands, .. } = &mut command {
        *understands = Level(8);
        info.storage_ids = mount_points.iter().map(|path| ((*path).to_owned(), Hash::of(b"nas"))).collect();
    }
    entry(command)
}

#[test]
fn storage_id_encoding_is_stable() {
    let new = [entry(Command::RaiseLevel { level: Level(8) }), registration(&["/mnt"])];
    assert_golden_encoding(GOLDEN, Level(8), 0, &samples().into_iter().take(2).chain(new).collect::<Vec<_>>());
}

#[test]
fn only_a_storage_id_requires_the_level() {
    assert_eq!([&[][..], &["/mnt"]].map(|paths| level_of_entry(&registration(paths).encode())), [1, 8].map(Level));
}

fn offering_directory() -> LogEntry {
    let mut registered = registration(&[]);
    if let Command::RegisterNode { info, .. } = &mut registered.command {
        info.capabilities = ["directory:/srv/my films".parse().unwrap()].into();
    }
    registered
}

fn needing_directory() -> LogEntry {
    let text = MANIFEST.replace(r#""restart": "always""#, r#""needs": ["directory:/srv/my films"]"#);
    entry(offer(Manifest::parse(text.as_bytes()).unwrap()))
}

#[test]
fn directory_encoding_is_stable() {
    let new = [entry(Command::RaiseLevel { level: Level(8) }), offering_directory(), needing_directory()];
    assert_golden_encoding(DIRECTORIES, Level(8), 0, &samples().into_iter().take(2).chain(new).collect::<Vec<_>>());
}

#[test]
fn a_directory_requires_the_level() {
    assert_eq!([offering_directory(), needing_directory()].map(|entry| level_of_entry(&entry.encode())), [Level(8); 2]);
}

#[test]
fn continuity_encoding_is_stable() {
    assert_golden_encoding(CONTINUITY, Level(8), 0, &continuity_samples());
}

/// `apply` ignores a stale report instead of refusing it, so the golden rows could lack these unnoticed.
#[test]
fn the_samples_leave_a_previous_standby_that_has_begun_in_sync() {
    let mut state = State::default();
    for (index, entry) in (1..).zip(continuity_samples()) {
        state.apply(index, TERM, &entry);
    }
    let previous = state.previous_standby(&"db-0".parse().unwrap()).unwrap();
    assert_eq!((previous.node, previous.copy, previous.continues.is_some()), (NodeId(1), CopyState::InSync, true));
}

#[test]
fn only_the_reports_that_continue_a_copy_require_the_level() {
    let is_report =
        |entry: &LogEntry| matches!(entry.command, Command::ReportCopy { .. } | Command::ReportMigration { .. });
    let levels = continuity_samples().into_iter().filter(is_report).map(|entry| level_of_entry(&entry.encode()).0);
    assert_eq!(levels.collect::<Vec<_>>(), [7, 8, 7, 7, 8, 7, 7]);
}

/// Returns entries that leave `web-0` stopping for a node, and a node with every part of an inventory.
fn placement_samples() -> Vec<LogEntry> {
    let instance: InstanceId = "web-0".parse().unwrap();
    let runner = |name: &str| format!("/nix/store/{}-{name}", "a".repeat(32)).parse().unwrap();
    let mut registered = registration(&[]);
    if let Command::RegisterNode { info, .. } = &mut registered.command {
        info.runners = Some(Box::new(RunnerInventory {
            examined: RunnersDigest(7),
            absent: [runner("db")].into(),
            unavailable: [runner("mail")].into(),
            unavailable_booted: [instance.clone()].into(),
            ..RunnerInventory::default()
        }));
    }
    let spec = VmSpec {
        failover: Failover::Manual,
        ..VmSpec::new(vec![runner("web")], "x86_64-linux", Hypervisor::Qemu, 1, 64)
    };
    let new = [
        Command::RaiseLevel { level: Level(8) },
        registered.command,
        Command::PutVm { name: instance.vm.clone(), spec, running: true, must: None },
        Command::Place { instance: instance.clone(), node: NodeId(1), generation: Generation(1) },
        Command::ForgetChosenNode { instance: instance.clone() },
        Command::Unplace { instance, generation: Generation(1), to: Some(NodeId(2)) },
    ];
    samples().into_iter().take(2).chain(new.map(entry)).collect()
}

#[test]
fn placement_encoding_is_stable() {
    assert_golden_encoding(PLACEMENT, Level(8), 0, &placement_samples());
}

/// Returns entries that leave an instance with a suspension, in a cluster that starts after a shutdown.
fn outage_samples() -> Vec<LogEntry> {
    let instance: InstanceId = "web-0".parse().unwrap();
    let registered = |suspension, boot_name: &[u8]| {
        let mut command = registration(&[]).command;
        if let Command::RegisterNode { info, boot, .. } = &mut command {
            info.suspension = suspension;
            *boot = Hash::of(boot_name);
        }
        command
    };
    let report = |(since, outcome)| Command::ReportSuspension {
        node: NodeId(1),
        suspension: Suspension {
            id: SuspensionId { epoch: NodeEpoch(1), since: BootTime(since) },
            instances: SuspendedInstances {
                frozen: [instance.clone()].into(),
                killed: ["db-0".parse().unwrap()].into(),
            },
            until: BootTime(9_000_000_000),
            outcome: Some(outcome),
        },
    };
    let outcomes = [
        SuspensionOutcome::Resumed,
        SuspensionOutcome::TimedOut,
        SuspensionOutcome::EpochEnded,
        SuspensionOutcome::UnsyncedWrites,
        SuspensionOutcome::FenceStopped,
    ];
    let request = Command::BeginShutdown { timeout_seconds: 300 };
    let began = entry(request.clone()).at;
    let steps = [ShutdownStep::Finish, ShutdownStep::Stop(vec![instance.clone()]), ShutdownStep::PowerOff];
    let mut new: Vec<_> = (1..).zip(outcomes).map(report).collect();
    new.extend([SuspensionPolicy::OldKernel, SuspensionPolicy::OldRelay].map(|policy| registered(policy, b"first")));
    new.extend([request.clone(), Command::CancelShutdown, request]);
    new.extend(steps.map(|step| Command::StepShutdown { began, step }));
    new.push(registered(SuspensionPolicy::UpTo { seconds: 300 }, b"second"));
    let mut placed = placement_samples();
    placed.pop();
    placed.into_iter().chain(new.into_iter().map(entry)).collect()
}

#[test]
fn outage_encoding_is_stable() {
    assert_golden_encoding(OUTAGES, Level(8), 0, &outage_samples());
}

/// Returns entries that declare a VM with disk limits, and a user who is limited to it.
fn limit_samples() -> Vec<LogEntry> {
    let runner = format!("/nix/store/{}-limited", "a".repeat(32)).parse().unwrap();
    let spec = VmSpec {
        disk_limits: DiskLimits { bandwidth_mib: 50.try_into().ok(), iops: 400.try_into().ok() },
        ..VmSpec::new(vec![runner], "x86_64-linux", Hypervisor::Qemu, 1, 128)
    };
    let user = User {
        creator: String::new(),
        role: UserRole::Operator,
        certificate: Hash::of(b"certificate"),
        password: Hash::of(b"password"),
        expires: Timestamp(9),
        vms: ["limited".parse().unwrap()].into(),
    };
    let new = [
        Command::PutVm { name: "limited".parse().unwrap(), spec, running: true, must: None },
        Command::AddUser { name: "tenant".parse().unwrap(), user },
    ];
    let new = new.map(entry);
    assert!(new.iter().all(|entry| level_of_entry(&entry.encode()) == Level(8)), "earlier agents must not ignore them");
    placement_samples().into_iter().chain(new).collect()
}

#[test]
fn limit_encoding_is_stable() {
    assert_golden_encoding(LIMITS, Level(8), 0, &limit_samples());
}
