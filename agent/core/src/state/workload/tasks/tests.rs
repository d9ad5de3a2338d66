use blixard_model::command::{Command, ScheduledRun, TaskOptions};
use blixard_model::types::{Labels, Level, Resources};

use super::ordering::MAX_QUEUED_RUNS;
use super::*;
use crate::state::tests::{Fixture, assert_refused};

#[test]
fn a_queued_or_running_task_can_be_cancelled_and_then_removed() {
    let mut fixture = Fixture::of_nodes(1);
    let request = Resources { cpus: 3, memory_mib: 1, disk_mib: 0 };
    for _ in 0..2 {
        fixture.propose(Command::RunTask(TaskSpec::new(vec!["true".to_owned()], request)));
    }
    fixture.settle();
    let [runs, waits] = [1, 2].map(TaskId);
    let cancel = |fixture: &mut Fixture, task| fixture.propose(Command::CancelTask { task });
    assert_refused(
        &fixture.propose(Command::RemoveTask { task: runs }),
        &["task-1 has not finished", "blixard task cancel task-1"],
    );
    assert_eq!(cancel(&mut fixture, waits), Reply::Done);
    assert_eq!(cancel(&mut fixture, runs), Reply::Done);
    assert_refused(&cancel(&mut fixture, runs), &["task-1 has already finished: cancelled by a user"]);
    fixture.settle();
    assert_eq!((fixture.state.workload_count(NodeId(1)), fixture.state.tasks()[&waits].node), (0, None));
    assert_eq!(fixture.propose(Command::RemoveTask { task: runs }), Reply::Done);
    assert_refused(&fixture.propose(Command::RemoveTask { task: runs }), &["there is no task-1"]);
}

/// Returns a one-node cluster that supports task terms.
fn fixture() -> Fixture {
    let mut fixture = Fixture::of_nodes(1);
    fixture.settle();
    fixture
}

fn run(fixture: &mut Fixture, terms: TaskOptions) -> Reply {
    let request = Resources { cpus: 1, memory_mib: 1, disk_mib: 0 };
    fixture.propose(Command::RunTask(TaskSpec { terms, ..TaskSpec::new(vec!["true".to_owned()], request) }))
}

fn end(fixture: &mut Fixture, task: u64, exit: Exit) {
    for phase in [TaskPhase::Running, TaskPhase::Ended(exit)] {
        let report = TaskReport { task: TaskId(task), phase, message: String::new() };
        fixture.propose(Command::Report { node: NodeId(1), vms: vec![], tasks: vec![report] });
    }
}

#[test]
fn a_failed_task_is_retried_as_a_new_task_after_a_delay() {
    let mut fixture = fixture();
    run(&mut fixture, TaskOptions { retries: 1, ..TaskOptions::default() });
    fixture.settle();
    end(&mut fixture, 1, Exit::Exited(3));
    assert_eq!(fixture.state.tasks()[&TaskId(1)].ordering.retry, Some(TaskId(2)));
    fixture.run_after(1);
    assert_eq!(fixture.state.tasks()[&TaskId(2)].node, None, "not at once");
    fixture.run_after(60);
    assert_eq!(fixture.state.tasks()[&TaskId(2)].node, Some(NodeId(1)));
    end(&mut fixture, 2, Exit::Exited(3));
    assert_eq!(fixture.state.tasks().len(), 2, "no attempts remain");
    run(&mut fixture, TaskOptions { retries: 1, ..TaskOptions::default() });
    fixture.settle();
    fixture.propose(Command::CancelTask { task: TaskId(3) });
    assert_eq!(fixture.state.tasks().len(), 3, "a cancelled task is not retried");
}

#[test]
fn a_task_times_out_and_is_pruned_after_the_retention_period() {
    let mut fixture = fixture();
    run(&mut fixture, TaskOptions { timeout_seconds: 60, ..TaskOptions::default() });
    fixture.settle();
    let report = TaskReport { task: TaskId(1), phase: TaskPhase::Running, message: String::new() };
    fixture.propose(Command::Report { node: NodeId(1), vms: vec![], tasks: vec![report] });
    fixture.run_after(30);
    assert_refused(&fixture.decide(Command::ExpireTask { task: TaskId(1) }), &["has not exceeded its timeout"]);
    fixture.run_after(90);
    assert_eq!(fixture.state.tasks()[&TaskId(1)].phase, Some(TaskPhase::Ended(Exit::TimedOut)));
    assert_eq!(fixture.state.tasks()[&TaskId(1)].status_message(), "the task exceeded its timeout of 60 s");
    end(&mut fixture, 1, Exit::TimedOut);
    fixture.run_after(6 * 24 * 3600);
    assert_eq!(fixture.state.tasks().len(), 1);
    fixture.run_after(8 * 24 * 3600);
    assert_eq!(fixture.state.tasks().len(), 0);
}

fn due(last: u64, at: u64, waits: bool) -> TaskOptions {
    TaskOptions {
        name: Some("backup".parse().unwrap()),
        due: Some(ScheduledRun { at: Timestamp(at), last: Timestamp(last), waits, calendar: None }),
        ..TaskOptions::default()
    }
}

fn report(fixture: &mut Fixture, task: u64, phase: TaskPhase) {
    let node = fixture.state.tasks()[&TaskId(task)].node.expect("the task is placed");
    let tasks = vec![TaskReport { task: TaskId(task), phase, message: String::new() }];
    fixture.propose(Command::Report { node, vms: vec![], tasks });
}

fn is_skipped(fixture: &Fixture, task: u64) -> bool {
    fixture.state.tasks()[&TaskId(task)].phase == Some(TaskPhase::Ended(Exit::Skipped))
}

/// Runs the scheduler, and returns the tasks that hold resources on the first node.
fn placed(fixture: &mut Fixture) -> Vec<u64> {
    fixture.settle();
    fixture.state.tasks_on(NodeId(1)).map(|task| task.0).collect()
}

#[test]
fn an_occurrence_runs_once_and_overlapping_runs_are_skipped_or_queued_in_order() {
    let mut fixture = fixture();
    assert_eq!(run(&mut fixture, due(0, 1, false)), Reply::Task(TaskId(1)));
    assert_refused(&run(&mut fixture, due(0, 1, false)), &["run of backup was already submitted"]);
    assert_refused(&run(&mut fixture, due(1, 9_000_000_000, true)), &["the clock of the host", "is ahead"]);
    fixture.settle();
    run(&mut fixture, due(1, 2, false));
    assert!(is_skipped(&fixture, 2));
    let full = MAX_QUEUED_RUNS as u64 + 3;
    for at in 3..=full {
        run(&mut fixture, due(at - 1, at, true));
        assert_eq!(is_skipped(&fixture, at), at == full, "run {at}");
    }
    for task in [1, 3, 4] {
        assert_eq!(placed(&mut fixture), [task]);
        end(&mut fixture, task, Exit::Exited(0));
    }
}

#[test]
fn a_cancelled_run_holds_back_the_next_until_its_host_confirms_the_stop_even_if_it_is_removed() {
    let mut fixture = fixture();
    run(&mut fixture, due(0, 1, false));
    fixture.settle();
    report(&mut fixture, 1, TaskPhase::Running);
    fixture.propose(Command::CancelTask { task: TaskId(1) });
    assert_eq!(fixture.propose(Command::RemoveTask { task: TaskId(1) }), Reply::Done);
    assert_refused(&fixture.propose(Command::RemoveTask { task: TaskId(1) }), &["there is no task-1"]);
    run(&mut fixture, due(1, 2, false));
    run(&mut fixture, due(2, 3, true));
    assert!(is_skipped(&fixture, 2));
    assert_eq!(placed(&mut fixture), [1]);
    report(&mut fixture, 1, TaskPhase::Ended(Exit::Cancelled));
    assert_eq!(placed(&mut fixture), [3]);
    assert!(!fixture.state.tasks().contains_key(&TaskId(1)));
}

#[test]
fn a_run_that_cannot_be_placed_is_replaced_by_a_run_with_other_requirements() {
    let mut fixture = fixture();
    let requires: Labels = [("zone".to_owned(), "misspelt".to_owned())].into_iter().collect();
    run(&mut fixture, TaskOptions { requires: requires.clone(), retries: 1, ..due(0, 1, false) });
    run(&mut fixture, TaskOptions { requires, ..due(1, 2, false) });
    assert!(!is_skipped(&fixture, 1) && is_skipped(&fixture, 2), "an equal run keeps its place in the queue");
    run(&mut fixture, due(2, 3, false));
    assert_eq!(fixture.state.tasks()[&TaskId(1)].aborted, Some(AbortReason::Superseded));
    assert_eq!(placed(&mut fixture), [3]);
}

#[test]
fn a_task_that_an_unreachable_host_has_not_started_moves_to_another() {
    let mut fixture = Fixture::of_nodes(2);
    run(&mut fixture, TaskOptions::default());
    assert_eq!(placed(&mut fixture), [1]);
    fixture.decide(Command::SetNodeAlive { node: NodeId(1), alive: false });
    fixture.settle();
    assert_eq!(fixture.state.tasks()[&TaskId(1)].node, Some(NodeId(2)));
}

#[test]
fn level_6_queues_one_run_confirms_no_stop_and_never_rewinds_a_schedule() {
    let mut fixture = fixture();
    fixture.state.cluster.as_mut().unwrap().level = Level(6);
    let rows = fixture.state.all_rows();
    fixture.store_changes(rows);
    for at in 1..=3 {
        run(&mut fixture, due(at - 1, at, true));
    }
    assert!(!is_skipped(&fixture, 2) && is_skipped(&fixture, 3));
    assert_eq!(placed(&mut fixture), [1]);
    report(&mut fixture, 1, TaskPhase::Running);
    fixture.propose(Command::CancelTask { task: TaskId(1) });
    assert_eq!(placed(&mut fixture), [0; 0], "the next run waits for the stop timeout");
    fixture.run_after(41);
    assert_eq!(placed(&mut fixture), [2]);
    let ahead = 9_000_000_000;
    let now = fixture.index * 1000;
    let spec = TaskSpec { terms: due(3, ahead, true), ..fixture.state.tasks()[&TaskId(1)].spec.clone() };
    fixture.apply_at(Timestamp(ahead), None, Command::RunTask(spec));
    assert!(run(&mut fixture, due(ahead, now, true)).refusal().is_some());
    assert!(fixture.rows.values().all(|row| format::level_of_row(row) <= Level(6)));
}
