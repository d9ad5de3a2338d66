//! Snapshot transfer between two members.

use std::sync::Arc;

use blixard_core::driver::LogPosition;

use super::rig::{Cluster, node};
use crate::transport::*;

const AT: LogPosition = LogPosition { index: 7, term: 2 };

/// Chunks `0`, `1`, …, each containing its own number. The chunk `broken` cannot be read.
struct Numbers {
    count: u8,
    broken: Option<u8>,
}

impl SnapshotRows for Numbers {
    fn chunk(&self, after: &[u8]) -> Result<(Vec<u8>, Option<Vec<u8>>), String> {
        let number = after.first().map_or(0, |last| last + 1);
        match self.broken {
            Some(broken) if broken == number => Err("the disk is gone".to_owned()),
            _ => Ok((vec![number], (number + 1 < self.count).then(|| vec![number]))),
        }
    }
}

async fn fetched(cluster: &Cluster, after: Vec<u8>, count: usize) -> Result<Vec<u8>, SnapshotTransferError> {
    let mut chunks = cluster.nodes[1].transport.snapshot(node(0), AT, after).await?;
    let mut all = Vec::new();
    while all.len() < count {
        all.extend(chunks.next().await?);
    }
    Ok(all)
}

#[tokio::test]
async fn a_snapshot_arrives_complete_and_in_order() {
    let cluster = Cluster::pair().await;
    *cluster.nodes[0].recorder.rows.lock().unwrap() = Some(Arc::new(Numbers { count: 40, broken: None }));
    assert_eq!(fetched(&cluster, Vec::new(), 40).await.unwrap(), (0..40).collect::<Vec<u8>>());
}

#[tokio::test]
async fn an_interrupted_snapshot_is_resumed() {
    let cluster = Cluster::pair().await;
    *cluster.nodes[0].recorder.rows.lock().unwrap() = Some(Arc::new(Numbers { count: 9, broken: Some(5) }));
    let broken = fetched(&cluster, Vec::new(), 9).await.unwrap_err();
    assert!(
        matches!(&broken, SnapshotTransferError::Broken { reason, .. } if reason.contains("the disk is gone")),
        "{broken}"
    );
    *cluster.nodes[0].recorder.rows.lock().unwrap() = Some(Arc::new(Numbers { count: 9, broken: None }));
    assert_eq!(fetched(&cluster, vec![4], 4).await.unwrap(), [5, 6, 7, 8]);
}

#[tokio::test]
async fn an_unannounced_snapshot_cannot_be_fetched() {
    let cluster = Cluster::pair().await;
    let gone = fetched(&cluster, Vec::new(), 1).await.unwrap_err();
    assert_eq!(gone, SnapshotTransferError::Gone { from: node(0) });
}
