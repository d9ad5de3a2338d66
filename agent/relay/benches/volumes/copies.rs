//! Background copies: their speed, their bytes and their memory.

use std::fs::File;
use std::path::Path;
use std::time::Instant;

use blixard_model::replication::CopyMode;
use blixard_testkit::bench_report::{Samples, Target, median, print_numbers};

use crate::hosts::Pair;
use crate::report::{print_ratio, print_sides};
use crate::{MIB, Options, image, qemu, ssh};

pub fn moves(options: &Options) -> bool {
    let server = ssh::Server::start(&options.sshd);
    let mut rates = Samples::default();
    let rate = |began: Instant| options.data_mib as f64 / began.elapsed().as_secs_f64();
    // Data and holes alternate every 16 MiB.
    let offsets = (0..options.data_mib).map(|mib| mib + mib / 16 * 16);
    for _ in 0..options.rounds {
        let create = |directory: &Path| image::write(directory, 2 * options.data_mib + 16, offsets.clone());
        let mut pair = Pair::start(&options.disk, CopyMode::Move, create);
        let began = Instant::now();
        pair.sync();
        rates.add("relay", rate(began));

        let target = tempfile::tempdir_in(&options.disk).expect("the directory is writable");
        image::uncache(&pair.volumes());
        let began = Instant::now();
        server.copy(&pair.volumes(), target.path());
        rates.add("tar", rate(began));
        File::open(target.path().join(image::IMAGE)).and_then(|file| file.sync_all()).expect("the disk works");
        rates.add("tar, sync", rate(began));
        image::assert_equal(&pair.copy(), target.path());
    }
    print_sides(&format!("a copy of {} MiB of data, MiB/s", options.data_mib), &rates, &["relay", "tar", "tar, sync"]);
    print_ratio(&rates, ["relay", "tar, sync"], None);
    print_ratio(&rates, ["relay", "tar"], Some(Target::AtLeast { threshold: 0.8, goal: 0.8 }))
}

pub fn resync(options: &Options) -> bool {
    let size_mib = options.data_mib;
    let mut pair =
        Pair::start(&options.disk, CopyMode::Replica, |directory| image::write(directory, size_mib, 0..size_mib));
    pair.start_guest(options);
    pair.sync();
    let mut percents = Vec::new();
    let mut seconds = Vec::new();
    for _ in 0..options.rounds {
        // The relay sees neither these writes nor an orderly exit.
        image::write(&pair.volumes(), size_mib, fastrand::choose_multiple(0..size_mib, percent(size_mib)).into_iter());
        pair.start_guest(options);
        let before = pair.primary.relay.counter("io", "wchar:");
        let began = Instant::now();
        pair.sync();
        seconds.push(began.elapsed().as_secs_f64());
        percents.push((pair.primary.relay.counter("io", "wchar:") - before) * 100.0 / (size_mib * MIB) as f64);
        image::assert_equal(&pair.volumes(), &pair.copy());
    }
    let (passed, verdict) = Target::AtMost { threshold: 3.0, goal: 3.0 }.verdict(median(&percents));
    println!("a resync of {size_mib} MiB by checksums, after {} pieces of 1 MiB have changed", percent(size_mib));
    print_numbers("seconds", &seconds);
    println!("    {:<10} {:>10.2}{verdict}", "% sent", median(&percents));
    passed
}

fn percent(mib: u64) -> usize {
    usize::try_from(mib.div_ceil(100)).expect("the size is small")
}

pub fn memory(options: &Options) -> bool {
    const SIDES: [(&str, u64, u64); 2] = [("64 MiB", 64, 64), ("1 TiB", 1 << 20, 512)];
    let mut peaks = [Samples::default(), Samples::default()];
    for (side, size_mib, data_mib) in (0..options.rounds).flat_map(|_| SIDES) {
        let offsets = (0..data_mib).map(|piece| piece * (size_mib / data_mib));
        let mut pair =
            Pair::start(&options.disk, CopyMode::Replica, |directory| image::write(directory, size_mib, offsets));
        pair.start_guest(options);
        pair.sync();
        qemu::client(&pair.volumes()).write_rate(std::time::Duration::from_millis(200));
        for (host, peaks) in [&pair.primary, &pair.standby].into_iter().zip(&mut peaks) {
            peaks.add(side, host.relay.counter("status", "VmHWM:") / 1024.0);
        }
    }
    let passed = [("primary", &peaks[0]), ("standby", &peaks[1])].map(|(host, peaks)| {
        print_sides(&format!("peak memory of the {host}'s relay, MiB"), peaks, &SIDES.map(|(side, ..)| side));
        print_ratio(peaks, [SIDES[1].0, SIDES[0].0], Some(Target::AtMost { threshold: 1.5, goal: 1.1 }))
    });
    passed == [true; 2]
}
