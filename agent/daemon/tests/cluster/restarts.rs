//! Agents that stop and restart with their existing data.

use blixard_proto::api::{RunTaskRequest, StatusReply};
use blixard_testkit::agents::{Host, manifest};

use super::{
    apply, assert_no_vm_runs_twice, cluster, instance, leader, node, start, wait_for_all_servers, wait_for_running,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_agent_keeps_its_node_id_and_does_not_touch_its_vms() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let mut agents = start(&hosts).await.map(Some);
    let first = agents[0].as_ref().unwrap();
    apply(first, manifest(&[("a", ""), ("b", ""), ("c", "")])).await.unwrap();
    let before = wait_for_running(first, 3).await;
    let placed = |status: &StatusReply| {
        status.instances.iter().map(|vm| (vm.name.clone(), vm.node.clone(), vm.generation)).collect::<Vec<_>>()
    };
    for (host, agent) in hosts.iter().zip(&mut agents) {
        agent.take().unwrap().stop().await;
        let again = agent.insert(host.start());
        let after = wait_for_all_servers(again, 3).await;
        assert_eq!(cluster(&after).id, cluster(&before).id);
        assert_eq!(node(&after, host.name).id, node(&before, host.name).id);
        assert_eq!(placed(&after), placed(&before));
        let requests = host.units.state().requests.clone();
        assert_eq!(requests.len(), 1, "{requests:?}");
    }
    assert_no_vm_runs_twice(&hosts);
}

/// Returns whether a host's WAL still has its first segment.
fn has_its_first_segment(host: &Host) -> bool {
    host.dir.path().join("data/raft/log/0000000000000001.log").exists()
}

/// Returns a task request near the size limit that no host has the capacity to run.
fn large_task() -> RunTaskRequest {
    RunTaskRequest { command: vec!["x".repeat(60_000)], cpus: 1_000_000, memory_mib: 1, ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_lags_behind_the_compacted_log_gets_a_snapshot() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let [alpha, beta, gamma] = start(&hosts).await;
    gamma.stop().await;
    let mut client = alpha.client().await;
    let mut tasks = 0;
    while has_its_first_segment(&hosts[0]) || has_its_first_segment(&hosts[1]) {
        client.run_task(large_task()).await.unwrap();
        tasks += 1;
        assert!(tasks < 1_000, "the log was never compacted");
    }
    let head = apply(&alpha, manifest(&[("web", "")])).await.unwrap().hash;
    let gamma = hosts[2].start();
    wait_for_running(&gamma, 1).await;
    let all_alive = |status: &StatusReply| status.nodes.iter().filter(|node| node.alive).count() == 3;
    gamma.wait_for_status("all hosts to be reachable", all_alive).await;
    let heads = gamma.client().await.list_manifests(super::proto::ListManifestsRequest::default()).await.unwrap();
    assert_eq!(heads.into_inner().heads.last().unwrap().hash, head);
    assert!(!has_its_first_segment(&hosts[2]), "the server caught up from the log instead of a snapshot");

    // gamma is a full server: it forms a quorum with one other server, and restarts from its own data.
    beta.stop().await;
    apply(&gamma, manifest(&[("web", ""), ("db", "")])).await.unwrap();
    gamma.stop().await;
    let _beta = hosts[1].start();
    let gamma = hosts[2].start();
    wait_for_running(&gamma, 2).await;
    assert_no_vm_runs_twice(&hosts);
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_capacity_and_labels_take_effect_after_a_restart() {
    let mut hosts = Host::uninitialised(["alpha"]);
    let [agent] = start(&hosts).await;
    apply(&agent, manifest(&[("web", r#", "requires": { "zone": "b" }, "diskMiB": 1000"#)])).await.unwrap();
    let lacks_label = |status: &StatusReply| status.problems.iter().any(|problem| problem.contains("zone"));
    agent.wait_for_status("the missing label to be reported", lacks_label).await;
    agent.stop().await;

    hosts[0].zone = "b";
    hosts[0].cpus = 9;
    let agent = hosts[0].start();
    let status = wait_for_running(&agent, 1).await;
    let worker = node(&status, "alpha").worker.as_ref().unwrap();
    assert_eq!(worker.labels["zone"], "b");
    let amounts = [worker.cpus, worker.memory_mib, worker.disk_mib].map(|amount| amount.map(|a| (a.free, a.total)));
    assert_eq!(amounts, [Some((8, 9)), Some((4000 - 229, 4000)), Some((1000, 2000))]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_server_rejoins_without_an_election() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let mut agents = start(&hosts).await.map(Some);
    let status = wait_for_all_servers(agents[0].as_ref().unwrap(), 3).await;
    let at = leader(&status, &hosts);
    let term = cluster(&status).term;
    let back = (at + 1) % 3;
    for name in ["first", "second"] {
        agents[back].take().unwrap().stop().await;
        apply(agents[at].as_ref().unwrap(), manifest(&[(name, "")])).await.unwrap();
        let again = hosts[back].start();
        wait_for_all_servers(&again, 3).await;
        let status = wait_for_running(&again, 1).await;
        assert!(instance(&status, &format!("{name}-0")).is_some(), "the server has caught up");
        assert_eq!((leader(&status, &hosts), cluster(&status).term), (at, term));
        agents[back] = Some(again);
    }
}
