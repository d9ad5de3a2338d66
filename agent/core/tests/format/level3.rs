//! Golden encoding of level 3: a VM that is updated, rolled back and restarted, cancelled tasks, and the resulting
//! rows.

use std::collections::BTreeSet;

use blixard_model::command::{Command, InstancePhase, LogEntry, RolloutStep, TaskSpec, VmReport};
use blixard_model::manifest::Manifest;
use blixard_model::types::{Generation, Level, NodeId, Resources, TaskId, Timestamp};
use blixard_testkit::samples::{MANIFEST, entry, offer, samples};

use super::assert_golden_encoding;

const THIRD: &str = include_str!("golden/3.txt");

/// A VM whose first rollout completed, whose second failed, and whose third is in progress.
fn log() -> Vec<LogEntry> {
    let node = NodeId(1);
    let settings = r#""version": 1, "cluster": { "updatePolicy": "onRestart", "updatesPerHost": 2 },"#;
    let manifest = |version: &str| {
        let json = MANIFEST
            .replace(r#""version": 1,"#, settings)
            .replace(r#""restart": "always""#, r#""kvm": false, "updatePolicy": "rolling", "minHealthySeconds": 5, "ready": "http://192.168.1.21/health""#)
            .replace("-web-", &format!("-web{version}-"));
        offer(Manifest::parse(json.as_bytes()).expect("the manifest is valid"))
    };
    let web = |replica| format!("web-{replica}").parse().expect("an instance");
    let place =
        |replica, generation| Command::Place { instance: web(replica), node, generation: Generation(generation) };
    let report = |generation, phase| {
        let generation = Generation(generation);
        let message = String::new();
        let report = VmReport {
            instance: web(0),
            generation,
            phase,
            restarts: 0,
            message,
            ends: 0,
            last_exit: None,
            mobility: None,
            finding: None,
        };
        Command::Report { node, vms: vec![report], tasks: vec![] }
    };
    let step =
        |step| Command::StepRollout { vm: "web".parse().expect("a name"), began: Timestamp(1_700_000_000_000), step };
    let roll_back = || Command::ControlRollout { vm: "web".parse().expect("a name"), back: true };
    let resume = || Command::ControlRollout { vm: "web".parse().expect("a name"), back: false };
    let request = Resources { cpus: 1, memory_mib: 1, disk_mib: 0 };
    let run = Command::RunTask(TaskSpec::new(vec!["true".to_owned()], request));
    let new = [
        Command::RaiseLevel { level: Level(3) },
        manifest("a"),
        place(0, 1),
        report(1, InstancePhase::Running),
        report(1, InstancePhase::Unready),
        report(1, InstancePhase::Running),
        manifest("b"),
        step(RolloutStep::Update(0)),
        place(0, 2),
        report(2, InstancePhase::Running),
        step(RolloutStep::Ready(0)),
        step(RolloutStep::End),
        roll_back(),
        step(RolloutStep::End),
        resume(),
        step(RolloutStep::Update(0)),
        step(RolloutStep::Fail { replica: 0, why: "has ended 3 times".to_owned() }),
        manifest("c"),
        step(RolloutStep::Update(0)),
        Command::Restart { instance: web(0), force: false },
        run.clone(),
        run,
        Command::CancelTask { task: TaskId(1) },
        Command::CancelTask { task: TaskId(2) },
        Command::RemoveTask { task: TaskId(1) },
        Command::BeginReboots { nodes: BTreeSet::from([node]) },
        Command::RebootNode { node },
        Command::HaltReboots { why: Some("it hasn't booted".to_owned()) },
    ];
    samples().into_iter().take(2).chain(new.map(entry)).collect()
}

#[test]
fn level_3_encoding_is_stable() {
    assert_golden_encoding(THIRD, Level(3), 3, &log());
}
