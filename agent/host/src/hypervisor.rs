//! The interfaces of a running hypervisor: its control socket, and QEMU's monitor, drives and NBD exports.

mod control;
pub mod drives;
pub mod nbd;
pub mod qmp;

pub use control::ControlSocket;
