//! A cluster whose feature level is below that of the previous release.

use blixard_daemon::agent::boot;
use blixard_model::types::Level;
use blixard_proto::api::{StatusReply, TransferLeaderRequest};
use blixard_proto::problem::ProblemCode;
use blixard_testkit::agents::{Agent, Host, manifest, wait_for};

use super::backup::{backup, restore};
use super::{apply, cluster, instance, start, wait_for_running};

const OUTDATED: Level = Level(Level::PREVIOUS_RELEASE.0 - 1);

/// Returns hosts with outdated agents, and a delay before each raise that no test outlasts.
fn outdated_hosts<const N: usize>(names: [&'static str; N]) -> [Host; N] {
    let mut hosts = Host::uninitialised(names);
    for host in &mut hosts {
        host.traits.max_level = OUTDATED;
        host.level_after = 3600;
    }
    hosts
}

/// Returns a manifest with one VM on each of these hosts, named after it.
fn pinned_vms(hosts: &[&str]) -> Vec<u8> {
    let pins: Vec<_> = hosts.iter().map(|host| format!(r#", "host": "{host}""#)).collect();
    manifest(&hosts.iter().copied().zip(pins.iter().map(String::as_str)).collect::<Vec<_>>())
}

async fn upgrade(host: &mut Host, agent: Agent) -> Agent {
    agent.stop().await;
    host.traits.max_level = Level::NEWEST;
    host.start()
}

async fn lead_from(agent: &Agent, name: &str) {
    agent.wait_for_status("a leader", |status| cluster(status).quorum).await;
    wait_for("the leadership", async || {
        let transferred = agent.client().await.transfer_leader(TransferLeaderRequest { name: name.to_owned() }).await;
        let status = agent.wait_for_status("a leader", |status| cluster(status).quorum).await;
        if cluster(&status).leader == name { Ok(()) } else { Err(format!("{transferred:?}")) }
    })
    .await;
}

/// Returns whether `text` says that the hosts `lacking` must be upgraded. They are named in the order of their joining.
fn advises_upgrade(text: &str, lacking: &str) -> bool {
    let reversed = lacking.rsplit(" and ").collect::<Vec<_>>().join(" and ");
    [lacking, &reversed].iter().any(|hosts| text.contains(&format!("upgrade Blixard on {hosts};")))
}

/// Waits until the status says that the hosts `lacking` must be upgraded.
async fn wait_for_advice(agent: &Agent, lacking: &str) -> StatusReply {
    let advises = |status: &StatusReply| {
        let mut problems = status.problem_details.iter();
        problems.any(|problem| problem.is(ProblemCode::UpgradeRequired) && advises_upgrade(&problem.hint, lacking))
    };
    agent.wait_for_status(&format!("the advice to upgrade {lacking}"), advises).await
}

async fn wait_for_raise(agent: &Agent) -> StatusReply {
    let status = agent.wait_for_status("a raise", |status| cluster(status).feature_level > OUTDATED.0).await;
    assert_eq!(cluster(&status).feature_level, Level::PREVIOUS_RELEASE.0);
    status
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_changes_until_the_last_reachable_agent_is_upgraded() {
    let mut hosts = outdated_hosts(["alpha", "beta", "gamma"]);
    let [alpha, beta, gamma] = start(&hosts).await;
    apply(&alpha, pinned_vms(&["alpha", "beta", "gamma"])).await.unwrap();
    wait_for_running(&alpha, 3).await;
    let requests = |hosts: &[Host; 3]| hosts.each_ref().map(|host| host.units.state().requests.clone());
    let before = requests(&hosts);

    let alpha = upgrade(&mut hosts[0], alpha).await;
    // The upgraded agent refuses a write under an older leader, and as the leader refuses that of an older agent.
    for (leader, name, writer) in [(&beta, "beta", &alpha), (&alpha, "alpha", &gamma)] {
        lead_from(leader, name).await;
        wait_for_advice(&alpha, "beta and gamma").await;
        wait_for_advice(&gamma, "beta and gamma").await;
        let refused = apply(writer, manifest(&[])).await.unwrap_err();
        assert!(refused.message().contains("nothing was changed"), "{refused}");
        assert!(advises_upgrade(refused.message(), "beta and gamma"), "{refused}");
    }

    let status = wait_for_advice(&alpha, "beta and gamma").await;
    let shown = ["alpha-0", "beta-0"].map(|name| instance(&status, name).unwrap().state.as_str());
    assert_eq!(shown, ["unknown", "running"]);
    assert!(status.survival.unwrap().unknown[0].contains("nothing fails over to an upgraded host"));

    let _beta = upgrade(&mut hosts[1], beta).await;
    assert_eq!(cluster(&wait_for_advice(&alpha, "gamma").await).feature_level, OUTDATED.0);

    let _gamma = upgrade(&mut hosts[2], gamma).await;
    wait_for_raise(&alpha).await;
    let is_delayed = |status: &StatusReply| {
        let upgrade = cluster(status).upgrade.as_ref();
        upgrade.is_some_and(|upgrade| upgrade.level == Level::NEWEST.0 && upgrade.rises_at > 0)
    };
    alpha.wait_for_status("the usual delay before the newest level", is_delayed).await;
    wait_for_running(&alpha, 3).await;
    assert_eq!(requests(&hosts), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rebooted_host_starts_its_vm_once_the_last_outdated_host_is_down() {
    let mut hosts = outdated_hosts(["alpha", "beta", "gamma"]);
    let [alpha, beta, gamma] = start(&hosts).await;
    apply(&alpha, pinned_vms(&["alpha", "gamma"])).await.unwrap();
    wait_for_running(&alpha, 2).await;

    let _beta = upgrade(&mut hosts[1], beta).await;
    alpha.stop().await;
    std::fs::remove_file(boot::file(&hosts[0].config().node.run_dir)).unwrap();
    hosts[0].units.state().observed.vms.clear();
    hosts[0].traits.max_level = Level::NEWEST;
    let alpha = hosts[0].start();

    let status = wait_for_advice(&alpha, "gamma").await;
    let own = instance(&status, "alpha-0").unwrap();
    assert_eq!(own.state, "pending", "{own:?}");
    assert!(hosts[0].units.state().observed.vms.is_empty());

    gamma.stop().await;
    wait_for_raise(&alpha).await;
    let has_started = async || hosts[0].units.state().observed.vms.keys().next().map(drop).ok_or("no VM".to_owned());
    wait_for("the VM of alpha", has_started).await;

    let exit = hosts[2].start().wait_for_exit().await.unwrap_err();
    assert!(exit.contains("upgrade this agent"), "{exit}");
    assert_eq!(hosts[2].units.state().observed.vms.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_cluster_raises_its_level_without_its_absent_hosts() {
    let hosts = outdated_hosts(["alpha"]);
    let [alpha] = start(&hosts).await;
    let dir = tempfile::tempdir().unwrap();
    let file = backup(&alpha, dir.path(), "cluster.backup").await;
    alpha.stop().await;

    let [mut delta] = Host::uninitialised(["delta"]);
    delta.level_after = 3600;
    restore(&delta, &file, false).unwrap();
    assert_eq!(wait_for_raise(&delta.start()).await.nodes.len(), 2);
}
