//! The rules for servers whose disks stall.

use blixard_model::types::Failover;

use super::{assert_rule, running};
use crate::mutations::Mutation;
use crate::stalls::{fail_over_while_disks_stall_in_turn, reboot_while_a_followers_disk_hangs};

#[test]
fn a_stalled_leader_stays_while_it_waits_for_a_lease() {
    let scenario =
        |seed, mutation| fail_over_while_disks_stall_in_turn(&mut running(seed, Failover::Automatic, mutation));
    assert_rule(scenario, Mutation::GivesWayDuringFailover, &["the failover is postponed"]);
}

#[test]
fn a_follower_whose_disk_hangs_does_not_count_for_a_reboot() {
    let scenario =
        |seed, mutation| reboot_while_a_followers_disk_hangs(&mut running(seed, Failover::Automatic, mutation));
    assert_rule(scenario, Mutation::TrustsHeartbeats, &["a planned reboot has ended leases"]);
}
