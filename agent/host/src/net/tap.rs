//! A runner's tap interfaces: created and attached to their bridges before the VM starts, and removed after it exits.
//!
//! The runner lists their bridges; unlisted taps use the host's default
//! bridge. A tap listed with `/none`, which is not a valid link name, is not attached to any bridge.
//!
//! An existing link of the same name is never replaced or removed unless it is an unused tap owned by the VM user.
//!
//! Taps can only be configured by ioctl, and rustix has no safe wrappers for these calls. The `unsafe` code is confined
//! to [`ioctl_int`] and [`ioctl_ifreq`], which pair each opcode from `linux/if_tun.h` and `linux/sockios.h` with the
//! argument type that it requires.
#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::{fs, io};

use blixard_model::manifest::networks::DEFAULT_LAN;
use blixard_model::types::NetworkName;
use rustix::ioctl::{IntegerSetter, Opcode, Updater, ioctl};
use rustix::net::{AddressFamily, SocketType};

use super::link;
use crate::runner::{Runner, UnreadableFile};

/// Maximum length of an interface name (`IFNAMSIZ` without the terminating NUL).
const MAX_NAME: usize = 15;

/// The largest MTU that the kernel accepts for a tap: 65,535 less the Ethernet header.
pub const MAX_MTU: u32 = 65_521;
/// The sysfs directory of network interfaces.
pub const SYS_CLASS_NET: &str = "/sys/class/net";

const TUNSETIFF: Opcode = 0x4004_54ca;
const TUNSETPERSIST: Opcode = 0x4004_54cb;
const TUNSETOWNER: Opcode = 0x4004_54cc;
const TUNSETGROUP: Opcode = 0x4004_54ce;
const SIOCGIFFLAGS: Opcode = 0x8913;
const SIOCSIFFLAGS: Opcode = 0x8914;
const SIOCSIFMTU: Opcode = 0x8922;
const SIOCSIFHWADDR: Opcode = 0x8924;
const SIOCBRADDIF: Opcode = 0x89a2;

pub(super) const IFF_UP: u16 = 0x1;
const IFF_TAP: u16 = 0x2;
const IFF_MULTI_QUEUE: u16 = 0x100;
const IFF_NO_PI: u16 = 0x1000;
const IFF_VNET_HDR: u16 = 0x4000;
const ARPHRD_ETHER: u16 = 1;

/// Placeholder for the bridge of a routed tap.
pub const NO_BRIDGE: &str = "/none";

/// A runner's taps.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Taps {
    names: Vec<String>,
    flags: u16,
    /// The bridge of each tap that does not use the host's default bridge.
    bridges: BTreeMap<String, String>,
}

/// An error creating or removing a tap.
#[derive(Debug, thiserror::Error)]
pub enum TapError {
    #[error(transparent)]
    Read(#[from] UnreadableFile),
    #[error(
        "cannot create tap {name:?}: a link name must have 1 to {MAX_NAME} characters from a-z, A-Z, 0-9, '-', '_' \
         and '.'"
    )]
    Name { name: String },
    #[error("cannot create taps with the flag {flag:?}: the launcher supports only vnet_hdr and multi_queue")]
    Flag { flag: String },
    #[error(
        "cannot create tap {name}: a link with that name exists and is not a tap owned by uid {uid}\n\
         hint: rename the VM's interface, or remove the link with `ip link del {name}`"
    )]
    Foreign { name: String, uid: u32 },
    #[error(
        "cannot create tap {name}: the tap is in use\n\
         hint: check whether another VM has an interface with the same name"
    )]
    InUse { name: String },
    #[error("cannot {attempt} tap {name}")]
    Configure { attempt: &'static str, name: String, source: io::Error },
    #[error(
        "cannot attach tap {name} to bridge {bridge}: this host has no such bridge\n\
         hint: create the bridge, or set vms.bridge"
    )]
    NoBridge { name: String, bridge: String, source: io::Error },
    #[error(
        "cannot attach tap {name}: this host has not set up the private network {network}\n\
         hint: check that the network is declared, and that the host has services.blixard.tunnel.enable"
    )]
    NoPrivateNetwork { name: String, network: NetworkName },
    #[error("cannot attach tap {name} to bridge {bridge}\nhint: check that {bridge} is a bridge")]
    Attach { name: String, bridge: String, source: io::Error },
}

/// The state of the host's link that has a tap's name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LinkState {
    Absent,
    /// A persistent tap owned by the VM user that no process has open, left over from an earlier run.
    Leftover,
    /// A tap owned by the VM user that a process has open.
    InUse,
    Foreign,
}

impl Taps {
    /// Reads the taps that a runner declares. A runner without the list has no taps.
    ///
    /// # Errors
    /// A file is unreadable, an interface name is invalid, or a flag is unknown.
    pub fn from_runner(runner: &Runner) -> Result<Self, TapError> {
        let bridges = runner.bridges()?;
        let taps = Self::parse(&runner.tap_names()?, &runner.tap_flags()?)?;
        Ok(Self { bridges, ..taps })
    }

    /// Returns the bridge of a tap, falling back to `default_bridge`.
    pub fn bridge<'a>(&'a self, tap: &str, default_bridge: Option<&'a str>) -> Option<&'a str> {
        self.bridges.get(tap).map(String::as_str).or(default_bridge).filter(|bridge| *bridge != NO_BRIDGE)
    }

    /// Returns each tap that is a port of its configured bridge, with that bridge.
    pub fn attached<'a>(&'a self, default_bridge: Option<&'a str>) -> impl Iterator<Item = (&'a str, &'a str)> {
        let configured =
            self.names.iter().filter_map(move |name| Some((name.as_str(), self.bridge(name, default_bridge)?)));
        configured.filter(|(name, bridge)| is_port(name, bridge))
    }

    pub fn uses_default_bridge(&self) -> bool {
        self.names.iter().any(|name| !self.bridges.contains_key(name))
    }

    /// Returns the name that the manifest has for the LAN of a tap.
    pub fn lan(&self, tap: &str) -> &str {
        self.bridges.get(tap).map_or(DEFAULT_LAN, String::as_str)
    }

    pub fn names(&self) -> &[String] {
        &self.names
    }

    fn parse(interfaces: &str, flags: &str) -> Result<Self, TapError> {
        let names: Vec<String> = interfaces.split_whitespace().map(str::to_owned).collect();
        let valid = |name: &&String| {
            let known = |b: u8| b.is_ascii_alphanumeric() || b"-_.".contains(&b);
            name.len() <= MAX_NAME && name.bytes().all(known) && *name != "." && *name != ".."
        };
        if let Some(name) = names.iter().find(|name| !valid(name)) {
            return Err(TapError::Name { name: name.chars().take(100).collect() });
        }
        let flags = flags.split_whitespace().try_fold(IFF_TAP | IFF_NO_PI, |flags, flag| match flag {
            "vnet_hdr" => Ok(flags | IFF_VNET_HDR),
            "multi_queue" => Ok(flags | IFF_MULTI_QUEUE),
            _ => Err(TapError::Flag { flag: flag.chars().take(100).collect() }),
        })?;
        Ok(Self { names, flags, bridges: BTreeMap::new() })
    }

    /// Creates each tap, replacing any leftover. The tap is attached to its bridge, and brought up. Only a process
    /// of `uid` that is also in `group` can open it.
    ///
    /// # Errors
    /// The first tap that cannot be created. Taps created before it are left for [`Taps::remove`].
    pub fn create(&self, uid: u32, group: Option<u32>, bridge: Option<&str>) -> Result<(), TapError> {
        self.names.iter().try_for_each(|name| {
            match link_state(Path::new(SYS_CLASS_NET), name, uid) {
                LinkState::Foreign => return Err(TapError::Foreign { name: name.clone(), uid }),
                LinkState::InUse => return Err(TapError::InUse { name: name.clone() }),
                // The kernel does not allow reusing a tap with a different queue mode.
                LinkState::Leftover => remove(name)?,
                LinkState::Absent => {}
            }
            self.create_one(name, uid, group, self.bridge(name, bridge))
        })
    }

    /// Creates each tap without a bridge, in a network namespace that has none of them yet.
    ///
    /// # Errors
    /// The first tap that cannot be created.
    pub fn create_unattached(&self, uid: u32) -> Result<(), TapError> {
        self.names.iter().try_for_each(|name| self.create_one(name, uid, None, None))
    }

    fn create_one(&self, name: &str, uid: u32, group: Option<u32>, bridge: Option<&str>) -> Result<(), TapError> {
        let tap = open(name, self.flags)?;
        let failed = |attempt| move |source| TapError::Configure { attempt, name: name.to_owned(), source };
        ioctl_int(&tap, TUNSETOWNER, uid as usize).map_err(failed("set the owner of"))?;
        if let Some(group) = group {
            ioctl_int(&tap, TUNSETGROUP, group as usize).map_err(failed("set the group of"))?;
        }
        ioctl_int(&tap, TUNSETPERSIST, 1).map_err(failed("keep"))?;
        let socket = socket().map_err(failed("configure"))?;
        if let Some(bridge) = bridge {
            set_mac_address(&socket, name).map_err(failed("set the address of"))?;
            attach(&socket, name, bridge)?;
        }
        set_link_up(&socket, name).map_err(failed("bring up"))
    }

    /// Attaches a running VM's taps that have no master. Continues with the other taps after a failure.
    ///
    /// # Errors
    /// The first tap that cannot be attached.
    pub fn reattach(&self, bridge: Option<&str>) -> Result<(), TapError> {
        // Skip taps that are down (the launcher is still configuring them) or that an operator attached elsewhere.
        let is_detached =
            |name: &&String| link::is_up(name) && !Path::new(SYS_CLASS_NET).join(name).join("master").exists();
        let attached = self.names.iter().filter(is_detached).map(|name| {
            let Some(bridge) = self.bridge(name, bridge) else { return Ok(()) };
            let socket =
                socket().map_err(|source| TapError::Configure { attempt: "attach", name: name.clone(), source })?;
            attach(&socket, name, bridge)
        });
        attached.fold(Ok(()), Result::and)
    }

    /// Removes the unused taps that `uid` owns. Continues with the other taps after a failure.
    ///
    /// # Errors
    /// The first tap that cannot be removed.
    pub fn remove(&self, uid: u32) -> Result<(), TapError> {
        let leftovers =
            self.names.iter().filter(|name| link_state(Path::new(SYS_CLASS_NET), name, uid) == LinkState::Leftover);
        leftovers.map(|name| remove(name)).fold(Ok(()), Result::and)
    }
}

/// Removes an unused tap, regardless of the flags that it was created with.
fn remove(name: &str) -> Result<(), TapError> {
    let tap = open(name, tun_flags(&Path::new(SYS_CLASS_NET).join(name)))?;
    let failed = |source| TapError::Configure { attempt: "remove", name: name.to_owned(), source };
    ioctl_int(&tap, TUNSETPERSIST, 0).map_err(failed)
}

fn open(name: &str, flags: u16) -> Result<OwnedFd, TapError> {
    let failed = |source: io::Error| TapError::Configure { attempt: "open", name: name.to_owned(), source };
    let tun = fs::OpenOptions::new().read(true).write(true).open("/dev/net/tun").map_err(failed)?;
    let mut request = Ifreq::named(name);
    request.set(0, flags & (IFF_TAP | IFF_NO_PI | IFF_VNET_HDR | IFF_MULTI_QUEUE));
    ioctl_ifreq(&tun, TUNSETIFF, &mut request).map_err(|error| {
        if error.kind() == io::ErrorKind::ResourceBusy {
            TapError::InUse { name: name.to_owned() }
        } else {
            failed(error)
        }
    })?;
    Ok(tun.into())
}

/// Returns the flags that a link was created with, or 0 if it is neither a tun nor a tap.
fn tun_flags(link: &Path) -> u16 {
    parse_hex(&fs::read_to_string(link.join("tun_flags")).unwrap_or_default())
}

pub(super) fn parse_hex(flags: &str) -> u16 {
    flags.trim().strip_prefix("0x").and_then(|digits| u16::from_str_radix(digits, 16).ok()).unwrap_or(0)
}

fn link_state(sys_class_net: &Path, name: &str, uid: u32) -> LinkState {
    let dir = sys_class_net.join(name);
    if fs::symlink_metadata(&dir).is_err() {
        return LinkState::Absent;
    }
    let value = |file| fs::read_to_string(dir.join(file)).map_or_default(|text| text.trim().to_owned());
    if tun_flags(&dir) & IFF_TAP == 0 || value("owner") != uid.to_string() {
        LinkState::Foreign
    } else if value("carrier") == "1" {
        LinkState::InUse
    } else {
        LinkState::Leftover
    }
}

/// Gives a tap a stable, high MAC address. A bridge without an explicit address adopts the lowest address of its ports,
/// and peers would lose contact with the host if that changed.
fn set_mac_address(socket: &OwnedFd, name: &str) -> io::Result<()> {
    // FNV-1a; any well-distributed hash works.
    let hash = name
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3));
    let mut request = Ifreq::named(name);
    request.set(0, ARPHRD_ETHER);
    request.value[2] = 0xfe;
    request.value[3..8].copy_from_slice(&hash.to_be_bytes()[..5]);
    ioctl_ifreq(socket, SIOCSIFHWADDR, &mut request)
}

/// Returns the MTU of a link, or `None` if the link does not exist.
pub fn mtu(link: &str) -> Option<u32> {
    link::attribute(link, "mtu")
}

/// Sets the MTU of a tap, to at most [`MAX_MTU`].
///
/// # Errors
/// [`TapError::Configure`].
pub fn set_mtu(name: &str, mtu: u32) -> Result<(), TapError> {
    let mut request = Ifreq::named(name);
    request.value[..4].copy_from_slice(&mtu.min(MAX_MTU).to_ne_bytes());
    socket().and_then(|socket| ioctl_ifreq(socket, SIOCSIFMTU, &mut request)).map_err(|source| TapError::Configure {
        attempt: "set the MTU of",
        name: name.to_owned(),
        source,
    })
}

fn is_port(name: &str, bridge: &str) -> bool {
    let port_of = fs::read_link(Path::new(SYS_CLASS_NET).join(name).join("brport/bridge"));
    port_of.is_ok_and(|path| path.file_name().is_some_and(|current| current == bridge))
}

fn attach(socket: &OwnedFd, name: &str, bridge: &str) -> Result<(), TapError> {
    if is_port(name, bridge) {
        return Ok(());
    }
    let failed = |source| TapError::Attach { name: name.to_owned(), bridge: bridge.to_owned(), source };
    rustix::net::netdevice::name_to_index(socket, bridge).map_err(|error| match NetworkName::of_bridge(bridge) {
        Some(network) => TapError::NoPrivateNetwork { name: name.to_owned(), network },
        None => TapError::NoBridge { name: name.to_owned(), bridge: bridge.to_owned(), source: error.into() },
    })?;
    // A bridge drops to the MTU of its smallest port, and a new tap has 1500.
    if let Some(mtu) = mtu(bridge) {
        set_mtu(name, mtu)?;
    }
    let index = rustix::net::netdevice::name_to_index(socket, name).map_err(|error| failed(error.into()))?;
    let mut request = Ifreq::named(bridge);
    request.value[..4].copy_from_slice(&index.to_ne_bytes());
    ioctl_ifreq(socket, SIOCBRADDIF, &mut request).map_err(failed)
}

fn set_link_up(socket: &OwnedFd, name: &str) -> io::Result<()> {
    let mut request = Ifreq::named(name);
    ioctl_ifreq(socket, SIOCGIFFLAGS, &mut request)?;
    let flags = u16::from_ne_bytes([request.value[0], request.value[1]]);
    request.set(0, flags | IFF_UP);
    ioctl_ifreq(socket, SIOCSIFFLAGS, &mut request)
}

fn socket() -> io::Result<OwnedFd> {
    Ok(rustix::net::socket(AddressFamily::INET, SocketType::DGRAM, None)?)
}

/// `struct ifreq` from `netdevice(7)`: a name and a 24-byte union.
#[repr(C, align(8))]
struct Ifreq {
    name: [u8; MAX_NAME + 1],
    value: [u8; 24],
}

impl Ifreq {
    /// Truncates `name` to [`MAX_NAME`] bytes.
    fn named(name: &str) -> Self {
        let mut request = Self { name: [0; MAX_NAME + 1], value: [0; 24] };
        request.name.iter_mut().take(MAX_NAME).zip(name.bytes()).for_each(|(to, from)| *to = from);
        request
    }
    fn set(&mut self, at: usize, value: u16) {
        self.value[at..at + 2].copy_from_slice(&value.to_ne_bytes());
    }
}

/// Issues a `TUNSET…` ioctl that takes an integer.
fn ioctl_int(tap: impl AsFd, request: Opcode, value: usize) -> io::Result<()> {
    // SAFETY: TUNSETOWNER and TUNSETPERSIST take an integer argument and read no memory.
    unsafe {
        match request {
            TUNSETOWNER => ioctl(tap, IntegerSetter::<TUNSETOWNER>::new_usize(value))?,
            TUNSETGROUP => ioctl(tap, IntegerSetter::<TUNSETGROUP>::new_usize(value))?,
            TUNSETPERSIST => ioctl(tap, IntegerSetter::<TUNSETPERSIST>::new_usize(value))?,
            _ => return Err(io::ErrorKind::Unsupported.into()),
        }
    }
    Ok(())
}

/// Issues an ioctl that takes a `struct ifreq`.
fn ioctl_ifreq(fd: impl AsFd, request: Opcode, argument: &mut Ifreq) -> io::Result<()> {
    // SAFETY: each ioctl reads, and may write, one `struct ifreq`. `Ifreq` has the same size and alignment.
    unsafe {
        match request {
            TUNSETIFF => ioctl(fd, Updater::<TUNSETIFF, _>::new(argument))?,
            SIOCGIFFLAGS => ioctl(fd, Updater::<SIOCGIFFLAGS, _>::new(argument))?,
            SIOCSIFFLAGS => ioctl(fd, Updater::<SIOCSIFFLAGS, _>::new(argument))?,
            SIOCSIFMTU => ioctl(fd, Updater::<SIOCSIFMTU, _>::new(argument))?,
            SIOCSIFHWADDR => ioctl(fd, Updater::<SIOCSIFHWADDR, _>::new(argument))?,
            SIOCBRADDIF => ioctl(fd, Updater::<SIOCBRADDIF, _>::new(argument))?,
            _ => return Err(io::ErrorKind::Unsupported.into()),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runner::tests::TestRunner;

    #[test]
    fn tap_names_and_flags_are_parsed() {
        let taps = Taps::parse("vm-web-0\nvm-web-0b\n", "vnet_hdr multi_queue\n").unwrap();
        assert_eq!(taps.names, ["vm-web-0", "vm-web-0b"]);
        assert_eq!(taps.flags, IFF_TAP | IFF_NO_PI | IFF_VNET_HDR | IFF_MULTI_QUEUE);
        assert_eq!(Taps::parse("", "").unwrap().names, [""; 0]);
    }

    #[test]
    fn invalid_names_and_unknown_flags_are_refused() {
        for name in ["a-name-of-16-char", "tap%d", "a/b", "..", "é"] {
            assert!(matches!(Taps::parse(name, ""), Err(TapError::Name { .. })), "{name}");
        }
        assert!(matches!(Taps::parse("vm", "napi"), Err(TapError::Flag { .. })));
    }

    #[test]
    fn a_runner_without_the_files_has_no_taps() {
        assert_eq!(Taps::from_runner(&Runner::new("/nowhere")).unwrap().names, [""; 0]);
    }

    #[test]
    fn a_tap_uses_its_declared_bridge_or_the_default() {
        let runner = TestRunner::with(&[
            ("share/microvm/tap-interfaces", "vm-web-0\nvm-web-1\n"),
            ("bin/blixard-bridges", "#!/bin/sh\nset -eou pipefail\n#: vm-web-1 br-dmz\n"),
        ]);
        let taps = Taps::from_runner(&runner).unwrap();
        let of = |default_bridge| ["vm-web-0", "vm-web-1"].map(|tap| taps.bridge(tap, default_bridge));
        assert_eq!(of(Some("br0")), [Some("br0"), Some("br-dmz")]);
        assert_eq!(of(None), [None, Some("br-dmz")]);
    }

    #[test]
    fn a_routed_tap_has_no_bridge_on_any_host() {
        let bridges = [("vm-web".to_owned(), NO_BRIDGE.to_owned())].into();
        let taps = Taps { bridges, ..Taps::parse("vm-web", "").unwrap() };
        assert_eq!([Some("br0"), None].map(|default_bridge| taps.bridge("vm-web", default_bridge)), [None, None]);
    }

    #[test]
    fn only_an_unused_tap_of_the_vm_user_is_a_leftover() {
        let sys = tempfile::tempdir().unwrap();
        let make = |name: &str, files: &[(&str, &str)]| {
            fs::create_dir(sys.path().join(name)).unwrap();
            for (file, text) in files {
                fs::write(sys.path().join(name).join(file), text).unwrap();
            }
        };
        make("eth0", &[("carrier", "1\n")]);
        make("left", &[("tun_flags", "0x5902\n"), ("owner", "990\n"), ("carrier", "0\n")]);
        make("used", &[("tun_flags", "0x5902\n"), ("owner", "990\n"), ("carrier", "1\n")]);
        make("other", &[("tun_flags", "0x5902\n"), ("owner", "-1\n"), ("carrier", "0\n")]);
        make("tun", &[("tun_flags", "0x1001\n"), ("owner", "990\n")]);
        let of = |name| link_state(sys.path(), name, 990);
        assert_eq!(of("none"), LinkState::Absent);
        assert_eq!(of("left"), LinkState::Leftover);
        assert_eq!(of("used"), LinkState::InUse);
        assert_eq!([of("eth0"), of("other"), of("tun")], [LinkState::Foreign; 3]);
    }
}
