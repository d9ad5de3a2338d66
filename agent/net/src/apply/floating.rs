//! Adds, renews and removes this host's floating addresses. [`blixard_model::service::floating`] has the protocol.
//!
//! The lease comes from the fence, so a restart of the agent changes nothing. Renewals have their own thread, because
//! the network service may wait longer than a lease for another program.

#![allow(unsafe_code, reason = "a child's alarm must be set between fork and exec")]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use blixard_host::fence::{FenceClientError, send_request};
use blixard_host::net::link;
use blixard_host::net::link::FLOATING_LABEL as LABEL;
use blixard_host::run_dir::RunDir;
use blixard_model::fence::{FenceReply, FenceRequest, FenceStage};
use blixard_model::service::ServiceReport;
use blixard_model::service::floating::{AddressLifetime, Holder, RENEWAL_TIMEOUT_SECONDS};
use blixard_model::types::NodeEpoch;
use blixard_sys::boot_time;

use super::{garp, run};

const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A lifetime may be shorter than a long lease, so it is also renewed while the lease is unchanged.
const MAX_RENEWAL_INTERVAL: Duration = Duration::from_secs(3);
/// How long a new address is announced at each check, in case a neighbour misses that.
const ANNOUNCEMENT_TIME: Duration = Duration::from_secs(5);

pub struct Floating {
    addresses: Arc<Mutex<Addresses>>,
    /// It starts with the first address.
    renewals: Option<JoinHandle<()>>,
}

#[derive(Default)]
struct Addresses {
    fence_socket: PathBuf,
    /// The fence's last response.
    stage: Option<FenceStage>,
    holdings: BTreeMap<Ipv4Addr, Holder>,
    links: BTreeMap<Ipv4Addr, String>,
    added_at: BTreeMap<Ipv4Addr, Instant>,
    /// `None` if the stage, the holdings or the links have changed since.
    renewed_at: Option<Instant>,
}

impl Floating {
    pub fn new(run_dir: &RunDir) -> Self {
        let addresses = Addresses { fence_socket: run_dir.fence(), ..Addresses::default() };
        Self { addresses: Arc::new(Mutex::new(addresses)), renewals: None }
    }

    /// Applies the holdings. The report has what the kernel shows afterwards, even if a step has failed.
    pub fn sync(
        &mut self,
        holdings: &BTreeMap<Ipv4Addr, Holder>,
        epoch: NodeEpoch,
        links: &BTreeMap<Ipv4Addr, String>,
    ) -> (ServiceReport, io::Result<()>) {
        if self.renewals.is_none() && !holdings.is_empty() {
            let shared = Arc::clone(&self.addresses);
            self.renewals = Some(thread::spawn(move || keep_renewing(&shared)));
        }

        let mut addresses = self.addresses.lock().expect("renewals do not panic");
        if addresses.holdings != *holdings || addresses.links != *links {
            addresses.holdings.clone_from(holdings);
            addresses.links.clone_from(links);
            addresses.renewed_at = None;
        }

        let result = addresses.sync();
        let held = match present() {
            Ok(held) => held,
            Err(error) => return (ServiceReport::default(), Err(error)),
        };

        let absent = holdings.iter().filter(|(ip, _)| !held.contains(ip)).map(|(_, holder)| holder);
        let released = absent.filter(|holder| holder.may_report_release(addresses.stage.as_ref(), epoch));
        let released = released.map(|holder| holder.attempt).collect();
        (ServiceReport { released, held, ..ServiceReport::default() }, result)
    }
}

fn keep_renewing(shared: &Mutex<Addresses>) {
    loop {
        thread::sleep(LEASE_CHECK_INTERVAL);
        let mut addresses = shared.lock().expect("a panic ends the network service");
        if !addresses.holdings.is_empty() {
            // The network service's next pass reports an error that lasts.
            _ = addresses.sync();
        }
    }
}

impl Addresses {
    fn sync(&mut self) -> io::Result<()> {
        if self.holdings.values().any(|holder| holder.lease.is_some()) {
            self.query_fence();
        }

        let present = present()?;
        self.added_at.retain(|ip, _| present.contains(ip));
        for ip in &present {
            if self.lifetime(*ip).is_none() {
                run(&format!("ip -4 address flush to {ip} label {LABEL}"), "")?;
            }
        }

        let held = self.links.iter().filter(|(ip, _)| self.lifetime(**ip).is_some());
        let links: BTreeMap<_, _> = held.map(|(ip, link)| (*ip, link.as_str())).collect();
        let is_due = self.renewed_at.is_none_or(|at| at.elapsed() >= MAX_RENEWAL_INTERVAL);
        if links
            .keys()
            .any(|ip| !present.contains(ip) || (is_due && self.lifetime(*ip) != Some(AddressLifetime::Forever)))
        {
            self.renew(&links)?;
            self.renewed_at = Some(Instant::now());
        }

        for (ip, link) in links {
            let is_new = self.added_at.entry(ip).or_insert_with(Instant::now).elapsed() < ANNOUNCEMENT_TIME;
            if is_new && self.lifetime(ip).is_some() {
                garp::announce_own(ip, link)?;
            }
        }
        Ok(())
    }

    /// Updates the fence's stage, and makes a renewal due if the stage has changed.
    fn query_fence(&mut self) {
        let stage = match send_request(&self.fence_socket, &FenceRequest::Status) {
            Ok(FenceReply::Status(status)) => Some(status.stage),
            Err(FenceClientError::NoResponse { .. }) => return,
            _ => None,
        };

        if stage != self.stage {
            self.stage = stage;
            self.renewed_at = None;
        }
    }

    fn lifetime(&self, ip: Ipv4Addr) -> Option<AddressLifetime> {
        self.holdings.get(&ip)?.lifetime(self.stage.as_ref(), boot_time::now())
    }

    /// A lifetime counts from when the kernel gets it. So it is computed only once `ip` has an alarm, which kills that
    /// program if either process is paused meanwhile.
    fn renew(&self, links: &BTreeMap<Ipv4Addr, &str>) -> io::Result<()> {
        let mut command = Command::new("ip");
        command.args(["-force", "-batch", "-"]).stdin(Stdio::piped()).stderr(Stdio::piped());
        // SAFETY: `alarm` is async-signal-safe.
        unsafe {
            command.pre_exec(|| {
                libc::alarm(RENEWAL_TIMEOUT_SECONDS);
                Ok(())
            });
        }
        let mut child = command.spawn()?;

        let mut batch = String::new();
        for (ip, link) in links {
            let lifetime = match self.lifetime(*ip) {
                Some(AddressLifetime::Forever) => "forever".to_owned(),
                Some(AddressLifetime::Seconds(seconds)) => seconds.to_string(),
                None => continue,
            };
            // With a global scope, the kernel could choose the address as the source of the host and all its guests.
            let address = format!("{ip}/32 dev {link} scope host label {LABEL}");
            _ = writeln!(batch, "address replace {address} valid_lft {lifetime} preferred_lft {lifetime}");
        }
        let written = child.stdin.take().expect("stdin is piped").write_all(batch.as_bytes());

        let output = child.wait_with_output()?;
        if output.status.success() {
            return written;
        }
        let stderr = String::from_utf8_lossy(&output.stderr).replace('\n', " ");
        Err(io::Error::other(format!("`ip address replace` failed ({}): {stderr}", output.status)))
    }
}

fn present() -> io::Result<BTreeSet<Ipv4Addr>> {
    Ok(link::addresses()?.into_iter().filter(|(label, ..)| label == LABEL).map(|(_, ip, _)| ip).collect())
}
