//! Compatibility with the relays of the releases with feature levels 7 to 11: their messages, and their copies on disk.

use std::fmt::Debug;
use std::fs;
use std::path::Path;
use std::process::Command;

use blixard_host::files::FileIdentity;
use blixard_host::volumes::note::Note;
use blixard_model::migration::{BlockedReason, MigrationFailure};
use blixard_model::replication::{CopyMode, Denial};
use blixard_model::types::{Attempt, BootTime};
use blixard_relay::migration::wire as migration;
use blixard_relay::wire::{
    self, AssumedContent, CopyPosition, Durability, HelloPayload, ImageExtent, ImageSpec, Proof, Receipt,
    ReplicationHello, ReplicationRequest, ReplicationResponse, Watermark,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cluster::Cluster;
use crate::host::Images;
use crate::instance;
use crate::peer::frame;

const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/released");

/// Returns a line with the frame of each message. The tests of peers show that a relay uses the same framing.
fn lines<T: Serialize + DeserializeOwned + PartialEq + Debug>(name: &str, messages: &[T]) -> String {
    let line = |message: &T| {
        let bytes = frame(message, &[]);
        assert_eq!(&postcard::from_bytes::<T>(&bytes[8..]).unwrap(), message);
        let digits: Vec<_> = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        format!("{name} {}\n", digits.concat())
    };
    messages.iter().map(line).collect()
}

/// Compares messages with the file that is named after their protocol.
fn assert_released(protocol: &[u8], lines: &[String]) {
    let name = str::from_utf8(protocol).unwrap().replace('/', "-");
    let released = fs::read_to_string(format!("{RELEASES}/7/{name}.txt")).unwrap();
    let now = lines.concat();
    assert!(now == released, "a released relay cannot decode these messages of {name}:\n{now}");
}

#[test]
fn the_messages_about_volumes_keep_their_released_bytes() {
    let hello = ReplicationHello {
        instance: instance(),
        attempt: Attempt(300),
        resumes: true,
        images: vec![ImageSpec { name: "data.img".to_owned(), bytes: 1 << 40 }],
        allocated_bytes: 4096,
        lineages: [[1; 16], [2; 16]],
    };
    let extent = ImageExtent { image: 1, offset: 1 << 33, bytes: 512 };
    let requests = [
        ReplicationRequest::Write(extent),
        ReplicationRequest::Zero(extent),
        ReplicationRequest::Compare(extent, None),
        ReplicationRequest::Compare(extent, Some([3; 32])),
        ReplicationRequest::Repair(extent, [4; 32]),
        ReplicationRequest::Finish,
        ReplicationRequest::Note,
        ReplicationRequest::Ping,
    ];
    let mut responses =
        vec![ReplicationResponse::Done, ReplicationResponse::Differs, ReplicationResponse::Failed("why".to_owned())];
    responses.extend(
        [AssumedContent::Known, AssumedContent::Blank, AssumedContent::Unknown].map(ReplicationResponse::Welcome),
    );
    responses.extend([Denial::Unexpected, Denial::Sealed, Denial::Lost].map(ReplicationResponse::Denied));
    let all = [lines("hello", &[hello]), lines("request", &requests), lines("response", &responses)];
    assert_released(wire::PROTOCOL, &all);
    assert_eq!(wire::MAX_PAYLOAD_BYTES, 4 << 20, "a released relay sends and accepts this much");
}

/// Later levels have the messages of level 7. Level 8 adds this payload to responses, and level 10 its last variant.
#[test]
fn the_durability_of_a_copy_keeps_its_released_bytes() {
    let payloads = [Durability::Crashed, Durability::Synced(300), Durability::Closed];
    assert_eq!(payloads.map(|payload| postcard::to_vec(&payload).unwrap()), [&[0][..], &[1, 0xac, 2], &[2]]);
}

#[test]
fn a_proof_is_invisible_to_a_primary_and_absent_from_a_standby_before_level_11() {
    let proof = Proof { position: CopyPosition { attempt: Attempt(300), syncs: 7 }, closed: None };
    let payload = Receipt::encode(Durability::Synced(2), proof);
    assert_eq!(payload, [1, 2, 0xac, 2, 7, 0]);
    assert_eq!(postcard::from_bytes(&payload), Ok(Durability::Synced(2)));

    assert_eq!(Receipt::decode(&payload).proof, Some(proof));
    assert_eq!(Receipt::decode(&[1, 2]), Receipt { durability: Some(Durability::Synced(2)), proof: None });
    assert_eq!(Receipt::decode(&[]), Receipt::default());
}

/// Level 11 appends a proof to the durability.
#[test]
fn the_proof_of_a_closed_copy_keeps_its_released_bytes() {
    let proof = Proof { position: CopyPosition { attempt: Attempt(300), syncs: 7 }, closed: Some([9; 16]) };
    let released = [&[2, 0xac, 2, 7, 1][..], &[9; 16]].concat();
    assert_eq!(Receipt::encode(Durability::Closed, proof), released);
    assert_eq!(Receipt::decode(&released), Receipt { durability: Some(Durability::Closed), proof: Some(proof) });
}

#[test]
fn a_watermark_is_invisible_to_a_standby_and_absent_from_a_primary_before_level_12() {
    let released = fs::read(format!("{RELEASES}/11/stopped/note.json")).unwrap();
    let note: Note = serde_json::from_slice(&released).unwrap();
    let received: HelloPayload = serde_json::from_slice(&released).unwrap();
    assert_eq!(received, HelloPayload { note: note.clone(), watermark: None });

    let payload = HelloPayload { note, watermark: Some(Watermark { series: u64::MAX, count: 7 }) };
    let sent = serde_json::to_vec(&payload).unwrap();
    assert_eq!(serde_json::from_slice::<Note>(&sent).unwrap(), payload.note);
    assert_eq!(serde_json::from_slice::<HelloPayload>(&sent).unwrap(), payload);
    assert_eq!(Watermark::decode(&[]), None);
}

/// Both relays derive this name, and it is stored across a reboot into another release.
#[test]
fn the_name_of_a_closed_copy_keeps_its_released_value() {
    let name = wire::closed_lineage(Attempt(300), [2; 16]);
    assert_eq!(u128::from_be_bytes(name), 0xfe0a_4b08_26a5_c943_dbdc_c822_26f1_98d2);
}

#[test]
fn the_messages_of_a_migration_keep_their_released_bytes() {
    let booted = "/nix/store/0c6kzph7l0dcbfmjap64f0czdafn3b7x-microvm-qemu-db-0".parse().unwrap();
    let guest = migration::GuestProfile { booted, cpu: [("leaf".to_owned(), 1 << 31)].into() };
    let hello = migration::MigrationHello { instance: instance(), attempt: Attempt(300), guest };
    let messages = [migration::MigrationMessage::Stream, migration::MigrationMessage::End(BootTime(1 << 40))];
    let failures = [
        MigrationFailure::Cancelled,
        MigrationFailure::Stopped,
        MigrationFailure::TargetUnavailable,
        MigrationFailure::CopyOutOfSync,
        MigrationFailure::TimedOut,
        MigrationFailure::NotConverged(900),
        MigrationFailure::NoQuorum,
        MigrationFailure::Blocked(BlockedReason::CpuVendor("beta".parse().unwrap())),
        MigrationFailure::Unsupported("why".to_owned()),
        MigrationFailure::Error("why".to_owned()),
    ];
    let mut responses = vec![migration::MigrationResponse::Welcome(BootTime(1 << 41))];
    responses.extend(failures.map(migration::MigrationResponse::Failed));
    let all = [lines("hello", &[hello]), lines("message", &messages), lines("response", &responses)];
    assert_released(migration::PROTOCOL, &all);
}

#[test]
fn a_released_copy_is_restored_from_its_undo_log_and_promoted() {
    for level in 7..=11 {
        restore_and_promote(&Path::new(RELEASES).join(format!("{level}/standby.tar.gz")));
    }
}

/// Records the unpacked images as the copy's files. An archive cannot keep their inodes, so they would count as replaced.
fn adopt_images(copy: &Path) {
    let path = copy.join("copy.json");
    let mut record: serde_json::Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    for (name, file) in record.get_mut("files").and_then(|files| files.as_object_mut()).into_iter().flatten() {
        let identity = FileIdentity::from(&fs::metadata(copy.join("images").join(name)).unwrap());
        *file = serde_json::to_value(identity).unwrap();
    }
    fs::write(path, record.to_string()).unwrap();
}

fn restore_and_promote(archive: &Path) {
    let mut cluster = Cluster::new(CopyMode::Replica, 1);
    cluster.hosts[1].stop_relay();
    let standby = cluster.standby();
    let mut tar = Command::new("tar");
    tar.args(["--no-same-owner", "--transform=s/mail-0/db-0/", "-xzf"]).arg(archive);
    assert!(tar.current_dir(&standby.directory).status().unwrap().success());
    adopt_images(&standby.directory.path().join("vms/.standby/db-0"));
    assert!(cluster.copy().0["disk0.img"].starts_with(&vec![b'B'; 3 << 20]), "the resync has overwritten the copy");

    cluster.hosts[1].start_relay();
    cluster.record.attempt = Attempt(1000);
    cluster.accept_older_copy();
    cluster.promote();
    let empty = vec![0; 16 << 20];
    let mut written = empty.clone();
    written[..3 << 20].fill(b'A');
    assert_eq!(cluster.volumes(), Images([("disk0.img".to_owned(), written), ("disk1.img".to_owned(), empty)].into()));
    assert_eq!(cluster.primary().volumes.read_note("db-0").unwrap().ids().len(), 2);
}
