//! QEMU's interfaces for reading the disks of a running VM.

pub mod drives;
pub mod exported_disk;
pub mod nbd;
pub mod qmp;
pub mod snapshot;

/// The oldest major version whose write-blocking mirror and migration have been verified.
pub const MIN_VERSION: u64 = 10;
