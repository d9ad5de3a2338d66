//! Golden encoding of level 7: exit causes, timeouts, check timings and restart counts.

use blixard_model::command::{Command, InstancePhase, LogEntry, VmReport};
use blixard_model::manifest::Manifest;
use blixard_model::types::{Exit, ExitCause, Generation, Level, NodeId};
use blixard_testkit::samples::{MANIFEST, entry, offer, samples};

use super::assert_golden_encoding;

const GOLDEN: &str = include_str!("golden/7-exits.txt");

fn log() -> Vec<LogEntry> {
    use ExitCause as Cause;
    let node = NodeId(1);
    let generation = Generation(1);
    let web = || "web-0".parse().expect("an instance");
    let manifest = |more: &str| {
        let json = MANIFEST.replace(r#""restart": "always""#, &format!(r#""kvm": false{more}"#));
        offer(Manifest::parse(json.as_bytes()).expect("the manifest is valid"))
    };
    let report = |phase, restarts, cause| {
        let message = String::new();
        let last_exit = Some(Exit::Cause(cause));
        let report = VmReport {
            instance: web(),
            generation,
            phase,
            restarts,
            message,
            ends: 0,
            last_exit,
            mobility: None,
            finding: None,
        };
        Command::Report { node, vms: vec![report], tasks: vec![] }
    };
    let start = [
        Command::RaiseLevel { level: Level(7) },
        manifest(""),
        manifest(r#", "startTimeoutSeconds": 1800, "stopTimeoutSeconds": 600"#),
        manifest(r#", "checks": {"live": {"timeoutSeconds": 1, "intervalSeconds": 2, "failureThreshold": 3}}"#),
        Command::Place { instance: web(), node, generation },
        report(InstancePhase::Starting, 0, Cause::NoShutdownRequest),
    ];
    let causes = [
        Cause::Shutdown,
        Cause::Reboot,
        Cause::KernelPanic,
        Cause::Reset,
        Cause::OutOfMemory,
        Cause::StartTimeout,
        Cause::JobIncomplete,
        Cause::LivenessCheck,
    ];
    let restarts = (1..).zip(causes).map(|(times, cause)| report(InstancePhase::Starting, times, cause));
    let end = [
        report(InstancePhase::Ended(Exit::Cause(Cause::KernelPanic)), 8, Cause::KernelPanic),
        Command::Unplace { instance: web(), generation, to: None },
        report(InstancePhase::Stopped, 0, Cause::StopTimeout),
    ];
    samples().into_iter().take(2).chain(start.into_iter().chain(restarts).chain(end).map(entry)).collect()
}

#[test]
fn exit_cause_and_timeout_encoding_is_stable() {
    assert_golden_encoding(GOLDEN, Level(7), 0, &log());
}
