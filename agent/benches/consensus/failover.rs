//! Members are killed or stopped while one client per member writes and retries after 2 ms.

use std::time::{Duration, Instant};

use blixard_testkit::bench_report::{Samples, millis};
use blixard_testkit::machine_load::pause;

use crate::Part;
use crate::beside::Row;
use crate::cluster::Cluster;
use crate::load::{REQUEST_TIMEOUT, RetryingClients};

/// Settling time after a member has restarted.
const SETTLE: Duration = Duration::from_secs(1);

pub struct Kills {
    pub kills: usize,
}

impl Kills {
    const TOOK: &str = "leader killed: time to the first write";
}

impl Part for Kills {
    fn title(&self) -> String {
        format!("{} leader kills per round", self.kills)
    }

    fn rows(&self) -> Vec<Row> {
        vec![Row::versus_etcd(Self::TOOK, "ms")]
    }

    async fn run<C: Cluster>(&self, cluster: &mut C) -> Samples {
        let mut samples = Samples::default();
        let mut clients = RetryingClients::start(cluster, REQUEST_TIMEOUT);
        for kill in (0..).take(self.kills) {
            pause(SETTLE).await;
            let leader = cluster.leader().await;
            let event = Instant::now();
            cluster.kill(leader);
            samples.add(Self::TOOK, millis(clients.first_after(event).await - event));
            restart_and_catch_up(cluster, leader, kill).await;
        }
        samples
    }
}

pub struct Stops {
    pub stops: usize,
}

impl Stops {
    const GAP: &str = "leader stopped: longest gap between writes";
}

impl Part for Stops {
    fn title(&self) -> String {
        format!("{} leader stops per round", self.stops)
    }

    fn rows(&self) -> Vec<Row> {
        vec![Row::versus_etcd(Self::GAP, "ms")]
    }

    async fn run<C: Cluster>(&self, cluster: &mut C) -> Samples {
        let mut samples = Samples::default();
        let mut clients = RetryingClients::start(cluster, REQUEST_TIMEOUT);
        for stop in (0..).take(self.stops) {
            pause(SETTLE).await;
            let leader = cluster.leader().await;
            clients.first_after(Instant::now()).await;
            let event = Instant::now();
            cluster.stop(leader);
            samples.add(Self::GAP, millis(clients.longest_gap(event, SETTLE).await));
            restart_and_catch_up(cluster, leader, stop).await;
        }
        samples
    }
}

pub struct Crashes {
    pub vms: u32,
    pub kills: usize,
}

impl Crashes {
    const TOOK: &str = "all members killed and restarted: time to the first write";
}

impl Part for Crashes {
    fn title(&self) -> String {
        format!("{} crashes of all members per round, with {} VMs", self.kills, self.vms)
    }

    fn rows(&self) -> Vec<Row> {
        vec![Row::versus_etcd(Self::TOOK, "ms")]
    }

    async fn run<C: Cluster>(&self, cluster: &mut C) -> Samples {
        cluster.fill(0..self.vms).await;
        let mut samples = Samples::default();
        let mut clients = RetryingClients::start(cluster, REQUEST_TIMEOUT);
        for _ in 0..self.kills {
            clients.first_after(Instant::now()).await;
            pause(SETTLE).await;
            let members = 0..cluster.processes().count();
            members.clone().for_each(|member| cluster.kill(member));
            let event = Instant::now();
            members.for_each(|member| cluster.start_member(member));
            samples.add(Self::TOOK, millis(clients.first_after(event).await - event));
        }
        samples
    }
}

/// First marker key. Markers are written once each, to detect when a member has caught up.
pub const MARKS: u32 = 1_000_000;

/// Restarts a member and waits until it has caught up.
async fn restart_and_catch_up<C: Cluster>(cluster: &mut C, member: usize, number: u32) {
    let mark = MARKS + number;
    cluster.fill(mark..mark + 1).await;
    cluster.start_member(member);
    cluster.wait_for_key(member, mark).await;
}
