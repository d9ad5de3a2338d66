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

/// Defines one test for each share of the seeds. Each calls `$run` with the number of its share.
#[macro_export]
macro_rules! shard_tests {
    ($run:ident) => {
        $crate::shard_tests!($run: shard_0 = 0, shard_1 = 1, shard_2 = 2, shard_3 = 3);
    };
    ($run:ident: $($name:ident = $part:literal),+) => {
        mod invariants_hold_for_seed {
            $(
                #[test]
                fn $name() {
                    super::$run($part);
                }
            )+
        }
    };
}
