//! Joining with the cluster secret. Only a host that proves the secret is admitted.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use blixard_model::types::{Hash, NodeId, RaftId};
use blixard_proto::peer::join_client::JoinClient;
use blixard_proto::peer::{AdmitRequest, HelloRequest, admit_reply};
use tokio::net::TcpListener;
use tonic::Code;
use tonic::transport::Channel;

use super::rig::*;
use crate::pki::{Authority, NodeKey, Secrets, generate_cluster_id, random, self_signed_server, unverified_client};
use crate::transport::admission::{NONCE_BYTES, Transcript, hash_of_names};
use crate::transport::*;

/// A joiner that lets a test deviate from the protocol.
pub struct Joiner {
    pub client: JoinClient<Channel>,
    pub leaf: Hash,
}

impl Joiner {
    pub async fn connect(to: &Node) -> Self {
        let leaf = to.transport.shared.listener_tls.borrow().tls.leaf;
        let client = JoinClient::new(channel(to.address(), unverified_client()).await.unwrap());
        Self { client, leaf }
    }

    pub async fn hello(&mut self) -> Transcript {
        self.hello_with(random::<NONCE_BYTES>().to_vec()).await
    }

    /// Sends Hello with the given nonce, which may be a reused one.
    pub async fn hello_with(&mut self, nonce: Vec<u8>) -> Transcript {
        let request = HelloRequest { nonce: nonce.clone(), name: "gamma".to_owned() };
        let reply = self.client.hello(request).await.unwrap().into_inner();
        Transcript {
            joiner_nonce: nonce,
            server_nonce: reply.nonce,
            leaf: self.leaf,
            joiner: "gamma".parse().unwrap(),
            server: reply.name.parse().unwrap(),
            cluster: reply.cluster,
            servers: reply.servers,
        }
    }

    pub async fn admit(&mut self, request: AdmitRequest) -> Result<admit_reply::Result, tonic::Status> {
        self.client.admit(request).await.map(|reply| reply.into_inner().result.unwrap())
    }
}

fn admit_request(transcript: &Transcript, secrets: &Secrets) -> AdmitRequest {
    let address: Address = "127.0.0.1:9".parse().unwrap();
    let request = NodeKey::generate().unwrap().request().unwrap();
    let proof = transcript.prove_joiner(secrets.current(), &address, &request).to_vec();
    AdmitRequest {
        name: "gamma".to_owned(),
        address: address.to_string(),
        request,
        proof,
        understands: 1,
        was_in: None,
        role: 0,
        declared: None,
    }
}

fn own_server() -> ServerEntry {
    server(2, "127.0.0.1:7420".parse().unwrap())
}

#[tokio::test]
async fn an_uninitialised_host_discovers_and_joins_the_cluster() {
    let mut cluster = Cluster::start(2).await;
    let servers: Vec<ServerEntry> =
        vec![server(0, cluster.nodes[0].address()), server(1, cluster.nodes[1].address()), own_server()];
    let results = probe_servers(&servers, &secret(1), &"gamma".parse().unwrap()).await;
    let Ok(BootstrapDecision::Join(by)) = decide(&results) else { panic!("{results:?}") };
    assert_eq!(by, servers[..2]);

    let mut joiner = Node::uninitialised(2, secret(1)).await;
    let own = server(2, joiner.address());
    let Joined { identity, raft, members } = join(&by[0], &secret(1), &join_params(own.clone())).await.unwrap();
    assert_eq!((identity.cluster, identity.node, raft), (cluster.authority.cluster(), NodeId(9), Some(RaftId(19))));
    assert_eq!(members.get(NodeId(9)), Some(&Member { name: own.name, address: own.address, raft }));

    joiner.transport.become_member(&identity, raft).unwrap();
    let raft = raft.unwrap();
    let mut directory = cluster.directory();
    members.members().for_each(|(node, member)| directory.insert(node, member.clone()));
    directory.newest = NodeId(9);
    let directory = Arc::new(directory);
    joiner.directory.send_replace(directory.clone());
    cluster.nodes[0].directory.send_replace(directory);
    let message = |from: RaftId, to: RaftId| raft::eraftpb::Message { from: from.0, to: to.0, ..heartbeat(0, 1, 1) };
    let there = message(super::rig::raft(0), raft);
    wait_for(
        "a message at the new member",
        || cluster.nodes[0].transport.send(vec![there.clone()]),
        || joiner.steps.try_recv().is_ok(),
    )
    .await;
    let back = message(raft, super::rig::raft(0));
    wait_for(
        "a message from the new member",
        || joiner.transport.send(vec![back.clone()]),
        || cluster.nodes[0].steps.try_recv().is_ok(),
    )
    .await;
}

#[tokio::test]
async fn uninitialised_hosts_discover_each_other_and_only_the_first_listed_bootstraps() {
    let nodes = [Node::uninitialised(0, secret(1)).await, Node::uninitialised(1, secret(1)).await];
    // Nothing listens at gamma's address, and no other test uses it.
    let gone = TcpListener::bind("127.0.0.78:0").await.unwrap().local_addr().unwrap();
    let servers = [server(0, nodes[0].address()), server(1, nodes[1].address()), server(2, gone)];
    let results = probe_servers(&servers, &secret(1), &servers[0].name).await;
    assert!(matches!(results[1].1, ProbeResult::Uninitialised), "{results:?}");
    assert_eq!(decide(&results), Ok(BootstrapDecision::Bootstrap));
    let results = probe_servers(&servers, &secret(1), &servers[1].name).await;
    let Ok(BootstrapDecision::Wait(reason)) = decide(&results) else { panic!("{results:?}") };
    assert!(reason.contains("alpha, first in cluster.servers") && reason.contains("gamma: cannot connect"), "{reason}");
    // An uninitialised host admits nobody.
    let error = join(&servers[0], &secret(1), &join_params(servers[1].clone())).await.unwrap_err();
    assert!(matches!(error, JoinError::Uninitialised { .. }), "{error}");
}

#[tokio::test]
async fn a_host_at_the_wrong_address_or_with_another_list_does_not_count() {
    let beta = Node::uninitialised(1, secret(1)).await;
    let mut servers = list();
    servers[0].address = beta.address().to_string().parse().unwrap();
    servers[1].address = beta.address().to_string().parse().unwrap();
    let results = probe_servers(&servers, &secret(1), &servers[2].name).await;
    let ProbeResult::Failed(error) = &results[0].1 else { panic!("{results:?}") };
    assert!(error.to_string().contains("beta responded at the address of alpha"), "{error}");
    assert!(matches!(results[1].1, ProbeResult::Uninitialised), "{results:?}");

    let shorter = [servers[1].clone(), servers[2].clone()];
    assert_ne!(hash_of_names(&shorter), hash_of_names(&servers));
    let results = probe_servers(&shorter, &secret(1), &servers[2].name).await;
    let ProbeResult::Failed(error @ HelloError::OtherList { .. }) = &results[0].1 else { panic!("{results:?}") };
    assert!(error.to_string().contains("cluster.servers"), "{error}");
}

#[tokio::test]
async fn a_joiner_does_not_trust_a_server_with_another_secret() {
    for node in [Cluster::start(1).await.nodes.pop().unwrap(), Node::uninitialised(0, secret(1)).await] {
        let alpha = server(0, node.address());
        let results = probe_servers(&[alpha.clone(), own_server()], &secret(2), &own_server().name).await;
        let ProbeResult::Failed(error @ HelloError::Secret { .. }) = &results[0].1 else { panic!("{results:?}") };
        assert!(error.to_string().contains("cluster.secret_file"), "{error}");
        let error = join(&alpha, &secret(2), &join_params(own_server())).await.unwrap_err();
        assert!(matches!(error, JoinError::Hello { source, .. } if matches!(*source, HelloError::Secret { .. })));
        assert_eq!(node.recorder.admits.load(Ordering::Relaxed), 0);
    }
}

#[tokio::test]
async fn a_server_admits_nobody_with_another_secret() {
    let cluster = Cluster::start(1).await;
    let mut joiner = Joiner::connect(&cluster.nodes[0]).await;
    let transcript = joiner.hello().await;
    let status = joiner.admit(admit_request(&transcript, &secret(2))).await.unwrap_err();
    assert_eq!(status.code(), Code::PermissionDenied);
    assert!(status.message().contains("cluster.secret_file"), "{status}");
    // The failed attempt consumed the nonce, so even the correct proof is refused.
    let status = joiner.admit(admit_request(&transcript, &secret(1))).await.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition);
    // The server's own proof cannot be reflected as the joiner's.
    let transcript = joiner.hello().await;
    let reflected = AdmitRequest {
        proof: transcript.prove_server(secret(1).current()).to_vec(),
        ..admit_request(&transcript, &secret(1))
    };
    assert_eq!(joiner.admit(reflected).await.unwrap_err().code(), Code::PermissionDenied);
    // A proof is bound to the address and the name.
    let transcript = joiner.hello().await;
    let moved = AdmitRequest { address: "127.0.0.1:10".to_owned(), ..admit_request(&transcript, &secret(1)) };
    assert_eq!(joiner.admit(moved).await.unwrap_err().code(), Code::PermissionDenied);
    let transcript = joiner.hello().await;
    let renamed = AdmitRequest { name: "delta".to_owned(), ..admit_request(&transcript, &secret(1)) };
    assert_eq!(joiner.admit(renamed).await.unwrap_err().code(), Code::PermissionDenied);
    assert_eq!(cluster.nodes[0].recorder.admits.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn a_replayed_admit_is_refused_on_this_and_on_any_other_connection() {
    let cluster = Cluster::start(1).await;
    let mut joiner = Joiner::connect(&cluster.nodes[0]).await;
    let transcript = joiner.hello().await;
    let request = admit_request(&transcript, &secret(1));
    let admitted = joiner.admit(request.clone()).await.unwrap();
    assert!(matches!(admitted, admit_reply::Result::Admitted(_)), "{admitted:?}");
    assert_eq!(joiner.admit(request.clone()).await.unwrap_err().code(), Code::FailedPrecondition);
    let nonce = transcript.joiner_nonce;
    joiner.hello_with(nonce.clone()).await;
    assert_eq!(joiner.admit(request.clone()).await.unwrap_err().code(), Code::PermissionDenied);

    let mut other = Joiner::connect(&cluster.nodes[0]).await;
    assert_eq!(other.admit(request.clone()).await.unwrap_err().code(), Code::FailedPrecondition);
    other.hello_with(nonce).await;
    assert_eq!(other.admit(request).await.unwrap_err().code(), Code::PermissionDenied);
    assert_eq!(cluster.nodes[0].recorder.admits.load(Ordering::Relaxed), 1);
}

/// Joins with the given (current, next) secrets on each side, and returns the secret that was used.
async fn joined_by(server_has: [u8; 2], joiner_has: [u8; 2]) -> Result<u8, JoinError> {
    let authority = Arc::new(Authority::create(generate_cluster_id()).unwrap());
    let cluster = Some(authority.cluster());
    let [current, next] = server_has;
    let listen = "127.0.0.1:0".parse().unwrap();
    let node = Node::listen(0, listen, secrets(current, next), Some(authority), cluster).await;
    let alpha = server(0, node.address());
    let [current, next] = joiner_has;
    join(&alpha, &secrets(current, next), &join_params(own_server())).await?;
    let Some(PresentedCredential::Secret(proved)) = *node.recorder.credential.lock().unwrap() else {
        panic!("no secret")
    };
    let is_proved = |byte: &u8| secret(*byte).current().id() == proved;
    Ok((1..4).find(is_proved).expect("one of the secrets matches"))
}

#[tokio::test]
async fn during_a_rotation_hosts_use_the_newest_secret_that_both_have() {
    for (server_has, joiner_has, by) in [
        ([1, 1], [1, 2], 1),
        ([1, 2], [1, 1], 1),
        ([1, 2], [2, 2], 2),
        ([2, 2], [1, 2], 2),
        ([1, 2], [1, 2], 2),
        ([2, 3], [1, 2], 2),
    ] {
        assert_eq!(joined_by(server_has, joiner_has).await.unwrap(), by, "{server_has:?} {joiner_has:?}");
    }
    for (server_has, joiner_has) in [([1, 1], [2, 2]), ([2, 2], [1, 1]), ([1, 2], [3, 3]), ([2, 2], [1, 3])] {
        let error = blixard_sys::error_chain(&joined_by(server_has, joiner_has).await.unwrap_err());
        assert!(error.contains("cluster.secret_file must have the same content on both hosts"), "{error}");
    }
}

/// Starts a proxy that terminates TLS on both sides, so it could read and modify the traffic.
pub async fn man_in_the_middle(to: SocketAddr) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(self_signed_server().unwrap().config);
    tokio::spawn(async move {
        while let Ok((tcp, _)) = listener.accept().await {
            let acceptor = acceptor.clone();
            tokio::spawn(async move {
                let mut victim = acceptor.accept(tcp).await.unwrap();
                let to: Address = to.to_string().parse().unwrap();
                let mut real = connect::connect(&to, Arc::new(unverified_client())).await.unwrap();
                let _ = tokio::io::copy_bidirectional(&mut victim, &mut real).await;
            });
        }
    });
    address
}

#[tokio::test]
async fn a_man_in_the_middle_is_detected_by_both_sides() {
    let cluster = Cluster::start(1).await;
    let middle = man_in_the_middle(cluster.nodes[0].address()).await;
    let error = join(&server(0, middle), &secret(1), &join_params(own_server())).await.unwrap_err();
    assert!(matches!(error, JoinError::Hello { source, .. } if matches!(*source, HelloError::Secret { .. })));
    // The proxy also fails if the joiner skips verification: its proof is bound to the wrong certificate.
    let client = JoinClient::new(channel(middle, unverified_client()).await.unwrap());
    let mut joiner = Joiner { client, leaf: Hash::of(b"the man's certificate") };
    let transcript = joiner.hello().await;
    let status = joiner.admit(admit_request(&transcript, &secret(1))).await.unwrap_err();
    assert_eq!(status.code(), Code::PermissionDenied);
    assert_eq!(cluster.nodes[0].recorder.admits.load(Ordering::Relaxed), 0);
}

#[tokio::test]
async fn the_joiner_receives_the_text_of_a_refusal() {
    let node =
        Node::listen(0, "127.0.0.1:0".parse().unwrap(), secret(1), None, Some(crate::pki::generate_cluster_id())).await;
    let error = join(&server(0, node.address()), &secret(1), &join_params(own_server())).await.unwrap_err();
    let JoinError::Refused { reason, .. } = &error else { panic!("{error}") };
    assert_eq!(reason, "no authority");
}
