//! Quorum loss and leadership transfer.

use std::time::Instant;

use blixard_daemon::agent::AgentOptions;
use blixard_model::unit::{ObservedVm, UnitPhase};
use blixard_proto::api as proto;
use blixard_testkit::agents::{Agent, Host, manifest, wait_for};
use tokio::task::JoinHandle;
use tonic::Code;

use super::corruption::wal_segment;
use super::{
    REQUEST_TIMEOUT, apply, assert_no_vm_runs_twice, cluster, instance, leader, start, wait_for_all_servers,
    wait_for_running,
};

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_proposals_and_reads_fail_clearly_and_status_reports_it() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let [alpha, beta, gamma] = start(&hosts).await;
    beta.stop().await;
    gamma.stop().await;
    let status = alpha.wait_for_status("no quorum", |status| !cluster(status).quorum).await;
    assert_eq!((&*cluster(&status).leader, cluster(&status).servers), ("", 3));
    assert!(status.problems.iter().any(|problem| problem.contains("no leader")), "{:?}", status.problems);

    let begin = Instant::now();
    let refused = apply(&alpha, manifest(&[("web", "")])).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    assert!(refused.message().contains("majority") && refused.message().contains("nothing was changed"), "{refused}");
    let explain = proto::ExplainRequest { vm: "web".to_owned(), ..Default::default() };
    let refused = alpha.client().await.explain(explain).await.unwrap_err();
    assert_eq!(refused.code(), Code::DeadlineExceeded, "{refused}");
    assert!(refused.message().contains("no quorum"), "{refused}");
    assert!(begin.elapsed() < 4 * REQUEST_TIMEOUT, "{:?}", begin.elapsed());
    // After a while, the status names the unreachable servers, and explains how to recover without them.
    let has_recovery_hint = |text: &str| {
        let lost = ["beta (", "gamma ("].iter().all(|name| text.contains(name));
        lost && text.contains("3 servers is reachable; connected: alpha;") && text.contains("`blixard cluster recover`")
    };
    let outage = alpha
        .wait_for_status("the recovery hint", |status| status.problems.iter().any(|problem| has_recovery_hint(problem)))
        .await;
    assert!(outage.nodes.iter().all(|host| host.alive == (host.name == "alpha")), "{:?}", outage.nodes);
    let refused = apply(&alpha, manifest(&[("web", "")])).await.unwrap_err();
    assert!(has_recovery_hint(refused.message()), "{refused}");
    assert!(!cluster(&status).confirmed, "no quorum confirmed the status");

    // Stale reads are still served from this node's local state.
    let mut client = alpha.client().await;
    let freshness = proto::Freshness::Stale.into();
    let explain = proto::ExplainRequest { vm: "web".to_owned(), freshness };
    assert_eq!(client.explain(explain).await.unwrap_err().code(), Code::NotFound);
    assert_eq!(
        client
            .list_tasks(proto::ListTasksRequest { freshness, ..Default::default() })
            .await
            .unwrap()
            .into_inner()
            .tasks,
        []
    );
    let manifests = client.list_manifests(proto::ListManifestsRequest { freshness, ..<_>::default() }).await.unwrap();
    assert_eq!(manifests.into_inner().heads, []);
    let known = client.status(proto::StatusRequest { freshness }).await.unwrap().into_inner();
    assert_eq!((known.nodes.len(), cluster(&known).confirmed), (3, false));

    // A second server restores the quorum. The refused proposal never took effect.
    let beta = hosts[1].start();
    let status = beta.wait_for_status("a quorum", |status| cluster(status).quorum && cluster(status).confirmed).await;
    assert_eq!(status.instances, []);
    assert_eq!(apply(&beta, manifest(&[("web", "")])).await.unwrap().result, "applied");
    let gamma = hosts[2].start();
    for agent in [&alpha, &beta, &gamma] {
        wait_for_all_servers(agent, 3).await;
    }
    assert_no_vm_runs_twice(&hosts);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_an_explanation_shows_no_unreachable_host_as_up() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let [alpha, beta, gamma] = start(&hosts).await;
    apply(&alpha, manifest(&[("a", ""), ("b", ""), ("c", "")])).await.unwrap();
    let status = wait_for_running(&alpha, 3).await;
    tokio::join!(beta.stop(), gamma.stop());
    alpha.wait_for_status("the outage", |status| status.nodes.iter().filter(|host| host.alive).count() == 1).await;
    for placed in status.instances {
        let request = proto::ExplainRequest { vm: placed.vm, freshness: proto::Freshness::Stale.into() };
        let explained = alpha.client().await.explain(request).await.unwrap().into_inner().instances.remove(0);
        assert_eq!(explained.instance.unwrap().state, if placed.node == "alpha" { "running" } else { "unknown" });
        for verdict in explained.verdicts {
            assert_eq!(verdict.obstacle == "is unreachable", verdict.node != "alpha", "{verdict:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_waiting_for_a_quorum_shuts_down_on_request() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    for agent in start(&hosts).await {
        agent.stop().await;
    }
    // Both the reconciler and the node's registration are waiting for the cluster.
    let alpha = hosts[0].start();
    alpha.wait_for_status("no quorum", |status| !cluster(status).quorum).await;
    alpha.stop().await;
}

pub type PendingApply = JoinHandle<Result<tonic::Response<proto::ApplyReply>, tonic::Status>>;

/// Returns the hosts, the index and agent of a leader whose followers have stopped, and a proposal that is only in the
/// leader's log. The leader keeps its role for longer than the proposal timeout.
pub async fn leader_without_followers() -> ([Host; 3], usize, Agent, PendingApply) {
    let traits = AgentOptions { election_ticks: 3000, ..AgentOptions::default() };
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]).map(|host| Host { traits: traits.clone(), ..host });
    let mut agents = start(&hosts).await.map(Some);
    let at = leader(&wait_for_all_servers(agents[0].as_ref().unwrap(), 3).await, &hosts);
    let [alone, first, second] = [at, (at + 1) % 3, (at + 2) % 3].map(|at| agents[at].take().unwrap());
    tokio::join!(first.stop(), second.stop());
    let mut client = alone.client().await;
    let change = tokio::spawn(async move {
        let request =
            proto::ManifestRequest { json: manifest(&[("lonely", "")]), from: "a test".to_owned(), ..<_>::default() };
        client.apply(request).await
    });
    wait_for("the change in the log", async || {
        let log = std::fs::read(wal_segment(&hosts[at])).unwrap();
        if log.windows(6).any(|bytes| bytes == b"lonely") { Ok(()) } else { Err(format!("{} bytes", log.len())) }
    })
    .await;
    (hosts, at, alone, change)
}

#[track_caller]
pub fn assert_outcome_unknown(error: &tonic::Status) {
    assert_eq!(error.code(), Code::DeadlineExceeded, "{error}");
    assert!(error.message().contains("the outcome is unknown"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proposal_that_times_out_has_an_unknown_outcome_and_may_commit_later() {
    let (hosts, at, alone, change) = leader_without_followers().await;
    assert_outcome_unknown(&change.await.unwrap().unwrap_err());
    let _follower = hosts[(at + 1) % 3].start();
    alone.wait_for_status("the change", |status| instance(status, "lonely-0").is_some()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proposal_in_flight_at_shutdown_has_an_unknown_outcome() {
    let (_hosts, _, alone, change) = leader_without_followers().await;
    alone.stop().await;
    assert_outcome_unknown(&change.await.unwrap().unwrap_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_transfers_leadership_before_shutting_down() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let mut agents = start(&hosts).await.map(Some);
    let status = wait_for_all_servers(agents[0].as_ref().unwrap(), 3).await;
    let at = leader(&status, &hosts);
    let term = cluster(&status).term;
    let follower = (at + 1) % 3;
    agents[at].take().unwrap().stop().await;
    // The transfer has already started an election, without waiting for an election timeout.
    let mut terms = Vec::new();
    for agent in agents.iter().flatten() {
        let at_once = proto::StatusRequest { freshness: proto::Freshness::Stale.into() };
        let mut watched = agent.client().await.watch_status(at_once).await.unwrap();
        let status = watched.get_mut().message().await.unwrap().unwrap();
        terms.push(cluster(&status).term);
    }
    assert!(terms.iter().any(|seen| *seen > term), "{terms:?} after {term}");
    let agent = agents[follower].as_ref().unwrap();
    agent.wait_for_status("another leader", |status| cluster(status).quorum && leader(status, &hosts) != at).await;
    assert_eq!(apply(agent, manifest(&[("web", "")])).await.unwrap().result, "applied");
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_is_transferred_to_the_named_server_from_any_host() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let mut agents = start(&hosts).await.map(Some);
    let transfer = async |via: &Agent, name: &str| {
        let request = proto::TransferLeaderRequest { name: name.to_owned() };
        via.client().await.transfer_leader(request).await.map(|reply| reply.into_inner().leader)
    };
    let at = leader(&wait_for_all_servers(agents[0].as_ref().unwrap(), 3).await, &hosts);
    // Send the request to the leader, to the target, and to a third server.
    for (via_index, leader_index) in [(at, (at + 1) % 3), ((at + 2) % 3, (at + 2) % 3), (at, (at + 1) % 3)] {
        let agent = agents[via_index].as_ref().unwrap();
        assert_eq!(transfer(agent, hosts[leader_index].name).await.unwrap(), hosts[leader_index].name);
        agent.wait_for_status("the new leader", |status| cluster(status).leader == hosts[leader_index].name).await;
    }
    let leader_index = (at + 1) % 3;
    let stays = at;
    let stops = (at + 2) % 3;
    let agent = agents[leader_index].as_ref().unwrap();
    let refused = transfer(agent, hosts[leader_index].name).await.unwrap_err();
    assert!(refused.message().contains("is already the leader"), "{refused}");
    assert_eq!(transfer(agent, "delta").await.unwrap_err().code(), Code::NotFound);
    agents[stops].take().unwrap().stop().await;
    let agent = agents[leader_index].as_ref().unwrap();
    agent
        .wait_for_status("an unreachable host", |status| {
            status.nodes.iter().any(|node| node.name == hosts[stops].name && !node.alive)
        })
        .await;
    let refused = transfer(agent, hosts[stops].name).await.unwrap_err();
    assert!(refused.message().contains("it is unreachable"), "{refused}");
    assert_eq!(
        transfer(agents[stays].as_ref().unwrap(), "").await.unwrap(),
        hosts[stays].name,
        "the only remaining candidate"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_restart_no_unit_changes_before_the_cluster_confirms_the_state() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let [alpha, beta, gamma] = start(&hosts).await;
    apply(&gamma, manifest(&[("a", ""), ("b", ""), ("c", "")])).await.unwrap();
    let status = wait_for_running(&gamma, 3).await;
    let own = status.instances.iter().find(|vm| vm.node == "gamma").expect("replicas are spread").name.clone();
    gamma.stop().await;
    // Meanwhile, the other servers commit a change that gamma misses.
    let declared: Vec<_> = ["a", "b", "c"].into_iter().filter(|name| format!("{name}-0") != own).collect();
    let declared: Vec<_> = declared.into_iter().map(|name| (name, "")).collect();
    apply(&alpha, manifest(&declared)).await.unwrap();
    alpha.stop().await;
    beta.stop().await;

    // With its stale state, gamma would stop the stray VM and start the removed one.
    let units = || hosts[2].units.state();
    let stray = || "stray-0".parse().unwrap();
    let vm = units().observed.vms.remove(&own.parse().unwrap()).unwrap();
    units().observed.vms.insert(stray(), ObservedVm { phase: UnitPhase::Running, ..vm });
    units().requests.clear();
    let gamma = hosts[2].start();
    for _ in 0..2 {
        // Each response takes as long as the read timeout.
        let status = gamma.wait_for_status("no quorum", |status| !cluster(status).quorum).await;
        assert!(instance(&status, &own).is_some(), "the local state is stale");
        assert_eq!(units().requests, Vec::<String>::new());
    }
    let _alpha = hosts[0].start();
    gamma.wait_for_status("the decision", |status| instance(status, &own).is_none() && cluster(status).quorum).await;
    wait_for("the undeclared instance to be stopped", async || {
        if units().observed.vms.is_empty() { Ok(()) } else { Err(format!("{:?}", units().observed.vms)) }
    })
    .await;
    assert!(!units().requests.contains(&format!("start {own}")), "{:?}", units().requests);
}
