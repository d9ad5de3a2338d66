//! Cluster state: membership, leases, maintenance, credentials and the feature level.

pub(super) mod authority;
pub(super) mod consistency;
mod declared_hosts;
pub(super) mod downtime;
mod drain;
pub(super) mod epoch;
pub(super) mod lease;
mod level;
pub(super) mod nodes;
pub(super) mod reboots;
pub(super) mod removal;
mod roles;
mod secret;
pub(super) mod shutdown;
pub(super) mod tokens;
#[cfg(feature = "next-level")]
pub(super) mod upgrade_probe;
pub(super) mod users;
