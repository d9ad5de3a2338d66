//! Fuzzes the decoding of entries, rows and manifests, and the effect of corrupt entries on the state.

use std::collections::BTreeMap;

use blixard_core::state::{RowChange, State, StateTable};
use blixard_model::command::{Command, LogEntry};
use blixard_model::manifest::Manifest;
use blixard_model::types::{Failover, Generation, Level, NodeId};

use super::bytes::Bytes;
use crate::samples::{
    MANIFEST, TERM, entry, migration_samples, offer, replication_samples, samples, scheduling_samples,
};

const MAX_ENTRIES: u64 = 100;

/// Applies a log of corrupted entries and checks that those that still decode do no harm.
///
/// # Panics
/// Panics if an invariant is violated.
pub fn entries(bytes: &[u8]) {
    let mut bytes = Bytes::new(bytes);
    let mut state = State::default();
    let mut rows = BTreeMap::new();
    // Commands about copies and migrations do nothing in an early state, so any prefix of their log may stay intact.
    let (samples, intact) = if bytes.chance(96) {
        let samples = if bytes.chance(85) {
            replication_samples()
        } else if bytes.chance(128) {
            migration_samples()
        } else {
            scheduling_samples()
        };
        let intact = 5 + bytes.below(samples.len() - 5);
        (samples, intact)
    } else {
        (samples(), 5)
    };
    for index in 1..=MAX_ENTRIES {
        // Apply the bootstrap entries intact first, so that there is a state to corrupt.
        let founding = usize::try_from(index - 1).ok().filter(|place| *place < intact);
        let sample = founding.map_or_else(|| bytes.one_of(&samples), |place| samples[place].clone());
        let mut encoded = sample.encode();
        if founding.is_none() && bytes.chance(160) {
            bytes.corrupt(&mut encoded);
        }
        if bytes.chance(4) {
            encoded = bytes.take(255).to_vec();
        }
        if let Ok(entry) = LogEntry::decode(&encoded) {
            assert_eq!(LogEntry::decode(&entry.encode()).expect("the value was just encoded"), entry);
            for RowChange { table, key, value } in apply_and_check_rejection(&mut state, index, &entry) {
                match value {
                    Some(value) => rows.insert((table, key), value.to_vec()),
                    None => rows.remove(&(table, key)),
                };
            }
        }
        if bytes.is_empty() && founding.is_none() {
            break;
        }
    }
    check_row_loading(&state, rows, &mut bytes);
}

/// Loads the rows as from a snapshot, first intact and then corrupted.
fn check_row_loading(state: &State, rows: BTreeMap<(StateTable, Vec<u8>), Vec<u8>>, bytes: &mut Bytes) {
    let RowChange { table, key, value } = state.sessions_row();
    let sessions = value.map(|value| (table, key, value.to_vec()));
    let mut rows: Vec<_> = rows.into_iter().map(|((table, key), value)| (table, key, value)).chain(sessions).collect();
    let read = State::from_rows(rows.clone()).expect("the rows were just written");
    assert!(read == *state, "the state changed in a round trip");
    for _ in 0..4 {
        let place = bytes.below(rows.len());
        let (_, key, value) = &mut rows[place];
        let what = if bytes.chance(64) { key } else { value };
        bytes.corrupt(what);
        drop(State::from_rows(rows.clone()));
    }
}

fn apply_and_check_rejection(state: &mut State, index: u64, entry: &LogEntry) -> Vec<RowChange> {
    let before = state.clone();
    let outcome = state.apply(index, TERM, entry);
    // A rejection of a client request is stored for retries.
    if entry.request.is_none() && outcome.answer.reply.refusal().is_some() {
        assert!(*state == before && outcome.changes.is_empty(), "{entry:?}");
    }
    outcome.changes
}

/// Parses a corrupted manifest and one made of random bytes.
///
/// # Panics
/// Panics if an invariant is violated.
pub fn manifest(bytes: &[u8]) {
    let mut damaged = MANIFEST.as_bytes().to_vec();
    Bytes::new(bytes).corrupt(&mut damaged);
    for json in [bytes, &damaged] {
        if let Ok(manifest) = Manifest::parse(json) {
            manifest.validate().expect("a parsed manifest is valid");
            let has_unit = |id| {
                manifest
                    .vms
                    .values()
                    .any(|spec| spec.unit(&id, Generation(1), Failover::Manual, Level::NEWEST).is_some())
            };
            assert!(manifest.instances().all(has_unit), "{json:?}");
            let entry = LogEntry { command: offer(manifest), ..entry(Command::AcceptManifest { node: NodeId(1) }) };
            assert_eq!(LogEntry::decode(&entry.encode()).expect("the value was just encoded"), entry);
        }
    }
}
