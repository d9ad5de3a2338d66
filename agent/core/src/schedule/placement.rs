//! Where an instance runs: which nodes are feasible, and which of them is best.

pub(super) mod batch;
pub(super) mod capacity;
pub(super) mod drain_copies;
pub(super) mod explain;
pub(super) mod failed_starts;
pub(super) mod host_selection;
pub(super) mod neighbours;
pub(super) mod placing;
pub mod prefetch;
pub(super) mod ranking;
pub(super) mod standbys;
pub(super) mod start_order;
pub(super) mod strategy;
pub(super) mod unfit;
pub(crate) mod unfit_standbys;
