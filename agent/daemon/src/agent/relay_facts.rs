//! Examines this host's relay for `blixard doctor`.

use std::collections::BTreeSet;
use std::time::Duration;

use blixard_host::relay::OrdersFile;
use blixard_host::run_dir::{self, RunDir};
use blixard_model::replication::ReplicationOrder;
use blixard_proto::api as proto;
use futures_util::future::join_all;
use tokio::net::TcpStream;

use crate::host_report::volumes::copies;

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn examine(run_dir: RunDir) -> proto::HostRelay {
    let file = run_dir::read::<OrdersFile>(&run_dir.relay_orders()).ok().flatten();
    let orders = file.map_or_default(|file| file.orders);
    let primaries = orders.values().filter_map(|order| match order {
        ReplicationOrder::Primary(order) => Some(order.with_successor()),
        ReplicationOrder::Standby(_) | ReplicationOrder::Install { .. } | ReplicationOrder::Remove { .. } => None,
    });
    let peers = primaries.flatten().filter_map(|order| order.address.as_ref().map(ToString::to_string));
    let probes: Vec<_> = peers.collect::<BTreeSet<_>>().into_iter().map(probe).collect();
    let mut failing = copies::statuses(&run_dir);
    failing.retain(|status| !status.error.is_empty() && status.progress.is_none());
    proto::HostRelay {
        has_socket: run_dir.relay_socket().exists(),
        has_copies: !orders.is_empty(),
        unreached: join_all(probes).await.into_iter().flatten().collect(),
        failing,
    }
}

/// Returns why the relay at `address` accepts no connection.
async fn probe(address: String) -> Option<proto::Verdict> {
    let obstacle = match tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect(address.as_str())).await {
        Ok(connected) => connected.err()?.to_string(),
        Err(_) => "the connection timed out".to_owned(),
    };
    Some(proto::Verdict { node: address, obstacle })
}
