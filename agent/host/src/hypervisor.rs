//! The interfaces of a running hypervisor: its control socket, and QEMU's monitor, drives and NBD exports.

mod control;
pub mod drives;
pub mod nbd;
pub mod qmp;

pub use control::ControlSocket;

/// The oldest major version of QEMU whose write-blocking mirror and migration have been verified.
pub const MIN_QEMU_VERSION: u64 = 10;
