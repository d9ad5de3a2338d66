//! Golden encoding of level 4: tasks with terms, scheduled tasks, and an instance that is paused and then leaves a node
//! because of a crash loop.

use blixard_model::command::{
    Command, InstancePhase, LogEntry, ScheduledRun, TaskOptions, TaskPhase, TaskReport, TaskSpec, VmReport,
};
use blixard_model::format::level_of;
use blixard_model::manifest::Manifest;
use blixard_model::types::{Exit, Generation, Level, NodeId, Resources, TaskId, Timestamp};
use blixard_testkit::samples::{MANIFEST, entry, offer, samples};

use super::assert_golden_encoding;

/// What becomes of a scheduled run while the previous one is active.
enum Overlap {
    Skip,
    Queue,
}

const FOURTH: &str = include_str!("golden/4.txt");

fn log() -> Vec<LogEntry> {
    let node = NodeId(1);
    let settings = r#""version": 1, "cluster": { "keepTasksSeconds": 60 },"#;
    let json = MANIFEST
        .replace(r#""version": 1,"#, settings)
        .replace(r#""restart": "always""#, r#""kvm": false, "live": "tcp://192.168.1.21:22""#);
    let manifest = offer(Manifest::parse(json.as_bytes()).expect("the manifest is valid"));
    let web = || "web-0".parse().expect("an instance");
    let report = |phase, ends| {
        let generation = Generation(1);
        let message = String::new();
        let report = VmReport {
            instance: web(),
            generation,
            phase,
            restarts: 0,
            message,
            ends,
            last_exit: None,
            mobility: None,
            finding: None,
        };
        Command::Report { node, vms: vec![report], tasks: vec![] }
    };
    let run = |at, overlap| {
        let waits = matches!(overlap, Overlap::Queue);
        let terms = TaskOptions {
            name: Some("backup".parse().expect("a name")),
            requires: [("zone".to_owned(), "a".to_owned())].into_iter().collect(),
            timeout_seconds: 1,
            retries: 2,
            failed: 0,
            due: Some(ScheduledRun { at: Timestamp(at), last: Timestamp(at - 1), waits, calendar: None }),
        };
        let request = Resources { cpus: 1, memory_mib: 1, disk_mib: 0 };
        Command::RunTask(TaskSpec { terms, ..TaskSpec::new(vec!["true".to_owned()], request) })
    };
    let ended = |phase| {
        let tasks = vec![TaskReport { task: TaskId(1), phase, message: String::new() }];
        Command::Report { node, vms: vec![], tasks }
    };
    let new = [
        Command::RaiseLevel { level: Level(4) },
        manifest,
        Command::Place { instance: web(), node, generation: Generation(1) },
        report(InstancePhase::Running, 0),
        report(InstancePhase::Paused, 0),
        report(InstancePhase::Starting, 8),
        Command::Unplace { instance: web(), generation: Generation(1), to: None },
        report(InstancePhase::Stopped, 0),
        run(1, Overlap::Skip),
        run(2, Overlap::Skip),
        run(3, Overlap::Queue),
        Command::PlaceTask { task: TaskId(1), node },
        ended(TaskPhase::Running),
        ended(TaskPhase::Ended(Exit::Exited(3))),
    ];
    let mut log: Vec<_> = samples().into_iter().take(2).chain(new.map(entry)).collect();
    log.push(LogEntry { at: Timestamp(1_800_000_000_000), ..entry(Command::PlaceTask { task: TaskId(4), node }) });
    log
}

#[test]
fn level_4_encoding_is_stable() {
    assert_golden_encoding(FOURTH, Level(4), 1, &log());
}

#[test]
fn check_without_an_address_requires_level_4() {
    let level = |ready: &str| {
        let json = MANIFEST.replace(r#""restart": "always""#, &format!(r#""kvm": false, "ready": "{ready}""#));
        level_of(&Manifest::parse(json.as_bytes()).expect("the manifest is valid"))
    };
    assert_eq!(level("tcp://192.168.1.21:22"), Level(3));
    assert_eq!([level("tcp://:22"), level("exec:true")], [Level(4); 2]);
}
