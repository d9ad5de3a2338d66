//! Splits the seeds of a simulation among tests that run in parallel.

use std::panic::AssertUnwindSafe;

/// The number of tests that share the seeds.
const PARTS: u64 = 4;

fn number_in(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().expect("the value is a number"))
}

/// Runs one share of the seeds and passes each result to `count`. `default` is the total across all shares.
///
/// Returns the number of seeds run, or `None` if `BLIXARD_SEED` selects a single seed, which says nothing about
/// coverage.
pub fn run_seeds<W>(part: u64, default: u64, simulate: impl Fn(u64) -> W, mut count: impl FnMut(W)) -> Option<u64> {
    if let Some(seed) = number_in("BLIXARD_SEED") {
        if part == 0 {
            simulate(seed);
        }
        return None;
    }
    let seeds = number_in("BLIXARD_SEEDS").unwrap_or(default) / PARTS;
    for seed in (0..seeds).map(|number| number * PARTS + part) {
        let result = std::panic::catch_unwind(AssertUnwindSafe(|| simulate(seed)));
        count(result.unwrap_or_else(|cause| {
            eprintln!("to reproduce, set BLIXARD_SEED={seed}");
            std::panic::resume_unwind(cause)
        }));
    }
    Some(seeds)
}
