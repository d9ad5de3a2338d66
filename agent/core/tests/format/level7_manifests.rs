//! Level 7: a host offers its manifest by hash, and uploads it in parts.

use blixard_core::state::{State, StateTable};
use blixard_model::command::{Command, LogEntry, ManifestOrigin, ManifestReply, NewNode, Reply};
use blixard_model::format;
use blixard_model::manifest::Manifest;
use blixard_model::runner_history::ChoiceNumber;
use blixard_model::types::{Hash, Level, NodeId};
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

fn from(node: u64) -> ManifestOrigin {
    ManifestOrigin::Host {
        node: NodeId(node),
        activated: true,
        authority: false,
        carried: 0,
        number: ChoiceNumber::default(),
    }
}

/// Returns the log of two hosts, in which manifest 0 has been replaced by manifest 1.
fn log() -> Vec<LogEntry> {
    let host = NewNode { understands: Level(7), ..joiner(2) };
    let offer = |manifest| Command::OfferManifest { manifest, from: ManifestOrigin::User("admin".to_owned()) };
    let commands =
        [Command::RaiseLevel { level: Level(7) }, Command::Admit(host), offer(manifest(0)), offer(manifest(1))];
    samples().into_iter().take(2).chain(commands.map(entry)).collect()
}

/// Returns the commands that upload a manifest in two parts, after an offer has found it unknown.
fn upload(manifest: &Manifest) -> [Command; 3] {
    let hash = manifest.hash();
    let encoded = format::encode_row(manifest);
    let parts = <[&[u8]; 2]>::from(encoded.split_at(100));
    let [first, second] = parts.map(|bytes| Command::PutManifestPart { hash, bytes: bytes.to_vec() });
    [
        Command::ListManifestParts { hash, parts: parts.map(Hash::of).into(), level: format::level_of(manifest) },
        first,
        second,
    ]
}

#[test]
fn the_encoding_of_uploads_is_stable() {
    let offer = |variant, node| Command::OfferManifestHash {
        hash: manifest(variant).hash(),
        from: from(node),
        author: <_>::default(),
    };
    let applied = [[offer(2, 1), offer(2, 2)].as_slice(), &upload(&manifest(2)), &[offer(2, 1), offer(2, 2)]].concat();
    let pending = [[offer(3, 1)].as_slice(), &upload(&manifest(3)), &[offer(3, 1)]].concat();
    let unfinished = [[offer(4, 2)].as_slice(), &upload(&manifest(4))[..2]].concat();
    let uploads = [applied, pending, unfinished].concat().into_iter().map(entry);
    assert_golden_encoding(GOLDEN, Level(7), 2, &log().into_iter().chain(uploads).collect::<Vec<_>>());
}

#[test]
fn an_offer_by_hash_has_the_effect_of_the_full_offer() {
    let mut full = State::default();
    for (index, entry) in (1..).zip(log()) {
        full.apply(index, TERM, &entry);
    }
    let mut by_hash = full.clone();
    let authority = ManifestOrigin::Host {
        node: NodeId(2),
        activated: true,
        authority: true,
        carried: 0,
        number: ChoiceNumber::default(),
    };
    let offers = [
        (1, from(1), ManifestReply::Equal),
        (0, from(1), ManifestReply::Held),
        (1, from(1), ManifestReply::Equal),
        (0, authority, ManifestReply::Applied),
        (2, from(1), ManifestReply::Held),
        (2, from(2), ManifestReply::Applied),
    ];
    let other_rows = |state: &State| {
        let is_manifest = |table| {
            matches!(
                table,
                StateTable::Manifests | StateTable::Held | StateTable::ManifestContents | StateTable::ManifestParts
            )
        };
        state.all_rows().into_iter().filter(|row| !is_manifest(row.table)).collect::<Vec<_>>()
    };
    for (index, (variant, from, result)) in (100..).zip(offers) {
        let hash = manifest(variant).hash();
        let manifest = manifest(variant);
        let mut apply = |command| by_hash.apply(index, TERM, &entry(command)).answer.reply;
        let offer = Command::OfferManifestHash { hash, from: from.clone(), author: <_>::default() };
        let mut reply = apply(offer.clone());
        if reply.awaits_manifest_content() {
            reply = upload(&manifest).into_iter().chain([offer]).map(apply).collect::<Vec<_>>().pop().unwrap();
        }
        assert_eq!(reply, Reply::Manifest { result, hash }, "{index}");
        assert_eq!(full.apply(index, TERM, &entry(Command::OfferManifest { manifest, from })).answer.reply, reply);
        assert_eq!(other_rows(&by_hash), other_rows(&full));
        assert_eq!(by_hash.load_current_manifest(), full.load_current_manifest());
    }
}
