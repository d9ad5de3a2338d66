//! The node's side of the lease protocol: the next step towards an armed fence and a renewed lease.

use std::time::Duration;

use blixard_model::fence::{FenceStage, FenceStatus};
use blixard_model::types::{LeaseTerms, NodeEpoch, Nonce};

use crate::state::Lease;

/// How long a node waits for a grant before it retries. Earlier requests stay open, and their grants still count.
pub const RESPONSE_WAIT: Duration = Duration::from_millis(500);
/// Delay after a step that had no effect.
pub const RETRY_DELAY: Duration = Duration::from_millis(250);

/// One step towards a renewed lease. Every step may safely be repeated or lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RenewalStep {
    /// Do nothing: the fence is clearing or cannot be armed, or the epoch has ended before the fence's deadline.
    Wait,
    /// Request the epoch after `expected` from the cluster, with [`blixard_model::command::Command::Arm`].
    Arm { expected: NodeEpoch, nonce: Nonce },
    /// Arm the fence with the epoch that the cluster has started for its nonce.
    ArmFence { nonce: Nonce, epoch: NodeEpoch, terms: LeaseTerms },
    /// Record the time, then request a renewal from the leader. Repeats at the terms' renewal interval.
    Renew { epoch: NodeEpoch, terms: LeaseTerms },
}

/// Returns the next step, given the node's `lease` in the cluster state (possibly stale) and the status of its `fence`.
#[must_use]
pub fn next_step(lease: &Lease, fence: &FenceStatus) -> RenewalStep {
    match (&fence.stage, lease.arming()) {
        (FenceStage::Clearing | FenceStage::Unable(_), _) => RenewalStep::Wait,
        (FenceStage::Idle { nonce }, Some(arming)) if arming.nonce == *nonce => {
            RenewalStep::ArmFence { nonce: *nonce, epoch: lease.epoch, terms: arming.terms }
        }
        (FenceStage::Idle { nonce }, _) => RenewalStep::Arm { expected: lease.epoch, nonce: *nonce },
        // Only the leader knows whether the epoch continues. The fence is told if it denies the renewal.
        (FenceStage::Suspended { epoch, terms, .. }, _) => RenewalStep::Renew { epoch: *epoch, terms: *terms },
        (FenceStage::Armed { epoch, terms, .. }, arming) => {
            let has_ended = lease.epoch > *epoch || (lease.epoch == *epoch && arming.is_none());
            if has_ended { RenewalStep::Wait } else { RenewalStep::Renew { epoch: *epoch, terms: *terms } }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::state::{Arming, EpochPhase};

    const OWN: Nonce = Nonce([1; 16]);
    const OTHER: Nonce = Nonce([2; 16]);

    fn armed(epoch: u64, nonce: Nonce) -> Lease {
        let arming = Arming { nonce, machine: None, terms: LeaseTerms::FAST };
        Lease { epoch: NodeEpoch(epoch), phase: EpochPhase::Armed(arming) }
    }

    fn ended(epoch: u64) -> Lease {
        Lease { epoch: NodeEpoch(epoch), phase: EpochPhase::Fenced }
    }

    fn step(lease: &Lease, stage: FenceStage) -> RenewalStep {
        next_step(lease, &FenceStatus { stage, allowed: BTreeMap::new() })
    }

    #[test]
    fn an_idle_fence_requests_the_next_epoch() {
        let idle = || FenceStage::Idle { nonce: OWN };
        for lease in [Lease::default(), ended(0), armed(0, OTHER)] {
            assert_eq!(step(&lease, idle()), RenewalStep::Arm { expected: NodeEpoch(0), nonce: OWN });
        }
        let arm_fence = RenewalStep::ArmFence { nonce: OWN, epoch: NodeEpoch(3), terms: LeaseTerms::FAST };
        assert_eq!(step(&armed(3, OWN), idle()), arm_fence);
    }

    #[test]
    fn renewal_waits_while_the_fence_is_clearing() {
        assert_eq!(step(&armed(3, OWN), FenceStage::Clearing), RenewalStep::Wait);
    }

    #[test]
    fn a_lease_is_renewed_until_its_epoch_is_known_to_have_ended() {
        let stage = || FenceStage::Armed { epoch: NodeEpoch(3), terms: LeaseTerms::FAST, deadline: None };
        let renew = RenewalStep::Renew { epoch: NodeEpoch(3), terms: LeaseTerms::FAST };
        assert_eq!(step(&armed(3, OWN), stage()), renew);
        assert_eq!(step(&ended(2), stage()), renew, "its view of the cluster is stale");
        assert_eq!(step(&ended(3), stage()), RenewalStep::Wait);
        assert_eq!(step(&armed(4, OTHER), stage()), RenewalStep::Wait);
    }
}
