//! Storage state: volumes, their copies, and the files that guests save.

pub(super) mod disk_ledger;
mod saved_files;
mod standby;
pub(super) mod volumes;
