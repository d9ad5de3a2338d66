//! Two processes that act as the same member.

use std::sync::atomic::Ordering;

use blixard_proto::peer::peer_client::PeerClient;
use blixard_proto::peer::{RaftEnd, RaftFrame};

use super::rig::*;
use crate::transport::*;

fn supersessions(node: &Node) -> usize {
    node.recorder.supersessions.load(Ordering::Relaxed)
}

/// Starts another process as the second member, with the first member in its directory.
async fn copy(cluster: &Cluster) -> Node {
    let started = cluster.start_node(1, "127.0.0.1:0".parse().unwrap()).await;
    started.directory.send_replace(Arc::new(cluster.directory()));
    started
}

/// Waits until the first member receives a message from `process`.
async fn wait_for_message(cluster: &mut Cluster, process: &Transport, term: u64) {
    let first = &mut cluster.nodes[0].steps;
    let send = || process.send(vec![heartbeat(1, 0, term)]);
    wait_for("a message", send, || first.try_recv().is_ok_and(|message| message.term == term)).await;
}

#[tokio::test]
async fn a_process_superseded_by_a_disk_copy_is_notified_and_refused() {
    let mut cluster = Cluster::pair().await;
    let original = cluster.nodes[1].transport.clone();
    wait_for_message(&mut cluster, &original, 1).await;
    let copied = copy(&cluster).await;
    wait_for_message(&mut cluster, &copied.transport, 2).await;
    wait_for(
        "the superseded notification",
        || original.send(vec![heartbeat(1, 0, 3)]),
        || supersessions(&cluster.nodes[1]) > 1,
    )
    .await;
    while let Ok(message) = cluster.nodes[0].steps.try_recv() {
        assert_eq!(message.term, 2, "messages from the superseded process are rejected");
    }
    assert_eq!(supersessions(&copied), 0);
}

#[tokio::test]
async fn a_restarted_process_is_accepted_however_often_it_reconnects() {
    let mut cluster = Cluster::pair().await;
    let original = cluster.nodes[1].transport.clone();
    wait_for_message(&mut cluster, &original, 1).await;
    original.shutdown().await;
    let again = copy(&cluster).await;
    wait_for_message(&mut cluster, &again.transport, 2).await;
    // Close and reopen the stream repeatedly.
    for term in 3..6 {
        again.directory.send_replace(Arc::default());
        wait_for("no link", || (), || again.transport.shared.links.channel(node(0)).is_none()).await;
        again.directory.send_replace(Arc::new(cluster.directory()));
        wait_for_message(&mut cluster, &again.transport, term).await;
    }
    assert_eq!(supersessions(&again) + supersessions(&cluster.nodes[1]), 0);
}

#[tokio::test]
async fn a_delayed_stream_from_a_dead_process_does_not_supersede_the_running_one() {
    let mut cluster = Cluster::pair().await;
    let running = cluster.nodes[1].transport.clone();
    wait_for_message(&mut cluster, &running, 1).await;
    let introduction = cluster.directory().get(node(1)).unwrap().encode(node(1));
    let late = RaftFrame {
        cluster: cluster.authority.cluster().to_string(),
        sender: node(1).0,
        introduction: Some(introduction),
        incarnation: 77,
        ..RaftFrame::default()
    };
    let mut client = PeerClient::new(cluster.call(1, 0).await);
    let ended = client.raft(tokio_stream::iter([late])).await.unwrap().into_inner();
    assert!(matches!(ended, RaftEnd { prove: 1.., superseded: false, .. }), "{ended:?}");
    wait_for_message(&mut cluster, &running, 2).await;
    assert_eq!(supersessions(&cluster.nodes[1]), 0);
}
