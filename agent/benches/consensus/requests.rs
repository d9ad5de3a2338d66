//! User requests: applying a manifest with many VMs, and explaining one VM.

use std::time::Duration;

use blixard_testkit::bench_report::{Samples, micros, millis};

use crate::beside::Row;
use crate::cluster::{Client as _, Cluster};
use crate::{Part, load};

const DECLARED: u32 = 1000;

pub struct OneManifest {
    pub times: usize,
}

impl OneManifest {
    const TOOK: &str = "1,000 VMs: one manifest versus 1,000 puts from 64 clients";
}

impl Part for OneManifest {
    fn title(&self) -> String {
        "a manifest".to_owned()
    }

    fn rows(&self) -> Vec<Row> {
        vec![Row::versus_etcd(Self::TOOK, "ms")]
    }

    async fn run<C: Cluster>(&self, cluster: &mut C) -> Samples {
        let mut samples = Samples::default();
        for revision in (1..).take(self.times) {
            let mut clients = cluster.writers(64, 8).await;
            for client in &mut clients {
                // Establish the connection before measuring.
                client.read(0).await.expect("a member responds");
            }
            samples.add(Self::TOOK, millis(cluster.declare(clients, DECLARED, revision).await));
        }
        samples
    }
}

pub struct Reads {
    pub vms: u32,
    pub duration: Duration,
}

impl Reads {
    const P50: &str = "local read of one VM: p50";
    const P99: &str = "local read of one VM: p99";
}

impl Part for Reads {
    fn title(&self) -> String {
        format!("stale reads, with {} VMs", self.vms)
    }

    fn rows(&self) -> Vec<Row> {
        vec![Row::versus_etcd(Self::P50, "µs"), Row::versus_etcd(Self::P99, "µs")]
    }

    async fn run<C: Cluster>(&self, cluster: &mut C) -> Samples {
        cluster.fill(0..self.vms).await;
        let member = 0;
        cluster.wait_for_key(member, self.vms - 1).await;
        let sample = load::read(cluster.client(member), 0..self.vms, self.duration).await;
        let mut samples = Samples::default();
        samples.add(Self::P50, micros(sample.p50));
        samples.add(Self::P99, micros(sample.p99));
        samples
    }
}
