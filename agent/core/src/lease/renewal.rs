//! The node's side of the lease protocol: the next step towards an armed fence and a renewed lease.

use crate::fence::{Stage, Status};
use crate::state::Lease;
use crate::types::{LeaseTerms, NodeEpoch, Nonce};

/// One step towards a renewed lease. Every step may safely be repeated or lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// Do nothing: the fence is clearing or cannot be armed, or the epoch has ended before the fence's deadline.
    Wait,
    /// Request the epoch after `expected` from the cluster, with [`crate::command::Command::Arm`].
    Arm { expected: NodeEpoch, nonce: Nonce },
    /// Arm the fence with the epoch that the cluster has started for its nonce.
    TellFence { nonce: Nonce, epoch: NodeEpoch, terms: LeaseTerms },
    /// Record the time, then request a renewal from the leader. Repeats at the terms' renewal interval.
    Renew { epoch: NodeEpoch, terms: LeaseTerms },
}

/// Returns the next step, given the node's `lease` in the cluster state (possibly stale) and the status of its `fence`.
#[must_use]
pub fn next_step(lease: &Lease, fence: &Status) -> Step {
    match (&fence.stage, lease.arming()) {
        (Stage::Clearing | Stage::Unable(_), _) => Step::Wait,
        (Stage::Idle { nonce }, Some(arming)) if arming.nonce == *nonce => {
            Step::TellFence { nonce: *nonce, epoch: lease.epoch, terms: arming.terms }
        }
        (Stage::Idle { nonce }, _) => Step::Arm { expected: lease.epoch, nonce: *nonce },
        (Stage::Armed { epoch, terms, .. }, arming) => {
            let has_ended = lease.epoch > *epoch || (lease.epoch == *epoch && arming.is_none());
            if has_ended { Step::Wait } else { Step::Renew { epoch: *epoch, terms: *terms } }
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

    fn step(lease: &Lease, stage: Stage) -> Step {
        next_step(lease, &Status { stage, allowed: BTreeMap::new() })
    }

    #[test]
    fn an_idle_fence_requests_the_next_epoch() {
        let idle = || Stage::Idle { nonce: OWN };
        for lease in [Lease::default(), ended(0), armed(0, OTHER)] {
            assert_eq!(step(&lease, idle()), Step::Arm { expected: NodeEpoch(0), nonce: OWN });
        }
        let told = Step::TellFence { nonce: OWN, epoch: NodeEpoch(3), terms: LeaseTerms::FAST };
        assert_eq!(step(&armed(3, OWN), idle()), told);
    }

    #[test]
    fn renewal_waits_while_the_fence_is_clearing() {
        assert_eq!(step(&armed(3, OWN), Stage::Clearing), Step::Wait);
    }

    #[test]
    fn a_lease_is_renewed_until_its_epoch_is_known_to_have_ended() {
        let stage = || Stage::Armed { epoch: NodeEpoch(3), terms: LeaseTerms::FAST, deadline: None };
        let renew = Step::Renew { epoch: NodeEpoch(3), terms: LeaseTerms::FAST };
        assert_eq!(step(&armed(3, OWN), stage()), renew);
        assert_eq!(step(&ended(2), stage()), renew, "what it knows of the cluster is old");
        assert_eq!(step(&ended(3), stage()), Step::Wait);
        assert_eq!(step(&armed(4, OTHER), stage()), Step::Wait);
    }
}
