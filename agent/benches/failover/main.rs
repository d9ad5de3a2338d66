//! Measures the cost of detecting a lost host and the time until its VMs run elsewhere, with TLS.
//!
//! ```text
//! cargo bench --bench failover                  # all parts
//! cargo bench --bench failover -- heartbeats --hosts 5000 --seconds 20
//! ```
//!
//! Every round starts a new cluster of three servers. The exit status is 1 if a threshold is missed.
#![allow(clippy::cast_precision_loss, reason = "measurements are far less precise than 52 bits")]

use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, ValueEnum};

mod heartbeats;
mod hosts;
mod manifest;
mod row;
mod servers;
mod takeover;
mod workers;

use blixard_testkit::bench_report::Samples;
use blixard_testkit::machine_load::LoadMonitor;
use row::{Round, Row};

#[derive(Parser)]
struct Options {
    /// The parts to measure
    #[arg(value_enum, default_values_t = [PartName::Heartbeats, PartName::Takeover])]
    parts: Vec<PartName>,
    /// Number of rounds per part, each on a new cluster
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Number of hosts that renew their leases [default: 5000; manifest: 1000]
    #[arg(long)]
    hosts: Option<u32>,
    /// heartbeats: duration of each CPU measurement, with and without the hosts
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// manifest: number of VMs in the manifest
    #[arg(long, default_value_t = 200_000)]
    vms: u32,
    /// takeover: number of failures per round of a host with one VM
    #[arg(long, default_value_t = 10)]
    losses: usize,
    /// Passed by `cargo bench`; ignored
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum PartName {
    /// The leader's CPU time for hosts that only renew their leases
    Heartbeats,
    /// How long applying a large manifest stalls each server's event loop
    Manifest,
    /// Failover latency: time until the VMs of a failed host start on other hosts
    Takeover,
}

/// A benchmark that runs on a new cluster.
trait Part {
    /// Returns the heading of the results.
    fn title(&self) -> String;

    fn rows(&self) -> Vec<Row>;

    async fn run(&self, dir: &std::path::Path) -> Samples;
}

fn main() -> ExitCode {
    if let Some(exit_code) = blixard_testkit::member::be_member().or_else(hosts::run_if_host) {
        return exit_code;
    }
    let options = Options::parse();
    println!("3 servers on loopback, with TLS; {} rounds; medians with ranges", options.rounds);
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
        let Self { rounds, hosts, vms, losses, .. } = *self;
        match part {
            PartName::Heartbeats => {
                let duration = Duration::from_secs(self.seconds);
                repeat(&heartbeats::Heartbeats { hosts: hosts.unwrap_or(5000), duration }, rounds).await
            }
            PartName::Manifest => repeat(&manifest::Large { hosts: hosts.unwrap_or(1000), vms }, rounds).await,
            PartName::Takeover => repeat(&takeover::Failover { losses }, rounds).await,
        }
    }
}

/// Runs `part` on a new cluster per round and prints the results. Returns whether all thresholds are met.
async fn repeat<P: Part>(part: &P, rounds: usize) -> bool {
    let mut measured = Vec::new();
    for round in 1..=rounds {
        eprintln!("{}: round {round} of {rounds}", part.title());
        let watch = LoadMonitor::begin();
        let dir = tempfile::tempdir().expect("a temporary directory can be created");
        let samples = part.run(dir.path()).await;
        measured.push(Round { samples, conditions: watch.end() });
    }
    row::print(&part.title(), &part.rows(), &measured)
}
