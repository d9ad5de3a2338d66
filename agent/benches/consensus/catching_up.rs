//! Catch-up time of new and restarted members.

use std::time::{Duration, Instant};

use blixard_testkit::bench_report::{Samples, micros, millis};
use blixard_testkit::machine_load::pause;

use crate::Part;
use crate::beside::{Row, System};
use crate::cluster::Cluster;
use crate::failover::MARKS;
use crate::load::{Load, Sample, WARM_UP};
use crate::memory::{memory_of, reset_peak};

pub struct Joins {
    pub vms: u32,
    /// How long the leader is under load before a member joins.
    pub duration: Duration,
}

impl Joins {
    const IDLE: &str = "new fourth member: time from start until it has the last VM";
    const LOADED: &str = "new fifth member, while 16 clients write";
    /// Median and 99th percentile write latency, before the member starts and while it catches up.
    const BEFORE: [&str; 2] = ["p50 before catch-up", "p99 before catch-up"];
    const DURING: [&str; 2] = ["p50 during catch-up", "p99 during catch-up"];
    const MEMORY: &str = "increase in the leader's memory during catch-up";
}

impl Part for Joins {
    fn title(&self) -> String {
        format!("new members in a cluster with {} VMs", self.vms)
    }

    fn rows(&self) -> Vec<Row> {
        let [p50, p99] = [0, 1].map(|at| [("during", Self::DURING[at]), ("before", Self::BEFORE[at])]);
        vec![
            Row::versus_etcd(Self::IDLE, "ms"),
            Row::versus_etcd(Self::LOADED, "ms"),
            Row::within("the leader's write p50 while a member catches up", "µs", System::Blixard, p50),
            Row::within("the leader's write p50 while a member catches up", "µs", System::Etcd, p50),
            Row::within("the leader's write p99 while a member catches up", "µs", System::Blixard, p99),
            Row::within("the leader's write p99 while a member catches up", "µs", System::Etcd, p99),
            Row::versus_etcd(Self::MEMORY, "MB"),
        ]
    }

    async fn run<C: Cluster>(&self, cluster: &mut C) -> Samples {
        let mut samples = Samples::default();
        cluster.fill(0..self.vms).await;
        let (new_member, started) = cluster.join().await;
        cluster.wait_for_key(new_member, self.vms - 1).await;
        samples.add(Self::IDLE, millis(started.elapsed()));

        let leader = cluster.leader().await;
        let load = Load::start(cluster.clients(leader, 16, 4));
        let quiet = Instant::now() + WARM_UP;
        pause(WARM_UP + self.duration).await;
        reset_peak(cluster.pid(leader));
        let before = memory_of(cluster.pid(leader)).now;
        let (new_member, started) = cluster.join().await;
        cluster.wait_for_key(new_member, self.vms - 1).await;
        let end = Instant::now();
        samples.add(Self::LOADED, millis(end - started));
        samples.add(Self::MEMORY, memory_of(cluster.pid(leader)).peak - before);
        let completed = load.end().await;
        for (names, from, to) in [(Self::BEFORE, quiet, started), (Self::DURING, started, end)] {
            let Sample { p50, p99, .. } = Sample::between(&completed, from, to);
            names.into_iter().zip([p50, p99]).for_each(|(name, latency)| samples.add(name, micros(latency)));
        }
        samples
    }
}

pub struct Restarts {
    pub vms: u32,
    pub kills: usize,
}

impl Restarts {
    const TOOK: &str = "killed follower: time from restart until caught up";
}

impl Part for Restarts {
    fn title(&self) -> String {
        format!("{} follower kills per round, with {} VMs", self.kills, self.vms)
    }

    fn rows(&self) -> Vec<Row> {
        vec![Row::versus_etcd(Self::TOOK, "ms")]
    }

    async fn run<C: Cluster>(&self, cluster: &mut C) -> Samples {
        let mut samples = Samples::default();
        cluster.fill(0..self.vms).await;
        for took in restarts(cluster, self.kills, MARKS).await {
            samples.add(Self::TOOK, took);
        }
        samples
    }
}

pub struct Growth {
    /// The benchmark runs with two fifths of this number and with twice it. The state holds at most 200,000 VMs.
    pub vms: u32,
    pub kills: usize,
}

impl Growth {
    const FEW: &str = "few VMs";
    const MANY: &str = "five times as many";

    fn numbers(&self) -> (u32, u32) {
        (self.vms * 2 / 5, self.vms * 2 - MARGIN)
    }
}

/// Headroom for the marker VMs, which are written in addition to the counted ones.
const MARGIN: u32 = 100;

impl Part for Growth {
    fn title(&self) -> String {
        let (few, many) = self.numbers();
        format!("{} follower kills per round, with {few} and {many} VMs", self.kills)
    }

    fn rows(&self) -> Vec<Row> {
        let sides = [("many", Self::MANY), ("few", Self::FEW)];
        vec![
            Row::within("catch-up time of a killed follower", "ms", System::Blixard, sides),
            Row::within("catch-up time of a killed follower", "ms", System::Etcd, sides),
        ]
    }

    async fn run<C: Cluster>(&self, cluster: &mut C) -> Samples {
        let mut samples = Samples::default();
        let (few, many) = self.numbers();
        for (what, vms, marks) in [(Self::FEW, 0..few, MARKS), (Self::MANY, few..many, 2 * MARKS)] {
            cluster.fill(vms).await;
            for took in restarts(cluster, self.kills, marks).await {
                samples.add(what, took);
            }
        }
        samples
    }
}

/// Kills and restarts a follower `kills` times. Returns the milliseconds from each start until it has caught up.
async fn restarts<C: Cluster>(cluster: &mut C, kills: usize, marks: u32) -> Vec<f64> {
    let mut took = Vec::new();
    for mark in (marks..).take(kills) {
        let leader = cluster.leader().await;
        let follower = (leader + 1) % cluster.processes().count();
        cluster.kill(follower);
        cluster.fill(mark..mark + 1).await;
        let started = Instant::now();
        cluster.start_member(follower);
        cluster.wait_for_key(follower, mark).await;
        took.push(millis(started.elapsed()));
    }
    took
}
