//! The speed of the physical link below a network interface.
//!
//! A virtual interface's own speed is of no use: a bridge reports that of its fastest tap, and a bond the sum of its members.

use std::num::NonZeroU32;
use std::path::Path;

use super::devices::{entries, uplinks, value};

/// Returns the speed in Mbit/s that one connection through the interface `name` can reach, if that is known.
///
/// If the connection may use any member of a bond, it is the speed of the slowest.
pub fn physical_speed_mbit(classes: &Path, name: &str) -> Option<NonZeroU32> {
    let link = classes.join("net").join(name);
    // A VPN's tun or tap device reports a constant.
    if link.join("tun_flags").exists() {
        return None;
    }

    let Some(mut lower) = lower_links(classes, name) else {
        // The kernel shows an unknown speed as -1.
        let speed: i32 = value(&link, "speed").parse().ok()?;
        return NonZeroU32::new(speed.try_into().ok()?);
    };
    lower.retain(|name| value(&classes.join("net").join(name), "carrier") == "1");
    let speeds: Option<Vec<_>> = lower.iter().map(|name| physical_speed_mbit(classes, name)).collect();
    let speeds = speeds?;

    // A bridge may have a slow port for a single device, which says nothing about the way to another host.
    let slowest = *speeds.iter().min()?;
    let is_ambiguous = link.join("bridge").exists() && speeds.iter().any(|speed| *speed != slowest);
    (!is_ambiguous).then_some(slowest)
}

/// Returns the links that may carry an interface's traffic to other hosts, or `None` if it does that itself.
fn lower_links(classes: &Path, name: &str) -> Option<Vec<String>> {
    let link = classes.join("net").join(name);
    if link.join("bridge").exists() {
        return Some(uplinks(classes, name));
    }

    // The port of a switch chip has a lower link too, but a speed of its own.
    if link.join("device").exists() {
        return None;
    }

    let active = value(&link, "bonding/active_slave");
    if !active.is_empty() && value(&link, "bonding/mode").starts_with("active-backup") {
        return Some(vec![active]);
    }

    let lower: Vec<_> = entries(&link)
        .filter_map(|entry| Some(entry.file_name()?.to_str()?.strip_prefix("lower_")?.to_owned()))
        .collect();
    (!lower.is_empty()).then_some(lower)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Each link has its name, and its files as `NAME` or `NAME=CONTENT`. It has a carrier unless they say otherwise.
    const LINKS: [(&str, &str); 21] = [
        ("gigabit", "device speed=1000"),
        ("fast", "device speed=25000"),
        ("faster", "device speed=40000"),
        ("unplugged", "device speed=-1 carrier=0"),
        ("virtio", "device speed=-1"),
        ("port", "device speed=100 lower_gigabit"),
        ("tap0", "tun_flags speed=10000"),
        ("veth1", "speed=10000"),
        ("wg0", ""),
        ("lan", "bridge speed=10000 brif/gigabit brif/tap0"),
        ("vms", "bridge speed=10000 brif/tap0"),
        ("docker", "bridge speed=25000 brif/fast brif/veth1"),
        ("mixed", "bridge speed=1000 brif/gigabit brif/virtio"),
        ("printer", "bridge speed=25000 brif/fast brif/port"),
        ("lacp", "speed=65000 lower_fast lower_faster lower_unplugged"),
        ("backup", "bonding/mode=active-backup bonding/active_slave=fast lower_fast lower_gigabit"),
        ("alb", "bonding/mode=balance-alb bonding/active_slave=fast lower_fast lower_gigabit"),
        ("vlan7", "speed=65000 lower_lacp"),
        ("stacked", "bridge speed=65000 brif/vlan7 brif/tap0"),
        ("vlan8", "speed=10000 lower_lan"),
        ("peer", "speed=10000"),
    ];

    fn assert_speeds(expected: &[(&str, Option<u32>)]) {
        let classes = tempfile::tempdir().unwrap();
        for (link, files) in LINKS {
            for file in std::iter::once("carrier=1").chain(files.split_whitespace()) {
                let (name, content) = file.split_once('=').unwrap_or((file, ""));
                let path = classes.path().join("net").join(link).join(name);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(path, format!("{content}\n")).unwrap();
            }
        }
        for (link, speed) in expected {
            assert_eq!(physical_speed_mbit(classes.path(), link).map(NonZeroU32::get), *speed, "{link}");
        }
    }

    #[test]
    fn a_device_or_a_link_to_another_namespace_has_its_own_speed() {
        assert_speeds(&[("gigabit", Some(1000)), ("port", Some(100)), ("peer", Some(10_000))]);
    }

    #[test]
    fn a_bridge_or_vlan_has_the_speed_of_its_uplink_whatever_its_guests_report() {
        assert_speeds(&[("lan", Some(1000)), ("vlan8", Some(1000)), ("docker", Some(25_000))]);
    }

    #[test]
    fn a_bond_has_the_speed_of_the_slowest_member_in_use() {
        assert_speeds(&[
            ("lacp", Some(25_000)),
            ("stacked", Some(25_000)),
            ("backup", Some(25_000)),
            ("alb", Some(1000)),
        ]);
    }

    #[test]
    fn the_speed_is_unknown_unless_every_uplink_of_a_bridge_reports_the_same() {
        assert_speeds(&["virtio", "tap0", "wg0", "vms", "mixed", "printer", "missing"].map(|link| (link, None)));
    }
}
