//! The macvtap interfaces of a runner: created before the VM starts, and deleted after it exits.
//!
//! Invariants:
//! * A macvtap is deleted when its VM exits. One that a killed cleanup has left behind is replaced at the next start.
//! * The host has no IPv6 on a macvtap. It would otherwise derive the guest's addresses from the shared MAC address.
//! * `passthru` mode takes the link away from the host, so only the host's own configuration can allow it.
//! * A link that is not the VM's macvtap is never deleted.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;
use std::{fs, io};

use blixard_sys::ignore_missing;
use blixard_sys::program::run_tool;

use crate::account::AccountIds;
use crate::runner::{MACVTAPS, Runner, UnreadableFile};

const SYS_CLASS_NET: &str = "/sys/class/net";
const MODES: [&str; 5] = ["private", "vepa", "bridge", PASSTHRU, "source"];
const PASSTHRU: &str = "passthru";
/// The links that this VM may take over, separated by spaces. `modules/host/pinned.nix` sets it on the VM's unit.
const PASSTHRU_LINKS: &str = "BLIXARD_PASSTHRU_LINKS";

/// One macvtap interface of a VM.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Macvtap {
    pub name: String,
    mac: String,
    /// The host's interface that carries the traffic.
    pub link: String,
    mode: &'static str,
}

/// An error creating or deleting a macvtap.
#[derive(Debug, thiserror::Error)]
pub enum MacvtapError {
    #[error(transparent)]
    Read(#[from] UnreadableFile),
    #[error("invalid line in the runner's {MACVTAPS}: {line:?}")]
    Invalid { line: String },
    #[error("cannot create macvtap {name}: this host has no interface {link}")]
    NoLink { name: String, link: String },
    #[error(
        "cannot create macvtap {name}: passthru mode requires exclusive use of {link}, which this host's \
         configuration does not allow\n\
         hint: set the VM's `host`, and switch that host"
    )]
    Passthru { name: String, link: String },
    #[error("cannot create macvtap {name}: another link has that name\nhint: change the id of the VM's interface")]
    NameTaken { name: String },
    #[error("cannot {action} macvtap {name}")]
    Configure { action: &'static str, name: String, source: io::Error },
    #[error(transparent)]
    Ip(io::Error),
}

/// Returns the macvtaps that a runner declares.
///
/// # Errors
/// The list is unreadable or malformed.
pub fn from_runner(runner: &Runner) -> Result<Vec<Macvtap>, MacvtapError> {
    let list = runner.macvtap_lines()?;
    let parse = |line| Macvtap::parse(line).ok_or_else(|| MacvtapError::Invalid { line: excerpt(line) });
    list.lines().filter(|line| !line.trim().is_empty()).map(parse).collect()
}

fn excerpt(line: &str) -> String {
    line.chars().take(100).collect()
}

/// Creates a runner's macvtaps, and opens their character devices to `group`, or else to the VM user.
pub(crate) fn create(runner: &Runner, owner: &AccountIds, group: Option<u32>) -> Result<(), MacvtapError> {
    let passthru_links = std::env::var(PASSTHRU_LINKS).unwrap_or_default();
    from_runner(runner)?.iter().try_for_each(|macvtap| {
        macvtap.check(Path::new(SYS_CLASS_NET), &passthru_links)?;
        // A crash of the previous cleanup may have left it behind.
        macvtap.delete()?;
        macvtap.create(owner, group)
    })
}

/// Deletes a runner's macvtaps. Continues with the others after a failure.
pub(crate) fn delete(runner: &Runner) -> Result<(), MacvtapError> {
    from_runner(runner)?.iter().map(Macvtap::delete).fold(Ok(()), Result::and)
}

impl Macvtap {
    /// Parses a line of the list. Its fields become arguments of a command that runs as root.
    fn parse(text: &str) -> Option<Self> {
        let [name, mac, link, mode] = text.split_whitespace().collect::<Vec<_>>()[..] else { return None };
        let mode = MODES.into_iter().find(|known| *known == mode)?;
        if !is_link_name(name) || !is_link_name(link) || !is_mac_address(mac) {
            return None;
        }

        Some(Self { name: name.to_owned(), mac: mac.to_ascii_lowercase(), link: link.to_owned(), mode })
    }

    /// Returns whether this interface takes its link away from the host.
    pub fn is_passthru(&self) -> bool {
        self.mode == PASSTHRU
    }

    fn check(&self, sys_class_net: &Path, passthru_links: &str) -> Result<(), MacvtapError> {
        let name = self.name.clone();
        let link = self.link.clone();
        if !sys_class_net.join(&link).exists() {
            Err(MacvtapError::NoLink { name, link })
        } else if self.is_passthru() && !passthru_links.split(' ').any(|allowed| allowed == link) {
            Err(MacvtapError::Passthru { name, link })
        } else if sys_class_net.join(&name).exists() && !self.exists(sys_class_net) {
            Err(MacvtapError::NameTaken { name })
        } else {
            Ok(())
        }
    }

    /// Returns whether the host's link of this name is this macvtap.
    fn exists(&self, sys_class_net: &Path) -> bool {
        let address = |link: &str| fs::read_to_string(sys_class_net.join(link).join("address")).unwrap_or_default();
        let own = address(&self.name);
        // In passthru mode the kernel gives the macvtap the address of its link.
        let has_our_address = own.trim() == self.mac || (self.is_passthru() && own == address(&self.link));
        sys_class_net.join(&self.name).join("macvtap").exists() && has_our_address
    }

    fn create(&self, owner: &AccountIds, group: Option<u32>) -> Result<(), MacvtapError> {
        let Self { name, mac, link, mode } = self;
        let failed = |action| move |source| MacvtapError::Configure { action, name: name.clone(), source };
        let add = ["link", "add", "link", link, "name", name, "address", mac, "type", "macvtap", "mode", mode];
        ip(&add)?;
        // The file is missing if the kernel has no IPv6.
        ignore_missing(fs::write(format!("/proc/sys/net/ipv6/conf/{name}/disable_ipv6"), "1"))
            .map_err(failed("disable IPv6 on"))?;
        ip(&["link", "set", "dev", name, "allmulticast", "on", "up"])?;
        let index = fs::read_to_string(format!("{SYS_CLASS_NET}/{name}/ifindex"));
        let given = index.and_then(|index| give_device(Path::new(&format!("/dev/tap{}", index.trim())), owner, group));
        given.map_err(failed("set the owner of the device of"))
    }

    fn delete(&self) -> Result<(), MacvtapError> {
        if self.exists(Path::new(SYS_CLASS_NET)) {
            ip(&["link", "delete", "dev", &self.name])?;
        }
        Ok(())
    }
}

fn give_device(device: &Path, owner: &AccountIds, group: Option<u32>) -> io::Result<()> {
    if group.is_none() {
        return owner.chown(device);
    }
    std::os::unix::fs::chown(device, None, group)?;
    fs::set_permissions(device, fs::Permissions::from_mode(0o660))
}

/// Returns whether `name` is valid for a link, and is safe as an argument of `ip` and as a part of a path.
fn is_link_name(name: &str) -> bool {
    name.len() <= 15
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        && !name.starts_with(['-', '.'])
}

/// Returns whether `text` is six pairs of hexadecimal digits, separated by colons.
fn is_mac_address(text: &str) -> bool {
    text.len() == 17
        && text.split(':').all(|octet| octet.len() == 2 && octet.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

fn ip(arguments: &[&str]) -> Result<(), MacvtapError> {
    run_tool(Command::new("ip").args(arguments), "").map(drop).map_err(MacvtapError::Ip)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: &str = "02:00:00:00:00:1a";

    fn macvtap(mode: &str) -> Macvtap {
        Macvtap::parse(&format!("vm-web-0 02:00:00:00:00:1A eth0 {mode}")).unwrap()
    }

    fn add_link(sys_class_net: &Path, name: &str, kind: &str, mac: &str) {
        let _ = fs::remove_dir_all(sys_class_net.join(name));
        fs::create_dir_all(sys_class_net.join(name).join(kind)).unwrap();
        fs::write(sys_class_net.join(name).join("address"), format!("{mac}\n")).unwrap();
    }

    #[test]
    fn malformed_lines_never_reach_the_command_line() {
        for line in [
            "vm eth0 bridge",
            "-batch 02:00:00:00:00:10 eth0 bridge",
            "vm 02:00:00:00:00:10 ../../x bridge",
            "vm 02:00:00:00:00:10 .. bridge",
            "vm 02:00:00:00:00:1g eth0 bridge",
            "vm 02:00:00:00:00:10 eth0 nopromisc",
            "vm 02:00:00:00:00:10 eth0 bridge netns 1",
            "a-name-of-16-char 02:00:00:00:00:10 eth0 bridge",
        ] {
            assert_eq!(Macvtap::parse(line), None, "{line}");
        }
        assert_eq!(macvtap("vepa").mac, MAC);
    }

    #[test]
    fn passthru_requires_permission_for_that_link() {
        let net = tempfile::tempdir().unwrap();
        assert!(matches!(macvtap("bridge").check(net.path(), ""), Err(MacvtapError::NoLink { .. })));
        add_link(net.path(), "eth0", "device", "52:54:00:00:00:01");
        macvtap("bridge").check(net.path(), "").unwrap();
        for allowed in ["", "eth1", "eth00"] {
            assert!(matches!(macvtap("passthru").check(net.path(), allowed), Err(MacvtapError::Passthru { .. })));
        }
        macvtap("passthru").check(net.path(), "eth1 eth0").unwrap();
    }

    #[test]
    fn only_a_leftover_of_the_same_macvtap_may_be_replaced() {
        let net = tempfile::tempdir().unwrap();
        let of_link = "52:54:00:00:00:01";
        add_link(net.path(), "eth0", "device", of_link);
        for (kind, mac, mode, is_ours) in [
            ("macvtap", MAC, "bridge", true),
            ("macvtap", of_link, "passthru", true),
            ("macvtap", of_link, "bridge", false),
            ("macvtap", "02:00:00:00:00:99", "bridge", false),
            ("bridge", MAC, "bridge", false),
        ] {
            add_link(net.path(), "vm-web-0", kind, mac);
            assert_eq!(macvtap(mode).exists(net.path()), is_ours, "{kind} {mac} {mode}");
            assert_eq!(macvtap(mode).check(net.path(), "eth0").is_ok(), is_ours, "{kind} {mac} {mode}");
        }
    }
}
