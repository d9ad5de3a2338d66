//! A host's own manifest: offered at start and on reload, and left pending if it is outdated.

use blixard_daemon::agent::Told;
use blixard_proto::api::{AcceptManifestRequest, RollBackManifestRequest, StatusReply};
use blixard_testkit::agents::{Agent, Host, manifest, manifest_of, wait_for};

use super::{apply, sees_whole, start};

/// Waits until exactly `vms` are declared and the number of pending manifests is `pending`.
async fn sees(agent: &Agent, vms: &[&str], held: usize) -> StatusReply {
    let wanted = |status: &StatusReply| {
        let declared = status.instances.iter().filter(|vm| vm.state != "stopping").map(|vm| vm.vm.as_str());
        declared.eq(vms.iter().copied()) && status.held.len() == held
    };
    agent.sees(&format!("{vms:?} and {held} held"), wanted).await
}

fn carry(host: &Host, vm: &str) {
    std::fs::write(host.manifest(), manifest(&[(vm, "")])).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hosts_manifest_is_applied_at_start_and_on_reload() {
    let hosts = Host::blank(["alpha", "beta", "gamma"]);
    carry(&hosts[1], "a");
    let agents = start(&hosts).await;
    sees(&agents[0], &["a"], 0).await;
    carry(&hosts[1], "b");
    agents[1].tell(Told::Reload).await;
    sees(&agents[2], &["b"], 0).await;
    // Reloading the same manifest changes nothing.
    agents[1].tell(Told::Reload).await;
    sees_whole(&agents[1], 3).await;
    sees(&agents[1], &["b"], 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_previously_current_manifest_stays_pending_until_a_user_accepts_it() {
    let hosts = Host::blank(["alpha"]);
    carry(&hosts[0], "a");
    let [agent] = start(&hosts).await;
    sees(&agent, &["a"], 0).await;
    apply(&agent, manifest_of(r#""servers": 1"#, &[("b", "")])).await.unwrap();
    agent.tell(Told::Reload).await;
    let status = sees(&agent, &["b"], 1).await;
    let held = &status.held[0];
    assert_eq!(held.node, "alpha");
    for expected in ["servers 1 → 3", "a-0"] {
        assert!(held.diff.iter().any(|line| line.contains(expected)), "{:?}", held.diff);
    }
    assert!(status.problems.iter().any(|problem| problem.contains("manifest accept") || problem.contains("held")));

    let mut client = agent.client().await;
    let wrong = AcceptManifestRequest { node: "beta".to_owned() };
    let refused = client.accept_manifest(wrong).await.unwrap_err();
    assert!(refused.message().contains("beta"), "{refused}");
    client.accept_manifest(AcceptManifestRequest { node: "alpha".to_owned() }).await.unwrap();
    sees(&agent, &["a"], 0).await;
    client.roll_back_manifest(RollBackManifestRequest { from: "a test".to_owned() }).await.unwrap();
    sees(&agent, &["b"], 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_authoritative_host_reapplies_an_old_manifest_on_reload_but_not_at_boot() {
    let [mut alpha] = Host::blank(["alpha"]);
    alpha.authority = true;
    carry(&alpha, "a");
    let agent = alpha.start();
    sees(&agent, &["a"], 0).await;
    apply(&agent, manifest(&[("b", "")])).await.unwrap();
    sees(&agent, &["b"], 0).await;
    agent.stop().await;
    for boots in [false, true] {
        if boots {
            std::fs::remove_file(alpha.dir.path().join("run/offered")).expect("the mark of what was offered");
        }
        let agent = alpha.start();
        sees(&agent, &["b"], 1).await;
        agent.stop().await;
    }
    let agent = alpha.start();
    sees(&agent, &["b"], 1).await;
    agent.tell(Told::Reload).await;
    sees(&agent, &["a"], 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_host_manifest_changes_nothing_and_the_next_valid_one_is_applied() {
    let hosts = Host::blank(["alpha"]);
    carry(&hosts[0], "a");
    let [agent] = start(&hosts).await;
    sees(&agent, &["a"], 0).await;
    std::fs::write(hosts[0].manifest(), r#"{ "version": 1, "vms": { "b": { "runers": [] } } }"#).unwrap();
    agent.tell(Told::Reload).await;
    sees(&agent, &["a"], 0).await;
    std::fs::remove_file(hosts[0].manifest()).unwrap();
    agent.tell(Told::Reload).await;
    sees(&agent, &["a"], 0).await;
    carry(&hosts[0], "c");
    agent.tell(Told::Reload).await;
    sees(&agent, &["c"], 0).await;
    wait_for("the units to follow", async || {
        let running: Vec<_> = hosts[0].units.held().observed.vms.keys().map(ToString::to_string).collect();
        if running == ["c-0"] { Ok(()) } else { Err(format!("{running:?}")) }
    })
    .await;
}
