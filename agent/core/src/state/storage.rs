//! Storage state: volumes, their copies, and the files that guests save.

pub(super) mod disk_ledger;
mod failed_disks;
mod hung_disks;
mod newer_volumes;
mod previous_standby;
mod saved_files;
pub(super) mod shared;
pub(super) mod standby;
pub(super) mod volumes;
