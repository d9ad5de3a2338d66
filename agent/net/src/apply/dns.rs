//! Writes the files of `blixard-dns.service`, the dnsmasq that serves names and DHCP leases, and keeps it responding.

use std::fs::{self, File, Permissions};
use std::io::{self, Read as _};
use std::net::{Ipv4Addr, UdpSocket};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Instant;

use blixard_host::net::exchange::POLL_INTERVAL;
use blixard_host::run_dir::RunDir;
use blixard_sys::atomic_file::{self, Readers};

use super::background::BackgroundStep;
use super::steps::Steps;
use super::{Applied, run};
use crate::plan::private::dns::{DnsFailure, DnsPlan, PORT};
use crate::plan::private::own_names;

/// systemd removes it when the unit stops.
const PID_FILE: &str = "/run/blixard-dns/pid";
/// A query for the TXT record `version.bind` of the class CHAOS, which dnsmasq does not forward.
const PROBE: &[u8] = b"\0\x01\0\0\0\x01\0\0\0\0\0\0\x07version\x04bind\0\0\x10\0\x03";
const DHCP_PORT: u16 = 67;
/// A block list can make `/etc/hosts` huge. NixOS writes its own entries first.
const MAX_HOSTS_BYTES: u64 = 64 * 1024;

#[derive(Default)]
pub struct Dnsmasq {
    folder: PathBuf,
    config: Applied<String>,
    records: Applied<DnsPlan>,
    /// When the last probe was sent, and the socket that receives its response.
    probe: Option<(Instant, UdpSocket)>,
    lost_probes: u32,
}

impl BackgroundStep for Dnsmasq {
    const NAME: &str = "dnsmasq";
    type Input = DnsPlan;
    type Output = Option<DnsFailure>;

    fn run(&mut self, plan: &DnsPlan, steps: &mut Steps) -> Option<DnsFailure> {
        self.verify();
        let error = steps.record("serve DNS and DHCP", self.sync(plan)).err()?;
        Some(DnsFailure { zones: plan.zones.clone(), error })
    }
}

impl Dnsmasq {
    pub fn new(run_dir: &RunDir) -> Self {
        let folder = run_dir.path().join("dns");
        let config = Applied(fs::read_to_string(folder.join("dnsmasq.conf")).ok());
        Self { folder, config, ..Self::default() }
    }

    /// Makes [`Self::sync`] restart a server that has stopped, does not respond, or has lost its files.
    fn verify(&mut self) {
        let mut works =
            is_running() && ["dnsmasq.conf", "names", "leases"].iter().all(|name| self.folder.join(name).exists());
        if let Some((_, socket)) = self.probe.take_if(|(sent_at, _)| sent_at.elapsed() >= POLL_INTERVAL) {
            self.lost_probes = if socket.recv(&mut [0]).is_ok() { 0 } else { self.lost_probes + 1 };
            works &= self.lost_probes == 0;
        }
        if !works {
            self.config = Applied::default();
            self.records = Applied::default();
        }
    }

    fn sync(&mut self, plan: &DnsPlan) -> io::Result<()> {
        let Some(first) = plan.zones.first() else {
            self.lost_probes = 0;
            return if is_running() { systemctl("stop") } else { Ok(()) };
        };
        self.records.sync(plan.clone(), |plan| update_records(&self.folder, plan))?;
        let own_names = own_names::bypass(&read_start("/etc/hosts"), &read_start("/run/systemd/resolve/resolv.conf"));
        self.config.sync(plan.config() + &own_names, |config| {
            self.probe = None;
            write(&self.folder, "dnsmasq.conf", config).and_then(|()| systemctl("restart"))
        })?;
        if self.probe.is_none() {
            self.probe = Some((Instant::now(), send(PROBE, first.settings.subnet.gateway(), PORT)?));
        }
        if self.lost_probes > 1 { Err(io::Error::other("dnsmasq does not respond")) } else { Ok(()) }
    }
}

/// dnsmasq keeps its leases when it reloads, and a restart would lose queries. So it gets a release for each that ends.
fn update_records(folder: &Path, plan: &DnsPlan) -> io::Result<()> {
    for lease in plan.ended_leases(&fs::read_to_string(folder.join("leases")).unwrap_or_default()) {
        send(&lease.release(), lease.server, DHCP_PORT)?;
    }
    write(folder, "names", &plan.names)?;
    write(folder, "leases", &plan.leases)?;
    if is_running() { systemctl("kill --kill-whom=main --signal=HUP") } else { Ok(()) }
}

fn send(datagram: &[u8], server: Ipv4Addr, port: u16) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind((server, 0))?;
    socket.set_nonblocking(true)?;
    socket.send_to(datagram, (server, port))?;
    Ok(socket)
}

fn is_running() -> bool {
    Path::new(PID_FILE).exists()
}

fn systemctl(action: &str) -> io::Result<()> {
    run(&format!("systemctl {action} blixard-dns.service"), "").map(drop)
}

fn read_start(path: &str) -> String {
    let mut bytes = Vec::new();
    _ = File::open(path).and_then(|file| file.take(MAX_HOSTS_BYTES).read_to_end(&mut bytes));
    String::from_utf8_lossy_owned(bytes)
}

/// Writes a file for dnsmasq, which is not root.
fn write(folder: &Path, name: &str, text: &str) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    fs::set_permissions(folder, Permissions::from_mode(0o755))?;
    atomic_file::replace(&folder.join(name), text.as_bytes(), Readers::Everyone)
}
