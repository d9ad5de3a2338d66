//! Measures a process's resource usage and two conditions that affect benchmarks: current disk latency and CPU load
//! from other processes.

#![allow(clippy::cast_precision_loss, reason = "measurements are far less precise than 52 bits")]

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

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
    let path = dir.join(format!("probe-{}", std::process::id()));
    let mut file = File::create(&path).expect("the benchmark directory is writable");
    let mut times: Vec<_> = (0..WRITES)
        .map(|_| {
            let begun = Instant::now();
            file.write_all(&[7; 4096]).and_then(|()| file.sync_data()).expect("the benchmark directory is writable");
            begun.elapsed()
        })
        .collect();
    std::fs::remove_file(&path).expect("the file was just created");
    times.sort_unstable();
    percentile(&times, 50)
}

/// Returns the machine's total busy CPU time, excluding the benchmark and its exited children.
fn foreign_cpu() -> Duration {
    let stat = std::fs::read_to_string("/proc/stat").expect("this is Linux");
    let line = stat.lines().next().expect("the first line has the totals of all CPUs");
    let ticks: Vec<u64> = line.split_whitespace().skip(1).map(|ticks| ticks.parse().expect("ticks")).collect();
    let idle = 3;
    let waiting = 4;
    // Skip the guest fields, which are already included in user time.
    let busy: u64 = ticks
        .iter()
        .take(8)
        .enumerate()
        .filter(|(field, _)| ![idle, waiting].contains(field))
        .map(|(_, ticks)| ticks)
        .sum();
    let own = 4;
    ticks_to_duration(busy.saturating_sub(ticks_of(getpid(), own)))
}

/// Returns a process's user and system CPU time.
pub fn cpu_of(process: Pid) -> Duration {
    let own = 2;
    ticks_to_duration(ticks_of(process, own))
}

/// Sums the first `fields` of `utime`, `stime`, `cutime` and `cstime`.
fn ticks_of(process: Pid, fields: usize) -> u64 {
    let stat = read(process, "stat");
    let all: Vec<&str> =
        stat.rsplit_once(')').expect("the process name is in parentheses").1.split_whitespace().collect();
    all[11..11 + fields].iter().map(|ticks| ticks.parse::<u64>().expect("a number of ticks")).sum()
}

fn ticks_to_duration(ticks: u64) -> Duration {
    Duration::from_secs_f64(ticks as f64 / rustix::param::clock_ticks_per_second() as f64)
}

/// Reads a file in `/proc/PID`.
pub fn read(process: Pid, file: &str) -> String {
    let text = std::fs::read_to_string(format!("/proc/{process}/{file}"));
    text.unwrap_or_else(|error| panic!("process {process} has exited: {error}"))
}

/// Returns a percentile of a sorted, non-empty list.
pub fn percentile(sorted: &[Duration], percent: usize) -> Duration {
    sorted[(sorted.len() - 1) * percent / 100]
}

/// Lets the measured workload run for `duration`.
pub async fn pause(duration: Duration) {
    tokio::time::sleep(duration).await;
}
