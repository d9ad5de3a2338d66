//! Memory usage of members.

use std::time::Duration;

use blixard_testkit::bench_report::Samples;
use blixard_testkit::machine_load::pause;
use procfs::FromRead as _;
use procfs::process::Status;
use rustix::process::Pid;

use crate::Part;
use crate::beside::{Row, System};
use crate::cluster::Cluster;
use crate::load::BYTES;

/// Idle time before a measurement, long enough for periodic work to have run.
const SETTLE: Duration = Duration::from_secs(10);

pub struct Memory {
    pub vms: u32,
}

impl Memory {
    const IDLE: &str = "idle member";
    const PEAK: &str = "leader with all VMs, peak";
    const FULL: &str = "leader with all VMs, steady state";
    const AGAIN: &str = "leader with all VMs, after a restart";
    const PER_VM: &str = "leader memory per VM";
    const RECORD: &str = "record size";
}

impl Part for Memory {
    fn title(&self) -> String {
        format!("memory, {} VMs", self.vms)
    }

    fn rows(&self) -> Vec<Row> {
        vec![
            Row::versus_etcd(Self::IDLE, "MB"),
            Row::versus_etcd(Self::PEAK, "MB").at_most(0.8),
            Row::versus_etcd(Self::FULL, "MB").at_most(0.8),
            Row::versus_etcd(Self::AGAIN, "MB").at_most(0.8),
            Row::within(
                "increase over idle",
                "bytes",
                System::Blixard,
                [("per VM", Self::PER_VM), ("record", Self::RECORD)],
            ),
            Row::within(
                "increase over idle",
                "bytes",
                System::Etcd,
                [("per key", Self::PER_VM), ("record", Self::RECORD)],
            ),
        ]
    }

    async fn run<C: Cluster>(&self, cluster: &mut C) -> Samples {
        let mut samples = Samples::default();
        pause(SETTLE).await;
        let idle: Vec<_> = cluster.processes().flatten().map(|process| memory_of(process.pid()).now).collect();
        for idle in &idle {
            samples.add(Self::IDLE, *idle);
        }
        cluster.fill(0..self.vms).await;
        let leader = cluster.leader().await;
        pause(SETTLE).await;
        let full = memory_of(cluster.pid(leader));
        samples.add(Self::PEAK, full.peak);
        samples.add(Self::FULL, full.now);
        samples.add(Self::PER_VM, (full.now - idle[leader]) * 1e6 / f64::from(self.vms));
        samples.add(Self::RECORD, BYTES as f64);
        cluster.stop(leader);
        cluster.start_member(leader);
        cluster.wait_for_key(leader, self.vms - 1).await;
        pause(SETTLE).await;
        samples.add(Self::AGAIN, memory_of(cluster.pid(leader)).now);
        samples
    }
}

/// Resident memory of a process, in MB.
#[derive(Clone, Copy, Debug)]
pub struct Resident {
    pub now: f64,
    /// The peak so far.
    pub peak: f64,
}

pub fn memory_of(process: Pid) -> Resident {
    let status = Status::from_file(format!("/proc/{process}/status")).expect("the process is running");
    let megabytes = |kib: Option<u64>| kib.expect("the kernel reports this field") as f64 * 1024.0 / 1e6;
    Resident { now: megabytes(status.vmrss), peak: megabytes(status.vmhwm) }
}

/// Resets the peak to the current usage.
pub fn reset_peak(process: Pid) {
    std::fs::write(format!("/proc/{process}/clear_refs"), "5").expect("a child's peak memory can be reset");
}
