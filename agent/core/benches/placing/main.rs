//! Benchmarks of the scheduler beside reference algorithms. tests/measure/README.md describes each part.

#![allow(
    clippy::disallowed_types,
    clippy::disallowed_macros,
    clippy::disallowed_methods,
    reason = "a benchmark reads the clock and prints"
)]
#![allow(clippy::cast_precision_loss, reason = "the counts are small")]

use std::hint::black_box;
use std::process::ExitCode;
use std::time::Instant;

use blixard_core::schedule::LossEstimator;
use blixard_model::manifest::{SchedulingPolicy, Strategy};
use blixard_model::types::Timestamp;
use cluster::{Cluster, Timing};
use workload::{hosts, lower_bound, vms};

mod cluster;
mod reference;
mod workload;

const HOSTS: usize = 5_000;
const INSTANCES: usize = 100_000;
const ROUNDS: u64 = 3;
const PACKING_SEEDS: u64 = 11;
/// The threshold for placing 20,000 instances on 1,000 hosts, and for their survival check.
const THRESHOLD_MS: f64 = 1000.0;

/// Prints a result, and returns whether it is at most `threshold`.
fn judge(what: &str, value: f64, threshold: f64) -> bool {
    let is_met = value <= threshold;
    println!("{what}: {value:.1}; threshold {threshold} {}", if is_met { "met" } else { "MISSED" });
    is_met
}

fn percentile(mut values: Vec<f64>, percent: usize) -> f64 {
    values.sort_by(f64::total_cmp);
    values[(values.len() - 1) * percent / 100]
}

fn ms(duration: std::time::Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

/// Fills an empty cluster, alternating with sampling. The last round has more VMs than fit.
fn rate() -> bool {
    let mut ratios = Vec::new();
    let mut rejected = 0;
    for seed in 0..=ROUNDS {
        let hosts: Vec<_> = hosts(seed, 3, if seed == ROUNDS { 15 } else { 2 }).take(HOSTS).collect();
        let vms = vms(seed, INSTANCES, 10);
        let begun = Instant::now();
        let sampled = black_box(reference::sample(&hosts, &vms));
        let sampling = begun.elapsed();
        let mut cluster = Cluster::new(hosts, &vms, SchedulingPolicy::default());
        let mut timing = Timing::default();
        cluster.pass(&mut timing);
        let per_second = |time: std::time::Duration| INSTANCES as f64 / time.as_secs_f64();
        println!(
            "seed {seed}: {:.0} decisions/s and {:.0} applied/s, {} placed, longest slice {:.1} ms; sampling: {:.0}/s, {sampled} placed",
            per_second(timing.deciding),
            per_second(timing.applying),
            timing.placed,
            ms(timing.longest),
            per_second(sampling),
        );
        ratios.extend((seed < ROUNDS).then(|| sampling.div_duration_f64(timing.deciding)));
        rejected += cluster.wrongly_rejected();
    }
    println!("decisions per second, against sampling: {:.2}", percentile(ratios, 50));
    judge("instances rejected although they fit", rejected as f64, 0.0)
}

/// Starts with as many hosts as the lower bound, and adds hosts until nothing is pending. It has no threshold.
fn packing() -> bool {
    let policy = SchedulingPolicy { strategy: Strategy::Pack, ..SchedulingPolicy::default() };
    for types in [1, 3] {
        let mut ratios = Vec::new();
        let mut timing = Timing::default();
        for seed in 0..PACKING_SEEDS {
            let mut series = hosts(seed, types, 0);
            let vms = vms(seed, INSTANCES, 0);
            let least = lower_bound(hosts(seed, types, 0), &vms);
            let mut cluster = Cluster::new(series.by_ref().take(least), &vms, policy);
            cluster.pass(&mut timing);
            while cluster.pending() > 0 {
                cluster.add(series.next().expect("the series is endless"));
                cluster.pass(&mut timing);
            }
            ratios.push(cluster.state.nodes().len() as f64 / least as f64);
            if seed == 0 {
                let best_fit = reference::best_fit(hosts(seed, types, 0), least, &vms) as f64 / least as f64;
                println!(
                    "{types} host types, seed 0: lower bound {least}, pack {:.4}, best fit {best_fit:.4}",
                    ratios[0]
                );
            }
        }
        println!("{types} host types: hosts against the lower bound, 90th percentile: {:.4}", percentile(ratios, 90));
        println!("longest slice: {:.1} ms", ms(timing.longest));
    }
    true
}

/// Places 20,000 instances on 1,000 hosts, and estimates the loss of each host.
fn survival() -> bool {
    let mut placing = Vec::new();
    let mut checking = Vec::new();
    for seed in 0..ROUNDS {
        let vms = vms(seed, 20_000, 10);
        let mut cluster = Cluster::new(hosts(seed, 3, 0).take(1000), &vms, SchedulingPolicy::default());
        let mut timing = Timing::default();
        cluster.pass(&mut timing);
        placing.push(ms(timing.deciding + timing.applying));
        let begun = Instant::now();
        let mut estimator = LossEstimator::new(&cluster.state, Timestamp(0).into());
        let outages: usize = cluster.state.nodes().keys().map(|node| estimator.estimate(*node).outages.len()).sum();
        checking.push(ms(begun.elapsed()));
        println!("seed {seed}: {} placed, {outages} outages", timing.placed);
    }
    judge("placing, in ms", percentile(placing, 50), THRESHOLD_MS)
        & judge("survival check, in ms", percentile(checking, 50), THRESHOLD_MS)
}

/// Fills 200 hosts while capacity is reserved for failover. It has no threshold.
fn reserve() -> bool {
    let policy = SchedulingPolicy { reserve_failover_capacity: true, ..SchedulingPolicy::default() };
    let mut cluster = Cluster::new(hosts(0, 3, 0).take(200), &vms(0, 3600, 10), policy);
    let mut timing = Timing::default();
    while cluster.pending() > 0 {
        let before = timing.placed;
        cluster.pass(&mut timing);
        assert!(timing.placed > before, "{} instances are not admitted", cluster.pending());
    }
    println!("admitted {} instances in {:.1} s", timing.placed, timing.deciding.as_secs_f64());
    println!("longest slice: {:.1} ms", ms(timing.longest));
    true
}

fn main() -> ExitCode {
    let parts = [("rate", rate as fn() -> bool), ("packing", packing), ("survival", survival), ("reserve", reserve)];
    let named: Vec<_> = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    if let Some(unknown) = named.iter().find(|name| parts.iter().all(|(part, _)| part != name)) {
        eprintln!("unknown part {unknown}; the parts are {:?}", parts.map(|(part, _)| part));
        return ExitCode::from(2);
    }
    let selected = parts.iter().filter(|(part, _)| named.is_empty() || named.iter().any(|name| name == part));
    let missed = selected.filter(|(part, run)| {
        println!("== {part}");
        !run()
    });
    ExitCode::from(u8::from(missed.count() > 0))
}
