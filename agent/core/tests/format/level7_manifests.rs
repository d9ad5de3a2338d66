//! Level 7: a host offers its manifest by hash.

use blixard_core::command::{Command, Entry, ManifestOrigin, ManifestReply, NewNode, Reply};
use blixard_core::manifest::Manifest;
use blixard_core::state::State;
use blixard_core::types::{Level, NodeId};
use blixard_testkit::samples::{MANIFEST, TERM, entry, joiner, samples};

use super::assert_golden_encoding;

const GOLDEN: &str = include_str!("golden/7-manifests.txt");

/// Returns one of several manifests, each of which most hosts must declare.
fn manifest(variant: u8) -> Manifest {
    let cluster = format!(
        r#""version": 1, "cluster": {{ "adopt": "most-hosts", "keepTasksSeconds": {} }},"#,
        600 + u32::from(variant)
    );
    Manifest::parse(MANIFEST.replacen(r#""version": 1,"#, &cluster, 1).as_bytes()).unwrap()
}

fn from(node: u64, authority: bool) -> ManifestOrigin {
    ManifestOrigin::Host { node: NodeId(node), activated: true, authority, carried: 0 }
}

/// Returns the log of two hosts, in which manifest 0 has been replaced by manifest 1.
fn log() -> Vec<Entry> {
    let host = NewNode { understands: Level(7), ..joiner(2) };
    let offer = |manifest| Command::OfferManifest { manifest, from: ManifestOrigin::User("admin".to_owned()) };
    let commands =
        [Command::RaiseLevel { level: Level(7) }, Command::Admit(host), offer(manifest(0)), offer(manifest(1))];
    samples().into_iter().take(2).chain(commands.map(entry)).collect()
}

#[test]
fn the_encoding_of_an_offer_by_hash_is_stable() {
    let by_hash = |variant| entry(Command::OfferManifestHash { hash: manifest(variant).hash(), from: from(1, false) });
    assert_golden_encoding(GOLDEN, Level(7), 0, &[log(), [0, 2].map(by_hash).into()].concat());
}

#[test]
fn an_offer_by_hash_equals_the_full_offer_once_the_content_is_stored() {
    let mut state = State::default();
    for (index, entry) in (1..).zip(log()) {
        state.apply(index, TERM, &entry);
    }
    let offers = [
        (1, from(1, false), true, ManifestReply::Equal),
        (0, from(1, false), true, ManifestReply::Held),
        (1, from(1, false), true, ManifestReply::Equal),
        (0, from(2, true), true, ManifestReply::Applied),
        (2, from(1, false), false, ManifestReply::Held),
        (2, from(2, false), true, ManifestReply::Applied),
    ];
    for (index, (variant, from, is_stored, result)) in (100..).zip(offers) {
        let (manifest, before, mut by_hash) = (manifest(variant), state.all_rows(), state.clone());
        let hash = manifest.hash();
        let short =
            by_hash.apply(index, TERM, &entry(Command::OfferManifestHash { hash, from: from.clone() })).answer.reply;
        let full = state.apply(index, TERM, &entry(Command::OfferManifest { manifest, from })).answer.reply;
        assert_eq!(full, Reply::Manifest { result, hash }, "{index}");
        let unknown = Reply::Manifest { result: ManifestReply::Unknown, hash };
        assert_eq!((short, by_hash.all_rows()), if is_stored { (full, state.all_rows()) } else { (unknown, before) });
    }
}
