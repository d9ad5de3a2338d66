//! A guest's IO on a local volume, with QEMU's bare mirror, and with replicas.

use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use blixard_model::replication::CopyMode;
use blixard_testkit::bench_report::{Samples, Target, median};

use crate::client::{Client, Command};
use crate::hosts::Pair;
use crate::process::Process;
use crate::report::{print_ratio, print_sides};
use crate::{MIB, Options, image, qemu};

const SIZE_MIB: u64 = 256;
const SIDES: [&str; 4] = ["local", "mirror", "replica", "synced"];

fn fill(directory: &Path) {
    image::write(directory, SIZE_MIB, 0..SIZE_MIB);
}

fn replicate(options: &Options, parent: &Path, mode: CopyMode) -> Pair {
    let mut pair = Pair::start(parent, mode, fill);
    pair.start_guest(options);
    pair.sync();
    pair
}

/// Starts all [`SIDES`] in `parent`, and measures each job on each side in turn.
fn measure<const N: usize>(
    options: &Options,
    parent: &Path,
    jobs: [fn(&mut Client, Duration) -> f64; N],
) -> [Samples; N] {
    let directories = [(); 3].map(|()| tempfile::tempdir_in(parent).expect("the directory is writable"));
    let [local, source, target]: [PathBuf; 3] = directories.each_ref().map(|directory| directory.path().into());
    let _running: [Process; 3] = [&local, &source, &target].map(|directory| {
        fill(directory);
        qemu::start(options, directory)
    });
    qemu::mirror(&source, &target);
    let pairs = [CopyMode::Replica, CopyMode::SyncedReplica].map(|mode| replicate(options, parent, mode));
    let mut clients = [local, source, pairs[0].volumes(), pairs[1].volumes()].map(|directory| qemu::client(&directory));
    let mut all = [(); N].map(|()| Samples::default());
    for _ in 0..options.rounds {
        for (job, samples) in jobs.iter().zip(&mut all) {
            for (side, client) in SIDES.into_iter().zip(&mut clients) {
                samples.add(side, job(client, Duration::from_secs_f64(options.seconds)));
                // A standby's background writes must not delay the next side.
                rustix::fs::syncfs(std::fs::File::open(parent).expect("the directory exists")).expect("the disk works");
            }
        }
    }
    for pair in &pairs {
        image::assert_equal(&pair.volumes(), &pair.copy());
    }
    all
}

pub fn on_disk(options: &Options) -> bool {
    let [reads, writes] = measure(
        options,
        &options.disk,
        [|client, time| client.latency(Command::Read, time), |client, time| client.latency(Command::Write, time)],
    );
    let rows = [
        ("4 KiB read, µs", &reads, Target::AtMost { threshold: 1.25, goal: 1.05 }),
        ("4 KiB write and flush, µs", &writes, Target::AtMost { threshold: 2.0, goal: goal_of_writes(&writes) }),
    ];
    let passed = rows.map(|(title, samples, target)| {
        print_sides(title, samples, &SIDES);
        print_ratio(samples, ["mirror", "local"], None);
        print_ratio(samples, ["synced", "local"], None);
        print_ratio(samples, ["replica", "mirror"], None);
        print_ratio(samples, ["replica", "local"], Some(target))
    });
    passed == [true; 2]
}

/// Returns the ratio to a local volume that is 5 % above that of QEMU's bare mirror.
fn goal_of_writes(writes: &Samples) -> f64 {
    let [mirror, local] = ["mirror", "local"].map(|side| median(writes.of(side).expect("each side was measured")));
    (105.0 * mirror / local).round() / 100.0
}

/// Compares a guest's slowest writes during a resync that reads all data with those while the copy is in sync.
pub fn during_resync(options: &Options) -> bool {
    let size_mib = options.data_mib;
    let mut pair =
        Pair::start(&options.disk, CopyMode::Replica, |directory| image::write(directory, size_mib, 0..size_mib));
    pair.start_guest(options);
    pair.sync();
    let mut latencies = Samples::default();
    let mut durations = Samples::default();
    for _ in 0..options.rounds {
        // After a crash of QEMU, nothing is known of the copy.
        pair.start_guest(options);
        let mut client = qemu::client(&pair.volumes());
        let began = Instant::now();
        thread::scope(|scope| {
            let resync = scope.spawn(|| pair.sync());
            latencies.add("resync", client.p99_of_writes(|| resync.is_finished()));
        });
        durations.add("resync", began.elapsed().as_secs_f64());
        let end = Instant::now() + began.elapsed();
        latencies.add("in sync", client.p99_of_writes(|| Instant::now() >= end));
    }
    image::assert_equal(&pair.volumes(), &pair.copy());
    print_sides("duration, s", &durations, &["resync"]);
    print_sides(&format!("p99 of a 4 KiB write and flush on {size_mib} MiB, µs"), &latencies, &["resync", "in sync"]);
    print_ratio(&latencies, ["resync", "in sync"], Some(Target::AtMost { threshold: 5.0, goal: 2.0 }))
}

pub fn on_tmpfs(options: &Options) -> bool {
    let [rates] = measure(options, &options.tmpfs, [Client::write_rate]);
    print_sides("sequential writes of 1 MiB, MiB/s", &rates, &SIDES);
    print_ratio(&rates, ["synced", "mirror"], None);
    print_ratio(&rates, ["replica", "mirror"], Some(Target::AtLeast { threshold: 0.55, goal: 0.9 }))
}

pub fn discards(options: &Options) -> bool {
    let pair = replicate(options, &options.disk, CopyMode::Replica);
    let mut client = qemu::client(&pair.volumes());
    for (command, start) in [(Command::Trim, 0), (Command::WriteZeroes, 128 * MIB)] {
        // Whole chunks, a range that is not aligned to pages, and part of a page.
        for (offset, bytes) in [(0, 64 * MIB), (65 * MIB + 512, 32 * MIB + 1024), (100 * MIB + 1024, 512)] {
            client.execute(command, start + offset, bytes);
        }
    }
    image::assert_equal(&pair.volumes(), &pair.copy());
    let [volume, copy] = [pair.volumes(), pair.copy()].map(|directory| image::allocated_mib(&directory));
    let (passed, verdict) = Target::AtMost { threshold: 1.01, goal: 1.0 }.verdict(copy / volume);
    println!("allocated after discarding 96 and zeroing 96 of {SIZE_MIB} MiB, MiB; the copies are equal");
    println!("    volume {volume:.1}\n    copy   {copy:.1}\n    copy / volume {:.2}{verdict}", copy / volume);
    passed
}
