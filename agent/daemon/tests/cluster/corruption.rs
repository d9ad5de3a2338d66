//! Corrupt or missing data: the agent refuses to start, and names the file and the fix.

use std::path::PathBuf;

use blixard_proto::api::StatusRequest;
use blixard_testkit::agents::{Host, manifest};

use super::{apply, cluster, wait_for_running};

/// Returns a stopped host whose data has several applied manifests.
async fn host_with_data() -> Host {
    let [alpha] = Host::uninitialised(["alpha"]);
    let agent = alpha.start();
    agent.wait_until_healthy().await;
    for name in ["a", "b", "c"] {
        apply(&agent, manifest(&[(name, "")])).await.unwrap();
        wait_for_running(&agent, 1).await;
    }
    agent.stop().await;
    alpha
}

/// Maps a file's content to a corrupted version.
type Damage = fn(&[u8]) -> Vec<u8>;

fn store(host: &Host) -> PathBuf {
    host.dir.path().join("data/raft/state.redb")
}

/// Returns the path of a segment of a host's WAL.
pub fn wal_segment(host: &Host) -> PathBuf {
    let files = std::fs::read_dir(host.dir.path().join("data/raft/log")).unwrap();
    let mut files = files.map(|file| file.unwrap().path());
    files.find(|path| path.extension().is_some_and(|end| end == "log")).expect("the log has a segment")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_corrupt_store_or_wal_is_reported_with_the_fix_and_left_unchanged() {
    let alpha = host_with_data().await;
    let store = store(&alpha);
    let log = wal_segment(&alpha);
    let flipped = |bytes: &[u8]| {
        let mut bytes = bytes.to_vec();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 1;
        bytes
    };
    let cut = |bytes: &[u8]| bytes[..bytes.len() / 2].to_vec();
    let emptied = |_: &[u8]| Vec::new();
    let foreign = |_: &[u8]| b"something else altogether, but long enough to be looked at in earnest".to_vec();
    let cases: [(&PathBuf, &str, Damage); 7] = [
        (&store, "cut short", cut),
        (&store, "emptied", emptied),
        (&store, "foreign", foreign),
        (&log, "a bit flipped", flipped),
        (&log, "cut short", cut),
        (&log, "emptied", emptied),
        (&log, "foreign", foreign),
    ];
    for (path, damage, make) in cases {
        let original = std::fs::read(path).unwrap();
        std::fs::write(path, make(&original)).unwrap();
        let refused = alpha.start().wait_for_exit().await.expect_err(damage);
        // A WAL truncated at a record boundary is valid but too short for the store, so the error names the directory.
        let named = refused.contains(&path.display().to_string())
            || refused.contains(&path.parent().unwrap().parent().unwrap().display().to_string());
        assert!(named, "{} {damage}: {refused}", path.display());
        let fix = ["move raft/ out of the data directory", "cluster"].iter().any(|word| refused.contains(word));
        assert!(fix, "{} {damage}: {refused}", path.display());
        std::fs::write(path, &original).unwrap();
    }
    // The failed starts caused no further damage.
    let agent = alpha.start();
    wait_for_running(&agent, 1).await;
    assert_eq!(alpha.units.state().requests.iter().filter(|action| *action == "start c-0").count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_store_or_wal_is_reported_and_no_second_cluster_is_bootstrapped() {
    let alpha = host_with_data().await;
    let id = {
        let agent = alpha.start();
        let id = cluster(&agent.wait_until_healthy().await).id.clone();
        agent.stop().await;
        id
    };
    let away = alpha.dir.path().join("away");
    for path in [store(&alpha), wal_segment(&alpha)] {
        std::fs::rename(&path, &away).unwrap();
        let refused = alpha.start().wait_for_exit().await.expect_err("half of its data is missing");
        assert!(refused.contains(&alpha.dir.path().join("data/raft").display().to_string()), "{refused}");
        assert!(refused.contains("move it back") || refused.contains("put back whichever was moved"), "{refused}");
        std::fs::rename(&away, &path).unwrap();
    }
    assert_eq!(cluster(&alpha.start().wait_until_healthy().await).id, id);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_agent_on_the_same_data_is_refused_and_the_first_continues() {
    let [mut alpha] = Host::uninitialised(["alpha"]);
    let agent = alpha.start();
    let id = cluster(&agent.wait_until_healthy().await).id.clone();
    let refused = alpha.start().wait_for_exit().await.unwrap_err();
    assert!(refused.contains("is in use by another agent"), "{refused}");
    assert!(refused.contains(&alpha.dir.path().join("data/raft").display().to_string()), "{refused}");
    // The second agent has not removed the first agent's socket.
    assert_eq!(cluster(&agent.wait_until_healthy().await).id, id);
    agent.client().await.status(StatusRequest::default()).await.unwrap();
    alpha.cpus = 5;
    agent.stop().await;
    assert_eq!(cluster(&alpha.start().wait_until_healthy().await).id, id);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_data_or_run_directory_that_cannot_be_created_is_named() {
    for directory in ["data", "run"] {
        let [alpha] = Host::uninitialised(["alpha"]);
        let path = alpha.dir.path().join(directory);
        std::fs::write(&path, "a file in its place").unwrap();
        let refused = alpha.start().wait_for_exit().await.unwrap_err();
        assert!(
            refused.contains(&path.display().to_string()) && refused.contains("configure another directory"),
            "{refused}"
        );
    }
}
