//! Golden encoding of level 7: the calendar of a schedule, and tasks that are stopping.

use blixard_model::command::{Command, LogEntry, ScheduledRun, TaskOptions, TaskPhase, TaskReport, TaskSpec};
use blixard_model::types::{Hash, Level, NodeId, Resources, TaskId, Timestamp};
use blixard_testkit::samples::{entry, samples};

use super::assert_golden_encoding;

const GOLDEN: &str = include_str!("golden/7-tasks.txt");

fn log() -> Vec<LogEntry> {
    let node = NodeId(1);
    let cancelled = |task: TaskId, name: &str| {
        let calendar = Some(Hash::from_bytes([7; 32]));
        let due = Some(ScheduledRun { at: Timestamp(1), last: Timestamp(0), waits: true, calendar });
        let terms = TaskOptions { name: Some(name.parse().expect("a name")), due, ..TaskOptions::default() };
        let request = Resources { cpus: 1, memory_mib: 1, disk_mib: 0 };
        let running = TaskReport { task, phase: TaskPhase::Running, message: String::new() };
        [
            Command::RunTask(TaskSpec { command: vec!["true".to_owned()], request, terms }),
            Command::PlaceTask { task, node },
            Command::Report { node, vms: vec![], tasks: vec![running] },
            Command::CancelTask { task },
        ]
    };
    let commands = std::iter::once(Command::RaiseLevel { level: Level(7) })
        .chain(cancelled(TaskId(1), "kept"))
        .chain(cancelled(TaskId(2), "removed"))
        .chain([Command::RemoveTask { task: TaskId(2) }]);
    samples().into_iter().take(2).chain(commands.map(entry)).collect()
}

#[test]
fn schedule_and_stopping_task_encoding_is_stable() {
    for entry in log() {
        assert_eq!(LogEntry::decode(&entry.encode()), Ok(entry));
    }
    assert_golden_encoding(GOLDEN, Level(7), 0, &log());
}
