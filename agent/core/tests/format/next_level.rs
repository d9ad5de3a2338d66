//! Tests the feature level after the newest one, before any release has it.

use blixard_core::state::{State, StateTable};
use blixard_model::command::{Command, LogEntry};
use blixard_model::format::level_of_entry;
use blixard_model::types::{Level, NodeId};
use blixard_testkit::samples::{TERM, entry, samples};

#[test]
fn only_data_of_the_new_level_has_its_marker() {
    let mut state = State::default();
    let put = samples().into_iter().find_map(|entry| match entry.command {
        Command::PutVm { spec, .. } => Some(spec),
        _ => None,
    });
    let mut spec = put.expect("there is one");
    spec.runners = vec!["/nix/store/cccccccccccccccccccccccccccccccc-new".parse().unwrap()];
    spec.motto = Some("onwards".to_owned());
    let put = |name: &str, spec| Command::PutVm { name: name.parse().unwrap(), spec, running: false, must: None };
    let greet = Command::UpgradeProbe { node: NodeId(1), words: "hello".to_owned() };
    let new = [greet, put("new", spec)].map(entry);
    for (index, entry) in (1..).zip(samples().iter().take(6).chain(&new)) {
        state.apply(index, TERM, &LogEntry::decode(&entry.encode()).unwrap());
    }
    assert_eq!(new.map(|entry| level_of_entry(&entry.encode())), [Level(13), Level(13)]);
    let rows = state.all_rows();
    let is_marked = |value: &[u8]| value.starts_with(&[0x8d, 0]);
    let marked = rows.iter().filter(|row| row.value.as_deref().is_some_and(is_marked));
    assert_eq!(marked.map(|row| (row.table, &*row.key)).collect::<Vec<_>>(), [(StateTable::Vms, &b"new"[..])]);
    assert!(rows.iter().any(|row| row.table == StateTable::Greetings));
    let read = State::from_rows(rows.iter().map(|row| (row.table, &row.key, row.value.as_ref().unwrap()))).unwrap();
    assert_eq!(read, state);
}
