//! The serial consoles of VMs.

pub mod kernel_messages;
pub mod monitor;
pub(crate) mod serial;
pub mod service;
