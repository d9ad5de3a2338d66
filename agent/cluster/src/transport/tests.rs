//! Transport tests with real endpoints and real TLS on the loopback interface.

mod declared;
mod incarnations;
mod joining;
mod limits;
mod members;
mod renewals;
pub(crate) mod rig;
mod snapshots;
mod tokens;
mod workers;
