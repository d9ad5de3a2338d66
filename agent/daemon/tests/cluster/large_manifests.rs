//! Manifests that do not fit in one log entry.

use std::path::Path;

use blixard_cluster::wal::Wal;
use blixard_daemon::agent::Control;
use blixard_model::command::{self, Command, LogEntry};
use blixard_model::format;
use blixard_model::manifest::Manifest;
use blixard_model::types::Hash;
use blixard_proto::api as proto;
use blixard_testkit::agents::{Agent, Host, manifest, wait_for};

use super::events::history;
use super::quorum::assert_outcome_unknown;
use super::{apply, cluster, start, wait_for_running};

/// Returns a manifest of about `mib` MiB. Only the VM `name` fits on a host.
fn large(mib: usize, name: &str) -> Vec<u8> {
    let filler = |number: usize| {
        let text = |entry: usize| Hash::of(format!("{number} {entry}").as_bytes()).to_string().repeat(16);
        let uses: Vec<_> = (0..64).map(text).collect();
        (format!("filler{number}"), format!(r#", "requires": {{ "zone": "none" }}, "uses": {uses:?}"#))
    };
    let fillers: Vec<_> = (0..mib * 16).map(filler).collect();
    manifest(&fillers.iter().map(|(name, more)| (&**name, &**more)).chain([(name, "")]).collect::<Vec<_>>())
}

async fn wait_for_vm(agent: &Agent, name: &str) -> proto::StatusReply {
    let runs = |vm: &proto::Instance| vm.vm == name && vm.state == "running";
    agent.wait_for_status(name, |status| status.instances.iter().any(runs)).await
}

/// Waits until a change has started the VM `name`. A large manifest is applied at a low priority, so on a busy machine
/// the response may say that the outcome is not known yet.
async fn wait_for_change<T>(agent: &Agent, response: Result<T, tonic::Status>, name: &str) {
    if let Err(error) = response {
        assert_outcome_unknown(&error);
    }
    wait_for_vm(agent, name).await;
}

/// Returns the bytes of all parts in a log.
fn uploaded_bytes(log: &Path) -> usize {
    let entries = Wal::open(log).unwrap().1.entries;
    let commands = entries.iter().filter_map(|entry| LogEntry::decode(&entry.data).ok()).map(|entry| entry.command);
    commands.map(|command| if let Command::PutManifestPart { bytes, .. } = command { bytes.len() } else { 0 }).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_that_declare_a_large_manifest_at_once_send_it_once_and_then_only_its_changes() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let first = large(6, "first");
    let size = format::encode_row(&Manifest::parse(&first).unwrap()).len();
    assert!(size > command::MAX_BYTES);
    for host in &hosts {
        std::fs::write(host.manifest(), manifest(&[])).unwrap();
    }
    let agents = start(&hosts).await;
    // The manifest fills the first segment, which the server then deletes.
    let log = hosts[0].dir.path().join("data/raft/log");
    let first_segment = log.join("0000000000000001.log");
    let kept = hosts[0].dir.path().join("kept");
    std::fs::hard_link(&first_segment, &kept).unwrap();
    for (name, json) in [("first", first), ("second", large(6, "second"))] {
        for (host, agent) in hosts.iter().zip(&agents) {
            std::fs::write(host.manifest(), &json).unwrap();
            agent.send(Control::Reload).await;
        }
        wait_for_vm(&agents[0], name).await;
    }
    let request = proto::RollBackManifestRequest { from: "a test".to_owned() };
    wait_for_change(&agents[0], agents[1].client().await.roll_back_manifest(request).await, "first").await;
    for agent in agents {
        agent.stop().await;
    }
    std::fs::rename(kept, first_segment).unwrap();
    let uploaded = uploaded_bytes(&log);
    assert!((size..size + size / 5).contains(&uploaded), "{uploaded} bytes for a manifest of {size}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_manifest_is_applied_and_audited_once_while_the_leader_changes() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let agents = start(&hosts).await;
    let json = large(6, "web");
    let mut client = agents[0].client().await;
    let plan = client
        .plan(proto::ManifestRequest { json: json.clone(), from: String::new(), ..<_>::default() })
        .await
        .unwrap();
    assert_eq!(plan.into_inner().planned.len(), 97);
    let before = cluster(&agents[0].wait_until_healthy().await).clone();
    let transfer = async {
        let has_begun = |status: &proto::StatusReply| cluster(status).applied > before.applied + 10;
        agents[0].wait_for_status("the upload", has_begun).await;
        wait_for("a new leader", async || {
            let transferred = client.transfer_leader(proto::TransferLeaderRequest::default()).await;
            transferred.map_err(|error| error.to_string())
        })
        .await
    };
    let (applied, _) = tokio::join!(apply(&agents[1], json), transfer);
    assert_eq!(applied.unwrap().result, "applied");
    assert!(cluster(&wait_for_vm(&agents[2], "web").await).term > before.term);
    let events = history(&agents[2], 0).await;
    assert_eq!(events.iter().filter(|event| event.reason.contains("apply a manifest")).count(), 1, "{events:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_pending_manifest_survives_a_restart_and_is_compared_only_on_request() {
    let hosts = Host::uninitialised(["alpha"]);
    std::fs::write(hosts[0].manifest(), large(7, "web")).unwrap();
    let agent = hosts[0].start();
    wait_for_vm(&agent, "web").await;
    apply(&agent, manifest(&[])).await.unwrap();
    wait_for_running(&agent, 0).await;
    agent.stop().await;
    let agent = hosts[0].start();
    let status = agent.wait_for_status("a pending manifest", |status| status.held.len() == 1).await;
    assert!(status.held[0].diff.concat().contains("blixard manifest ls"), "{:?}", status.held);
    let mut client = agent.client().await;
    let listed = client.list_manifests(proto::ListManifestsRequest::default()).await.unwrap().into_inner();
    let diff = &listed.held[0].diff;
    assert_eq!([&diff[0], &diff[100]], ["start filler0-0: new instance", "and 13 more"]);
    wait_for_change(&agent, client.accept_manifest(proto::AcceptManifestRequest::default()).await, "web").await;
}
