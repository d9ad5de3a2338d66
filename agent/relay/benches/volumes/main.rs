//! Measures what replication costs a guest, and how fast volumes are copied, with real relays and QEMU.
//!
//! ```text
//! cargo bench -p blixard-relay --bench volumes                  # all parts
//! cargo bench -p blixard-relay --bench volumes -- disk --rounds 9
//! ```
//!
//! The exit status is 1 if a threshold is missed.
#![allow(clippy::cast_precision_loss, reason = "measurements are far less precise than 52 bits")]

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use blixard_testkit::bench_report::print_conditions;
use blixard_testkit::machine_load::LoadMonitor;
use clap::{Parser, ValueEnum};

mod client;
mod copies;
mod guests;
mod hosts;
mod image;
mod process;
mod qemu;
mod report;
mod ssh;

const MIB: u64 = 1 << 20;

#[derive(Parser)]
struct Options {
    /// The parts to measure [default: all]
    #[arg(value_enum)]
    parts: Vec<Part>,
    /// Number of rounds, in each of which all sides take turns
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// disk, tmpfs: duration of each side's turn
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,
    /// move, resync, contention: the volume's data
    #[arg(long, default_value_t = 1024)]
    data_mib: u64,
    /// A directory on a disk
    #[arg(long, default_value = "/var/tmp")]
    disk: PathBuf,
    /// A directory in memory
    #[arg(long, default_value = "/dev/shm")]
    tmpfs: PathBuf,
    /// QEMU 10 or newer
    #[arg(long, env = "BLIXARD_QEMU", default_value = "qemu-system-x86_64")]
    qemu: PathBuf,
    /// The absolute path of OpenSSH's server
    #[arg(long, env = "BLIXARD_SSHD", default_value = "/usr/sbin/sshd")]
    sshd: PathBuf,
    /// Runs the relay of the host in the working directory, on this address
    #[arg(long, hide = true)]
    relay: Option<SocketAddr>,
    /// Passed by `cargo bench`; ignored
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Part {
    /// Latency of small reads and flushed writes on a disk
    Disk,
    /// Rate of sequential writes in memory
    Tmpfs,
    /// That discards and zero writes keep the copies equal, and the copy as sparse as the volume
    Discards,
    /// Throughput of a move, against `tar -S | ssh`
    Move,
    /// The bytes of a resync after a change of 1 %
    Resync,
    /// The latency of a guest's slowest writes during a resync
    Contention,
    /// The relays' peak memory with a small and a large volume
    Memory,
}

fn main() -> ExitCode {
    let options = Options::parse();
    if let Some(address) = options.relay {
        hosts::run_relay(address);
        return ExitCode::SUCCESS;
    }
    let mut passed = true;
    for part in if options.parts.is_empty() { Part::value_variants() } else { &options.parts } {
        println!("\n{part:?}");
        let monitor = LoadMonitor::begin();
        passed &= match part {
            Part::Disk => guests::on_disk(&options),
            Part::Tmpfs => guests::on_tmpfs(&options),
            Part::Discards => guests::discards(&options),
            Part::Move => copies::moves(&options),
            Part::Resync => copies::resync(&options),
            Part::Contention => guests::during_resync(&options),
            Part::Memory => copies::memory(&options),
        };
        print_conditions([monitor.end()].iter());
    }
    if passed { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
