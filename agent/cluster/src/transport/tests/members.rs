//! Calls between members: Raft messages, forwarded commands, and the refusal of non-members.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use blixard_core::driver::wire;
use blixard_model::command::{CommandResponse, Reply};
use blixard_model::format;
use blixard_model::refusal::Refusal;
use blixard_model::types::NodeId;
use blixard_proto::peer::peer_client::PeerClient;
use blixard_proto::peer::{BeatRequest, FollowRequest, ForwardRequest, RaftFrame, follow_reply, forward_reply};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;
use tokio_stream::StreamExt as _;
use tonic::Code;

use super::rig::*;
use crate::pki::{Authority, ExpectedPeer, member_client, unverified_client};
use crate::transport::link::MIN_BACKOFF;
use crate::transport::*;

fn frame(cluster: &Cluster, sender: usize, messages: &[raft::eraftpb::Message]) -> RaftFrame {
    RaftFrame {
        cluster: cluster.authority.cluster().to_string(),
        sender: node(sender).0,
        messages: messages.iter().map(wire::encode_message).collect(),
        ..RaftFrame::default()
    }
}

async fn stream(client: &mut PeerClient<tonic::transport::Channel>, frame: RaftFrame) -> tonic::Status {
    let call = client.raft(tokio_stream::iter([frame]));
    tokio::time::timeout(WAIT_TIMEOUT, call).await.unwrap().unwrap_err()
}

#[tokio::test]
async fn members_exchange_messages_in_order_over_mutual_tls() {
    let mut cluster = Cluster::start(2).await;
    let mut term = 0;
    for (from, to) in [(0, 1), (1, 0)] {
        let sender = cluster.nodes[from].transport.clone();
        // The links may not have the directory yet, so resend as Raft does.
        wait_for(
            "the first message",
            || {
                term += 1;
                sender.send(vec![heartbeat(from, to, term)]);
            },
            || cluster.nodes[to].steps.try_recv().is_ok(),
        )
        .await;
        // Send from a thread outside the tokio runtime.
        let messages: Vec<_> = (0..1000).map(|n| heartbeat(from, to, 1_000_000 + n)).collect();
        std::thread::spawn(move || sender.send(messages)).join().unwrap();
        for n in 0..1000 {
            let steps = &mut cluster.nodes[to].steps;
            let message = next("message", steps, |message| message.term >= 1_000_000).await;
            assert_eq!(message.term, 1_000_000 + n);
        }
    }
}

#[tokio::test]
async fn a_message_whose_sender_differs_from_the_certificate_is_refused() {
    let mut cluster = Cluster::start(3).await;
    let mut client = PeerClient::new(cluster.call(1, 0).await);
    let status = stream(&mut client, frame(&cluster, 1, &[heartbeat(2, 0, 1)])).await;
    assert_eq!(status.code(), Code::PermissionDenied, "{status}");
    assert!(status.message().contains("names 13 as its sender, but host 2 has Raft ID 12"), "{status}");
    let status = stream(&mut client, frame(&cluster, 2, &[heartbeat(2, 0, 1)])).await;
    assert_eq!(status.code(), Code::PermissionDenied, "{status}");
    // One invalid message causes the whole frame to be refused.
    let status = stream(&mut client, frame(&cluster, 1, &[heartbeat(1, 0, 1), heartbeat(2, 0, 1)])).await;
    assert_eq!(status.code(), Code::PermissionDenied, "{status}");
    assert!(cluster.nodes[0].steps.try_recv().is_err());
}

#[tokio::test]
async fn without_a_certificate_there_are_no_messages_and_no_commands() {
    let mut cluster = Cluster::start(2).await;
    let mut client = PeerClient::new(channel(cluster.nodes[0].address(), unverified_client()).await.unwrap());
    let status = stream(&mut client, frame(&cluster, 1, &[heartbeat(1, 0, 1)])).await;
    assert_eq!(status.code(), Code::Unauthenticated, "{status}");
    let status =
        client.forward(ForwardRequest { command: vec![1], timeout_ms: 1000, supported_level: 0 }).await.unwrap_err();
    assert_eq!(status.code(), Code::Unauthenticated, "{status}");
    assert!(cluster.nodes[0].steps.try_recv().is_err());
    assert_eq!(cluster.nodes[0].recorder.forwards.load(Ordering::Relaxed), 0);

    let uninitialised = Node::uninitialised(2, secret(1)).await;
    let mut client = PeerClient::new(channel(uninitialised.address(), unverified_client()).await.unwrap());
    let status =
        client.forward(ForwardRequest { command: vec![1], timeout_ms: 1000, supported_level: 0 }).await.unwrap_err();
    assert_eq!(status.code(), Code::Unauthenticated, "{status}");
}

#[tokio::test]
async fn a_member_of_another_cluster_is_refused_on_both_sides() {
    let cluster = Cluster::start(2).await;
    let other = Cluster::start(2).await;
    // Incoming: the client does not verify the server, so the refusal must come from this cluster.
    for foreign in
        [&other.identities[1], &Authority::create(cluster.authority.cluster()).unwrap().identify(node(1)).unwrap()]
    {
        let mut config = unverified_client();
        config.client_auth_cert_resolver =
            member_client(foreign, ExpectedPeer::AnyMember).unwrap().client_auth_cert_resolver;
        let called = match channel(cluster.nodes[0].address(), config).await {
            Ok(channel) => {
                let mut client = PeerClient::new(channel);
                client.forward(ForwardRequest::default()).await.map(drop).map_err(|status| status.to_string())
            }
            Err(error) => Err(error),
        };
        called.unwrap_err();
    }
    assert_eq!(cluster.nodes[0].recorder.forwards.load(Ordering::Relaxed), 0);
    // Outgoing.
    let config = member_client(&cluster.identities[1], ExpectedPeer::Node(node(0))).unwrap();
    let error = channel(other.nodes[0].address(), config).await.unwrap_err();
    let found = other.authority.cluster();
    let own = cluster.authority.cluster();
    assert!(error.contains(&format!("belongs to cluster {found}, but this is cluster {own}")), "{error}");
    // A member of this cluster, but not the expected one.
    let config = member_client(&cluster.identities[0], ExpectedPeer::Node(node(2))).unwrap();
    let error = channel(cluster.nodes[1].address(), config).await.unwrap_err();
    assert!(error.contains("belongs to host 2, but host 3 was expected"), "{error}");
}

/// Returns a directory that contains only member `at`.
fn only(all: &MemberDirectory, at: usize) -> MemberDirectory {
    MemberDirectory::of([(node(at), all.get(node(at)).unwrap().clone())])
}

/// Returns a directory in which all members but `at` were removed.
fn left(cluster: &Cluster, at: usize) -> MemberDirectory {
    let mut directory = only(&cluster.directory(), at);
    directory.newest = cluster.directory().newest;
    directory
}

#[tokio::test]
async fn a_node_missing_from_the_directory_is_refused() {
    let cluster = Cluster::start(2).await;
    let known = only(&cluster.directory(), 0);
    cluster.nodes[0].directory.send_replace(Arc::new(known));
    let mut client = PeerClient::new(cluster.call(1, 0).await);
    let status = stream(&mut client, frame(&cluster, 1, &[heartbeat(1, 0, 1)])).await;
    assert_eq!(status.code(), Code::PermissionDenied, "{status}");
    let status =
        client.forward(ForwardRequest { command: vec![1], timeout_ms: 1000, supported_level: 0 }).await.unwrap_err();
    assert_eq!(status.code(), Code::PermissionDenied, "{status}");
    assert!(status.message().contains("host 2 is not in this host's member directory"), "{status}");
}

#[tokio::test]
async fn only_an_unknown_member_introducing_itself_is_added() {
    let mut cluster = Cluster::pair().await;
    // Wait until the member's own stream is open.
    let process = cluster.nodes[1].transport.clone();
    let steps = &mut cluster.nodes[0].steps;
    wait_for("a message", || process.send(vec![heartbeat(1, 0, 1)]), || steps.try_recv().is_ok()).await;
    let all = cluster.directory();
    let own = all.get(node(1)).unwrap().encode(node(1));
    let introduced = || cluster.nodes[0].recorder.introduced.lock().unwrap().clone();
    let mut client = PeerClient::new(cluster.call(1, 0).await);
    let incarnation = process.shared.incarnation;
    let introduce =
        |introduction| RaftFrame { introduction: Some(introduction), incarnation, ..frame(&cluster, 1, &[]) };
    // Ignored: the introduction of a known member, and one on behalf of another node.
    client.raft(tokio_stream::iter([introduce(own.clone())])).await.unwrap();
    let known = only(&all, 0);
    cluster.nodes[0].directory.send_replace(Arc::new(known));
    stream(&mut client, introduce(all.get(node(1)).unwrap().encode(node(2)))).await;
    assert_eq!(introduced(), []);
    stream(&mut client, introduce(own)).await;
    assert_eq!(introduced(), [(node(1), all.get(node(1)).unwrap().clone())]);
}

#[tokio::test]
async fn a_recently_promoted_member_is_introduced_by_its_newer_raft_id() {
    let cluster = Cluster::start(2).await;
    let member = Member { raft: Some(RaftId(20)), ..cluster.directory().get(node(1)).unwrap().clone() };
    let mut client = PeerClient::new(cluster.call(1, 0).await);
    let hello = RaftFrame { introduction: Some(member.encode(node(1))), ..frame(&cluster, 1, &[]) };
    client.raft(tokio_stream::iter([hello])).await.unwrap();
    assert_eq!(*cluster.nodes[0].recorder.introduced.lock().unwrap(), [(node(1), member)]);
}

/// Returns a directory in which member `at` was demoted.
fn without_server(cluster: &Cluster, at: usize) -> Arc<MemberDirectory> {
    let mut directory = cluster.directory();
    let member = Member { raft: None, ..directory.get(node(at)).unwrap().clone() };
    directory.insert(node(at), member);
    Arc::new(directory)
}

#[tokio::test]
async fn a_demoted_server_is_notified_immediately_and_on_every_reconnect() {
    let cluster = Cluster::pair().await;
    let notified = || cluster.nodes[1].recorder.demotions.load(Ordering::Relaxed);
    wait_for("its stream", || (), || cluster.nodes[0].recorder.calls.load(Ordering::Relaxed) > 0).await;
    assert_eq!(notified(), 0);
    // The stream is open and idle.
    cluster.nodes[0].directory.send_replace(without_server(&cluster, 1));
    wait_for("the link to be notified", || (), || notified() > 0).await;
    wait_for("a second notification", || (), || notified() > 1).await;
    let mut client = PeerClient::new(cluster.call(1, 0).await);
    let status = stream(&mut client, frame(&cluster, 1, &[heartbeat(1, 0, 1)])).await;
    assert!(status.message().contains("host 2 is not a server of this cluster"), "{status}");
    assert_eq!(cluster.nodes[1].recorder.removals.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn a_proxied_request_is_served_or_can_be_retried_elsewhere() {
    let cluster = Cluster::pair().await;
    let sender = &cluster.nodes[1].transport;
    let request = |method: &str| {
        let path = format!("/blixard.api.v1.Api/{method}");
        http::Request::post(path).body(ReplayBody::complete(b"what"[..].into())).unwrap()
    };
    let response = sender.proxy_request(node(0), request("Echo")).await.unwrap();
    let body = http_body_util::BodyExt::collect(response.into_body()).await.unwrap().to_bytes();
    assert_eq!(&*body, b"what");
    let elsewhere = sender.proxy_request(node(0), request("Elsewhere")).await.unwrap_err();
    assert!(matches!(elsewhere, ProxyError::NotSent { .. }), "{elsewhere}");
    assert_eq!(cluster.nodes[0].recorder.api_requests.load(Ordering::Relaxed), 2);
    // A removed node is no longer served.
    cluster.nodes[0].directory.send_replace(Arc::new(left(&cluster, 0)));
    let response = sender.proxy_request(node(0), request("Echo")).await;
    let refused = response.map(|response| tonic::Status::from_header_map(response.headers()).unwrap().code());
    assert!(matches!(refused, Ok(Code::PermissionDenied) | Err(_)), "{refused:?}");
    assert_eq!(cluster.nodes[0].recorder.api_requests.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn a_worker_neither_accepts_nor_opens_raft_streams() {
    let cluster = Cluster::with_worker().await;
    let mut client = PeerClient::new(cluster.call(0, 1).await);
    let status = stream(&mut client, frame(&cluster, 0, &[heartbeat(0, 1, 1)])).await;
    assert_eq!(status.code(), Code::Unavailable, "{status}");
    // A node whose Raft id the worker knows to be retired is notified. A node with a current or later id is not.
    let introduce = |raft| {
        let member = Member { raft: Some(RaftId(raft)), ..cluster.directory().get(node(0)).unwrap().clone() };
        tokio_stream::iter([RaftFrame { introduction: Some(member.encode(node(0))), ..frame(&cluster, 0, &[]) }])
    };
    assert!(client.raft(introduce(3)).await.unwrap().into_inner().dismissed);
    for raft in [raft(0).0, 30] {
        assert_eq!(client.raft(introduce(raft)).await.unwrap_err().code(), Code::Unavailable);
    }
    // The worker's link works, but it has opened no Raft stream.
    assert_eq!(cluster.nodes[1].transport.beat(node(0), AgentInfo::default()).await.unwrap().applied, 7);
    assert_eq!(cluster.nodes[0].recorder.calls.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn long_lived_proxied_streams_do_not_block_peer_calls() {
    let cluster = Cluster::pair().await;
    let sender = &cluster.nodes[1].transport;
    *cluster.nodes[0].recorder.assignments.lock().unwrap() = Some(vec![]);
    let request =
        || http::Request::post("/blixard.api.v1.Api/Echo").body(ReplayBody::complete(b""[..].into())).unwrap();
    let mut open = Vec::new();
    for _ in 0..64 {
        open.push(sender.proxy_request(node(0), request()).await.unwrap());
    }
    assert!(sender.beat(node(0), AgentInfo::default()).await.is_ok());
}

#[tokio::test]
async fn a_removed_node_is_notified_and_its_calls_are_refused() {
    let mut cluster = Cluster::start(2).await;
    let mut connected = PeerClient::new(cluster.call(1, 0).await);
    let stays_open = tokio_stream::once(frame(&cluster, 1, &[heartbeat(1, 0, 1)])).chain(tokio_stream::pending());
    let streaming = tokio::spawn(async move { connected.raft(stays_open).await.map(|end| end.into_inner().removed) });
    next("heartbeat", &mut cluster.nodes[0].steps, |_| true).await;
    cluster.nodes[0].directory.send_replace(Arc::new(left(&cluster, 0)));
    assert!(streaming.await.unwrap().unwrap(), "an idle stream is also closed");
    let recorder = &cluster.nodes[1].recorder;
    wait_for("the link to be notified", || {}, || recorder.removals.load(Ordering::Relaxed) > 0).await;
    let mut client = PeerClient::new(cluster.call(1, 0).await);
    let refused =
        client.forward(ForwardRequest { command: vec![1], timeout_ms: 1000, supported_level: 0 }).await.unwrap_err();
    assert!(refused.message().contains("host 2 was removed from this cluster"), "{refused}");
    // Refused even though an assignment is available.
    *cluster.nodes[0].recorder.assignments.lock().unwrap() = Some(vec![vec![1]]);
    let refused = client.beat(BeatRequest::default()).await.unwrap_err();
    assert!(refused.message().contains("host 2 was removed from this cluster"), "{refused}");
    let notified = client.follow(FollowRequest {}).await.unwrap().into_inner().message().await.unwrap();
    assert_eq!(notified.unwrap().told, Some(follow_reply::Told::Removed(true)));
}

#[tokio::test]
async fn a_forwarded_command_returns_its_outcome_or_the_reason_for_failure() {
    let cluster = Cluster::start(2).await;
    let sender = &cluster.nodes[0].transport;
    let leader = &cluster.nodes[1].recorder;
    let soon = || Instant::now() + WAIT_TIMEOUT;
    wait_for("a link", || (), || sender.shared.links.channel(node(1)).is_some()).await;
    assert_eq!(sender.forward(node(1), b"command".to_vec(), soon()).await, Ok(b"command".to_vec()));
    // A command of the maximum size.
    let largest = vec![7; MAX_COMMAND_BYTES];
    assert_eq!(sender.forward(node(1), largest.clone(), soon()).await, Ok(largest));

    let to = node(1);
    for error in [
        ForwardError::NotLeader { to, leader: Some(node(2)) },
        ForwardError::NotLeader { to, leader: None },
        ForwardError::OutcomeUnknown { to },
        ForwardError::Refused { to, reason: "no".to_owned() },
    ] {
        *leader.forward_behaviour.lock().unwrap() = ForwardBehaviour::Fail(error.clone());
        assert_eq!(sender.forward(to, vec![1], soon()).await, Err(error));
    }

    *leader.forward_behaviour.lock().unwrap() = ForwardBehaviour::Never;
    let short = Instant::now() + Duration::from_millis(50);
    assert_eq!(sender.forward(to, vec![1], short).await, Err(ForwardError::OutcomeUnknown { to }));

    let error = sender.forward(NodeId(77), vec![1], soon()).await.unwrap_err();
    assert!(matches!(error, ForwardError::Unreachable { .. }), "{error}");
    cluster.nodes[1].transport.shutdown().await;
    // The first call may still use the old connection. After that it is certain that nothing is sent.
    let mut error = sender.forward(to, vec![1], soon()).await.unwrap_err();
    if matches!(error, ForwardError::OutcomeUnknown { .. }) {
        error = sender.forward(to, vec![1], soon()).await.unwrap_err();
    }
    assert!(matches!(error, ForwardError::Unreachable { .. }), "{error}");
    assert!(error.to_string().contains("cannot connect to 127.0.0.1"), "{error}");
}

#[tokio::test]
async fn a_peer_that_restarts_is_reported_and_then_reached_again() {
    let mut cluster = Cluster::start(2).await;
    let sender = cluster.nodes[0].transport.clone();
    let mut term = 0;
    let mut send = || {
        term += 1;
        sender.send(vec![heartbeat(0, 1, term)]);
    };
    wait_for("a message", &mut send, || cluster.nodes[1].steps.try_recv().is_ok()).await;
    let address = cluster.nodes[1].address();
    cluster.nodes[1].transport.shutdown().await;
    let peer = next("report", &mut cluster.nodes[0].unreachable, |_| true).await;
    assert_eq!(peer, raft(1));

    // The port can be reused immediately, because shutdown has released everything.
    cluster.nodes[1] = cluster.start_node(1, address).await;
    cluster.publish();
    wait_for("a message", &mut send, || cluster.nodes[1].steps.try_recv().is_ok()).await;
}

#[tokio::test]
async fn an_incoming_connection_ends_the_backoff() {
    // Without this feature every attempt takes the full backoff. Retry, because a busy machine is sometimes slow.
    for _ in 0..20 {
        let mut cluster = Cluster::start(2).await;
        let address = cluster.nodes[1].address();
        cluster.nodes[1].transport.shutdown().await;
        for _ in 0..4 {
            next("report", &mut cluster.nodes[0].unreachable, |_| true).await;
        }
        let started = Instant::now();
        cluster.nodes[1] = cluster.start_node(1, address).await;
        cluster.publish();
        let sender = cluster.nodes[0].transport.clone();
        let send = || sender.send(vec![heartbeat(0, 1, 1)]);
        wait_for("a message", send, || cluster.nodes[1].steps.try_recv().is_ok()).await;
        assert!(
            cluster.nodes[0].recorder.calls.load(Ordering::Relaxed) > 0,
            "the leader is notified that the peer is reachable"
        );
        if started.elapsed() < MIN_BACKOFF * 8 {
            return;
        }
    }
    panic!("the peer is only contacted after the link's backoff");
}

/// Starts a TCP proxy. When `silenced` changes, its existing connections stay open but carry no more data.
async fn tcp_proxy(to: SocketAddr, silenced: watch::Receiver<()>) -> (SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let accepted = Arc::new(AtomicUsize::new(0));
    let count = accepted.clone();
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            count.fetch_add(1, Ordering::Relaxed);
            let mut silenced = silenced.clone();
            silenced.mark_unchanged();
            tokio::spawn(async move {
                let mut far = TcpStream::connect(to).await.unwrap();
                tokio::select! {
                    _ = tokio::io::copy_bidirectional(&mut near, &mut far) => return,
                    _ = silenced.changed() => {}
                }
                std::future::pending::<()>().await;
            });
        }
    });
    (address, accepted)
}

#[tokio::test]
async fn an_unresponsive_connection_is_dropped_and_reopened() {
    let mut cluster = Cluster::start(2).await;
    let silence = watch::Sender::new(());
    let (address, accepted) = tcp_proxy(cluster.nodes[1].address(), silence.subscribe()).await;
    let mut directory = cluster.directory();
    let address = address.to_string().parse().unwrap();
    directory.insert(node(1), Member { address, ..cluster.directory().get(node(1)).unwrap().clone() });
    cluster.nodes[0].directory.send_replace(Arc::new(directory));
    let sender = cluster.nodes[0].transport.clone();
    wait_for("a connection over the cable", || (), || accepted.load(Ordering::Relaxed) >= 1).await;
    let send = || sender.send(vec![heartbeat(0, 1, 7)]);
    wait_for("a message", send, || cluster.nodes[1].steps.try_recv().is_ok_and(|message| message.term == 7)).await;
    silence.send_replace(());
    assert_eq!(next("report", &mut cluster.nodes[0].unreachable, |_| true).await, raft(1));
    while cluster.nodes[1].steps.try_recv().is_ok() {}
    wait_for("a message", send, || cluster.nodes[1].steps.try_recv().is_ok()).await;
}

#[tokio::test]
async fn a_member_that_moves_is_reached_at_its_new_address() {
    let mut cluster = Cluster::start(2).await;
    let sender = cluster.nodes[0].transport.clone();
    cluster.nodes[1].transport.shutdown().await;
    cluster.nodes[1] = cluster.start_node(1, "127.0.0.1:0".parse().unwrap()).await;
    cluster.publish();
    wait_for("a message", || sender.send(vec![heartbeat(0, 1, 1)]), || cluster.nodes[1].steps.try_recv().is_ok()).await;
}

#[tokio::test]
async fn a_sender_below_level_7_gets_a_refusal_as_text() {
    let cluster = Cluster::start(2).await;
    let encode = |reply| format::encode_row(&CommandResponse { index: 9, reply });
    let typed = encode(Reply::Refusal(Box::new(Refusal::TaskWithoutCommand)));
    let text = encode(Reply::Refused("the task has no command".to_owned()));
    // The recorder returns the command as its outcome. Released agents send no level.
    let mut client = PeerClient::new(cluster.call(0, 1).await);
    for (supported_level, expected) in [(0, &text), (6, &text), (7, &typed)] {
        let request = ForwardRequest { command: typed.clone(), timeout_ms: 5000, supported_level };
        let result = client.forward(request).await.unwrap().into_inner().result;
        assert_eq!(result, Some(forward_reply::Result::Outcome(expected.clone())), "level {supported_level}");
    }
}

#[tokio::test]
async fn shutdown_cancels_every_task_even_with_a_command_in_flight() {
    let cluster = Cluster::start(2).await;
    let before = cluster.nodes[1].transport.shared.tasks.0.receiver_count();
    assert!(before >= 2, "{before}");
    *cluster.nodes[1].recorder.forward_behaviour.lock().unwrap() = ForwardBehaviour::Never;
    let mut client = PeerClient::new(cluster.call(0, 1).await);
    let call = tokio::spawn(async move {
        client.forward(ForwardRequest { command: vec![1], timeout_ms: 100_000, supported_level: 0 }).await.map(drop)
    });
    let recorder = cluster.nodes[1].recorder.clone();
    wait_for("the command", || (), || recorder.forwards.load(Ordering::Relaxed) == 1).await;
    for node in &cluster.nodes {
        tokio::time::timeout(WAIT_TIMEOUT, node.transport.shutdown()).await.unwrap();
        assert_eq!(node.transport.shared.tasks.0.receiver_count(), 0);
    }
    tokio::time::timeout(WAIT_TIMEOUT, call).await.unwrap().unwrap().unwrap_err();
}
