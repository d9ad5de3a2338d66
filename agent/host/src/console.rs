//! The serial consoles of VMs.

pub mod kernel_messages;
pub mod monitor;
pub(crate) mod rate_limit;
pub(crate) mod serial;
pub mod service;
