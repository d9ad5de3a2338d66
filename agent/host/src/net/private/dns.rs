//! The files of `blixard-dns.service`, the dnsmasq that serves names and DHCP leases, and the host's own use of it.

use std::fmt::Write as _;
use std::fs::{self, Permissions};
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use blixard_core::network::Directory;
use blixard_sys::program::run_tool;

use super::{Applied, own_names};
use crate::net::link;
use crate::net::port::{Port, Segment};
use crate::run_dir::{self, RunDir};

/// The gateways' port 53 is redirected here, so that the host's own DNS server can listen on all addresses.
pub const PORT: u16 = 7428;
const UNIT: &str = "blixard-dns.service";
/// systemd removes it when the unit stops.
const PID_FILE: &str = "/run/blixard-dns/pid";
/// It exists if the host uses systemd-resolved.
const RESOLVED_SOCKET: &str = "/run/systemd/resolve/io.systemd.Resolve";
/// A query for the TXT record `version.bind` of the class CHAOS, which dnsmasq does not forward.
const PROBE: &[u8] = b"\0\x01\0\0\0\x01\0\0\0\0\0\0\x07version\x04bind\0\0\x10\0\x03";

#[derive(Default)]
pub struct Dns {
    folder: PathBuf,
    config: Applied,
    names: Applied,
    leases: Applied,
    resolved: Applied,
    /// It receives the response to the last probe.
    probe: Option<UdpSocket>,
    lost_probes: u32,
}

impl Dns {
    pub fn new(run_dir: &RunDir) -> Self {
        let folder = run_dir.taps().with_file_name("dns");
        let config = Applied(fs::read_to_string(folder.join("dnsmasq.conf")).ok());
        Self { folder, config, ..Self::default() }
    }

    /// Makes the next [`Self::sync`] restart a server that does not respond, and restore lost files and settings.
    pub fn verify(&mut self, directory: &Directory) {
        let is_lost = self.probe.take().is_some_and(|socket| socket.recv(&mut [0]).is_err());
        self.lost_probes = if is_lost { self.lost_probes + 1 } else { 0 };
        if directory.networks.is_empty() {
            return;
        }
        if is_lost || ["dnsmasq.conf", "names", "leases"].iter().any(|name| !self.folder.join(name).exists()) {
            [self.config, self.names, self.leases] = Default::default();
        }
        if Path::new(RESOLVED_SOCKET).exists() && !has_routed_domains(directory) {
            self.resolved = Applied::default();
        }
    }

    pub fn sync_leases(&mut self, ports: &[Port<'_>]) -> io::Result<()> {
        self.leases.sync(leases(ports), |leases| write(&self.folder, "leases", leases).and_then(|()| reload()))
    }

    pub fn sync(&mut self, directory: &Directory) -> io::Result<()> {
        let is_running = Path::new(PID_FILE).exists();
        let Some(first) = directory.networks.values().next() else {
            return if is_running { systemctl(&["stop"]) } else { Ok(()) };
        };
        if !is_running {
            self.config = Applied::default();
        }
        self.names.sync(names(directory), |names| write(&self.folder, "names", names).and_then(|()| reload()))?;
        let config = config(directory);
        self.config.sync(config.clone() + &own_names::config(), |config| {
            write(&self.folder, "dnsmasq.conf", config).and_then(|()| systemctl(&["restart"]))
        })?;
        // The guests do not depend on this.
        if Path::new(RESOLVED_SOCKET).exists()
            && let Err(error) = self.resolved.sync(config, |_| route_domains(directory))
        {
            eprintln!("blixard gate: this host cannot resolve the names of private networks: {error}");
        }
        if self.probe.is_none() {
            self.probe = Some(send_probe(first.settings.subnet.gateway())?);
        }
        if self.lost_probes > 1 { Err(io::Error::other("its DNS and DHCP server does not respond")) } else { Ok(()) }
    }
}

/// Ends the flows that began without the redirect. A client that keeps its UDP socket would never get a response.
pub fn remove_stale_flows(directory: &Directory) {
    for network in directory.networks.values() {
        let flows = format!("-p udp --orig-dst {} --dport 53 --reply-port-src 53", network.settings.subnet.gateway());
        // It fails if there are none.
        _ = run_tool(Command::new("conntrack").arg("-D").args(flows.split(' ')), "");
    }
}

fn send_probe(server: Ipv4Addr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((server, 0))?;
    socket.set_nonblocking(true)?;
    socket.send_to(PROBE, (server, PORT))?;
    Ok(socket)
}

fn reload() -> io::Result<()> {
    if Path::new(PID_FILE).exists() { systemctl(&["kill", "--kill-whom=main", "--signal=HUP"]) } else { Ok(()) }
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
    // The host's `resolv.conf` may list a gateway, which dnsmasq recognises as itself only on its own port.
    let mut text = format!("port={PORT}\ndns-loop-detect\n");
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
        text.extend(directory.services.internal(name.as_str()).map(|(vm, ip)| format!("{ip} {vm}.{domain}\n")));
    }
    text
}

fn leases(ports: &[Port<'_>]) -> String {
    let private = ports.iter().filter(|port| matches!(port.segment, Segment::Private(_)));
    private.filter_map(|port| Some(format!("{},id:*,{},infinite\n", port.mac.as_ref()?, port.ips.first()?))).collect()
}

fn has_routed_domains(directory: &Directory) -> bool {
    directory.networks.keys().all(|name| {
        run_tool(Command::new("resolvectl").args(["domain", &name.bridge()]), "")
            .is_ok_and(|domains| domains.contains(&name.domain()))
    })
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
