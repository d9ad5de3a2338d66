//! QEMU's interfaces for reading the disks of a running VM.

pub mod drives;
pub mod nbd;
pub mod qmp;
pub mod snapshot;
