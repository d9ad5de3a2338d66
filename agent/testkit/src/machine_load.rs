//! Measures a process's resource usage and two conditions that affect benchmarks: current disk latency and CPU load
//! from other processes.

#![allow(clippy::cast_precision_loss, reason = "measurements are far less precise than 52 bits")]

use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use procfs::process::Stat;
use procfs::{CurrentSI as _, FromRead as _, KernelStats};
use rustix::process::{Pid, getpid};

const WRITES: usize = 200;

/// Machine conditions during a measurement.
#[derive(Clone, Debug)]
pub struct Conditions {
    /// The lower of the latencies probed before and after the measurement.
    pub fdatasync: Duration,
    /// Average number of CPUs kept busy by other processes.
    pub foreign: f64,
}

/// Monitors the conditions for the duration of a measurement.
pub struct LoadMonitor {
    begun: Instant,
    fdatasync: Duration,
    foreign: Duration,
}

impl LoadMonitor {
    pub fn begin() -> Self {
        Self { fdatasync: fdatasync(&std::env::temp_dir()), begun: Instant::now(), foreign: foreign_cpu() }
    }

    /// Finishes monitoring. All processes started by the benchmark must have exited.
    pub fn end(self) -> Conditions {
        let foreign = foreign_cpu().saturating_sub(self.foreign);
        let took = self.begun.elapsed();
        Conditions {
            fdatasync: self.fdatasync.min(fdatasync(&std::env::temp_dir())),
            foreign: foreign.as_secs_f64() / took.as_secs_f64(),
        }
    }
}

/// Returns the median time to append and sync 4 KiB.
fn fdatasync(dir: &Path) -> Duration {
    let mut file = tempfile::tempfile_in(dir).expect("the benchmark directory is writable");
    let mut times: Vec<_> = (0..WRITES)
        .map(|_| {
            let begun = Instant::now();
            file.write_all(&[7; 4096]).and_then(|()| file.sync_data()).expect("the benchmark directory is writable");
            begun.elapsed()
        })
        .collect();
    times.sort_unstable();
    percentile(&times, 50)
}

/// Returns the machine's total busy CPU time, excluding the benchmark and its exited children.
fn foreign_cpu() -> Duration {
    let all = KernelStats::current().expect("this is Linux").total;
    // The time of guests is part of the user time.
    let busy = all.user + all.nice + all.system + [all.irq, all.softirq, all.steal].into_iter().flatten().sum::<u64>();
    let own = stat(getpid());
    ticks_to_duration(busy.saturating_sub(own.utime + own.stime + (own.cutime + own.cstime).cast_unsigned()))
}

/// Returns a process's user and system CPU time.
pub fn cpu_of(process: Pid) -> Duration {
    let stat = stat(process);
    ticks_to_duration(stat.utime + stat.stime)
}

fn stat(process: Pid) -> Stat {
    Stat::from_file(format!("/proc/{process}/stat")).expect("the process is running")
}

fn ticks_to_duration(ticks: u64) -> Duration {
    Duration::from_secs_f64(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
}

/// Returns a percentile of a sorted, non-empty list.
pub fn percentile(sorted: &[Duration], percent: usize) -> Duration {
    sorted[(sorted.len() - 1) * percent / 100]
}

/// Lets the measured workload run for `duration`.
pub async fn pause(duration: Duration) {
    tokio::time::sleep(duration).await;
}
