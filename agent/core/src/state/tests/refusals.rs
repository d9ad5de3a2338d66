use blixard_model::command::{Command, CommandResponse, LogEntry, MAX_MESSAGE_CHARS, Reply, RequestIdentity};
use blixard_model::format;
use blixard_model::refusal::{Refusal, RefusalReason};
use blixard_model::types::{ClientId, ClusterId, Level, Term, Timestamp};

use crate::state::State;
use crate::state::tests::{new_node, vm};

const TERM: Term = Term(1);
const LEGACY: &str = "there is no VM web: see `blixard vm ls`";

fn entry(command: Command, sequence: u64) -> LogEntry {
    let request = Some(RequestIdentity::new(ClientId(1), sequence, 1, u64::MAX));
    LogEntry { at: Timestamp(0), decided_in: command.is_decision().then_some(TERM), request, command }
}

fn cluster_at(level: u64) -> State {
    let mut first = new_node(1);
    first.understands = Level(level);
    let cluster = ClusterId::from_bytes([7; 16]);
    let bootstrap =
        Command::Bootstrap { cluster, ca_certificate: vec![1], sealed_ca_key: vec![2], first, listed_servers: 1 };
    let mut state = State::default();
    state.apply(1, TERM, &entry(bootstrap, 1));
    state
}

fn remove_web(sequence: u64) -> LogEntry {
    entry(Command::RemoveVm { name: "web".parse().unwrap() }, sequence)
}

fn not_found() -> Reply {
    Reply::Refusal(Box::new(Refusal::VmNotFound { vm: "web".parse().unwrap() }))
}

fn level_of_sessions(state: &State) -> Level {
    format::level_of_row(&state.sessions_row().value.unwrap())
}

#[test]
fn a_retry_gets_the_form_of_the_level_at_which_the_request_was_applied() {
    let mut state = cluster_at(6);
    let legacy = CommandResponse { index: 2, reply: Reply::Refused(LEGACY.to_owned()) };
    assert_eq!(state.apply(2, TERM, &remove_web(2)).answer, legacy);
    state.apply(3, TERM, &entry(Command::RaiseLevel { level: Level(7) }, 3));
    assert_eq!(state.apply(4, TERM, &remove_web(2)).answer, legacy);
    assert_eq!(level_of_sessions(&state), Level::OLDEST);

    let typed = CommandResponse { index: 5, reply: not_found() };
    assert_eq!(state.apply(5, TERM, &remove_web(4)).answer, typed);
    assert_eq!(level_of_sessions(&state), Level(7));
    let rows = state.all_rows().into_iter().filter_map(|row| Some((row.table, row.key, row.value?)));
    assert_eq!(State::from_rows(rows).unwrap().apply(6, TERM, &remove_web(4)).answer, typed);
}

#[test]
fn a_refused_raise_of_the_level_is_stored_as_text() {
    let mut state = cluster_at(6);
    let raise = entry(Command::RaiseLevel { level: Level(7) }, 2);
    let reply = state.apply(2, Term(2), &raise).answer.reply;
    assert!(matches!(reply.refusal(), Some(RefusalReason::Text(_))), "{reply:?}");
}

#[test]
fn an_agent_below_level_7_gets_text() {
    let text = "there is no VM web; hint: list the VMs with `blixard vm ls`";
    assert_eq!(not_found().readable_at(Level(6)), Reply::Refused(text.to_owned()));
    assert_eq!(not_found().readable_at(Level(7)), not_found());
}

#[test]
fn the_hint_has_its_own_line() {
    assert_eq!(
        not_found().refusal().unwrap().to_string(),
        "there is no VM web\nhint: list the VMs with `blixard vm ls`"
    );
    assert_eq!(Refusal::TaskWithoutCommand.to_string(), "the task has no command");
}

#[test]
fn quoted_input_is_truncated_only_from_level_7() {
    let stored_bytes = |level| {
        let mut spec = vm("web", 1);
        spec.system = "x".repeat(100_000);
        let put = Command::PutVm { name: "web".parse().unwrap(), spec, running: true, must: None };
        let reply = cluster_at(level).apply(2, TERM, &entry(put, 2)).answer.reply;
        assert!(reply.refusal().is_some(), "{reply:?}");
        format::encode_row(&reply).len()
    };
    assert!(stored_bytes(6) > 100_000);
    assert!(stored_bytes(7) < 2 * MAX_MESSAGE_CHARS);
}
