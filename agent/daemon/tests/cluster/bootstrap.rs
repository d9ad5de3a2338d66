//! Cluster bootstrap from uninitialised hosts.

use blixard_proto::api as proto;
use blixard_testkit::agents::{Host, manifest, manifest_of};
use blixard_testkit::client::Client;

use super::{
    REQUEST_TIMEOUT, apply, assert_no_vm_runs_twice, cluster, leader, node, start, wait_for_all_servers,
    wait_for_running,
};

#[tokio::test(flavor = "multi_thread")]
async fn three_uninitialised_hosts_form_one_cluster_in_any_start_order() {
    for order in [[0, 1, 2], [2, 1, 0], [1, 2, 0]] {
        let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
        let mut agents = Vec::new();
        for at in order {
            let agent = hosts[at].start();
            // Let each agent determine its role before the next one starts.
            let mut client = agent.client().await;
            let _ = client.status(proto::StatusRequest::default()).await;
            agents.push(agent);
        }
        let mut ids = Vec::new();
        for agent in &agents {
            let status = wait_for_all_servers(agent, 3).await;
            ids.push(cluster(&status).id.clone());
            for host in &hosts {
                let shown = node(&status, host.name);
                let worker = shown.worker.as_ref().unwrap();
                assert_eq!(shown.address, host.address.to_string());
                assert_eq!(worker.cpus, Some(proto::Amount { free: 4, total: 4 }));
                assert_eq!(worker.memory_mib.unwrap().total, 4000, "reserved memory is not allocatable");
                assert_eq!(worker.system, blixard_host::inventory::system());
                assert_eq!(worker.hypervisors, ["qemu"]);
                assert_eq!(worker.labels["zone"], "a");
                assert!(worker.no_fence.contains("check that blixard-fence.service is running"), "{}", worker.no_fence);
            }
        }
        assert!(ids.iter().all(|id| id.len() == 32 && *id == ids[0]), "{ids:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_host_bootstraps_a_cluster_and_accepts_a_proposal_immediately() {
    let hosts = Host::uninitialised(["alpha"]);
    let [agent] = start(&hosts).await;
    let begin = std::time::Instant::now();
    assert_eq!(apply(&agent, manifest(&[("web", "")])).await.unwrap().result, "applied");
    let took = begin.elapsed();
    assert!(took < REQUEST_TIMEOUT, "{took:?}");
    let status = wait_for_running(&agent, 1).await;
    assert_eq!(cluster(&status).servers, 1);
    assert_eq!(hosts[0].units.state().requests, ["start web-0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_proposal_on_any_node_returns_its_outcome() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let agents = start(&hosts).await;
    for (agent, name) in agents.iter().zip(["a", "b", "c"]) {
        let json = manifest(&[(name, "")]);
        let applied = apply(agent, json.clone()).await.unwrap();
        assert_eq!(applied.result, "applied");
        assert_eq!(apply(agent, json).await.unwrap().result, "equal");
        // A write that one node has acknowledged is visible on every node.
        for other in &agents {
            let heads = other.client().await.list_manifests(proto::ListManifestsRequest::default()).await.unwrap();
            assert_eq!(heads.into_inner().heads.last().unwrap().hash, applied.hash);
        }
        // A rollback also returns its result, which only the state machine can compute.
        let mut client = agent.client().await;
        let back = async |client: &mut Client| {
            let request = proto::RollBackManifestRequest { from: "a test".to_owned() };
            client.roll_back_manifest(request).await.unwrap().into_inner().hash
        };
        if name != "a" {
            assert_ne!(back(&mut client).await, applied.hash);
            assert_eq!(back(&mut client).await, applied.hash);
        }
        let empty = proto::RunTaskRequest { command: vec![], cpus: 1, memory_mib: 1, ..Default::default() };
        let refused = agent.client().await.run_task(empty).await.unwrap_err();
        assert!(refused.message().contains("no command"), "{refused}");
    }
    for agent in &agents {
        wait_for_all_servers(agent, 3).await;
    }
    assert_no_vm_runs_twice(&hosts);
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_spread_over_the_hosts_and_each_runs_once() {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let agents = start(&hosts).await;
    apply(&agents[2], manifest(&[("a", ""), ("b", ""), ("c", "")])).await.unwrap();
    let status = wait_for_running(&agents[0], 3).await;
    assert_no_vm_runs_twice(&hosts);
    for vm in &status.instances {
        let host = hosts.iter().find(|host| host.name == vm.node).unwrap();
        assert!(host.units.state().requests.contains(&format!("start {}", vm.name)));
    }
    // A VM that is no longer declared is stopped, on whichever host it is.
    apply(&agents[1], manifest(&[("b", "")])).await.unwrap();
    agents[0].wait_for_status("one VM", |status| status.instances.len() == 1).await;
    let left: usize = hosts.iter().map(|host| host.units.state().observed.vms.len()).sum();
    assert_eq!(left, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_follows_a_leader_that_joined_while_it_was_down() {
    let mut hosts = Host::uninitialised(["alpha", "beta", "gamma", "delta", "epsilon"]);
    for host in &mut hosts[..3] {
        host.servers.truncate(3);
    }
    let [alpha, beta, gone] = [0, 1, 2].map(|at| hosts[at].start());
    for agent in [&alpha, &beta, &gone] {
        wait_for_all_servers(agent, 3).await;
    }
    apply(&alpha, manifest_of(r#""servers": 5"#, &[])).await.unwrap();
    gone.stop().await;
    let mut agents = [Some(alpha), Some(beta), Some(hosts[3].start()), Some(hosts[4].start())];
    let at = [0, 1, 3, 4];
    let mut leader_index = 0;
    // A stopping leader transfers leadership to any of the other three servers.
    for _ in 0..20 {
        let all_vote = |status: &proto::StatusReply| cluster(status).servers == 5 && !cluster(status).leader.is_empty();
        leader_index = leader(&agents[2].as_ref().unwrap().wait_for_status("a leader of five", all_vote).await, &hosts);
        let Some(leader) = at.iter().position(|at| *at == leader_index && leader_index < 3) else { break };
        agents[leader].take().unwrap().stop().await;
        agents[leader] = Some(hosts[leader_index].start());
    }
    assert!(leader_index >= 3, "a new server eventually becomes the leader");
    wait_for_all_servers(&hosts[2].start(), 5).await;
}
