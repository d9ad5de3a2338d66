//! Golden encoding of level 11: the record of a manifest that no host has declared.

use blixard_core::state::State;
use blixard_model::command::{Command, LogEntry, ManifestOrigin};
use blixard_model::manifest::Manifest;
use blixard_model::types::Level;
use blixard_testkit::samples::{MANIFEST, TERM, entry, samples};

use super::assert_golden_encoding;

fn apply(manifest: Manifest) -> LogEntry {
    entry(Command::OfferManifest { manifest, from: ManifestOrigin::User("ada".to_owned()) })
}

fn raise_level() -> LogEntry {
    entry(Command::RaiseLevel { level: Level(11) })
}

fn sample() -> Manifest {
    Manifest::parse(MANIFEST.as_bytes()).unwrap()
}

#[test]
fn undeclared_manifest_encoding_is_stable() {
    let entries: Vec<_> = samples().into_iter().take(2).chain([raise_level(), apply(sample())]).collect();
    assert_golden_encoding(include_str!("golden/11.txt"), Level(11), 0, &entries);
}

#[test]
fn a_users_manifest_from_before_level_11_is_kept_because_a_host_may_declare_it() {
    let later = (0..300).map(|number| {
        let mut manifest = Manifest::default();
        manifest.cluster.replace_servers_after_seconds = 1000 + number;
        apply(manifest)
    });
    let entries = samples().into_iter().take(2).chain([apply(sample()), raise_level()]).chain(later);
    let mut state = State::default();
    for (index, entry) in (1..).zip(entries) {
        assert_eq!(state.apply(index, TERM, &entry).answer.reply.refusal(), None);
    }
    assert!(state.is_earlier_manifest(sample().hash()));
}
