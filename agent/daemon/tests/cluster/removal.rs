//! Node removal: live nodes, dead nodes and the leader.

use blixard_proto::api::{RemoveNodeReply, RemoveNodeRequest, StatusReply};
use blixard_testkit::agents::{Agent, Api, Host, manifest};
use tonic::{Code, Status};

use super::{
    apply, assert_no_vm_runs_twice, cluster, instance, leader, node, start, wait_for_all_servers, wait_for_running,
};

pub async fn remove(api: &Api, name: &str, dead: bool) -> Result<RemoveNodeReply, Status> {
    let request = RemoveNodeRequest { name: name.to_owned(), dead, abandon_volumes: false, accepted_downtime: None };
    api.client().await.remove_node(request).await.map(tonic::Response::into_inner)
}

/// Asserts that the agent exits with an error saying that its host was removed.
pub async fn assert_exits_as_removed(agent: Agent) {
    let error = agent.wait_for_exit().await.unwrap_err();
    assert!(
        error.contains("was removed from the cluster") && error.contains("move raft/ out of the data directory"),
        "{error}"
    );
}

pub async fn wait_until_unreachable(api: &Api, name: &str) {
    api.wait_for_status("the host to be unreachable", |status| !node(status, name).alive).await;
}

/// Starts three hosts with one VM each. Also returns the leader's index.
async fn start_three_hosts() -> ([Host; 3], [Option<Agent>; 3], usize) {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let agents = start(&hosts).await;
    apply(&agents[0], manifest(&[("a", ""), ("b", ""), ("c", "")])).await.unwrap();
    let status = wait_for_running(&agents[0], 3).await;
    let at = leader(&status, &hosts);
    (hosts, agents.map(Some), at)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removed_node_hands_over_its_vms_and_its_vote_and_exits() {
    for is_leader in [false, true] {
        let (hosts, mut agents, at) = start_three_hosts().await;
        let (removed, remaining) = if is_leader { (at, (at + 1) % 3) } else { ((at + 1) % 3, at) };
        let gone = agents[removed].take().unwrap();
        let api = agents[remaining].as_ref().unwrap();
        let id = remove(api, hosts[removed].name, false).await.unwrap().node;
        assert_exits_as_removed(gone).await;
        let status = wait_for_all_servers(api, 2).await;
        assert!(status.nodes.iter().all(|node| node.id != id));
        wait_for_running(api, 3).await;
        assert_no_vm_runs_twice(&hosts);
        assert!(hosts[removed].units.state().observed.vms.is_empty());
        // The agent exits with the same error on every restart.
        assert_exits_as_removed(hosts[removed].start()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_dead_node_starts_its_vms_elsewhere() {
    let (mut hosts, mut agents, at) = start_three_hosts().await;
    let dead = (at + 1) % 3;
    let name = hosts[dead].name;
    agents[dead].take().unwrap().stop().await;
    let api = agents[at].as_ref().unwrap();
    let result = remove(api, name, true).await;
    // The node may already count as unreachable.
    if let Err(refused) = result {
        // Either the leader or `apply` refuses, in different words.
        assert!(refused.message().contains("is reachable, so it cannot be"), "{refused}");
        wait_until_unreachable(api, name).await;
        let refused = remove(api, name, false).await.unwrap_err();
        assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
        assert!(refused.message().contains("--dead"), "{refused}");
        remove(api, name, true).await.unwrap();
    }
    wait_for_all_servers(api, 2).await;
    wait_for_running(api, 3).await;
    assert!(
        !hosts[dead].units.state().observed.vms.is_empty(),
        "the VMs kept running although the host was removed as dead"
    );
    assert_exits_as_removed(hosts[dead].start()).await;
    assert_no_vm_runs_twice(&hosts);

    // The host is reinstalled, and joins again under the same name.
    hosts[dead].dir = tempfile::tempdir().unwrap();
    let again = hosts[dead].start();
    let status = wait_for_all_servers(&again, 3).await;
    assert_eq!(node(&status, name).id, 4, "IDs are not reused");
    assert_no_vm_runs_twice(&hosts);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_that_would_break_the_quorum_is_refused() {
    let (hosts, mut agents, at) = start_three_hosts().await;
    let [unreachable, other] = [(at + 1) % 3, (at + 2) % 3];
    agents[unreachable].take().unwrap().stop().await;
    let api = agents[at].as_ref().unwrap();
    wait_until_unreachable(api, hosts[unreachable].name).await;
    for name in [hosts[other].name, hosts[at].name] {
        let refused = remove(api, name, false).await.unwrap_err();
        let mentions = |part: &str| refused.message().contains(part);
        assert!(
            mentions(&format!("without {name}, only 1 of 2 servers")) && mentions(hosts[unreachable].name),
            "{refused}"
        );
    }
    let nobody = remove(api, "delta", false).await.unwrap_err();
    assert!(nobody.code() == Code::NotFound && nobody.message().contains("blixard node ls"), "{nobody}");
    let _silent = hosts[unreachable].start();
    let all = |status: &StatusReply| cluster(status).servers == 3 && instance(status, "a-0").is_some();
    api.wait_for_status("all hosts to remain members", all).await;
}
