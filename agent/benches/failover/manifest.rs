//! How long a large manifest stalls the servers' event loops.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use blixard_cluster::server::TICK;
use blixard_model::types::{Hash, LeaseTerms};
use blixard_proto::api::StatusReply;
use blixard_testkit::bench_report::Samples;
use blixard_testkit::machine_load::pause;
use blixard_testkit::member::Member;

use crate::Part;
use crate::row::Row;
use crate::servers::Servers;
use crate::workers::Workers;

/// Settling time before the manifest is applied.
const SETTLE: Duration = Duration::from_secs(10);
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(300);

pub struct Large {
    pub hosts: u32,
    pub vms: u32,
}

impl Large {
    const LATE: &str = "longest Raft tick delay";
    const WORK: &str = "longest work between two ticks on the Raft thread";
    const ANSWERED: &str = "time until the manifest is current";
    const ALL: &str = "time until all VMs are placed";
    const PLANNED: &str = "time to plan a change of one VM";
    const RENEWALS: &str = "failed lease renewals";
    const CHANGED: &str = "time until a change of one VM is current";
    const TERMS: &str = "leader changes";
}

impl Part for Large {
    fn title(&self) -> String {
        format!("a manifest of {} VMs, {} hosts", self.vms, self.hosts)
    }

    fn rows(&self) -> Vec<Row> {
        vec![
            Row::new(Self::LATE, "ms, per server"),
            Row::new(Self::WORK, "ms, per server"),
            Row::new(Self::ANSWERED, "ms"),
            Row::new(Self::ALL, "ms"),
            Row::new(Self::PLANNED, "ms"),
            Row::new(Self::CHANGED, "ms"),
            Row::new(Self::RENEWALS, "per round").each_at_most(0.0, 0.0),
            Row::new(Self::TERMS, "per round").each_at_most(0.0, 0.0),
        ]
    }

    async fn run(&self, dir: &Path) -> Samples {
        let mut samples = Samples::default();
        let servers = Servers::start(dir, r#""default""#).await;
        let workers = Workers::start(&servers, self.hosts, LeaseTerms::DEFAULT.renew()).await;
        pause(SETTLE).await;
        let leader = &servers.members[servers.leader().await];
        let before = term(leader).await;
        let failed = workers.calls.failed.load(Ordering::Relaxed);
        let logged = servers.members.each_ref().map(|member| log(member).len());
        let manifest = self.manifest(0);
        let begun = Instant::now();
        servers.declare(&manifest).await;
        samples.add(Self::ANSWERED, begun.elapsed().as_secs_f64() * 1e3);
        while log(leader).matches("decision=Place").count() < self.vms as usize {
            assert!(begun.elapsed() < PLACEMENT_TIMEOUT, "VMs are still not placed");
            pause(Duration::from_secs(1)).await;
        }
        samples.add(Self::ALL, begun.elapsed().as_secs_f64() * 1e3);
        let manifest = self.manifest(1);
        let begun = Instant::now();
        servers.plan(&manifest).await;
        samples.add(Self::PLANNED, begun.elapsed().as_secs_f64() * 1e3);
        let begun = Instant::now();
        servers.declare(&manifest).await;
        samples.add(Self::CHANGED, begun.elapsed().as_secs_f64() * 1e3);
        samples.add(Self::TERMS, (term(leader).await - before) as f64);
        samples.add(Self::RENEWALS, (workers.calls.failed.load(Ordering::Relaxed) - failed) as f64);
        for (member, logged) in servers.members.iter().zip(logged) {
            let log = &log(member)[logged..];
            samples.add(Self::LATE, most(log, "late_ticks=") * TICK.as_secs_f64() * 1e3);
            samples.add(Self::WORK, most(log, "work_us=") / 1e3);
        }
        samples
    }
}

impl Large {
    /// Returns the manifest. Only the first VM's runner depends on `release`.
    fn manifest(&self, release: u32) -> String {
        let vm = |number: u32| {
            let hash = Hash::of(format!("{number} {}", if number == 0 { release } else { 0 }).as_bytes());
            let runner = format!("/nix/store/{}-vm{number}", &hash.to_string().replace('e', "z")[..32]);
            format!(
                r#""vm{number}":{{"runners":["{runner}"],"system":"x86_64-linux","hypervisor":"qemu","vcpus":1,"memoryMiB":1024}}"#
            )
        };
        let vms: Vec<_> = (0..self.vms).map(vm).collect();
        format!(r#"{{"version":1,"vms":{{{}}}}}"#, vms.join(","))
    }
}

async fn term(member: &Member) -> u64 {
    let status: StatusReply = member.status().await.expect("the member is running");
    status.cluster.map_or(0, |cluster| cluster.term)
}

fn log(member: &Member) -> String {
    std::fs::read_to_string(member.log()).expect("the member has a log")
}

/// Returns the maximum of `field` in the log messages about late ticks.
fn most(log: &str, field: &str) -> f64 {
    let late = log.lines().filter(|line| line.contains("Raft tick was delayed"));
    let numbers = late.filter_map(|line| line.split(field).nth(1)?.split(' ').next()?.parse::<f64>().ok());
    numbers.fold(0.0, f64::max)
}
