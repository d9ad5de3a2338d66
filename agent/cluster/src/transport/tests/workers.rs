//! Workers and the servers that they follow.

use std::sync::Arc;

use blixard_model::types::{NodeEpoch, NodeId};
use blixard_proto::peer::FollowRequest;
use blixard_proto::peer::peer_client::PeerClient;
use futures_util::FutureExt as _;

use super::rig::*;
use crate::transport::*;

#[tokio::test]
async fn a_worker_closes_an_unused_connection_once_its_streams_end() {
    let cluster = Cluster::with_worker().await;
    let [server, worker] = [0, 1].map(|at| &cluster.nodes[at].transport);
    let tasks = || server.shared.tasks.0.receiver_count();
    // The first call resets the usage flag, and the second closes the connection.
    let close_unused = || (0..2).for_each(|_| worker.shared.links.close_unused());
    let idle = tasks();
    *cluster.nodes[0].recorder.assignments.lock().unwrap() = Some(vec![vec![1]]);
    let mut client = PeerClient::new(worker.shared.links.channel(node(0)).unwrap());
    let mut replies = client.follow(FollowRequest {}).await.unwrap().into_inner();
    drop(client);
    assert!(replies.message().await.unwrap().is_some());
    close_unused();
    assert_eq!(
        worker.beat(node(0), AgentInfo::default()).await.unwrap().applied,
        7,
        "a new connection is opened on demand"
    );
    assert!(replies.message().now_or_never().is_none(), "the stream stays open");
    drop(replies);
    close_unused();
    wait_for("the connections to end", || (), || tasks() == idle).await;

    // The connection to the followed server stays open.
    let assignments = worker.follow(node(0)).await.unwrap();
    let following = tasks();
    close_unused();
    assert_eq!(worker.beat(node(0), AgentInfo::default()).await.unwrap().applied, 7);
    wait_for("only that connection to remain", || (), || tasks() <= following).await;
    drop(assignments);
    close_unused();
    wait_for("the connection to end", || (), || tasks() == idle).await;
}

#[tokio::test]
async fn a_server_proxies_to_a_worker_and_closes_the_connection_when_unused() {
    let cluster = Cluster::with_worker().await;
    let [server, worker] = [0, 1].map(|at| &cluster.nodes[at]);
    let request = |path: &str| http::Request::post(path).body(ReplayBody::complete(b"what"[..].into())).unwrap();
    let unknown = server.transport.proxy_request(node(1), request("/blixard.api.v1.Api/Echo")).await.unwrap_err();
    assert!(matches!(unknown, ProxyError::NotSent { .. }), "{unknown}");
    let mut directory = cluster.directory();
    directory.insert(node(1), Member { raft: None, ..directory.get(node(1)).unwrap().clone() });
    server.directory.send_replace(Arc::new(directory));

    let tasks = || worker.transport.shared.tasks.0.receiver_count();
    let idle = tasks();
    let mut addressed = request("/blixard.api.v1.Api/Echo");
    mark_for_host(&mut addressed);
    for request in [request("/blixard.api.v1.Api/Echo"), addressed] {
        let response = server.transport.proxy_request(node(1), request).await.unwrap();
        let body = http_body_util::BodyExt::collect(response.into_body()).await.unwrap().to_bytes();
        assert_eq!(&*body, b"what");
    }
    let older = server.transport.proxy_request(node(1), request("/blixard.api.v2.Api/Echo")).await.unwrap_err();
    assert_eq!(older, ProxyError::Unimplemented { to: node(1) });
    assert!(tasks() > idle);
    (0..2).for_each(|_| server.transport.shared.side_channels.close_unused());
    wait_for("the connection to end", || (), || tasks() == idle).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_works_although_the_runtime_that_has_opened_it_is_blocked() {
    let cluster = Cluster::pair().await;
    let transport = &cluster.nodes[1].transport;
    let echo = async || {
        let request = http::Request::post("/blixard.api.v1.Api/Echo").body(ReplayBody::complete(<_>::default()));
        transport.proxy_request(node(0), request.unwrap()).await.map(drop)
    };
    // The tasks of this runtime run only during `block_on`.
    let opener = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    tokio::task::block_in_place(|| opener.block_on(echo())).unwrap();

    let result = tokio::time::timeout(WAIT_TIMEOUT, echo()).await;
    opener.shutdown_background();
    assert_eq!(result, Ok(Ok(())));
}

const RENEWAL_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

#[tokio::test]
async fn a_lease_renewal_is_granted_or_returns_the_reason() {
    let cluster = Cluster::pair().await;
    let sender = &cluster.nodes[1].transport;
    let renew =
        async |to, epoch| sender.renew_lease(node(to), NodeEpoch(epoch), AgentInfo::default(), RENEWAL_TIMEOUT).await;
    assert_eq!(renew(0, 2).await, Ok(NodeId(9)));
    assert_eq!(renew(0, 1).await, Err(LeaseError::NoLeader));
    assert_eq!(renew(0, 0).await, Err(LeaseError::Denied("node 2 has no lease".to_owned())));
    assert!(matches!(renew(5, 2).await, Err(LeaseError::Unreachable { .. })));
    let unanswered = renew(0, UNANSWERED.0).await.unwrap_err().to_string();
    assert!(unanswered.contains("the request timed out"), "{unanswered}");
    assert_eq!(renew(0, 2).await, Ok(NodeId(9)), "a heartbeat waits only for its own response");
}

#[tokio::test]
async fn only_servers_may_forward_heartbeats() {
    let cluster = Cluster::pair().await;
    let sender = &cluster.nodes[1].transport;
    let heartbeats =
        [None, Some(NodeEpoch(3))].map(|epoch| Heartbeat { node: node(7), epoch, agent: AgentInfo::default() });
    let denials = sender.forward_heartbeats(node(0), &heartbeats, RENEWAL_TIMEOUT).await.unwrap().denials;
    assert_eq!(denials, [None, Some("8 at 3".to_owned())]);
    assert_eq!(sender.forward_heartbeats(node(0), &[], RENEWAL_TIMEOUT).await, Err(LeaseError::NoLeader));
    let mut directory = cluster.directory();
    let worker = Member { raft: None, ..directory.get(node(1)).unwrap().clone() };
    directory = MemberDirectory::of([(node(0), directory.get(node(0)).unwrap().clone()), (node(1), worker)]);
    cluster.nodes[0].directory.send_replace(Arc::new(directory));
    let refused = sender.forward_heartbeats(node(0), &heartbeats, RENEWAL_TIMEOUT).await.unwrap_err();
    assert!(refused.to_string().contains("host 2 is not a server"), "{refused}");
}

#[tokio::test]
async fn a_follower_receives_its_assignments_and_the_server_list() {
    let cluster = Cluster::pair().await;
    let server = &cluster.nodes[0].recorder;
    let worker = &cluster.nodes[1].transport;
    let refused = worker.follow(node(0)).await.err().unwrap();
    assert!(refused.to_string().contains("nothing for node 2"), "{refused}");
    *server.assignments.lock().unwrap() = Some(vec![vec![1], vec![2; 1000]]);
    let mut assignments = worker.follow(node(0)).await.unwrap();
    assert_eq!(assignments.next().await.unwrap(), [1]);
    assert_eq!(assignments.next().await.unwrap().len(), 1000);
    *server.servers.lock().unwrap() = cluster.directory();
    let beat = worker.beat(node(0), AgentInfo::default()).await.unwrap();
    assert_eq!((beat.leader, beat.applied), (Some(node(1)), 7));
    assert_eq!(beat.servers, cluster.directory().only_servers());
    let unknown = worker.beat(node(5), AgentInfo::default()).await.unwrap_err();
    assert!(unknown.to_string().contains("not in the server directory"), "{unknown}");
    cluster.nodes[0].transport.shutdown().await;
    assert!(matches!(assignments.next().await, Err(FollowError::Unreachable { .. })));
    assert!(matches!(worker.beat(node(0), AgentInfo::default()).await, Err(FollowError::Unreachable { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_is_proxied_while_its_channel_is_cancelled_fails_instead_of_hanging() {
    let cluster = Cluster::pair().await;
    let transport = &cluster.nodes[1].transport;
    transport.shutdown().await;
    // Each request races with the cancellation of a new channel's task.
    for round in 0..20_000 {
        transport.shared.side_channels.retain(|_, _| false);
        let request =
            http::Request::post("/blixard.api.v1.Api/Echo").body(ReplayBody::complete(<_>::default())).unwrap();
        let result = tokio::time::timeout(WAIT_TIMEOUT, transport.proxy_request(node(0), request)).await;
        assert!(matches!(result, Ok(Err(_))), "round {round}: {result:?}");
    }
}
