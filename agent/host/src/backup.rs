//! Backups and snapshots of volumes: their capture, catalog, retention, verification and restore.

pub mod capture;
pub mod catalog;
pub mod create;
mod elsewhere;
pub mod error;
mod excluded;
pub mod guest;
pub(crate) mod left_out;
pub(crate) mod lineage;
pub mod operation;
pub mod restore;
pub mod restore_points;
pub(crate) mod retention;
pub mod snapshot_index;
pub mod snapshots;
pub mod targets;
pub mod verify;
