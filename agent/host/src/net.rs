//! The network devices of the VMs on this host.
//!
//! The launcher creates a VM's [`tap`] and [`macvtap`] devices. The network service, in `blixard-net`, does the rest. It
//! finds the taps of [`guests`] and the [`user_networks`], and [`exchange`]s files with the agent and the launcher.

pub mod exchange;
pub mod guests;
pub mod host_addresses;
pub mod link;
pub mod macvtap;
pub mod netlink;
pub mod route;
pub mod start;
pub mod tap;
pub mod user_networks;
