//! Golden encoding of level 7: the store share, the links that macvtaps require, and shared storage.

use blixard_model::command::{Command, LogEntry};
use blixard_model::format::{level_of, level_of_entry};
use blixard_model::manifest::Manifest;
use blixard_model::types::Level;
use blixard_testkit::samples::{MANIFEST, entry, offer, samples};

use super::assert_golden_encoding;

const GOLDEN: &str = include_str!("golden/7-needs.txt");

const GOLDEN_MOUNTS: &str = include_str!("golden/7-mounts.txt");

fn manifest(field: &str) -> Manifest {
    Manifest::parse(MANIFEST.replace(r#""restart": "always""#, field).as_bytes()).expect("the manifest is valid")
}

fn registration(need: &str) -> LogEntry {
    let mut registration = samples().swap_remove(1);
    let Command::RegisterNode { understands, info, .. } = &mut registration.command else { unreachable!() };
    *understands = Level(7);
    info.capabilities = [need.parse().expect("a need")].into();
    registration
}

#[test]
fn link_and_store_share_encoding_is_stable() {
    let new = [
        entry(Command::RaiseLevel { level: Level(7) }),
        registration("link:eno1"),
        entry(offer(manifest(r#""sharesStore": true, "needs": ["link:eno1"]"#))),
    ];
    assert_golden_encoding(GOLDEN, Level(7), 0, &samples().into_iter().take(2).chain(new).collect::<Vec<_>>());
}

#[test]
fn only_links_and_the_store_share_require_the_level() {
    let fields = [r#""needs": ["bridge:br1"]"#, r#""needs": ["bridge:br1", "link:eno1"]"#, r#""sharesStore": true"#];
    assert_eq!(fields.map(|field| level_of(&manifest(field))), [5, 7, 7].map(Level));
    assert_eq!(["bridge:br1", "link:eno1"].map(|need| level_of_entry(&registration(need).encode())), [5, 7].map(Level));
}

#[test]
fn shared_storage_encoding_is_stable_and_requires_the_level() {
    let new = [
        entry(Command::RaiseLevel { level: Level(7) }),
        registration("mount:/mnt/vms"),
        entry(offer(manifest(r#""needs": ["mount:/mnt/vms", "fence:reset"]"#))),
    ];
    assert_golden_encoding(GOLDEN_MOUNTS, Level(7), 0, &samples().into_iter().take(2).chain(new).collect::<Vec<_>>());
    for need in ["mount:/mnt/vms", "fence:reset"] {
        assert_eq!(level_of(&manifest(&format!(r#""needs": ["{need}"]"#))), Level(7));
        assert_eq!(level_of_entry(&registration(need).encode()), Level(7));
    }
}
