//! Checks which VM requirements (bridges, networks, links, files, directories, mounts, USB devices and the fence) this host meets.

pub mod access;
mod directory_checks;

use std::collections::BTreeSet;
use std::path::Path;

use blixard_model::types::Need;

use crate::guest::usb;
use crate::net::exchange::NetworkStatus;
use crate::net::link::is_bridge;
use crate::run_dir::RunDir;
use crate::shared_storage::monitor;

/// Returns the needs that this host meets. `is_readable` reports the result of the [`access`] check for a need.
/// `can_reset` is whether the running fence resets the host for unsynced writes.
pub fn met(
    needs: BTreeSet<Need>,
    run_dir: &RunDir,
    can_reset: bool,
    is_readable: impl Fn(&Need) -> bool,
) -> BTreeSet<Need> {
    let is_met = |need: &Need| match need {
        Need::Bridge(name) => is_bridge(name),
        Need::Link(name) => Path::new("/sys/class/net").join(name).join("ifindex").exists(),
        Need::File(_) | Need::Directory(_) => is_readable(need),
        Need::Mount(path) => monitor::is_usable(run_dir, Path::new(path), blixard_sys::boot_time::now()),
        Need::Network(name) => NetworkStatus::read(run_dir).has_network(name),
        Need::Usb(selector) => usb::is_available(selector),
        Need::Reset => can_reset,
    };
    needs.into_iter().filter(is_met).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_files_and_missing_bridges_are_not_met() {
        let needs = [
            "file:/readable",
            "file:/closed",
            "directory:/readable",
            "bridge:lo",
            "bridge:br-none",
            "mount:/proc",
            "fence:reset",
        ]
        .map(|need| need.parse().unwrap());
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(
            met(needs.into(), &RunDir::new(dir.path()), false, |need| need.to_string() == "file:/readable"),
            ["file:/readable".parse().unwrap()].into()
        );
    }
}
