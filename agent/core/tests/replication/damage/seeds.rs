//! Runs the histories with damage, with and without injected bugs.

use blixard_testkit::seeds::run_seeds;

use super::simulate;
use crate::invariants::{Counts, Invariant};
use crate::mutations::{Mutation, assert_detected_by};

/// Default number of seeds, across all shards.
const SEEDS: u64 = 400;

fn check(seed: u64) -> Counts {
    let world = simulate(seed, Mutation::None, false);
    if let Some((invariant, what)) = world.checker.violation {
        panic!("{}\n{invariant:?}: {what}", simulate(seed, Mutation::None, true).trace.unwrap_or_default());
    }
    world.checker.counts
}

fn run_shard(part: u64) {
    let mut all = Counts::default();
    let add = |one: Counts| {
        all.damaged += one.damaged;
        all.hints += one.hints;
        all.recoveries += one.recoveries;
    };
    let Some(seeds) = run_seeds(part, SEEDS, check, add) else { return };
    assert!(all.damaged > seeds && all.hints.min(all.recoveries) > seeds / 10, "too little happened: {all:?}");
}

blixard_testkit::shard_tests!(run_shard);

#[test]
fn the_destruction_of_the_last_good_copy_is_detected() {
    for mutation in [Mutation::DeletesFormerCopy, Mutation::CopiesShortenedImage, Mutation::RepairsDifference] {
        assert_detected_by(simulate, mutation, Invariant::DataSurvives);
    }
}

#[test]
fn a_silent_start_with_other_data_is_detected() {
    for mutation in [Mutation::TrustsCopyRecord, Mutation::IgnoresNewerVolumes, Mutation::HintAbandonsFirst] {
        assert_detected_by(simulate, mutation, Invariant::NoSilentLoss);
    }
}

#[test]
fn a_vm_that_stays_on_a_failed_disk_is_detected() {
    assert_detected_by(simulate, Mutation::StaysOnFailedDisk, Invariant::Progress);
}
