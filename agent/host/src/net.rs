//! VM networking on the host: tap and macvtap devices, bridges, private networks, services, firewalls, anti-spoofing
//! rules and announcements.

pub mod antispoof;
pub mod bridge;
pub mod exchange;
pub mod firewall;
mod garp;
pub mod host_addresses;
pub(crate) mod link;
pub mod macvtap;
mod mdns;
mod nft;
mod port;
pub mod private;
mod routes;
pub mod ruleset;
mod services;
pub mod start;
pub mod tap;
pub mod vm_firewall;
