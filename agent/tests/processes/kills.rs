//! Kills servers repeatedly while clients write. Every acknowledged command must survive and be applied exactly once.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Instant;

use blixard_proto::api::StatusReply;
use blixard_testkit::client;
use blixard_testkit::member::{MAX_WAIT, Member, POLL};
use blixard_testkit::random::Random;

use crate::convergence::wait_for_convergence;
use crate::start;
use crate::writer::Writers;

/// Number of concurrent writers.
const CLIENTS: u32 = 6;
/// Number of kills if `BLIXARD_KILLS` is unset.
const DEFAULT_KILLS: u64 = 20;
/// Upper bound on the writes awaited in one step between kills.
const MAX_WRITES: usize = 150;

/// When to kill next.
enum KillPoint {
    /// Immediately, early in the startup of the most recently started server.
    Immediately,
    /// Once the most recently started server has opened its WAL and store.
    Opened,
    /// After this many more acknowledged writes. A restarting server may be at any stage by then.
    After(u64),
}

struct Cluster {
    members: [Member; 3],
    random: Random,
    /// Index of the most recently started server.
    latest: usize,
}

impl Cluster {
    /// Chooses the servers to kill next.
    async fn victims(&mut self) -> Vec<usize> {
        match self.random.index(10) {
            0 => vec![0, 1, 2],
            1 | 2 => vec![self.latest],
            3..=5 => self.leader().await.into_iter().collect(),
            _ => vec![self.random.index(3)],
        }
    }

    /// Returns the index of the leader, according to the first server that reports one.
    async fn leader(&self) -> Option<usize> {
        for member in &self.members {
            let Ok(StatusReply { cluster: Some(cluster), .. }) = member.status().await else { continue };
            if let Some(leader) = self.members.iter().position(|member| member.name == cluster.leader) {
                return Some(leader);
            }
        }
        None
    }

    fn next_kill_point(&mut self) -> KillPoint {
        match self.random.index(8) {
            0 => KillPoint::Immediately,
            1 => KillPoint::Opened,
            2 | 3 => KillPoint::After(self.random.index(10) as u64),
            _ => KillPoint::After(self.random.index(MAX_WRITES) as u64),
        }
    }

    async fn wait(&self, kill_point: KillPoint, writers: &mut Writers) {
        match kill_point {
            KillPoint::Immediately => {}
            KillPoint::Opened => wait_until_opened(&self.members[self.latest]).await,
            KillPoint::After(more) => writers.wait_for_writes(more).await,
        }
    }

    fn start(&mut self, server: usize) {
        start(&mut self.members[server]);
        self.latest = server;
    }
}

/// Waits until the server's API socket accepts connections, which means that it has opened its WAL and store.
async fn wait_until_opened(member: &Member) {
    let started = Instant::now();
    let mut polls = tokio::time::interval(POLL);
    while let Err(seen) = client::connect(&member.dir.join("run/api.sock")).await {
        assert!(started.elapsed() < MAX_WAIT, "{} has not opened its data; last seen: {seen}", member.name);
        polls.tick().await;
    }
}

/// Returns the cluster id and the node ids by name.
fn ids(status: &StatusReply) -> (&str, BTreeMap<&str, u64>) {
    let cluster = status.cluster.as_ref().expect("the status includes the cluster");
    (&cluster.id, status.nodes.iter().map(|node| (node.name.as_str(), node.id)).collect())
}

fn from_environment(variable: &str, otherwise: impl FnOnce() -> u64) -> u64 {
    match std::env::var(variable) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{variable}={text} is not a number")),
        Err(_) => otherwise(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn repeatedly_killed_servers_apply_every_acknowledged_write_exactly_once() {
    let kills = from_environment("BLIXARD_KILLS", || DEFAULT_KILLS);
    let seed = from_environment("BLIXARD_SEED", || {
        if kills == DEFAULT_KILLS { 1 } else { u64::from_be_bytes(blixard_cluster::pki::random()) }
    });
    println!("{kills} kills, seed {seed}");
    let dir = tempfile::tempdir().unwrap();
    kill(dir.path(), kills, seed).await;
}

async fn kill(dir: &Path, kills: u64, seed: u64) {
    let started = Instant::now();
    let mut members = Member::write(dir, ["alpha", "beta", "gamma"]);
    let identity = Member::bootstrap(&mut members, start).await;
    let before = wait_for_convergence(&members, &BTreeSet::new()).await;
    let mut writers = Writers::start(CLIENTS, &members, &identity);
    writers.wait_for_writes(1).await;
    let mut cluster = Cluster { members, random: Random::new(seed), latest: 2 };
    let mut killed = 0;
    while killed < kills {
        let kill_point = cluster.next_kill_point();
        cluster.wait(kill_point, &mut writers).await;
        let mut victims = cluster.victims().await;
        for victim in &victims {
            cluster.members[*victim].process = None;
            killed += 1;
            if killed % 100 == 0 {
                println!("{killed} kills, {} writes acknowledged, {:?}", writers.acknowledged(), started.elapsed());
            }
        }
        if victims.len() == 1 && cluster.random.index(2) == 0 {
            // Let the other two servers make progress before the restart.
            let more = cluster.random.index(MAX_WRITES) as u64;
            writers.wait_for_writes(more).await;
        }
        while !victims.is_empty() {
            let next = cluster.random.index(victims.len());
            cluster.start(victims.swap_remove(next));
        }
    }
    writers.wait_for_writes(MAX_WRITES as u64).await;
    let acknowledged = writers.acknowledged();
    let (expected, counts) = writers.stop().await;
    for member in &mut cluster.members {
        member.process = None;
    }
    cluster.members.iter_mut().for_each(start);
    let after = wait_for_convergence(&cluster.members, &expected).await;
    assert_eq!(ids(&after), ids(&before), "the server IDs have changed");
    println!("seed {seed}: {killed} kills, {acknowledged} writes acknowledged, {counts:?}, {:?}", started.elapsed());
    for member in &mut cluster.members {
        let exit_status = member.process.take().expect("all agents are running").stop();
        assert!(exit_status.success(), "{}: {exit_status}", member.name);
    }
}
