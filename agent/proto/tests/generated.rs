//! `proto/generated` is made from `proto/*.proto`. It is committed, so that a build needs no compiler of protocols.
//!
//! `BLIXARD_WRITE=1 cargo test -p blixard-proto --test generated` makes it anew.

use std::path::Path;

/// The messages that the page gets as JSON.
const SHOWN: [&str; 14] = [
    "Amount",
    "Cluster",
    "Event",
    "Explained",
    "Instance",
    "LogLine",
    "Loss",
    "MeasureReply",
    "Node",
    "Reboots",
    "Rollout",
    "Upgrade",
    "Verdict",
    "Worker",
];

/// Their fields that the page doesn't show, and that would be a quarter of its first status.
const UNSHOWN: [&str; 7] = [
    "Instance.failover",
    "Instance.generation",
    "Instance.last_exit",
    "Instance.owner",
    "Instance.priority",
    "Instance.replica",
    "Worker.hypervisors",
];

#[test]
fn the_generated_code_is_that_of_the_protocols() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"));
    let fresh = tempfile::tempdir().unwrap();
    let compiled = protox::compile([folder.join("api.proto"), folder.join("peer.proto")], [&folder]).unwrap();
    let builder = SHOWN.iter().fold(tonic_prost_build::configure(), |builder, message| {
        builder.message_attribute(format!(".blixard.api.v1.{message}"), "#[derive(serde::Serialize)]")
    });
    let builder = UNSHOWN
        .iter()
        .fold(builder, |builder, field| builder.field_attribute(format!(".blixard.api.v1.{field}"), "#[serde(skip)]"));
    builder.out_dir(fresh.path()).compile_fds(compiled).unwrap();

    let mut names: Vec<_> = std::fs::read_dir(fresh.path()).unwrap().map(|file| file.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, ["blixard.api.v1.rs", "blixard.peer.v1.rs"]);
    for name in names {
        let text = std::fs::read_to_string(fresh.path().join(&name)).unwrap();
        let committed = folder.join("generated").join(&name);
        if std::env::var_os("BLIXARD_WRITE").is_some() {
            std::fs::write(&committed, &text).unwrap();
        }
        assert!(
            std::fs::read_to_string(&committed).is_ok_and(|has| has == text),
            "{} is not what proto/*.proto says: BLIXARD_WRITE=1 cargo test -p blixard-proto --test generated makes it anew",
            committed.display(),
        );
    }
}
