//! The serial consoles of VMs.

pub mod kernel_messages;
pub mod monitor;
mod serial;
pub mod service;
