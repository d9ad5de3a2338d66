//! This host's own IP addresses, which the cluster must not assign to VMs.
//!
//! The agent may not use netlink, so the network service publishes the addresses in the run directory.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use blixard_model::command::MAX_HOST_ADDRESSES;

use super::link::{FLOATING_LABEL, is_bridge, is_private};
use crate::run_dir::{self, RunDir};

/// Returns the last published addresses, or an empty set if the network service has not run yet.
pub fn read(run_dir: &RunDir) -> BTreeSet<IpAddr> {
    run_dir::read(&path(run_dir)).ok().flatten().unwrap_or_default()
}

/// Publishes the current addresses if they have changed.
///
/// # Errors
/// The addresses cannot be listed, or their file cannot be written.
pub fn publish(run_dir: &RunDir) -> io::Result<()> {
    let all =
        if_addrs::get_if_addrs()?.into_iter().filter(|link| !is_private(&link.name) && link.name != FLOATING_LABEL);
    let current = select(all.map(|link| (is_bridge(&link.name), link.ip())));
    if current == read(run_dir) { Ok(()) } else { run_dir::write(&path(run_dir), &current).map_err(io::Error::other) }
}

fn path(run_dir: &RunDir) -> PathBuf {
    run_dir.taps().with_file_name("host-addresses.json")
}

/// Selects the addresses that a range could contain. If there are too many, those on bridges are preferred.
fn select(all: impl Iterator<Item = (bool, IpAddr)>) -> BTreeSet<IpAddr> {
    let is_link_local = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    let routable = all.filter(|(_, ip)| !ip.is_loopback() && !is_link_local(ip));
    let ordered: BTreeSet<_> = routable.map(|(on_bridge, ip)| (!on_bridge, ip)).collect();
    ordered.into_iter().map(|(_, ip)| ip).take(MAX_HOST_ADDRESSES).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bridge_addresses_are_preferred_and_local_addresses_are_excluded() {
        let local = ["127.0.0.1", "::1", "fe80::1", "169.254.0.1"].map(|ip| (true, ip.parse().unwrap()));
        assert_eq!(select(local.into_iter()), BTreeSet::new());
        let on_bridge: IpAddr = "fd00::1".parse().unwrap();
        let selected = select((0..=255).map(|last| (false, IpAddr::from([10, 0, 0, last]))).chain([(true, on_bridge)]));
        assert!(selected.len() == MAX_HOST_ADDRESSES && selected.contains(&on_bridge), "{selected:?}");
    }
}
