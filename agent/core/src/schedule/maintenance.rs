//! Voluntary stops and migrations, all within the disruption budget: rollouts, drains, reboots and shutdowns.

pub mod admission;
pub(super) mod budget;
pub(super) mod drains;
pub mod migrations;
pub mod reboots;
pub(super) mod rollouts;
pub mod routes;
pub mod shutdown;
mod stop_order;
pub(super) mod stops;
