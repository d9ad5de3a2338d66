//! Runs the histories with damage, with and without injected bugs.

use blixard_testkit::sim::seeds::{assert_coverage, assert_violates, check};

use super::simulate;
use crate::invariants::Invariant;
use crate::mutations::{self, Mutation};

/// Default number of seeds, across all shards.
const SEEDS: u64 = 120;

fn run_shard(part: u64) {
    let count = |seed| check(simulate, seed).checker.counts;
    assert_coverage(part, SEEDS, count, |all, seeds| all.damaged > seeds && all.hints.min(all.recoveries) > seeds / 10);
}

blixard_testkit::shard_tests!(run_shard);

#[test]
fn the_destruction_of_the_last_good_copy_is_detected() {
    for mutation in [Mutation::DeletesFormerCopy, Mutation::CopiesShortenedImage, Mutation::RepairsDifference] {
        assert_violates(simulate, mutations::SEEDS, mutation, Invariant::DataSurvives);
    }
}

#[test]
fn a_silent_start_with_other_data_is_detected() {
    for mutation in [Mutation::TrustsCopyRecord, Mutation::IgnoresNewerVolumes, Mutation::HintAbandonsFirst] {
        assert_violates(simulate, mutations::SEEDS, mutation, Invariant::NoSilentLoss);
    }
}

#[test]
fn a_vm_that_stays_on_a_failed_disk_is_detected() {
    assert_violates(simulate, mutations::SEEDS, Mutation::StaysOnFailedDisk, Invariant::Progress);
}
