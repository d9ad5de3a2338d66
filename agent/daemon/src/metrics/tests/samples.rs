//! Scrapes in which every metric has a sample.

use std::collections::BTreeSet;
use std::time::Duration;

use blixard_cluster::server::RaftStatus;
use blixard_core::lease::margin::Margin;
use blixard_model::firewall::Counter;
use blixard_model::manifest::Direction;
use blixard_model::types::{NodeId, RaftId, Term, Timestamp};
use blixard_proto::api as proto;

use crate::api::MemberStatus;
use crate::metrics::cluster::ClusterMetrics;
use crate::metrics::host;
use crate::metrics::scrape::Scrape;

/// Returns the metrics that every host exports.
pub fn host_scrape() -> Scrape {
    let raft_status = RaftStatus {
        node: NodeId(1),
        raft: Some(RaftId(1)),
        leader: Some(RaftId(1)),
        leaderless_since: None,
        term: Term(1),
        voters: BTreeSet::from([RaftId(1)]),
        learners: BTreeSet::new(),
        lagging: Vec::new(),
        applied: 1,
    };
    let lease = Some(Margin { left: Duration::ZERO, usual: Duration::ZERO });
    let mut latency = blixard_cluster::latency::Latency::default();
    latency.round_trips.update([("beta".parse().unwrap(), Some(Duration::ZERO))], std::time::Instant::now());
    let own = MemberStatus { latency, raft_status, is_leader: true, certificate_expires: Some(Timestamp(1)), lease };

    let pressure = Some(proto::Pressure { cpu_us: Some(1), memory_us: Some(1), io_us: Some(1) });
    let instances = vec![proto::InstanceUse {
        disk_operations: Some(1),
        disk_at_ns: None,
        pressure,
        instance: "web-0".to_owned(),
        processor_ns: Some(1),
        memory_bytes: Some(1),
        disk_bytes: Some(1),
        read_bytes: Some(1),
        written_bytes: Some(1),
        received_bytes: Some(1),
        sent_bytes: Some(1),
    }];
    let usage = proto::MeasureHostReply {
        read_bytes: Some(1),
        written_bytes: Some(1),
        disk_operations: Some(1),
        pressure,
        instances,
        ..proto::MeasureHostReply::default()
    };

    let mut output = Scrape::default();
    host::agent(&mut output, "alpha", Some(&own), true);
    host::usage(&mut output, "alpha", &usage);
    host::copies(&mut output, "alpha", &[proto::RelayStatus::default()]);
    host::suspension(
        &mut output,
        "alpha",
        Some(&proto::Suspension { instances: vec!["web-0".to_owned()], ..<_>::default() }),
    );
    let mut network = blixard_host::net::exchange::NetworkStatus::default();
    network.connections.insert("web".parse().unwrap(), 1);
    let counter = Counter { direction: Direction::Inbound, rule: "drop".to_owned(), id: String::new(), packets: 1 };
    network.firewalls.counters.insert("web".parse().unwrap(), vec![counter]);
    host::network(&mut output, "alpha", &network);
    output
}

/// Returns the metrics that only the leader exports.
pub fn cluster_scrape() -> Scrape {
    let amount = Some(proto::Amount::default());
    let worker = Some(proto::Worker { cpus: amount, memory_mib: amount, ..proto::Worker::default() });
    let instance = proto::Instance {
        standby: Some(proto::Standby::default()),
        migration: Some(proto::Migration::default()),
        last_migration: Some(proto::LastMigration { pause_ms: Some(1), ..<_>::default() }),
        ..proto::Instance::default()
    };
    let losses = vec![proto::Loss { outages: vec![proto::Outage::default()], ..proto::Loss::default() }];
    let status = proto::StatusReply {
        cluster: Some(proto::Cluster::default()),
        nodes: vec![proto::Node { worker, ..proto::Node::default() }],
        instances: vec![instance],
        services: vec![proto::Service::default()],
        survival: Some(proto::Survival { losses: losses.clone(), ..<_>::default() }),
        ..proto::StatusReply::default()
    };
    let volumes = proto::Volumes { state: "used".to_owned(), backed_up: 1, backup_due: 1, ..proto::Volumes::default() };

    let mut output = Scrape::default();
    ClusterMetrics { status, volumes: vec![volumes], losses }.record(&mut output);
    output
}
