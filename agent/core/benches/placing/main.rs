//! Benchmarks of the scheduler beside reference algorithms. docs/figures.md describes each part.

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

use blixard_core::manifest::{SchedulingPolicy, Strategy};
use blixard_core::schedule::LossEstimator;
use blixard_core::types::Timestamp;
use cluster::{Cluster, Timing};
use workload::{hosts, lower_bound, vms};

mod cluster;
mod reference;
mod workload;

const HOSTS: usize = 5_000;
const INSTANCES: usize = 100_000;
const ROUNDS: u64 = 3;
const PACKING_SEEDS: u64 = 11;
const MAX_SLICE_MS: f64 = 20.0;

/// Prints a result, and returns whether it meets its threshold. The goal is the stricter of the two bounds.
fn judge(what: &str, value: f64, (threshold, goal): (f64, f64), is_minimum: bool) -> bool {
    let meets = |bound: f64| if is_minimum { value >= bound } else { value <= bound };
    let verdict = |bound| if meets(bound) { "met" } else { "MISSED" };
    println!("{what}: {value:.4}; threshold {threshold} {}, goal {goal} {}", verdict(threshold), verdict(goal));
    meets(threshold)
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
    let (mut ratios, mut longest, mut rejected) = (Vec::new(), 0.0_f64, 0);
    for seed in 0..=ROUNDS {
        let hosts: Vec<_> = hosts(seed, 3, if seed == ROUNDS { 15 } else { 2 }).take(HOSTS).collect();
        let vms = vms(seed, INSTANCES, 10);
        let begun = Instant::now();
        let sampled = black_box(reference::sample(&hosts, &vms));
        let sampling = begun.elapsed();
        let (mut cluster, mut timing) = (Cluster::new(hosts, &vms, SchedulingPolicy::default()), Timing::default());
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
        (longest, rejected) = (longest.max(ms(timing.longest)), rejected + cluster.wrongly_rejected());
    }
    judge("decisions per second, against sampling", percentile(ratios, 50), (0.35, 1.0), true)
        & judge("longest slice in ms", longest, (MAX_SLICE_MS, MAX_SLICE_MS), false)
        & judge("instances rejected although they fit", rejected as f64, (0.0, 0.0), false)
}

/// Starts with as many hosts as the lower bound, and adds hosts until nothing is pending.
fn packing() -> bool {
    let policy = SchedulingPolicy { strategy: Strategy::Pack, ..SchedulingPolicy::default() };
    let results = [1, 3].map(|types| {
        let (mut ratios, mut timing) = (Vec::new(), Timing::default());
        for seed in 0..PACKING_SEEDS {
            let (mut series, vms) = (hosts(seed, types, 0), vms(seed, INSTANCES, 0));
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
        judge(
            &format!("{types} host types: hosts against the lower bound, 90th percentile"),
            percentile(ratios, 90),
            (1.03, 1.005),
            false,
        ) & judge("longest slice in ms", ms(timing.longest), (MAX_SLICE_MS, MAX_SLICE_MS), false)
    });
    results == [true; 2]
}

/// Estimates the loss of each of 1,000 hosts, with room to spare and with none.
fn survival() -> bool {
    let results = [18_000, 26_000].map(|instances| {
        let mut cluster = Cluster::new(hosts(0, 3, 0).take(1000), &vms(0, instances, 10), SchedulingPolicy::default());
        cluster.pass(&mut Timing::default());
        let (state, mut outages) = (&cluster.state, 0);
        let round = |_| {
            let begun = Instant::now();
            let mut estimator = LossEstimator::new(state, Timestamp(0).into());
            outages = state.nodes().keys().map(|node| estimator.estimate(*node).outages.len()).sum();
            ms(begun.elapsed())
        };
        let median = percentile((0..ROUNDS).map(round).collect(), 50);
        let placed = state.instances().len() - cluster.pending();
        judge(
            &format!("survival check of {placed} instances with {outages} outages, in ms"),
            median,
            (1000.0, 1000.0),
            false,
        )
    });
    results == [true; 2]
}

/// Fills 200 hosts while capacity is reserved for failover.
fn reserve() -> bool {
    let policy = SchedulingPolicy { reserve_failover_capacity: true, ..SchedulingPolicy::default() };
    let (mut cluster, mut timing) =
        (Cluster::new(hosts(0, 3, 0).take(200), &vms(0, 3600, 10), policy), Timing::default());
    while cluster.pending() > 0 {
        let before = timing.placed;
        cluster.pass(&mut timing);
        assert!(timing.placed > before, "{} instances are not admitted", cluster.pending());
    }
    println!("admitted {} instances in {:.1} s", timing.placed, timing.deciding.as_secs_f64());
    judge("longest slice in ms", ms(timing.longest), (MAX_SLICE_MS, MAX_SLICE_MS), false)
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
