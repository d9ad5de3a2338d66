//! Which host may have a floating address, and for how long.
//!
//! ```text
//!   no holder ── Assign ──▶ held ── Release ──▶ releasing ── the host reports the release ──▶ no holder
//!                            └──────────────────────┴─────── Fence (if automatic), ConfirmDead, removal ──▶ no holder
//! ```
//!
//! With automatic failover, the address has a lifetime in the kernel that ends with the host's lease. So `Fence` proves
//! that it is gone. A new epoch does not, because the fence knows nothing of addresses: the host must report a release.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::fence::FenceStage;
use crate::types::{Attempt, BootTime, Failover, LeaseTerms, NodeEpoch, NodeId};

/// The kernel's timers get coarser with their length.
const MAX_LIFETIME_SECONDS: u64 = 15;
/// The time from computing a lifetime until the kernel must have it.
pub const RENEWAL_TIMEOUT_SECONDS: u32 = 1;
/// How long after its lifetime the kernel may remove an address: one second of batching, and the step of its timer.
pub const EXPIRY_DELAY: Duration = Duration::from_millis(1700);

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Holder {
    pub node: NodeId,
    /// Identifies the assignment.
    pub attempt: Attempt,
    /// `None` with manual failover.
    pub lease: Option<HolderLease>,
    /// It is never cleared, because the report of the release may be on its way.
    pub is_releasing: bool,
}

/// The holder's lease at the time of the assignment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HolderLease {
    pub epoch: NodeEpoch,
    pub terms: LeaseTerms,
}

/// Append new variants at the end: the position is part of the encoding.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FloatingDecision {
    Assign(NodeId, Failover),
    Release(Attempt),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AddressLifetime {
    Forever,
    Seconds(u64),
}

impl Holder {
    pub const fn failover(&self) -> Failover {
        if self.lease.is_some() { Failover::Automatic } else { Failover::Manual }
    }

    /// Returns how long the host may have the address from `now` on, given any earlier stage of its fence.
    pub fn lifetime(&self, fence: Option<&FenceStage>, now: BootTime) -> Option<AddressLifetime> {
        match (self.lease, fence) {
            _ if self.is_releasing => None,
            (None, _) => Some(AddressLifetime::Forever),
            (Some(lease), Some(FenceStage::Armed { epoch, deadline: Some(deadline), .. })) if *epoch == lease.epoch => {
                let seconds = now.until(*deadline).as_secs().min(MAX_LIFETIME_SECONDS);
                (seconds > 0).then_some(AddressLifetime::Seconds(seconds))
            }
            _ => None,
        }
    }

    /// Returns whether a host without the address may report the release. One that is not armed in the node's `current`
    /// epoch may be a clone of the holder's disk.
    pub fn may_report_release(&self, fence: Option<&FenceStage>, current: NodeEpoch) -> bool {
        self.is_releasing
            && (self.lease.is_none() || matches!(fence, Some(FenceStage::Armed { epoch, .. }) if *epoch == current))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shortest_wait_outlasts_a_late_renewal_and_a_late_expiry() {
        for kill_ms in (2000..6000).step_by(100) {
            let terms = (0..10_000).find_map(|wait_ms| LeaseTerms::new(2000, 100, kill_ms, wait_ms).ok()).unwrap();
            let gone_after = terms.lease() + Duration::from_secs(RENEWAL_TIMEOUT_SECONDS.into()) + EXPIRY_DELAY;
            assert!(gone_after.mul_f64(1.01) < terms.wait(), "{terms}");
        }
    }
}
