//! The files of `blixard-dns.service`, the dnsmasq that serves names and DHCP leases, and the host's own use of it.

use std::fmt::Write as _;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use blixard_core::network::Directory;
use blixard_sys::program::run_tool;

use super::Applied;
use crate::net::link;
use crate::net::port::{Port, Segment};
use crate::run_dir::{self, RunDir};

const UNIT: &str = "blixard-dns.service";
/// systemd removes it when the unit stops.
const PID_FILE: &str = "/run/blixard-dns/pid";
/// It exists if the host uses systemd-resolved.
const RESOLVED_SOCKET: &str = "/run/systemd/resolve/io.systemd.Resolve";

pub struct Dns {
    folder: PathBuf,
    config: Applied,
    records: Applied,
    resolved: Applied,
}

impl Dns {
    pub fn new(run_dir: &RunDir) -> Self {
        let folder = run_dir.taps().with_file_name("dns");
        let config = Applied(fs::read_to_string(folder.join("dnsmasq.conf")).ok());
        Self { folder, config, records: Applied::default(), resolved: Applied::default() }
    }

    pub fn sync(&mut self, directory: &Directory, ports: &[Port<'_>]) -> io::Result<()> {
        let is_running = Path::new(PID_FILE).exists();
        if directory.networks.is_empty() {
            return if is_running { systemctl(&["stop"]) } else { Ok(()) };
        }
        if !is_running {
            self.config = Applied::default();
        }
        let names = names(directory);
        let leases = leases(ports);
        self.records.sync([&*names, &leases].concat(), |_| {
            write(&self.folder, "names", &names)?;
            write(&self.folder, "leases", &leases)?;
            if is_running { systemctl(&["kill", "--kill-whom=main", "--signal=HUP"]) } else { Ok(()) }
        })?;
        let config = config(directory);
        self.config.sync(config.clone(), |config| {
            write(&self.folder, "dnsmasq.conf", config).and_then(|()| systemctl(&["restart"]))
        })?;
        // The guests do not depend on this.
        if Path::new(RESOLVED_SOCKET).exists()
            && let Err(error) = self.resolved.sync(config, |_| route_domains(directory))
        {
            eprintln!("blixard gate: this host cannot resolve the names of private networks: {error}");
        }
        Ok(())
    }
}

fn systemctl(action: &[&str]) -> io::Result<()> {
    let result = run_tool(Command::new("systemctl").args(action).arg(UNIT), "");
    result.map(drop).map_err(|error| io::Error::other(format!("its DNS and DHCP server has failed: {error}")))
}

/// Writes a file for dnsmasq, which is not root.
fn write(folder: &Path, name: &str, text: &str) -> io::Result<()> {
    let new = folder.join("new");
    run_dir::write_bytes(&new, text.as_bytes()).map_err(io::Error::other)?;
    fs::set_permissions(&new, Permissions::from_mode(0o644))?;
    fs::set_permissions(folder, Permissions::from_mode(0o755))?;
    fs::rename(new, folder.join(name))
}

/// The unit has the options that do not depend on the networks. Leases never expire, because a migrated guest would
/// ask its former host to renew them.
fn config(directory: &Directory) -> String {
    let mut text = String::new();
    for (name, network) in &directory.networks {
        let subnet = network.settings.subnet;
        let bridge = name.bridge();
        // dnsmasq must bind to a recreated bridge again. Its new index changes the text.
        _ = writeln!(
            text,
            "# {index:?}\n\
             interface={bridge}\n\
             local=/{domain}/\n\
             rev-server={subnet}\n\
             dhcp-range={gateway},static,{netmask},{broadcast},infinite\n\
             dhcp-option=tag:{bridge},option:router{router}\n\
             dhcp-option=tag:{bridge},option:dns-server,{gateway}\n\
             dhcp-option=tag:{bridge},option:domain-name,{domain}\n\
             dhcp-option=tag:{bridge},option:domain-search,{domain}\n\
             dhcp-option-force=tag:{bridge},option:mtu,{mtu}",
            index = link::index(&bridge),
            domain = name.domain(),
            gateway = subnet.gateway(),
            router = if network.settings.nat { format!(",{}", subnet.gateway()) } else { String::new() },
            netmask = subnet.netmask(),
            broadcast = subnet.broadcast(),
            mtu = network.settings.mtu,
        );
    }
    text
}

fn names(directory: &Directory) -> String {
    let mut text = String::new();
    for (name, network) in &directory.networks {
        let domain = name.domain();
        text.extend(network.instances.iter().map(|(id, location)| format!("{} {id}.{domain}\n", location.ip)));
    }
    text
}

fn leases(ports: &[Port<'_>]) -> String {
    let private = ports.iter().filter(|port| matches!(port.segment, Segment::Private(_)));
    private.filter_map(|port| Some(format!("{},id:*,{},infinite\n", port.mac.as_ref()?, port.ips.first()?))).collect()
}

/// Makes systemd-resolved ask dnsmasq for the networks' domains, and for no others.
fn route_domains(directory: &Directory) -> io::Result<()> {
    for (name, network) in &directory.networks {
        for (setting, value) in [
            ("default-route", "no".to_owned()),
            ("llmnr", "no".to_owned()),
            ("dnssec", "no".to_owned()),
            ("dnsovertls", "no".to_owned()),
            ("domain", format!("~{}", name.domain())),
            ("dns", network.settings.subnet.gateway().to_string()),
        ] {
            run_tool(Command::new("resolvectl").args([setting, &name.bridge(), &value]), "")?;
        }
    }
    Ok(())
}
