//! Certificate changes while a node is running.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use blixard_model::types::ClusterEpoch;
use blixard_proto::peer::peer_client::PeerClient;
use tokio::task::JoinHandle;

use super::rig::*;
use crate::pki::{Authority, CertificateClock, ExpectedPeer, Issued, NodeIdentity, member_client};
use crate::transport::*;

const LATER: CertificateClock = CertificateClock { ahead: Duration::from_hours(80 * 24) };
const LAST: CertificateClock = CertificateClock { ahead: Duration::from_hours(100 * 24) };

/// Returns `identity` as renewed near the end of its first certificate's lifetime.
fn renewed(authority: &Authority, identity: &NodeIdentity) -> NodeIdentity {
    let sealed = authority.seal(secret(1).current());
    let authority = Authority::unseal(&sealed, &secret(1)).unwrap().with_clock(LATER);
    let certificate = authority.issue(&identity.request().unwrap(), ClusterEpoch::FIRST, identity.node).unwrap();
    identity.renewed(certificate, LATER).unwrap()
}

#[tokio::test]
async fn a_renewed_certificate_is_used_for_new_connections_and_existing_ones_stay_open() {
    let mut cluster = Cluster::start(2).await;
    let senders = [0, 1].map(|at| cluster.nodes[at].transport.clone());
    let mut term = 0;
    for (from, to) in [(0, 1), (1, 0)] {
        let mut send = || {
            term += 1;
            senders[from].send(vec![heartbeat(from, to, term)]);
        };
        wait_for("a message", &mut send, || cluster.nodes[to].steps.try_recv().is_ok()).await;
    }
    let opened = cluster.nodes[0].recorder.calls.load(Ordering::Relaxed);
    let next_one = renewed(&cluster.authority, &cluster.identities[1]);
    senders[1].set_identity(&next_one).unwrap();
    let address: Address = cluster.nodes[1].address().to_string().parse().unwrap();
    let mut config = member_client(&cluster.identities[0], ExpectedPeer::Node(node(1))).unwrap();
    config.time_provider = Arc::new(LATER);
    let stream = connect::connect(&address, Arc::new(config)).await.unwrap();
    assert_eq!(stream.get_ref().1.peer_certificates().unwrap()[0].as_ref(), next_one.issued.certificate);
    senders[1].send(vec![heartbeat(1, 0, 1000)]);
    next("a message", &mut cluster.nodes[0].steps, |message| message.term == 1000).await;
    assert_eq!(cluster.nodes[0].recorder.calls.load(Ordering::Relaxed), opened, "no stream is reopened");

    // This node accepts only the renewed certificate, because by its clock the first has expired.
    let address = cluster.nodes[0].address();
    cluster.nodes[0].transport.shutdown().await;
    let own = Some(cluster.authority.cluster());
    let strict = Node::listen_at(LAST, 0, address, secret(1), Some(cluster.authority.clone()), own).await;
    strict.transport.become_member(&cluster.identities[0], Some(raft(0))).unwrap();
    strict.directory.send_replace(Arc::new(cluster.directory()));
    cluster.nodes[0] = strict;
    let mut send = || senders[1].send(vec![heartbeat(1, 0, 2000)]);
    wait_for("a message", &mut send, || cluster.nodes[0].steps.try_recv().is_ok()).await;
}

#[tokio::test]
async fn connections_close_when_their_ca_is_no_longer_trusted() {
    let mut cluster = Cluster::pair().await;
    let new = Authority::create(cluster.authority.cluster()).unwrap();
    let [old_root, new_root] = [&cluster.authority, &Arc::new(new)].map(Arc::clone);
    let authorities = |list: &[&Arc<Authority>]| list.iter().map(|one| one.certificate().to_vec()).collect::<Vec<_>>();
    let mut term = 0;
    let mut meet = async |cluster: &mut Cluster, from: usize, to: usize| {
        let sender = cluster.nodes[from].transport.clone();
        let mut send = || {
            term += 1;
            sender.send(vec![heartbeat(from, to, term)]);
        };
        wait_for("a message", &mut send, || cluster.nodes[to].steps.try_recv().is_ok()).await;
    };
    meet(&mut cluster, 0, 1).await;
    meet(&mut cluster, 1, 0).await;
    let calls = |cluster: &Cluster| [0, 1].map(|at: usize| cluster.nodes[at].recorder.calls.load(Ordering::Relaxed));
    let opened = calls(&cluster);
    let present = |at: usize, own: &NodeIdentity, list: &[&Arc<Authority>], certificate: Vec<u8>| {
        let issued = Issued { authorities: authorities(list), certificate };
        let next = own.reissued(issued, CertificateClock::default()).unwrap();
        cluster.nodes[at].transport.set_identity(&next).unwrap();
        next
    };
    let mut identities = cluster.identities.clone();
    for (at, own) in identities.iter_mut().enumerate() {
        *own = present(at, own, &[&old_root, &new_root], own.issued.certificate.clone());
    }
    for (at, own) in identities.iter_mut().enumerate() {
        let certificate = new_root.issue(&own.request().unwrap(), ClusterEpoch::FIRST, own.node).unwrap();
        *own = present(at, own, &[&new_root, &old_root], certificate);
    }
    meet(&mut cluster, 0, 1).await;
    meet(&mut cluster, 1, 0).await;
    assert_eq!(calls(&cluster), opened, "all certificates are still trusted");
    // The connections in both directions are reopened with certificates from the trusted CA.
    let last = Issued { authorities: authorities(&[&new_root]), certificate: identities[1].issued.certificate.clone() };
    let last = identities[1].reissued(last, CertificateClock::default()).unwrap();
    cluster.nodes[1].transport.set_identity(&last).unwrap();
    wait_for("two streams", || {}, || calls(&cluster).iter().zip(opened).all(|(now, then)| *now > then)).await;
    meet(&mut cluster, 0, 1).await;
    meet(&mut cluster, 1, 0).await;
}

#[tokio::test]
async fn a_distrusted_connection_carries_messages_for_a_grace_period_and_then_closes() {
    let mut cluster = Cluster::pair().await;
    for (from, to) in [(0, 1), (1, 0)] {
        let sender = cluster.nodes[from].transport.clone();
        let send = || sender.send(vec![heartbeat(from, to, 1)]);
        wait_for("a message", send, || cluster.nodes[to].steps.try_recv().is_ok()).await;
    }
    // These calls send nothing, so they end only with their connections.
    let calls = [(0, 1), (1, 0)].map(|(from, to)| {
        let channel = cluster.nodes[from].transport.shared.links.channel(node(to)).unwrap();
        tokio::spawn(async { PeerClient::new(channel).raft(tokio_stream::pending()).await })
    });

    // Only one node changes its CA, so that no new connection can be opened.
    let new = Authority::create(cluster.authority.cluster()).unwrap();
    let own = &cluster.identities[1];
    let certificate = new.issue(&own.request().unwrap(), ClusterEpoch::FIRST, own.node).unwrap();
    let issued = Issued { authorities: vec![new.certificate().to_vec()], certificate };
    let rotated = cluster.nodes[1].transport.clone();
    rotated.set_identity(&own.reissued(issued, CertificateClock::default()).unwrap()).unwrap();
    wait_for("a new link", || {}, || rotated.faults().contains_key(&node(0))).await;

    for (from, to) in [(0, 1), (1, 0)] {
        cluster.nodes[from].transport.send(vec![heartbeat(from, to, 2)]);
        next("a message", &mut cluster.nodes[to].steps, |message| message.term == 2).await;
    }
    wait_for("closed connections", || {}, || calls.iter().all(JoinHandle::is_finished)).await;
}
