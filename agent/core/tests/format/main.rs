//! Golden tests for the encoding of each feature level, which is frozen once an agent with that level is released.
//!
//! `golden/1.txt` was written by the first release. It has one entry of each kind and all rows of the resulting state.
//! `golden/2.txt` to `golden/11.txt` have the same for the additions of each later level. All of them are released.
//! `golden/12.txt` is that of the unreleased level.

use std::collections::BTreeSet;

use blixard_core::state::{RowChange, State, StateTable};
use blixard_model::command::{Command, InstancePhase, LogEntry, VmReport};
use blixard_model::types::{Generation, Level};
use blixard_testkit::samples::{TERM, samples};

mod level10;
mod level11;
mod level12;
mod level2;
mod level3;
mod level4;
mod level5;
mod level6;
mod level7;
mod level7_exits;
mod level7_maintenance;
mod level7_manifests;
mod level7_migration;
mod level7_needs;
mod level7_refusals;
mod level7_replication;
mod level7_scheduling;
mod level7_tasks;
mod level7_values;
mod level7_volumes;
mod level8;
mod level9;
mod level9_images;
#[cfg(feature = "next-level")]
mod next_level;

const FIRST: &str = include_str!("golden/1.txt");

/// Returns the remaining fields of each line that starts with `word`. The last field is a name.
fn golden_fields<'a>(file: &'a str, word: &str) -> Vec<Vec<&'a str>> {
    let lines = file.lines().map(|line| line.split(' ').collect::<Vec<_>>());
    lines.filter(|fields| fields[0] == word).map(|fields| fields[1..].to_vec()).collect()
}

/// Returns a report of an instance's first placement, with nothing but its phase.
fn plain_report(instance: &str, phase: InstancePhase) -> VmReport {
    VmReport {
        instance: instance.parse().expect("an instance"),
        generation: Generation(1),
        phase,
        restarts: 0,
        message: String::new(),
        ends: 0,
        last_exit: None,
        mobility: None,
        finding: None,
    }
}

fn hex(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(bytes)
}

fn bytes(hex: &str) -> Vec<u8> {
    data_encoding::HEXLOWER.decode(hex.as_bytes()).expect("the text is hexadecimal")
}

fn name(command: &Command) -> String {
    format!("{command:?}").chars().take_while(|letter| letter.is_alphanumeric()).collect()
}

/// Asserts that `entries` and the resulting rows match the golden `file`, and that the rows are in `tables` of the
/// tables that the level adds.
fn assert_golden_encoding(file: &str, level: Level, tables: usize, entries: &[LogEntry]) {
    let mut state = State::default();
    for (index, entry) in (1..).zip(entries) {
        let reply = state.apply(index, TERM, entry).answer.reply;
        assert_eq!(reply.refusal(), None);
    }
    let now: Vec<_> = entries.iter().map(|entry| vec![hex(&entry.encode()), name(&entry.command)]).collect();
    let rows = rows_of(&state);
    let lines = |word: &str, all: &[Vec<String>]| -> Vec<String> {
        all.iter().map(|fields| format!("{word} {}", fields.join(" "))).collect()
    };
    let actual = [lines("entry", &now), lines("row", &rows)].concat().join("\n");
    assert!(
        now == golden_fields(file, "entry") && rows == golden_fields(file, "row"),
        "the bytes of level {level} have changed, but levels up to 11 are released: gate the change on a later \
         level. They are now:\n{actual}\n"
    );
    for fields in golden_fields(file, "entry") {
        assert_eq!(hex(&LogEntry::decode(&bytes(fields[0])).expect(fields[1]).encode()), fields[0], "{}", fields[1]);
    }
    let has_rows = |table: &&StateTable| rows.iter().any(|row| row[2] == table.name());
    assert_eq!(StateTable::ALL.iter().filter(|table| table.since() == level).filter(has_rows).count(), tables);
}

/// A golden file of each level has rows in this many of the level's tables.
#[test]
fn no_table_is_added_without_a_golden_row() {
    let tables = |level| StateTable::ALL.iter().filter(|table| table.since() == Level(level)).count();
    assert_eq!([2, 3, 4, 5, 6, 7, 12].map(tables), [2, 3, 1, 1, 2, 2, 1]);
}

#[test]
fn level_1_entry_encoding_is_stable() {
    let now: Vec<_> = samples().iter().map(|entry| vec![hex(&entry.encode()), name(&entry.command)]).collect();
    assert_eq!(now, golden_fields(FIRST, "entry"));
    for fields in golden_fields(FIRST, "entry") {
        let entry = LogEntry::decode(&bytes(fields[0])).expect(fields[1]);
        assert_eq!(hex(&entry.encode()), fields[0], "{}", fields[1]);
    }
}

/// Identifies each command by its variant index, which is encoded after the timestamp and two empty fields.
#[test]
fn golden_file_covers_every_level_1_command() {
    let of_first = |entry: &&LogEntry| entry.command.since() == Level::OLDEST && entry.request.is_none();
    let held: BTreeSet<u8> = samples().iter().filter(of_first).map(variant_index).collect();
    let last = *held.last().expect("there are some");
    assert_eq!(held.len(), usize::from(last) + 1, "a variant before the last is missing: {held:?}");
    // If this agent supports a later level, the next variant may belong to that level.
    if Level::NEWEST == Level::OLDEST {
        let next = postcard::from_bytes::<Command>(&[last + 1]);
        assert!(matches!(next, Err(postcard::DeserializerError::Custom(_))), "there is another command");
    }
}

fn variant_index(entry: &LogEntry) -> u8 {
    let bare = LogEntry { at: blixard_model::types::Timestamp(0), decided_in: None, request: None, ..entry.clone() };
    bare.encode()[4]
}

fn rows_of(state: &State) -> Vec<Vec<String>> {
    let row = |RowChange { table, key, value }| {
        vec![hex(&key), hex(&value.expect("all rows have one")), table.name().to_owned()]
    };
    state.all_rows().into_iter().map(row).collect()
}

#[test]
fn level_1_row_encoding_is_stable() {
    let mut state = State::default();
    for (index, fields) in (1..).zip(golden_fields(FIRST, "entry")) {
        state.apply(index, TERM, &LogEntry::decode(&bytes(fields[0])).expect(fields[1]));
    }
    let rows = rows_of(&state);
    assert_eq!(rows, golden_fields(FIRST, "row"));
    let missing = StateTable::ALL.iter().filter(|table| table.since() == Level::OLDEST);
    let missing: Vec<_> = missing.filter(|table| rows.iter().all(|row| row[2] != table.name())).collect();
    assert!(missing.is_empty(), "no row of {missing:?} is held");
}
