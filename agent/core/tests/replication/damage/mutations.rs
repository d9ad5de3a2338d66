//! Shows that the histories with damage detect injected bugs.

use blixard_testkit::sim::seeds::assert_violates;

use super::simulate;
use crate::invariants::Invariant;
use crate::mutations::{Mutation, SEEDS};

#[test]
fn the_destruction_of_the_last_good_copy_is_detected() {
    for mutation in [Mutation::DeletesFormerCopy, Mutation::CopiesShortenedImage, Mutation::RepairsDifference] {
        assert_violates(simulate, SEEDS, mutation, Invariant::DataSurvives);
    }
}

#[test]
fn a_silent_start_with_other_data_is_detected() {
    for mutation in [Mutation::TrustsCopyRecord, Mutation::IgnoresNewerVolumes, Mutation::HintAbandonsFirst] {
        assert_violates(simulate, SEEDS, mutation, Invariant::NoSilentLoss);
    }
}

#[test]
fn a_vm_that_stays_on_a_failed_disk_is_detected() {
    assert_violates(simulate, SEEDS, Mutation::StaysOnFailedDisk, Invariant::Progress);
}
