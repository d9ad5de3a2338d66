//! Compares three Blixard servers with three etcd members, using the same clients, disk and machine, with TLS.
//!
//! ```text
//! cargo bench --bench consensus                  # the writes; needs `etcd` in the PATH
//! cargo bench --bench consensus -- writes --clients 64 --rounds 5 --seconds 5
//! cargo bench --bench consensus -- kills stops crashes --kills 10
//! ```
//!
//! A write is acknowledged once it is durable on a quorum and applied. Every round starts a new cluster of each system,
//! one after the other. The result is the median, over the rounds, of the ratio of their medians. The exit status is 1
//! if a threshold is missed.
#![allow(clippy::cast_precision_loss, reason = "measurements are far less precise than 52 bits")]

use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, ValueEnum};

mod beside;
mod blixard_cluster;
mod catching_up;
mod cluster;
mod elections;
mod etcd;
mod failover;
mod load;
mod memory;
mod requests;
mod slow;
mod writes;

use beside::{Round, Row};
use blixard_cluster::Blixard;
use blixard_testkit::bench_report::Samples;
use blixard_testkit::machine_load::{Conditions, LoadMonitor};
use cluster::{Cluster, Setup};
use etcd::Etcd;

#[derive(Parser)]
struct Options {
    /// The parts to measure
    #[arg(value_enum, default_values_t = [PartName::Writes])]
    parts: Vec<PartName>,
    /// Number of rounds per part, each on a new cluster
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Duration of each write or read measurement, per client count
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// writes: measure only these client counts
    #[arg(long, value_delimiter = ',', default_values_t = writes::LOADS.map(|(clients, _)| clients))]
    clients: Vec<usize>,
    /// writes: delay added to every fsync in the slow-disk run, in microseconds; 0 skips that run
    #[arg(long, default_value_t = 2000)]
    slow: u64,
    /// writes: skip the run without added disk latency
    #[arg(long)]
    only_slow: bool,
    /// Number of VMs (keys for etcd) in the cluster
    #[arg(long, default_value_t = 100_000)]
    vms: u32,
    /// Repetitions per round of short operations: killing or stopping members, applying a manifest
    #[arg(long, default_value_t = 10)]
    kills: usize,
    /// elections: duration of the overload, per system
    #[arg(long, default_value_t = 10.0)]
    minutes: f64,
    /// Passed by `cargo bench`; ignored
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum PartName {
    /// Write throughput and latency with closed-loop clients
    Writes,
    /// One manifest with 1,000 VMs versus 1,000 puts
    Manifest,
    /// Latency of a stale read of one VM from one member
    Reads,
    /// Time to the first write after the leader is killed
    Kills,
    /// Longest gap between writes when the leader is stopped
    Stops,
    /// Time to the first write after all members are killed and restarted
    Crashes,
    /// Leader changes while the machine is overloaded
    Elections,
    /// Memory usage when idle, with all VMs, and after a restart
    Memory,
    /// Catch-up time of a new member, with and without load
    Joins,
    /// Catch-up time of a killed and restarted follower
    Restarts,
    /// Catch-up time of a restarted follower with five times as many VMs
    Growth,
}

/// A benchmark that runs on both systems in turn.
trait Part {
    /// Returns the heading of the results.
    fn title(&self) -> String;

    fn rows(&self) -> Vec<Row>;

    /// Returns the settings with which members are started.
    fn setup(&self) -> Setup {
        Setup::default()
    }

    async fn run<C: Cluster>(&self, cluster: &mut C) -> Samples;
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let [subcommand, program, arguments @ ..] = &arguments[..]
        && subcommand == slow::SUBCOMMAND
    {
        slow::exec_with_filter(program, arguments);
    }
    if let Some(exit_code) = blixard_testkit::member::be_member() {
        return exit_code;
    }
    let options = Options::parse();
    let Some(version) = Etcd::version() else {
        eprintln!("error: cannot find etcd in PATH\nhint: install etcd-server");
        return ExitCode::from(2);
    };
    println!("3 members each, on loopback, with TLS; writes of {} bytes; etcd {version}", load::BYTES);
    println!("{} rounds; medians with ranges", options.rounds);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.expect("the runtime can be created");
    let mut passed = true;
    for part in &options.parts {
        passed &= runtime.block_on(options.measure(*part));
    }
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

impl Options {
    /// Runs one part. Returns whether all of its thresholds are met.
    async fn measure(&self, part: PartName) -> bool {
        let duration = Duration::from_secs(self.seconds);
        let Self { rounds, vms, kills, .. } = *self;
        match part {
            PartName::Writes => {
                let delay = Some(Duration::from_micros(self.slow)).filter(|delay| !delay.is_zero());
                let mut delays = if self.only_slow { Vec::new() } else { vec![None] };
                delays.extend(delay.map(Some));

                let mut passed = true;
                for slow in delays {
                    let clients = self.clients.clone();
                    passed &= alternate(&writes::Writes { clients, duration, slow }, rounds).await;
                }
                passed
            }
            PartName::Manifest => alternate(&requests::OneManifest { times: kills }, rounds).await,
            PartName::Reads => alternate(&requests::Reads { vms, duration }, rounds).await,
            PartName::Kills => alternate(&failover::Kills { kills }, rounds).await,
            PartName::Stops => alternate(&failover::Stops { stops: kills }, rounds).await,
            PartName::Crashes => alternate(&failover::Crashes { vms, kills }, rounds).await,
            PartName::Elections => {
                let duration = Duration::from_secs_f64(self.minutes * 60.0);
                alternate(&elections::Elections { duration }, rounds).await
            }
            PartName::Memory => alternate(&memory::Memory { vms }, rounds).await,
            PartName::Joins => alternate(&catching_up::Joins { vms, duration }, rounds).await,
            PartName::Restarts => alternate(&catching_up::Restarts { vms, kills }, rounds).await,
            PartName::Growth => alternate(&catching_up::Growth { vms, kills }, rounds).await,
        }
    }
}

/// Measures both systems alternately and prints the results. Returns whether all thresholds are met.
async fn alternate<P: Part>(part: &P, rounds: usize) -> bool {
    let mut measured = Vec::new();
    for round in 1..=rounds {
        eprintln!("{}: round {round} of {rounds}", part.title());
        measured.push(Round { blixard: run::<Blixard, P>(part).await, etcd: run::<Etcd, P>(part).await });
    }
    beside::print(&part.title(), &part.rows(), &measured)
}

async fn run<C: Cluster, P: Part>(part: &P) -> (Samples, Conditions) {
    let watch = LoadMonitor::begin();
    let dir = tempfile::tempdir().expect("a temporary directory can be created");
    let mut cluster = C::start(dir.path(), part.setup()).await;
    let samples = part.run(&mut cluster).await;
    drop(cluster);
    (samples, watch.end())
}
