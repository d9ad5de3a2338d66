//! Runs a simulation with many seeds, split among tests that run in parallel.

use std::fmt::Debug;
use std::ops::AddAssign;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// The number of tests that share the seeds.
const PARTS: u64 = 4;

/// Whether a history records its events, which makes it slower.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Tracing {
    Off,
    On,
}

impl Tracing {
    /// Returns a trace that begins with `header`, if tracing is on.
    pub fn begin(self, header: impl FnOnce() -> String) -> Option<String> {
        (self == Self::On).then(header)
    }
}

/// The result of a simulation that records its first violation instead of panicking.
pub trait History {
    type Invariant: Copy + PartialEq + Debug;

    fn violation(&self) -> Option<&(Self::Invariant, String)>;
    fn trace(&self) -> Option<&str>;
}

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
        let result = catch_unwind(AssertUnwindSafe(|| simulate(seed)));
        count(result.unwrap_or_else(|cause| {
            eprintln!("to reproduce, set BLIXARD_SEED={seed}");
            std::panic::resume_unwind(cause)
        }));
    }
    Some(seeds)
}

/// Runs one share of the seeds, and asserts that `is_covered` accepts the sum of their counters and their number.
#[track_caller]
pub fn assert_coverage<C: Default + AddAssign + Debug>(
    part: u64,
    default: u64,
    simulate: impl Fn(u64) -> C,
    is_covered: impl FnOnce(&C, u64) -> bool,
) {
    let mut all = C::default();
    let Some(seeds) = run_seeds(part, default, simulate, |one| all += one) else { return };
    eprintln!("{seeds} histories: {all:?}");
    assert!(is_covered(&all, seeds), "too little happened: {all:?}");
}

/// Runs one history without a mutation. If it violates an invariant, it is repeated to panic with a trace.
pub fn check<M: Default, H: History>(simulate: impl Fn(u64, M, Tracing) -> H, seed: u64) -> H {
    let history = simulate(seed, M::default(), Tracing::Off);
    if let Some((invariant, what)) = history.violation() {
        let traced = simulate(seed, M::default(), Tracing::On);
        panic!("{}\nseed {seed}: {invariant:?}: {what}", traced.trace().unwrap_or_default());
    }
    history
}

/// Asserts that the seed, and nothing else, determines a trace.
#[track_caller]
pub fn assert_deterministic<T: PartialEq + Debug>(trace: impl Fn(u64) -> T) {
    let first = trace(11);
    assert_eq!(first, trace(11));
    assert_ne!(first, trace(12));
}

/// Asserts that under `mutation` one of the first `seeds` histories violates `expected`.
///
/// One bug can violate several invariants, and a history ends at its first violation.
#[track_caller]
pub fn assert_violates<M: Copy + Debug, H: History>(
    simulate: impl Fn(u64, M, Tracing) -> H,
    seeds: u64,
    mutation: M,
    expected: H::Invariant,
) {
    let mut others = Vec::new();
    for seed in 0..seeds {
        match simulate(seed, mutation, Tracing::Off).violation() {
            Some((violated, _)) if *violated == expected => return,
            Some((violated, _)) if !others.contains(violated) => others.push(*violated),
            _ => {}
        }
    }
    panic!("{mutation:?} does not violate {expected:?} in {seeds} histories, only {others:?}");
}

/// Asserts that under `mutation` one of the first `seeds` histories panics, the first with an `expected` text.
#[track_caller]
pub fn assert_panics<M: Copy + Debug, W>(simulate: impl Fn(u64, M) -> W, seeds: u64, mutation: M, expected: &[&str]) {
    for seed in 0..seeds {
        let Err(cause) = catch_unwind(AssertUnwindSafe(|| simulate(seed, mutation))) else { continue };
        let text = cause.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| cause.downcast_ref::<&str>().copied()).unwrap_or_default();
        let is_expected = expected.iter().any(|expected| text.contains(expected));
        assert!(is_expected, "{mutation:?} was seen in seed {seed}, but as: {text}");
        return;
    }
    panic!("{mutation:?} was not seen in {seeds} histories");
}

/// Defines a struct of coverage counters, which `+=` adds field by field.
#[macro_export]
macro_rules! counters {
    ($(#[$doc:meta])* pub struct $name:ident { $($(#[$field_doc:meta])* pub $field:ident: $type:ty,)+ }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default)]
        pub struct $name {
            $($(#[$field_doc])* pub $field: $type,)+
        }

        impl std::ops::AddAssign for $name {
            fn add_assign(&mut self, other: Self) {
                $(self.$field += other.$field;)+
            }
        }
    };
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
