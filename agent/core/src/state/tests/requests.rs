//! Tests of request deduplication.

use blixard_model::command::{RequestIdentity, TaskSpec};
use blixard_model::types::ClientId;

use super::*;

#[test]
fn a_duplicate_request_executes_once_and_gets_the_same_response() {
    let mut fixture = Fixture::of_nodes(1);
    let spec = TaskSpec::new(vec!["true".to_owned()], Resources { cpus: 1, memory_mib: 1, disk_mib: 0 });
    let request = RequestIdentity::new(ClientId(1), 1, 1, 1_000);
    let entry =
        LogEntry { at: Timestamp(1), decided_in: None, request: Some(request), command: Command::RunTask(spec) };
    let first = fixture.state.apply(100, TERM, &entry);
    assert_eq!(first.answer, CommandResponse { index: 100, reply: Reply::Task(TaskId(1)) });
    let again = fixture.state.apply(101, TERM, &entry);
    assert_eq!((again.answer, again.changes.len(), fixture.state.tasks().len()), (first.answer, 0, 1));
    // A snapshot includes the cached responses.
    let rows = first.changes.into_iter().chain([fixture.state.sessions_row()]);
    let rows = rows.map(|change| (change.table, change.key, change.value.unwrap()));
    let rows: BTreeMap<_, _> = rows.map(|(table, key, value)| ((table, key), value)).collect();
    let all = fixture.rows.into_iter().chain(rows).collect::<BTreeMap<_, _>>();
    let copy = State::from_rows(all.into_iter().map(|((table, key), value)| (table, key, value))).unwrap();
    assert_eq!(copy, fixture.state);
}
