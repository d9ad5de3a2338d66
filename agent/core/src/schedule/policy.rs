//! Decisions beyond a first placement: preemption, failback, rebalancing, and the capacity for a failover.

pub(super) mod anchor_recall;
pub(super) mod loss;
pub(super) mod making_room;
pub(super) mod new_cluster;
pub(super) mod preemption;
pub(super) mod rebalance;
pub(super) mod relocation;
pub(super) mod reports;
pub(super) mod reserve;
pub(super) mod spread;
pub(super) mod sweep;
