//! Refusals about tasks, and the reasons for which `apply` ends a task.

use blixard_core::state::StateTable;
use blixard_model::command::{Command, ScheduledRun, TaskOptions, TaskPhase, TaskReport, TaskSpec};
use blixard_model::format;
use blixard_model::types::{Exit, Level, NodeId, Resources, TaskId, Timestamp};

use super::cluster::{ALPHA, BETA, Cluster, GAMMA, parse};

/// The number of variants that `Exit` has at level 6.
const EXITS_OF_LEVEL_6: u8 = 7;

fn command(argument: &str) -> TaskSpec {
    TaskSpec::new(vec![argument.to_owned()], Resources { cpus: 1, memory_mib: 32, disk_mib: 0 })
}

fn with(terms: TaskOptions) -> Command {
    Command::RunTask(TaskSpec { terms, ..command("true") })
}

/// Submits a task with a timeout of one minute, and places it.
pub fn run_on(cluster: &mut Cluster, node: NodeId) -> TaskId {
    cluster.apply(with(TaskOptions { timeout_seconds: 60, ..TaskOptions::default() }));
    let task = *cluster.state.tasks().keys().next_back().expect("a task was submitted");
    cluster.apply(Command::PlaceTask { task, node });
    task
}

pub fn report(cluster: &mut Cluster, task: TaskId, phase: TaskPhase) {
    let tasks = vec![TaskReport { task, phase, message: String::new() }];
    let node = cluster.state.tasks()[&task].node.expect("the task is placed");
    cluster.apply(Command::Report { node, vms: Vec::new(), tasks });
}

fn reason(cluster: &mut Cluster, case: &str, task: TaskId) {
    let task = cluster.state.tasks()[&task].clone();
    match task.aborted {
        Some(reason) => cluster.value(case, &reason),
        None => cluster.text(case, &task.message),
    }
}

pub fn submission(cluster: &mut Cluster) {
    cluster.refusal("task without a command", Command::RunTask(command("")));
    cluster.refusal("task with a long command", Command::RunTask(command(&"x".repeat(65_537))));
    cluster.refusal("task with a zero byte", Command::RunTask(command("\0")));
    let request = Resources::default();
    cluster.refusal("task without resources", Command::RunTask(TaskSpec { request, ..command("true") }));
    cluster.refusal("task with many retries", with(TaskOptions { retries: 101, ..TaskOptions::default() }));
    let requires = [("zone".to_owned(), "x".repeat(131_072))].into_iter().collect();
    cluster.refusal("task with long labels", with(TaskOptions { requires, ..TaskOptions::default() }));

    let due = |at| {
        let due = Some(ScheduledRun { at, last: Timestamp(0), waits: false, calendar: None });
        with(TaskOptions { name: Some(parse("nightly")), due, ..TaskOptions::default() })
    };
    cluster.refusal("task submitted early", due(Timestamp(cluster.now.0 + 60_001)));
    cluster.apply(due(cluster.now));
    cluster.refusal("task submitted twice", due(cluster.now));
}

pub fn ends(cluster: &mut Cluster) {
    cluster.refusal("task unknown at placement", Command::PlaceTask { task: TaskId(9), node: ALPHA });
    cluster.refusal("task unknown", Command::CancelTask { task: TaskId(9) });
    let task = run_on(cluster, ALPHA);
    report(cluster, task, TaskPhase::Running);
    cluster.refusal("task placed twice", Command::PlaceTask { task, node: BETA });
    cluster.refusal("task removed while running", Command::RemoveTask { task });
    cluster.refusal("task expired early", Command::ExpireTask { task });
    cluster.now.0 += 60_000;
    cluster.apply(Command::ExpireTask { task });
    reason(cluster, "task reason, timeout", task);

    let [on_beta, on_gamma] = [BETA, GAMMA].map(|node| {
        let task = run_on(cluster, node);
        report(cluster, task, TaskPhase::Running);
        cluster.apply(Command::SetNodeAlive { node, alive: false });
        task
    });
    cluster.apply(Command::ConfirmDead { node: BETA, abandon_volumes: false });
    reason(cluster, "task reason, host confirmed dead", on_beta);
    cluster.apply(Command::RemoveNode { node: GAMMA, dead: true, abandon_volumes: false });
    reason(cluster, "task reason, host removed", on_gamma);

    // Decoding finds every variant, so that a new one needs a golden line, too.
    for variant in 0..if cluster.level() == Level(6) { EXITS_OF_LEVEL_6 } else { u8::MAX } {
        let decoded = format::decode_row::<Exit>(&[variant]).or_else(|_| format::decode_row(&[variant, 18]));
        let Ok(exit) = decoded else { break };
        let task = run_on(cluster, ALPHA);
        report(cluster, task, TaskPhase::Ended(exit));
        cluster.refusal(&format!("task cancelled after exit {variant}"), Command::CancelTask { task });
    }
    for variant in 0..if cluster.level() == Level(6) { 0 } else { u8::MAX } {
        let Ok(cause) = format::decode_row(&[variant]) else { break };
        let task = run_on(cluster, ALPHA);
        report(cluster, task, TaskPhase::Ended(Exit::Cause(cause)));
        cluster.refusal(&format!("task cancelled after cause {variant}"), Command::CancelTask { task });
    }
}

pub fn limits(cluster: &mut Cluster) {
    let ids = |last: u64| (2..=last).map(|id| id.to_be_bytes().to_vec());
    cluster.apply(Command::RunTask(command(&"x".repeat(65_536))));
    cluster.fill(StateTable::Tasks, ids(1024));
    cluster.refusal("task limit", Command::RunTask(command("true")));

    cluster.state = Cluster::new(Level(3)).state;
    cluster.apply(Command::RunTask(command("true")));
    cluster.fill(StateTable::Tasks, ids(1000));
    cluster.refusal("task limit before level 4", Command::RunTask(command("true")));
}
