//! The leader's CPU cost for hosts that only send heartbeats.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use blixard_model::types::LeaseTerms;
use blixard_proto::api::StatusReply;
use blixard_testkit::bench_report::{Samples, micros};
use blixard_testkit::machine_load::{cpu_of, pause};
use blixard_testkit::member::Member;

use crate::Part;
use crate::row::Row;
use crate::servers::{Servers, pid};
use crate::workers::{Calls, Workers};

/// Settling time before the leader is measured.
const SETTLE: Duration = Duration::from_secs(10);

pub struct Heartbeats {
    pub hosts: u32,
    pub duration: Duration,
}

impl Heartbeats {
    const IDLE: &str = "leader CPU without hosts";
    const BUSY: &str = "leader CPU with hosts";
    const COST: &str = "heartbeat cost on the leader";
    const OTHER: &str = "heartbeat cost on each follower";
    const CALL: &str = "cost per renewal on all servers";
    const GRANTED: &str = "due renewals that were granted";
    const FAILED: &str = "renewals denied or timed out";
    const ENTRIES: &str = "log entries added";
}

impl Part for Heartbeats {
    fn title(&self) -> String {
        format!("heartbeats from {} hosts, every {:?}", self.hosts, LeaseTerms::FAST.renew())
    }

    fn rows(&self) -> Vec<Row> {
        vec![
            Row::new(Self::IDLE, "% of one CPU"),
            Row::new(Self::BUSY, "% of one CPU"),
            Row::new(Self::COST, "% of one CPU"),
            Row::new(Self::OTHER, "% of one CPU"),
            Row::new(Self::CALL, "µs"),
            Row::new(Self::GRANTED, "%").each_at_least(99.0, 99.9),
            Row::new(Self::FAILED, "per round").each_at_most(0.0, 0.0),
            Row::new(Self::ENTRIES, "per round").each_at_most(0.0, 0.0),
        ]
    }

    async fn run(&self, dir: &Path) -> Samples {
        let mut samples = Samples::default();
        let servers = Servers::start(dir, r#""fast""#).await;
        pause(SETTLE).await;
        let idle = self.cpu(&servers).await;
        let workers = Workers::start(&servers, self.hosts, LeaseTerms::FAST.renew()).await;
        pause(SETTLE).await;
        // The burst of joins may have caused a leader change.
        let leader = &servers.members[servers.leader().await];
        let Calls { granted, failed } = &*workers.calls;
        let counts = || [granted, failed].map(|count| count.load(Ordering::Relaxed));
        let before = counts();
        let last = applied(leader).await;
        let busy = self.cpu(&servers).await;
        let [granted, failed] = [0, 1].map(|at| (counts()[at] - before[at]) as f64);
        let due = f64::from(self.hosts) * self.duration.as_secs_f64() / LeaseTerms::FAST.renew().as_secs_f64();
        let cost = busy.leader.saturating_sub(idle.leader);
        let of_others = busy.others.saturating_sub(idle.others);
        let others = servers.members.len() - 1;
        let share = |cpu: Duration| 100.0 * cpu.as_secs_f64() / self.duration.as_secs_f64();
        for (what, number) in [
            (Self::IDLE, share(idle.leader)),
            (Self::BUSY, share(busy.leader)),
            (Self::COST, share(cost)),
            (Self::OTHER, share(of_others) / others as f64),
            (Self::CALL, micros(cost + of_others) / granted),
            (Self::GRANTED, 100.0 * granted / due),
            (Self::FAILED, failed),
            (Self::ENTRIES, (applied(leader).await - last) as f64),
        ] {
            samples.add(what, number);
        }
        samples
    }
}

/// The CPU time used by the servers.
struct Cpu {
    leader: Duration,
    others: Duration,
}

impl Heartbeats {
    /// Measures the servers' CPU time over `self.duration`.
    async fn cpu(&self, servers: &Servers) -> Cpu {
        let leader = servers.leader().await;
        let now = || servers.members.iter().map(|member| cpu_of(pid(member))).collect::<Vec<_>>();
        let before = now();
        pause(self.duration).await;
        let mut taken: Vec<_> = now().iter().zip(before).map(|(now, before)| now.saturating_sub(before)).collect();
        Cpu { leader: taken.swap_remove(leader), others: taken.iter().sum() }
    }
}

/// Returns the leader's applied index.
async fn applied(leader: &Member) -> u64 {
    let status: StatusReply = leader.status().await.expect("the leader responds");
    status.cluster.map_or(0, |cluster| cluster.applied)
}
