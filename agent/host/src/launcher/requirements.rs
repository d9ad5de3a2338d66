//! Checks which VM requirements (bridges, links and files) this host meets.

pub mod access;

use std::collections::BTreeSet;
use std::path::Path;

use blixard_core::types::Need;

/// Returns the needs that this host meets. `is_readable` reports the result of the [`access`] check for a path.
pub fn met(needs: BTreeSet<Need>, is_readable: impl Fn(&str) -> bool) -> BTreeSet<Need> {
    let is_met = |need: &Need| match need {
        Need::Bridge(name) => is_bridge(name),
        Need::Link(name) => Path::new("/sys/class/net").join(name).join("ifindex").exists(),
        Need::File(path) => is_readable(path),
    };
    needs.into_iter().filter(is_met).collect()
}

/// Returns whether this host has a bridge with this name.
pub fn is_bridge(name: &str) -> bool {
    Path::new("/sys/class/net").join(name).join("bridge").exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreadable_files_and_missing_bridges_are_not_met() {
        let needs = ["file:/readable", "file:/closed", "bridge:lo", "bridge:br-none"].map(|need| need.parse().unwrap());
        assert_eq!(met(needs.into(), |path| path == "/readable"), ["file:/readable".parse().unwrap()].into());
    }
}
