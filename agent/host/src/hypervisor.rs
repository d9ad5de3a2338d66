//! The interfaces of a running hypervisor: its control socket and holds, and QEMU's monitor, drives, NBD exports and guest agent.

mod control;
pub mod drives;
pub mod guest_agent;
pub mod holds;
pub mod nbd;
pub mod qmp;
pub(crate) mod shutdown;

pub use control::ControlSocket;
