//! Golden encoding of level 11: the record of a user's manifest that a host has offered too.

use blixard_core::command::{Command, ManifestOrigin};
use blixard_core::manifest::Manifest;
use blixard_core::types::Level;
use blixard_testkit::samples::{MANIFEST, entry, offer, samples};

use super::assert_golden_encoding;

#[test]
fn offered_manifest_encoding_is_stable() {
    let manifest = Manifest::parse(MANIFEST.as_bytes()).unwrap();
    let commands = [
        Command::RaiseLevel { level: Level(11) },
        Command::OfferManifest { manifest: manifest.clone(), from: ManifestOrigin::User("ada".to_owned()) },
        offer(manifest),
    ];
    let entries: Vec<_> = samples().into_iter().take(2).chain(commands.map(entry)).collect();
    assert_golden_encoding(include_str!("golden/11.txt"), Level(11), 0, &entries);
}
