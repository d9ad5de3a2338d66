//! Online backups, and restoring a cluster from a backup.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use blixard_daemon::agent::recovery;
use blixard_model::types::Level;
use blixard_proto::api as proto;
use blixard_testkit::agents::{Api, Host, manifest, runner};

use super::removal::remove;
use super::{apply, assert_no_vm_runs_twice, cluster, node, start, wait_for_running, wait_for_servers};

/// Takes a backup through `agent`, writes it to `dir/name`, and verifies it.
pub async fn backup(agent: &Api, dir: &Path, name: &str) -> PathBuf {
    let mut client = agent.client().await;
    let mut pieces = client.backup(proto::BackupRequest::default()).await.unwrap().into_inner();
    let mut bytes = Vec::new();
    while let Some(piece) = pieces.message().await.unwrap() {
        bytes.extend(piece.bytes);
    }
    let file = dir.join(name);
    std::fs::write(&file, bytes).unwrap();
    recovery::verify(&file).unwrap();
    file
}

/// Restores a backup as a single-host cluster. Returns the new epoch.
pub fn restore(host: &Host, file: &Path, replaces: bool) -> Result<u64, String> {
    let examined = recovery::load_backup(file, host.config(), Level::NEWEST);
    let restored = examined.and_then(|restorable| restorable.restore(replaces));
    restored.map(|epoch| epoch.number).map_err(|error| blixard_sys::error_chain(&error))
}

/// Returns a request that creates a stopped, CLI-owned VM.
fn vm(name: &str) -> proto::PutVmRequest {
    let json = format!(
        r#"{{ "runners": ["{}"], "system": "{}", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 100, "kvm": false }}"#,
        runner(name),
        blixard_host::inventory::system()
    );
    proto::PutVmRequest { name: name.to_owned(), json: json.into_bytes(), running: false, must: 0 }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_from_any_server_has_all_acknowledged_writes_in_order() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let agents = start(&hosts).await;
    let dir = tempfile::tempdir().unwrap();
    let written = Arc::new(AtomicUsize::new(0));
    let writing = {
        let mut client = agents[0].client().await;
        let written = written.clone();
        tokio::spawn(async move {
            loop {
                let count = written.load(Ordering::SeqCst);
                client.put_vm(vm(&format!("vm-{count:04}x"))).await.unwrap();
                written.store(count + 1, Ordering::SeqCst);
            }
        })
    };
    for (at, agent) in agents.iter().enumerate() {
        let begun = written.load(Ordering::SeqCst);
        let file = backup(agent, dir.path(), &format!("{at}")).await;
        let ended = written.load(Ordering::SeqCst);
        let [delta] = Host::uninitialised(["delta"]);
        let restorable = recovery::load_backup(&file, delta.config(), Level::NEWEST).unwrap();
        assert_eq!(restorable.head().by.as_str(), hosts[at].name);
        let names: Vec<String> = restorable.state().instances().keys().map(ToString::to_string).collect();
        let expected: Vec<String> = (0..names.len()).map(|count| format!("vm-{count:04}x-0")).collect();
        assert_eq!(names, expected, "the writes were acknowledged in order");
        // One more write may have been in flight.
        assert!((begun..=ended + 1).contains(&names.len()), "{begun} {} {ended}", names.len());
    }
    writing.abort();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_is_restored_onto_new_hosts_that_start_nothing_before_the_old_ones_are_dead() {
    let old = Host::uninitialised(["alpha", "beta"]);
    let agents = old.each_ref().map(Host::start);
    for agent in &agents {
        wait_for_servers(agent, 1, 2).await;
    }
    // The backup is requested through the worker.
    apply(&agents[0], manifest(&[("a", ""), ("b", "")])).await.unwrap();
    wait_for_running(&agents[0], 2).await;
    let dir = tempfile::tempdir().unwrap();
    let file = backup(&agents[1], dir.path(), "backup").await;
    for agent in agents {
        agent.stop().await;
    }

    // New hosts, one of which reuses an old host's name.
    let mut new = Host::uninitialised(["alpha", "delta"]);
    new[1].role = "worker";
    let refused = restore(&new[1], &file, false).unwrap_err();
    assert!(refused.contains("cannot restore a backup on a worker") && refused.contains("node.role"), "{refused}");
    new[1].role = "auto";
    let refused = restore(&new[0], &file, false).unwrap_err();
    assert!(refused.contains("alpha is taken by a member") && refused.contains("--replace"), "{refused}");
    assert_eq!(restore(&new[0], &file, true).unwrap(), 2);
    let alpha = new[0].start();
    let delta = new[1].start();
    let is_back = |status: &proto::StatusReply| cluster(status).renewal == "restored" && status.nodes.len() == 3;
    let status = delta.wait_for_status("the cluster", is_back).await;
    assert_eq!((node(&status, "alpha").id, &*node(&status, "beta").role), (3, "absent"));
    assert!(status.instances.iter().all(|vm| vm.state != "running"), "{:?}", status.instances);
    assert!(new.iter().all(|host| host.units.state().requests.is_empty()));
    for host in &old {
        host.units.change(|held| held.observed.vms.clear());
    }
    remove(&delta, "beta", true).await.unwrap();
    wait_for_servers(&alpha, 1, 2).await;
    wait_for_running(&alpha, 2).await;
    assert_no_vm_runs_twice(&new);

    // A restore never overwrites existing cluster data.
    delta.stop().await;
    let refused = restore(&new[1], &file, true).unwrap_err();
    assert!(refused.contains("already contains cluster data"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_truncated_or_incompatible_backup_is_refused_and_leaves_no_data() {
    let [mut alpha, mut beta] = Host::uninitialised(["alpha", "beta"]);
    alpha.servers.pop();
    beta.servers.remove(0);
    let agent = alpha.start();
    agent.wait_until_healthy().await;
    let dir = tempfile::tempdir().unwrap();
    let file = backup(&agent, dir.path(), "backup").await;
    let bytes = std::fs::read(&file).unwrap();

    let half = dir.path().join("half");
    std::fs::write(&half, &bytes[..bytes.len() / 2]).unwrap();
    let refused = restore(&beta, &half, false).unwrap_err();
    assert!(refused.contains("half") && refused.contains("is truncated"), "{refused}");
    let missing = restore(&beta, &dir.path().join("missing"), false).unwrap_err();
    assert!(missing.contains("missing"), "{missing}");
    let newer =
        recovery::load_backup(&file, beta.config(), Level(0)).err().expect("the backup is rejected").to_string();
    assert!(
        newer.contains(&format!("feature level {}, but this agent supports at most level 0", Level::NEWEST)),
        "{newer}"
    );
    beta.secret = "another secret of thirty-two bytes or more";
    let foreign = restore(&beta, &file, false).unwrap_err();
    assert!(foreign.contains("encrypted with a different cluster secret"), "{foreign}");
    beta.secret = alpha.secret;

    // A host whose agent has only waited to join still counts as uninitialised.
    beta.servers.insert(0, "alpha@127.0.0.1:1".to_owned());
    let waiting = beta.start();
    waiting.client().await;
    waiting.stop().await;
    assert_eq!(restore(&beta, &file, false).unwrap(), 2);
    assert!(!beta.dir.path().join("data/raft.blank").exists());
    let restored = beta.start();
    let status = restored.wait_for_status("the cluster", |status| cluster(status).quorum).await;
    assert_eq!((cluster(&status).epoch, &*node(&status, "alpha").role), (2, "absent"));
    // The original cluster continues in its own epoch, independently of the restored one.
    assert_eq!(cluster(&agent.wait_until_healthy().await).epoch, 1);
}
