//! Released metrics keep their names, types and labels: dashboards and alert rules depend on them.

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

const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/cli/interfaces/metrics.txt");

/// Returns a scrape in which every metric has a sample.
fn scrape() -> String {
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
    let instances = vec![proto::InstanceUse {
        disk_operations: Some(1),
        disk_at_ns: None,
        pressure: Some(proto::Pressure { cpu_us: Some(1), memory_us: Some(1), io_us: Some(1) }),
        instance: "web-0".to_owned(),
        processor_ns: Some(1),
        memory_bytes: Some(1),
        disk_bytes: Some(1),
        read_bytes: Some(1),
        written_bytes: Some(1),
        received_bytes: Some(1),
        sent_bytes: Some(1),
    }];
    let amount = Some(proto::Amount::default());
    let worker = Some(proto::Worker { cpus: amount, memory_mib: amount, ..proto::Worker::default() });
    let status = proto::StatusReply {
        cluster: Some(proto::Cluster::default()),
        nodes: vec![proto::Node { worker, ..proto::Node::default() }],
        instances: vec![proto::Instance { standby: Some(proto::Standby::default()), ..<_>::default() }],
        ..proto::StatusReply::default()
    };
    let volumes = proto::Volumes { state: "used".to_owned(), backed_up: 1, backup_due: 1, ..proto::Volumes::default() };

    let mut output = Scrape::default();
    host::agent(&mut output, "alpha", Some(&own), true);
    host::usage(&mut output, "alpha", &proto::MeasureHostReply { instances, ..proto::MeasureHostReply::default() });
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
    ClusterMetrics { status, volumes: vec![volumes], losses: vec![proto::Loss::default()] }.record(&mut output);
    output.encode()
}

/// Returns a line for each sample, such as `blixard_host_up: gauge, host`.
fn series(scrape: &str) -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    let mut kind = "";
    for line in scrape.lines() {
        if let Some((_, of_family)) = line.strip_prefix("# TYPE ").and_then(|line| line.split_once(' ')) {
            kind = of_family;
        } else if !line.starts_with('#') {
            let mut words = line.split(['{', ',', ' ']);
            let name = words.next().unwrap();
            let labels: BTreeSet<_> = words.filter_map(|word| Some(word.split_once('=')?.0)).collect();
            lines.insert(format!("{name}: {}", [kind].into_iter().chain(labels).collect::<Vec<_>>().join(", ")));
        }
    }
    lines
}

#[test]
fn a_released_metric_keeps_its_name_type_and_labels() {
    let released = std::fs::read_to_string(RELEASED).unwrap();
    let today = series(&scrape());
    let broken: Vec<_> = released.lines().filter(|line| !today.contains(*line)).collect();
    assert!(broken.is_empty(), "released metrics are gone or changed:\n  {}\n", broken.join("\n  "));
    if std::env::var_os("BLIXARD_RELEASE").is_some() {
        std::fs::write(RELEASED, today.into_iter().map(|line| line + "\n").collect::<String>()).unwrap();
    }
}
