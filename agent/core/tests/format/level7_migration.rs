//! Golden encoding of level 7: live migrations.

use blixard_core::state::State;
use blixard_model::command::{Command, LogEntry};
use blixard_model::format::level_of_entry;
use blixard_model::manifest::{LiveMode, Manifest};
use blixard_model::migration::{AttemptPhase, MigrationOutcome, Mobility};
use blixard_model::types::Level;
use blixard_testkit::samples::{MANIFEST, TERM, entry, migration_samples};

use super::assert_golden_encoding;
use super::level7_refusals::parse;

const GOLDEN: &str = include_str!("golden/7-migration.txt");

#[test]
fn migration_encoding_is_stable() {
    assert_golden_encoding(GOLDEN, Level(7), 0, &migration_samples());
}

/// `apply` ignores a stale report instead of refusing it, so the golden rows could lack a migration unnoticed.
#[test]
fn the_samples_leave_one_completed_and_one_current_migration() {
    let mut state = State::default();
    for (index, entry) in (1..).zip(migration_samples()) {
        state.apply(index, TERM, &entry);
    }
    assert!(matches!(state.last_migration(&parse("web-0")), Some(MigrationOutcome::Completed { .. })));
    assert_eq!(state.migration(&parse("web-1")).map(|migration| migration.phase), Some(AttemptPhase::Copying));
}

#[test]
fn only_a_migration_policy_that_differs_from_the_default_requires_the_level() {
    let (name, spec) = Manifest::parse(MANIFEST.as_bytes()).unwrap().vms.pop_first().unwrap();
    let level = |live| {
        let mut spec = spec.clone();
        spec.migration.live = live;
        level_of_entry(&entry(Command::PutVm { name: name.clone(), spec, running: true, must: None }).encode())
    };
    assert_eq!([LiveMode::Auto, LiveMode::Never].map(level), [1, 7].map(Level));
}

#[test]
fn only_a_report_with_a_mobility_requires_the_level() {
    let is_report = |entry: &LogEntry| matches!(entry.command, Command::Report { .. });
    let mut sample = migration_samples().into_iter().find(is_report).unwrap();
    let level = |mobility| {
        let Command::Report { vms, .. } = &mut sample.command else { unreachable!("it was found as one") };
        for vm in vms {
            vm.mobility = mobility;
        }
        level_of_entry(&sample.encode())
    };
    assert_eq!([None, Some(Mobility::HostCpu)].map(level), [1, 7].map(Level));
}
