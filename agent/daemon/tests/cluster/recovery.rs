//! Recovery from the data of one host after a permanent loss of quorum.

use blixard_daemon::agent::boot;
use blixard_daemon::agent::recovery::{self, RecoveryError};
use blixard_model::types::Level;
use blixard_model::unit::{ObservedVm, UnitPhase};
use blixard_testkit::agents::{Agent, Api, Host, manifest, wait_for};

use super::removal::remove;
use super::units::{run_task, wait_for_task};
use super::{
    apply, assert_no_vm_runs_twice, cluster, instance, leader, node, start, wait_for_all_servers, wait_for_running,
    wait_for_servers,
};

/// Recovers a single-host cluster from this host's data. Returns the new epoch.
fn recover(host: &Host) -> u64 {
    recovery::load_survivor(host.config(), Level::NEWEST).unwrap().recover().unwrap().number
}

fn units(host: &Host) -> Vec<String> {
    host.units.state().observed.vms.keys().map(ToString::to_string).collect()
}

async fn wait_until_absent(agent: &Api, names: &[&str]) {
    agent
        .wait_for_status("the absent hosts", |status| {
            let is_absent = |name: &&str| node(status, name).role == "absent";
            let report =
                status.problems.iter().any(|problem| problem.contains("recovered") && problem.contains(names[0]));
            cluster(status).quorum && report && names.iter().all(is_absent)
        })
        .await;
}

/// Starts three hosts with one VM each, and stops the first two agents.
async fn cluster_without_quorum() -> ([Host; 3], [Option<Agent>; 3]) {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let mut agents = start(&hosts).await.map(Some);
    apply(agents[0].as_ref().unwrap(), manifest(&[("a", ""), ("b", ""), ("c", "")])).await.unwrap();
    for agent in agents.iter().flatten() {
        wait_for_running(agent, 3).await;
    }
    for agent in &mut agents[..2] {
        agent.take().unwrap().stop().await;
    }
    (hosts, agents)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_survivor_starts_nothing_until_every_other_node_is_dead_or_has_rejoined() {
    let (hosts, [.., gamma]) = cluster_without_quorum().await;
    assert_eq!(recover(&hosts[1]), 2);
    hosts[1].units.state().requests.clear();
    let beta = hosts[1].start();
    wait_until_absent(&beta, &["alpha", "gamma"]).await;
    let advises_rejoin =
        |line: &String| line.starts_with("host gamma is unreachable") && line.contains("cluster rejoin");
    beta.wait_for_status("the hint for gamma", |status| status.problems.iter().any(advises_rejoin)).await;
    let before = units(&hosts[1]);
    assert_eq!(before.len(), 1);
    let declared = manifest(&[("a", ""), ("b", ""), ("c", ""), ("d", "")]);
    apply(&beta, declared).await.unwrap();
    let reason = |status: &blixard_proto::api::StatusReply| instance(status, "d-0").map(|d| d.reason.clone());
    let held =
        |status: &_| reason(status).is_some_and(|reason| reason.contains("may still be running on alpha, gamma"));
    beta.wait_for_status("the pending reason", held).await;
    let task = run_task(&beta, "true", 1).await;

    // A member of the old epoch is refused, and its VMs keep running.
    let old = units(&hosts[2]);
    let gamma = gamma.unwrap();
    let is_reported = |status: &blixard_proto::api::StatusReply| {
        status.problems.iter().any(|problem| problem.contains("epoch 2-") && problem.contains("blixard cluster rejoin"))
    };
    let id = node(&gamma.wait_for_status("the rejoin hint", is_reported).await, "gamma").id;
    wait_until_absent(&beta, &["gamma"]).await;
    gamma.stop().await;
    assert_eq!(units(&hosts[2]), old);

    remove(&beta, "alpha", true).await.unwrap();
    hosts[0].units.change(|held| held.observed.vms.clear());
    wait_until_absent(&beta, &["gamma"]).await;
    assert_eq!(hosts[1].units.state().requests, Vec::<String>::new(), "the instance may still be running on gamma");
    wait_for_task(&beta, &task, "pending").await;

    // gamma runs a VM that the survivor does not know. That VM is stopped, and the VMs placed on gamma keep running.
    let stray = || "stray-0".parse().unwrap();
    hosts[2].units.change(|held| {
        let vm = held.observed.vms.values().next().unwrap().clone();
        held.observed.vms.insert(stray(), ObservedVm { phase: UnitPhase::Running, ..vm });
        held.requests.clear();
    });
    recovery::rejoin(&hosts[2].config()).unwrap();
    let gamma = hosts[2].start();
    wait_for_servers(&gamma, 1, 2).await;
    wait_for_running(&beta, 4).await;
    wait_for_task(&beta, &task, "running").await;
    let actions = hosts[2].units.state().requests.clone();
    assert_eq!(actions[0], "stop stray-0", "{actions:?}");
    assert!(old.iter().all(|id| !actions.iter().any(|actions| actions.ends_with(id))), "{old:?} {actions:?}");
    assert!(before.iter().all(|id| !hosts[1].units.state().requests.iter().any(|actions| actions.ends_with(id))));
    assert_no_vm_runs_twice(&hosts);
    let status = wait_for_servers(&beta, 1, 2).await;
    assert_eq!((cluster(&status).epoch, &*cluster(&status).renewal), (2, "recovered"));
    assert_eq!(node(&status, "gamma").id, id, "the host keeps its ID");

    // A reinstalled host joins under its old name as usual.
    let mut hosts = hosts;
    hosts[0].dir = tempfile::tempdir().unwrap();
    let alpha = hosts[0].start();
    wait_for_all_servers(&alpha, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_survivor_that_has_rebooted_says_why_its_own_vm_does_not_start() {
    let (hosts, [.., gamma]) = cluster_without_quorum().await;
    gamma.unwrap().stop().await;
    let own = units(&hosts[1]);
    hosts[1].units.change(|held| held.observed.vms.clear());
    std::fs::remove_file(boot::file(&hosts[1].config().node.run_dir)).unwrap();
    recover(&hosts[1]);
    let is_explained = |status: &_| {
        own.iter()
            .all(|name| instance(status, name).is_some_and(|shown| shown.reason.contains("running on alpha, gamma")))
    };
    assert_eq!(own.len(), 1);
    hosts[1].start().wait_for_status("the reason", is_explained).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_was_left_out_advises_only_to_rejoin_and_starts_nothing_after_a_boot() {
    let (hosts, [.., gamma]) = cluster_without_quorum().await;
    recover(&hosts[1]);
    let beta = hosts[1].start();
    wait_until_absent(&beta, &["alpha", "gamma"]).await;
    let gamma = gamma.unwrap();
    let status = gamma
        .wait_for_status("the recovery", |status| status.problems.concat().contains("restored without gamma"))
        .await;
    for problem in &status.problem_details {
        assert!(problem.hint.is_empty() || problem.hint.contains("cluster rejoin"), "{problem:?}");
    }

    // alpha and gamma would have a quorum in the old epoch.
    hosts[0].units.change(|held| held.observed.vms.clear());
    std::fs::remove_file(boot::file(&hosts[0].config().node.run_dir)).unwrap();
    let start_held = async || {
        let alpha = hosts[0].start();
        let mut client = alpha.client().await;
        wait_for("the reason", async || {
            let report = client.status(blixard_proto::api::StatusRequest::default()).await.unwrap_err();
            if report.message().contains("restored without alpha") { Ok(()) } else { Err(report.message().to_owned()) }
        })
        .await;
        alpha.stop().await;
    };
    start_held().await;
    // The proof outlasts the recovered server.
    beta.stop().await;
    start_held().await;
    assert!(units(&hosts[0]).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_of_an_earlier_epoch_rejoins_after_each_recovery() {
    let (hosts, [.., gamma]) = cluster_without_quorum().await;
    gamma.unwrap().stop().await;
    for epoch in 2..4 {
        assert_eq!(recover(&hosts[0]), epoch);
        let alpha = hosts[0].start();
        wait_until_absent(&alpha, &["beta", "gamma"]).await;
        for host in &hosts[1..] {
            let kept = recovery::rejoin(&host.config()).unwrap();
            assert!(
                kept.ends_with(format!("raft.epoch-{}", epoch - 1)) && kept.join("state.redb").exists(),
                "{kept:?}"
            );
        }
        let beta = hosts[1].start();
        let gamma = hosts[2].start();
        for agent in [&alpha, &beta, &gamma] {
            assert_eq!(cluster(&wait_for_all_servers(agent, 3).await).epoch, epoch);
            wait_for_running(agent, 3).await;
        }
        for agent in [alpha, beta, gamma] {
            agent.stop().await;
        }
    }
    // A host that discards data of the current epoch cannot rejoin, because it may have voted in that epoch.
    recovery::rejoin(&hosts[2].config()).unwrap();
    let _alpha = hosts[0].start();
    let _beta = hosts[1].start();
    let gamma = hosts[2].start();
    let mut client = gamma.client().await;
    wait_for("the reason", async || {
        let report = client.status(blixard_proto::api::StatusRequest::default()).await.unwrap_err();
        let is_reported =
            report.message().contains("the current cluster epoch") && report.message().contains("node replace");
        if is_reported { Ok(()) } else { Err(report.message().to_owned()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn uncommitted_entries_in_the_survivors_log_are_kept() {
    let (hosts, at, alone, change) = super::quorum::leader_without_followers().await;
    change.await.unwrap().unwrap_err();
    alone.stop().await;
    let survivor = recovery::load_survivor(hosts[at].config(), Level::NEWEST).unwrap();
    let (last, uncommitted) = survivor.entries();
    assert!(uncommitted > 0 && last > uncommitted, "{uncommitted} of {last}");
    survivor.recover().unwrap();
    let agent = hosts[at].start();
    let status = agent.wait_for_status("the change", |status| instance(status, "lonely-0").is_some()).await;
    assert_eq!(leader(&agent.wait_for_status("a leader", |status| cluster(status).quorum).await, &hosts), at);
    assert!(cluster(&status).applied > last);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_impossible_recovery_is_refused_and_changes_nothing() {
    let [mut alpha, beta] = Host::uninitialised(["alpha", "beta"]);
    alpha.servers.pop();
    let refused = |host: &Host, understands| match recovery::load_survivor(host.config(), understands) {
        Ok(_) => panic!("recovery was not refused"),
        Err(error) => blixard_sys::error_chain(&error),
    };
    let raft = |host: &Host| host.dir.path().join("data/raft");
    assert!(refused(&alpha, Level::NEWEST).contains("no cluster data found in"));
    assert!(!raft(&alpha).exists());
    let agent = alpha.start();
    agent.wait_until_healthy().await;
    let locked = refused(&alpha, Level::NEWEST);
    assert!(locked.contains("is in use by another agent; hint: stop the other agent first"), "{locked}");
    agent.stop().await;
    assert!(refused(&alpha, Level(0)).contains(&format!("the cluster is at feature level {}", Level::NEWEST)));
    alpha.secret = "another secret of thirty-two bytes or more";
    let foreign = refused(&alpha, Level::NEWEST);
    assert!(foreign.contains("encrypted with a different cluster secret"), "{foreign}");
    alpha.secret = beta.secret;
    std::fs::create_dir(alpha.dir.path().join("data/raft.epoch-1")).unwrap();
    let kept = recovery::load_survivor(alpha.config(), Level::NEWEST).unwrap().recover();
    assert!(
        matches!(&kept, Err(error @ RecoveryError::ArchiveExists { .. }) if error.to_string().contains("interrupted")),
        "{kept:?}"
    );
    // A host that has not joined yet has nothing to recover.
    let waiting = beta.start();
    waiting.client().await;
    waiting.stop().await;
    assert!(refused(&beta, Level::NEWEST).contains("no cluster data found in"));
    let agent = alpha.start();
    assert_eq!(cluster(&agent.wait_until_healthy().await).epoch, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_interrupted_recovery_leaves_either_the_old_or_the_new_cluster() {
    let [mut alpha, _] = Host::uninitialised(["alpha", "beta"]);
    alpha.servers.pop();
    let agent = alpha.start();
    agent.wait_until_healthy().await;
    agent.stop().await;
    // Simulate a crash before the new data is complete. The final swap is atomic.
    let unfinished = alpha.dir.path().join("data/raft.unfinished");
    std::fs::create_dir(&unfinished).unwrap();
    std::fs::write(unfinished.join("state.redb"), b"half a store").unwrap();
    let agent = alpha.start();
    assert_eq!(cluster(&agent.wait_until_healthy().await).epoch, 1);
    agent.stop().await;
    assert_eq!(recover(&alpha), 2);
    assert!(!unfinished.exists());
    let agent = alpha.start();
    assert_eq!(cluster(&agent.wait_until_healthy().await).epoch, 2);
}
