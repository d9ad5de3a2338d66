//! VM networking on the host.
//!
//! The launcher creates a VM's [`tap`] and [`macvtap`] devices. The network [`service`] does the rest: it gathers
//! [`facts`], computes a [`plan`] from them and the cluster's directory, and applies it.

mod apply;
pub mod exchange;
pub mod facts;
pub mod host_addresses;
pub mod host_firewall;
pub mod link;
pub mod macvtap;
pub mod plan;
pub mod service;
pub mod start;
pub mod tap;
