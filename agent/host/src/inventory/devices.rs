//! The current state of the devices that VMs depend on: KVM, watchdogs, bridges and the disk.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::net::link;

/// The sysfs directory of device classes.
pub const CLASSES: &str = "/sys/class";
/// The kernel's network settings.
pub const SYSCTLS: &str = "/proc/sys/net";
/// Number of timed writes. The measurement stops early after `WRITE_BUDGET`.
const WRITES: usize = 15;
const WRITE_BUDGET: Duration = Duration::from_secs(1);
/// Set in the flags of a link that is up (`netdevice(7)`).
const IFF_UP: u32 = 1;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Bridge {
    pub up: bool,
    pub mtu: u32,
    /// The ports that are not taps, with their MTUs.
    pub uplinks: BTreeMap<String, u32>,
    pub taps: BTreeMap<String, u32>,
}

/// Returns whether this process may use `/dev/kvm`.
pub fn has_kvm() -> bool {
    File::options().read(true).write(true).open("/dev/kvm").is_ok()
}

/// Returns the identities of the active watchdogs, except those with a longer timeout than `max_timeout_seconds`.
pub fn watchdogs(classes: &Path, max_timeout_seconds: u32) -> Vec<String> {
    let active = entries(&classes.join("watchdog")).filter(|device| value(device, "state") == "active");
    let in_time = active.filter(|device| value(device, "timeout").parse().unwrap_or(u32::MAX) <= max_timeout_seconds);
    in_time.map(|device| value(&device, "identity")).collect()
}

/// Returns the bridge called `name`, if it exists.
pub fn bridge(classes: &Path, name: &str) -> Option<Bridge> {
    let link = |name: &str| classes.join("net").join(name);
    let mtu = |name: &str| value(&link(name), "mtu").parse().unwrap_or_default();
    let ports = entries(&link(name).join("brif")).filter_map(|port| Some(port.file_name()?.to_str()?.to_owned()));
    let ports = ports.map(|port| (port.clone(), mtu(&port)));
    let (taps, uplinks) = ports.partition(|(port, _)| link(port).join("tun_flags").exists());
    let flags = u32::from_str_radix(value(&link(name), "flags").trim_start_matches("0x"), 16).unwrap_or_default();
    link(name).join("bridge").exists().then(|| Bridge { up: flags & IFF_UP != 0, mtu: mtu(name), uplinks, taps })
}

/// Returns whether a bridge or an interface has an uplink, but no carrier from it.
pub fn is_unplugged(name: &str) -> bool {
    let uplinks = uplinks(Path::new(CLASSES), name);
    !uplinks.is_empty() && (!link::is_up(name) || uplinks.iter().all(|uplink| !link::is_connected(uplink)))
}

/// An interface is its own uplink. Those of a bridge are the ports that lead neither to a VM nor to a container.
pub(super) fn uplinks(classes: &Path, name: &str) -> Vec<String> {
    /// Those of Docker, Podman and LXC, and of systemd-nspawn.
    const CONTAINER_PREFIXES: [&str; 2] = ["veth", "vb-"];
    let links = classes.join("net");
    let Ok(ports) = fs::read_dir(links.join(name).join("brif")) else {
        return links.join(name).exists().then(|| name.to_owned()).into_iter().collect();
    };
    let mut ports: Vec<_> = ports.flatten().filter_map(|port| port.file_name().into_string().ok()).collect();
    ports.retain(|port| !CONTAINER_PREFIXES.iter().any(|prefix| port.starts_with(prefix)));
    // A tap that is being deleted has lost both files.
    ports.retain(|port| !links.join(port).join("tun_flags").exists() && links.join(port).join("carrier").exists());
    ports
}

/// Returns the macvtap links on which the host itself has IPv6 enabled.
pub fn ipv6_macvtaps(classes: &Path, sysctls: &Path) -> Vec<String> {
    let macvtaps = entries(&classes.join("net")).filter(|link| link.join("macvtap").exists());
    let names = macvtaps.filter_map(|link| Some(link.file_name()?.to_str()?.to_owned()));
    names.filter(|name| value(&sysctls.join("ipv6/conf").join(name), "disable_ipv6") == "0").collect()
}

/// Measures the latency of small appends with `fdatasync` in `dir`, like those of the WAL. Blocks while measuring.
///
/// # Errors
/// Returns any file system error.
pub fn time_writes(dir: &Path) -> io::Result<Vec<Duration>> {
    let path = dir.join("timed-writes");
    let mut file = File::create(&path)?;
    let begun = Instant::now();
    let times = (0..WRITES).take_while(|count| *count == 0 || begun.elapsed() < WRITE_BUDGET).map(|_| {
        let begun = Instant::now();
        file.write_all(&[1; 4096]).and_then(|()| file.sync_data()).map(|()| begun.elapsed())
    });
    let times = times.collect();
    // A concurrent measurement may have removed the file.
    let _ = fs::remove_file(path);
    times
}

pub(super) fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

pub(super) fn value(device: &Path, name: &str) -> String {
    fs::read_to_string(device.join(name)).unwrap_or_default().trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::link::calls_netfilter;

    #[test]
    fn only_active_watchdogs_that_fire_in_time_are_listed() {
        let classes = tempfile::tempdir().unwrap();
        for (device, state, identity, timeout) in [
            ("watchdog0", "inactive\n", "wdat_wdt\n", "2\n"),
            ("watchdog1", "active\n", "Software Watchdog\n", "2\n"),
            ("watchdog2", "active\n", "iTCO_wdt\n", "30\n"),
        ] {
            let dir = classes.path().join("watchdog").join(device);
            fs::create_dir_all(&dir).unwrap();
            fs::write(dir.join("state"), state).unwrap();
            fs::write(dir.join("identity"), identity).unwrap();
            fs::write(dir.join("timeout"), timeout).unwrap();
        }
        assert_eq!(watchdogs(classes.path(), 2), ["Software Watchdog"]);
    }

    #[test]
    fn netfilter_calls_and_macvtaps_with_ipv6_are_found() {
        let root = tempfile::tempdir().unwrap();
        let classes = root.path().join("class");
        let sysctls = root.path().join("sys");
        let write = |file: &str, text: &str| {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        };
        let calls = || ["br0", "br1"].map(|bridge| calls_netfilter(&classes, &sysctls, bridge, "iptables"));
        write("class/net/br0/bridge/nf_call_iptables", "1\n");
        assert_eq!(calls(), [false, false], "the module is not loaded");
        for (sysctl, expected) in [("0\n", [true, false]), ("1\n", [true, true])] {
            write("sys/bridge/bridge-nf-call-iptables", sysctl);
            assert_eq!(calls(), expected);
        }
        for (link, kind, disabled) in [("on", "macvtap", "0\n"), ("off", "macvtap", "1\n"), ("eth0", "device", "0\n")] {
            write(&format!("class/net/{link}/{kind}"), "");
            write(&format!("sys/ipv6/conf/{link}/disable_ipv6"), disabled);
        }
        assert_eq!(ipv6_macvtaps(&classes, &sysctls), ["on"]);
    }

    #[test]
    fn a_bridge_with_only_guests_has_no_uplink_to_lose() {
        let classes = tempfile::tempdir().unwrap();
        for path in [
            "lan/brif/eth0",
            "vms/brif/tap0",
            "eth0/carrier",
            "tap0/carrier",
            "tap0/tun_flags",
            "vms/brif/veth1",
            "veth1/carrier",
        ] {
            fs::create_dir_all(classes.path().join("net").join(path)).unwrap();
        }
        let found = ["lan", "eth0", "vms", "missing"].map(|name| uplinks(classes.path(), name).concat());
        assert_eq!(found, ["eth0", "eth0", "", ""]);
    }

    #[test]
    fn timed_writes_leave_nothing_behind() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!time_writes(dir.path()).unwrap().is_empty());
        assert_eq!(entries(dir.path()).count(), 0);
    }
}
