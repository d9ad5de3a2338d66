//! Excessive, oversized and malformed requests.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use blixard_proto::peer::join_client::JoinClient;
use blixard_proto::peer::peer_client::PeerClient;
use blixard_proto::peer::{HelloRequest, RaftFrame, RedeemRequest, admit_reply};
use raft::eraftpb::{Entry, Message, MessageType};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;
use tokio_stream::StreamExt as _;
use tonic::Code;

use super::rig::*;
use crate::pki::{CertificateClock, unverified_client};
use crate::transport::link::QUEUE_MESSAGES;
use crate::transport::*;

fn append(bytes: usize) -> Message {
    let entry = Entry { index: 1, term: 1, data: vec![7; bytes], ..Entry::default() };
    let msg_type = MessageType::MsgAppend as i32;
    Message { msg_type, from: raft(0).0, to: raft(1).0, term: 1, entries: vec![entry], ..Message::default() }
}

#[tokio::test]
async fn garbage_on_the_port_leaves_the_node_working() {
    let mut cluster = Cluster::start(2).await;
    let address = cluster.nodes[1].address();
    let tls_without_end = [&[22, 3, 1, 0x3f, 0xff][..], &[1; 100]].concat();
    for garbage in [b"GET / HTTP/1.1\r\n\r\n".to_vec(), vec![0xff; 100_000], vec![0; 10], tls_without_end] {
        let mut tcp = TcpStream::connect(address).await.unwrap();
        let _ = tcp.write_all(&garbage).await;
        let _ = tcp.shutdown().await;
        let mut response = Vec::new();
        // The connection is closed, with or without an error, and at most a TLS alert comes back.
        let _ = tokio::time::timeout(WAIT_TIMEOUT, tcp.read_to_end(&mut response)).await.unwrap();
        assert!(response.len() < 32, "{response:?}");
    }
    // Valid TLS with garbage inside.
    let address: Address = address.to_string().parse().unwrap();
    let mut tls = connect::connect(&address, Arc::new(unverified_client())).await.unwrap();
    tls.write_all(&[0xff; 1000]).await.unwrap();
    let mut response = Vec::new();
    let _ = tokio::time::timeout(WAIT_TIMEOUT, tls.read_to_end(&mut response)).await.unwrap();

    let sender = cluster.nodes[0].transport.clone();
    wait_for("a message", || sender.send(vec![heartbeat(0, 1, 1)]), || cluster.nodes[1].steps.try_recv().is_ok()).await;
}

#[tokio::test]
async fn idle_handshakes_do_not_disturb_connected_members() {
    let mut cluster = Cluster::start(2).await;
    let sender = cluster.nodes[0].transport.clone();
    let mut term = 0;
    let mut send = || {
        term += 1;
        sender.send(vec![heartbeat(0, 1, term)]);
    };
    wait_for("a message", &mut send, || cluster.nodes[1].steps.try_recv().is_ok()).await;
    // Each connection sends nothing and keeps its permit until the handshake times out.
    let mut idle: Vec<TcpStream> = Vec::new();
    let refused = async {
        loop {
            let mut tcp = TcpStream::connect(cluster.nodes[1].address()).await.unwrap();
            // A connection with a permit receives nothing. One without is closed immediately.
            let response = tokio::time::timeout(Duration::from_millis(20), tcp.read(&mut [0])).await;
            if response.is_ok() {
                return;
            }
            idle.push(tcp);
        }
    };
    tokio::time::timeout(WAIT_TIMEOUT, refused).await.expect("the port to be full");
    while cluster.nodes[1].steps.try_recv().is_ok() {}
    wait_for("a message", &mut send, || cluster.nodes[1].steps.try_recv().is_ok()).await;
}

#[tokio::test]
async fn lingering_unauthenticated_connections_do_not_lock_out_members() {
    let mut cluster = Cluster::start(2).await;
    let address: Address = cluster.nodes[1].address().to_string().parse().unwrap();
    let mut staying = Vec::new();
    loop {
        let mut stream = connect::connect(&address, Arc::new(unverified_client())).await.unwrap();
        // An accepted connection receives the server's HTTP/2 settings. A refused one receives nothing.
        let mut settings = [0];
        match tokio::time::timeout(WAIT_TIMEOUT, stream.read(&mut settings)).await.expect("an answer") {
            Ok(1) => staying.push(stream),
            _ => break,
        }
    }
    assert_eq!(staying.len(), 16);
    let sender = cluster.nodes[0].transport.clone();
    wait_for("a message", || sender.send(vec![heartbeat(0, 1, 1)]), || cluster.nodes[1].steps.try_recv().is_ok()).await;
}

#[tokio::test]
async fn failed_join_attempts_are_rate_limited_with_a_clear_error() {
    let cluster = Cluster::start(1).await;
    let redeem = |node: &Node| {
        let channel = channel(node.address(), unverified_client());
        async {
            let request =
                RedeemRequest { name: "gamma".to_owned(), address: "127.0.0.1:9".to_owned(), ..Default::default() };
            JoinClient::new(channel.await.unwrap()).redeem(request).await
        }
    };
    for _ in 0..20 {
        let reply = redeem(&cluster.nodes[0]).await.unwrap().into_inner();
        assert!(matches!(reply.result, Some(admit_reply::Result::Refused(_))), "{reply:?}");
    }
    let status = redeem(&cluster.nodes[0]).await.unwrap_err();
    assert_eq!(status.code(), Code::ResourceExhausted);
    assert!(status.message().contains("try again later"), "{status}");
    assert_eq!(cluster.nodes[0].recorder.admits.load(Ordering::Relaxed), 20, "the request does not reach the cluster");
}

#[tokio::test]
async fn an_unauthenticated_request_is_refused_before_its_body_is_read() {
    let cluster = Cluster::start(1).await;
    let channel = channel(cluster.nodes[0].address(), unverified_client()).await.unwrap();
    // The prefix of an 8 MiB message whose body never arrives.
    let head = hyper::body::Bytes::from_static(&[0, 0, 0x80, 0, 0]);
    let frames = tokio_stream::once(Ok::<_, std::convert::Infallible>(hyper::body::Frame::data(head)));
    let body = tonic::body::Body::new(http_body_util::StreamBody::new(frames.chain(tokio_stream::pending())));
    let request = http::Request::post("/blixard.peer.v1.Peer/Forward").header("content-type", "application/grpc");
    let response = tower::ServiceExt::oneshot(channel, request.body(body).unwrap());
    let response = tokio::time::timeout(WAIT_TIMEOUT, response).await.expect("an answer").unwrap();
    assert_eq!(tonic::Status::from_header_map(response.headers()).unwrap().code(), Code::Unauthenticated);
}

#[tokio::test]
async fn calls_per_unauthenticated_connection_are_limited() {
    let cluster = Cluster::start(2).await;
    let mut client = JoinClient::new(channel(cluster.nodes[1].address(), unverified_client()).await.unwrap());
    let hello = || HelloRequest { nonce: vec![0; 32], name: "gamma".to_owned() };
    for _ in 0..16 {
        client.hello(hello()).await.unwrap();
    }
    client.hello(hello()).await.unwrap_err();
    // A member has no such limit, and a new unauthenticated connection starts at zero.
    let mut client = JoinClient::new(cluster.call(0, 1).await);
    for _ in 0..100 {
        client.hello(hello()).await.unwrap();
    }
    JoinClient::new(channel(cluster.nodes[1].address(), unverified_client()).await.unwrap())
        .hello(hello())
        .await
        .unwrap();
}

#[tokio::test]
async fn fifty_megabytes_are_refused_everywhere_with_a_clear_error() {
    const SIZE: usize = 50 << 20;
    let mut cluster = Cluster::start(2).await;
    let sender = cluster.nodes[0].transport.clone();
    wait_for("a message", || sender.send(vec![heartbeat(0, 1, 1)]), || cluster.nodes[1].steps.try_recv().is_ok()).await;
    // Refused by the sender.
    sender.send(vec![append(SIZE)]);
    assert_eq!(next("report", &mut cluster.nodes[0].unreachable, |_| true).await, raft(1));
    let error = sender.forward(node(1), vec![0; SIZE], Instant::now() + WAIT_TIMEOUT).await.unwrap_err();
    let ForwardError::Refused { reason, .. } = &error else { panic!("{error}") };
    assert!(reason.contains("52428800 bytes") && reason.contains("the limit is 5242880"), "{reason}");
    // Refused by the receiver.
    let frame = RaftFrame {
        cluster: cluster.authority.cluster().to_string(),
        sender: node(0).0,
        messages: vec![vec![0; SIZE]],
        ..RaftFrame::default()
    };
    let mut client = PeerClient::new(cluster.call(0, 1).await);
    let status = client.raft(tokio_stream::iter([frame])).await.unwrap_err();
    assert_eq!(status.code(), Code::OutOfRange, "{status}");
    assert!(status.message().contains("too large"), "{status}");
    let mut client = JoinClient::new(channel(cluster.nodes[1].address(), unverified_client()).await.unwrap());
    let hello = HelloRequest { nonce: vec![0; 65 * 1024], name: "gamma".to_owned() };
    assert_eq!(client.hello(hello).await.unwrap_err().code(), Code::OutOfRange);
    // Messages of the maximum size are accepted, also several at once.
    let largest = append(MAX_COMMAND_BYTES);
    sender.send(vec![largest.clone(); 5]);
    for _ in 0..5 {
        let got = next("append", &mut cluster.nodes[1].steps, |m| !m.entries.is_empty()).await;
        assert_eq!(got, largest);
    }
}

#[tokio::test]
async fn a_full_queue_drops_and_reports_and_does_not_block() {
    let mut cluster = Cluster::start(1).await;
    // The peer accepts the connection and never responds, so the queue only fills.
    let unresponsive = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut directory = cluster.directory();
    let ServerEntry { name, address } = server(1, unresponsive.local_addr().unwrap());
    directory.insert(node(1), Member { name, address, raft: Some(raft(1)) });
    let alone = &mut cluster.nodes[0];
    alone.directory.send_replace(Arc::new(directory));
    wait_for("a link", || (), || alone.transport.shared.links.channel(node(1)).is_some()).await;

    let few = vec![heartbeat(0, 1, 1); 10];
    alone.transport.send(few);
    assert!(alone.unreachable.try_recv().is_err(), "the queue has capacity for some messages");
    let many = vec![heartbeat(0, 1, 1); QUEUE_MESSAGES * 2];
    alone.transport.send(many);
    assert_eq!(alone.unreachable.try_recv(), Ok(raft(1)), "the drop is reported before send returns");
}

#[tokio::test]
async fn a_queue_is_bounded_in_bytes_too() {
    let mut cluster = Cluster::start(1).await;
    let unresponsive = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut directory = cluster.directory();
    let ServerEntry { name, address } = server(1, unresponsive.local_addr().unwrap());
    directory.insert(node(1), Member { name, address, raft: Some(raft(1)) });
    let alone = &mut cluster.nodes[0];
    alone.directory.send_replace(Arc::new(directory));
    wait_for("a link", || (), || alone.transport.shared.links.channel(node(1)).is_some()).await;
    alone.transport.send(vec![append(MAX_COMMAND_BYTES); 20]);
    assert_eq!(alone.unreachable.try_recv(), Ok(raft(1)));
}

#[tokio::test]
async fn a_port_in_use_is_an_error_that_names_it() {
    let taken = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let listen = taken.local_addr().unwrap();
    let node = Node::uninitialised(0, secret(1)).await;
    let settings = TransportSettings {
        listen,
        own: server(0, listen),
        servers: list(),
        secrets: Some(secret(1)),
        clock: CertificateClock::default(),
    };
    let started = Transport::start(settings, node.recorder.clone(), node.directory.subscribe()).await;
    let error = started.err().unwrap().to_string();
    assert!(error.contains(&listen.to_string()) && error.contains("node.listen"), "{error}");
}
