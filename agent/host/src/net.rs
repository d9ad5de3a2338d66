//! VM networking on the host: tap and macvtap devices, bridges, anti-spoofing rules and announcements.

pub mod antispoof;
pub mod bridge;
pub mod firewall;
pub mod garp;
pub mod host_addresses;
pub mod macvtap;
pub mod mdns;
pub mod ruleset;
pub mod tap;
