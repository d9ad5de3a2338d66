//! The checks of `blixard doctor`: pure functions from host facts to findings.

use std::collections::BTreeMap;

use blixard_proto::api as proto;
use blixard_proto::compat::is_outdated_agent;
use blixard_proto::state::{MemberRole, VolumeState};
use blixard_sys::duration::age;
use serde::Serialize;
use tonic::{Code, Status};

mod network;

/// Each check's name, its message when all hosts pass, and its per-host function.
pub const CHECKS: [(&str, &str, Check); 15] = [
    ("clock", "the clocks are within a second of each other", clock),
    ("watchdog", "each fence has a watchdog device", watchdog),
    ("kvm", "each host can use KVM", kvm),
    ("bridge", "the bridges are up, and lead to a network", bridge),
    ("mtu", "the MTUs of the bridges and their ports agree", mtu),
    ("firewall", "no firewall rule was found that drops bridged traffic", network::firewall),
    ("antispoofing", "no tap lacks its anti-spoofing rules", network::antispoofing),
    ("macvtap", "no macvtap has IPv6 enabled on its host", network::macvtap),
    ("fsync", "the disks write fast enough", fsync),
    ("disk", "the disks have room", disk),
    ("ports", "each host reaches each server, and is reached", ports),
    ("certificates", "no certificate is about to expire", certificates),
    ("versions", "all agents and fences are of one release", versions),
    ("lease", "no lease has come close to its end", lease),
    ("orphans", "no unit and no volume is left over", orphans),
];
type Check = fn(&Host, &Cluster) -> Vec<Verdict>;

/// Thresholds for a warning and for a fault.
const SKEW_MS: (u64, u64) = (1000, 60_000);
const FSYNC_US: (u64, u64) = (20_000, 200_000);
const DISK_PERCENT: (u64, u64) = (90, 98);
/// Warning threshold for certificate expiry. An agent renews its own certificate 30 days before expiry.
const CERTIFICATE_MS: u64 = 14 * 24 * 3_600_000;
/// The identity string of the kernel's software watchdog.
const SOFTDOG: &str = "Software Watchdog";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Ok,
    /// The host works, but is less robust than it could be.
    Warning,
    Fault,
}

/// The result of one check on one host. The JSON form is stable: fields may be added, but never renamed or removed.
#[derive(Debug, Serialize)]
pub struct Finding {
    pub host: String,
    pub check: &'static str,
    pub severity: Severity,
    pub found: String,
    /// `None` if the check passed.
    pub fix: Option<String>,
}

/// A check's severity, observation and remedy.
pub struct Verdict(Severity, String, String);

pub struct Host {
    node: proto::Node,
    facts: proto::Examination,
    /// Lower and upper bounds of the host's clock offset from this machine. The round trip accounts for the range.
    clock_offset_ms: (i64, i64),
}

pub struct Cluster {
    hosts: Vec<Result<Host, (proto::Node, Status)>>,
    volumes: Vec<proto::Volumes>,
    /// The median of the hosts' clock offsets, and the median MTU of each bridge.
    clock_offset_ms: (i64, i64),
    mtus: BTreeMap<String, u32>,
    /// The feature level and version numbers of the newest agent.
    newest: (u64, Vec<u64>),
}

impl Host {
    /// Creates a host from its examination and the local times of the request and the response.
    pub fn new(node: proto::Node, facts: proto::Examination, asked_at: u64, received_at: u64) -> Self {
        let ahead = |own: u64, here: u64| own.wrapping_sub(here).cast_signed();
        Self { clock_offset_ms: (ahead(facts.answered_at, received_at), ahead(facts.asked_at, asked_at)), node, facts }
    }

    fn release(&self) -> (u64, Vec<u64>) {
        (self.facts.agent_level, self.facts.version.split('.').filter_map(|number| number.parse().ok()).collect())
    }
}

impl Cluster {
    pub fn new(hosts: Vec<Result<Host, (proto::Node, Status)>>, volumes: Vec<proto::Volumes>) -> Self {
        let examined = || hosts.iter().flatten();
        let mut mtus: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for bridge in examined().flat_map(|host| &host.facts.bridges).filter(|bridge| bridge.exists) {
            mtus.entry(bridge.name.clone()).or_default().push(bridge.mtu);
        }
        Self {
            clock_offset_ms: median(examined().map(|host| host.clock_offset_ms).collect()),
            mtus: mtus.into_iter().map(|(name, all)| (name, median(all))).collect(),
            newest: examined().map(Host::release).max().unwrap_or_default(),
            hosts,
            volumes,
        }
    }

    pub fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        let mut add = |node: &proto::Node, check, Verdict(severity, found, fix)| {
            findings.push(Finding {
                host: node.name.clone(),
                check,
                severity,
                found,
                fix: (severity > Severity::Ok).then_some(fix),
            });
        };
        for host in &self.hosts {
            match host {
                Ok(host) => {
                    for (name, _, check) in CHECKS {
                        for verdict in check(host, self) {
                            add(&host.node, name, verdict);
                        }
                    }
                }
                Err((node, refusal)) if is_outdated_agent(refusal) => {
                    add(
                        node,
                        "versions",
                        warning("it wasn't examined: its agent, or one on the way, is too old", UPGRADE),
                    );
                }
                Err((node, refusal)) if matches!(refusal.code(), Code::ResourceExhausted | Code::DeadlineExceeded) => {
                    add(
                        node,
                        "fsync",
                        fault(
                            format!("it wasn't examined: {}", refusal.message()),
                            "ask again, and see `journalctl -k` there",
                        ),
                    );
                }
                Err((node, refusal)) => {
                    let fix = format!(
                        "start the host and its agent, and open {} to the other hosts (services.blixard.openFirewall)",
                        node.address
                    );
                    add(node, "ports", fault(format!("it wasn't examined: {}", refusal.message()), fix));
                }
            }
        }
        findings
    }
}

const UPGRADE: &str = "run `nixos-rebuild switch` there, with the same Blixard as on the other hosts";

fn median<T: Ord + Copy + Default>(mut all: Vec<T>) -> T {
    all.sort_unstable();
    all.get(all.len() / 2).copied().unwrap_or_default()
}

fn ok(found: impl Into<String>) -> Verdict {
    Verdict(Severity::Ok, found.into(), String::new())
}

fn warning(found: impl Into<String>, fix: impl Into<String>) -> Verdict {
    Verdict(Severity::Warning, found.into(), fix.into())
}

fn fault(found: impl Into<String>, fix: impl Into<String>) -> Verdict {
    Verdict(Severity::Fault, found.into(), fix.into())
}

fn graded(number: u64, (warns, fails): (u64, u64), found: String, fix: &str) -> Vec<Verdict> {
    let severity = if number >= fails {
        Severity::Fault
    } else if number >= warns {
        Severity::Warning
    } else {
        Severity::Ok
    };
    vec![Verdict(severity, found, fix.to_owned())]
}

fn or_ok(wrong: impl Iterator<Item = Verdict>, found: &str) -> Vec<Verdict> {
    let wrong: Vec<_> = wrong.collect();
    if wrong.is_empty() { vec![ok(found)] } else { wrong }
}

/// Formats a number of thousandths with one decimal place.
fn tenths(thousandths: u64) -> String {
    format!("{}.{}", thousandths / 1000, thousandths % 1000 / 100)
}

/// Checks clock skew. Leases do not depend on wall clocks, but certificates, schedules and log ordering do.
fn clock(host: &Host, cluster: &Cluster) -> Vec<Verdict> {
    let (ahead, behind) = (
        host.clock_offset_ms.0.saturating_sub(cluster.clock_offset_ms.1),
        cluster.clock_offset_ms.0.saturating_sub(host.clock_offset_ms.1),
    );
    let skew = u64::try_from(ahead.max(behind)).unwrap_or_default();
    let found = match (skew, ahead > 0) {
        (..100, _) => "its clock agrees with those of the other hosts".to_owned(),
        (_, true) => format!("its clock is {} s ahead of the other hosts", tenths(skew)),
        (_, false) => format!("its clock is {} s behind the other hosts", tenths(skew)),
    };
    graded(skew, SKEW_MS, found, "set services.timesyncd.enable, and see `timedatectl timesync-status` there")
}

fn watchdog(host: &Host, _: &Cluster) -> Vec<Verdict> {
    let no_fence = host.node.worker.as_ref().map(|worker| &worker.no_fence).filter(|why| !why.is_empty());
    vec![match (no_fence, host.facts.watchdogs.as_slice()) {
        (Some(why), _) => warning(
            format!("it has no fence, so no VM with automatic failover runs there: {why}"),
            "see `journalctl -u blixard-fence` there, and the options below services.blixard.settings.fence",
        ),
        _ if !host.facts.wants_watchdog => warning(
            "it has no watchdog, so nothing resets it if its fence and systemd both hang",
            "set services.blixard.settings.fence.watchdog to \"/dev/watchdog\", and reboot it",
        ),
        (_, []) => warning(
            "its kernel shows no watchdog that counts",
            "see `journalctl -u blixard-fence` there; a changed setting takes a reboot",
        ),
        (_, [only]) if only == SOFTDOG => warning(
            "its watchdog is the kernel's own software, which fails with the kernel",
            "enable the watchdog in its firmware, and add the driver to \
                 boot.kernelModules: iTCO_wdt, sp5100_tco or ipmi_watchdog",
        ),
        (_, all) => ok(format!("its watchdog is {}", all.join(", "))),
    }]
}

fn kvm(host: &Host, _: &Cluster) -> Vec<Verdict> {
    let fix = "enable virtualization in its firmware, and add kvm-intel or kvm-amd to boot.kernelModules";
    vec![match (host.facts.kvm, host.node.worker.as_ref().map_or(host.facts.kvm, |worker| worker.kvm)) {
        (true, true) => ok("it can use KVM"),
        (true, false) => warning(
            "KVM came after its agent had started, so the cluster doesn't use it",
            "run `systemctl restart blixard` there",
        ),
        (false, true) => fault("/dev/kvm has gone, and VMs that need it are still placed there", fix),
        (false, false) => warning("it can't open /dev/kvm, so only emulated VMs run there", fix),
    }]
}

fn bridge(host: &Host, cluster: &Cluster) -> Vec<Verdict> {
    let judge = |proto::Bridge { name, exists, up, uplinks, .. }: &proto::Bridge| match (exists, up) {
        (false, _) => fault(
            format!("it has no bridge {name}, so no VM with a tap starts there"),
            format!("declare networking.bridges.{name}, or change services.blixard.settings.vms.bridge"),
        ),
        (_, false) => fault(format!("its bridge {name} is down"), format!("run `ip link set {name} up` there")),
        _ if uplinks.is_empty() && cluster.hosts.len() > 1 => warning(
            format!("its bridge {name} leads to no network, so a VM that moves there is out of reach"),
            format!("add its interface to networking.bridges.{name}.interfaces, unless the host routes for its VMs"),
        ),
        _ => ok(format!("its bridge {name} is up")),
    };
    or_ok(host.facts.bridges.iter().map(judge), "it is configured with no bridge")
}

fn mtu(host: &Host, cluster: &Cluster) -> Vec<Verdict> {
    let judge = |bridge: &proto::Bridge| {
        let proto::Bridge { name, mtu, uplinks, .. } = bridge;
        let usual = cluster.mtus[name];
        if let Some(verdict) = network::tap_mtu(bridge, usual) {
            return verdict;
        }
        match uplinks.iter().filter(|(_, own)| *own < mtu).min() {
            Some((port, own)) => fault(
                format!("{name} has MTU {mtu} and its port {port} only {own}, so large packets are lost"),
                format!("set networking.interfaces.{port}.mtu = {mtu}, or lower that of {name}"),
            ),
            None if *mtu != usual => fault(
                format!("{name} has MTU {mtu}, and {usual} on other hosts, so large packets between them are lost"),
                format!("give {name} and its ports the same MTU on all hosts (networking.interfaces.NAME.mtu)"),
            ),
            None => ok(format!("{name} has MTU {mtu}")),
        }
    };
    host.facts.bridges.iter().filter(|bridge| bridge.exists).map(judge).collect()
}

/// Checks fsync latency. Every cluster change waits for the servers' disks; workers have no WAL.
fn fsync(host: &Host, _: &Cluster) -> Vec<Verdict> {
    let proto::Examination { fsync_us, fsync_fault, .. } = &host.facts;
    if !fsync_fault.is_empty() {
        return vec![fault(
            format!("it can't write to its data directory: {fsync_fault}"),
            "see `df` and `journalctl -k` there",
        )];
    }
    let (usual, worst) = (median(fsync_us.clone()), fsync_us.iter().max().copied().unwrap_or_default());
    let found = format!("a write to its disk takes {} ms, and took {} ms at most", tenths(usual), tenths(worst));
    let fix = "put its data directory on a faster disk, or set services.blixard.settings.node.role to \"worker\"";
    graded(if host.node.role() == Some(MemberRole::Worker) { 0 } else { usual }, FSYNC_US, found, fix)
}

fn disk(host: &Host, _: &Cluster) -> Vec<Verdict> {
    let proto::Examination { disk_bytes, free_disk_bytes, .. } = host.facts;
    let percent = disk_bytes.saturating_sub(free_disk_bytes).saturating_mul(100) / disk_bytes.max(1);
    let found = format!("the disk of its data directory is {percent} % full, with {} MiB free", free_disk_bytes >> 20);
    graded(
        percent,
        DISK_PERCENT,
        found,
        "run `nix-collect-garbage` there, or delete volumes that are given up (`blixard vm volumes`)",
    )
}

fn ports(host: &Host, cluster: &Cluster) -> Vec<Verdict> {
    // A server that no host can reach is reported once, not once per host.
    let unreached = host.facts.unreached.iter().filter_map(|proto::Verdict { node, obstacle }| {
        let address = &cluster.hosts.iter().flatten().find(|other| other.node.name == *node)?.node.address;
        Some(fault(
            format!("it doesn't reach the server {node}: {obstacle}"),
            format!("open {address} to it, in the firewall of {node} (services.blixard.openFirewall) and on the way"),
        ))
    });
    let own = host.facts.port_faults.iter().map(|why| {
        fault(why, "correct services.blixard.web or services.blixard.metrics; `ss -tlnp` names the program on a port")
    });
    or_ok(unreached.chain(own), "it reaches all servers that answer")
}

fn certificates(host: &Host, _: &Cluster) -> Vec<Verdict> {
    let facts = &host.facts;
    let judge = |name: &str, expires: u64, fix: &str| match expires.checked_sub(facts.answered_at) {
        None => fault(format!("{name} has expired"), fix),
        Some(left @ ..CERTIFICATE_MS) => warning(format!("{name} expires in {}", age(left)), fix),
        Some(left) => ok(format!("{name} holds for {}", age(left))),
    };
    let fix = "start a host that has the cluster secret, and see `journalctl -u blixard` on this one";
    let own = match facts.certificate_fault.as_str() {
        "" => judge("its certificate", facts.certificate_expires, fix),
        why => fault(format!("its certificate can't be renewed: {why}"), fix),
    };
    let given = Some(facts.web_certificate_expires).filter(|expires| *expires > 0);
    let given = given
        .map(|expires| judge("its certificate for browsers", expires, "renew services.blixard.web.certificateFile"));
    std::iter::once(own).chain(given).collect()
}

fn versions(host: &Host, cluster: &Cluster) -> Vec<Verdict> {
    let proto::Examination { version, agent_level, fence_level, .. } = &host.facts;
    let found = format!("it runs Blixard {version}, of feature level {agent_level}");
    vec![if host.release() < cluster.newest {
        warning(format!("{found}, and other hosts run a later one"), UPGRADE)
    } else if (1..*agent_level).contains(fence_level) {
        warning(
            format!("{found}, and its fence is still of level {fence_level}"),
            "reboot it when it suits you: `blixard rollout reboot`",
        )
    } else {
        ok(found)
    }]
}

fn lease(host: &Host, _: &Cluster) -> Vec<Verdict> {
    let judge = |proto::LeaseMargin { least_ms, usual_ms }| {
        let found =
            format!("its lease had {} s left at the least, of the usual {} s", tenths(least_ms), tenths(usual_ms));
        let fix = "look for stalls of its network and its leader in the last two hours, or \
             lengthen services.blixard.cluster.lease";
        if least_ms < usual_ms / 2 { warning(found, fix) } else { ok(found) }
    };
    vec![host.facts.lease.map_or_else(|| ok("it holds no lease"), judge)]
}

fn orphans(host: &Host, cluster: &Cluster) -> Vec<Verdict> {
    let units = host.facts.orphans.iter().map(|instance| {
        fault(
            format!("{instance} has a live unit there, and isn't placed there"),
            format!(
                "`journalctl -u blixard` there says why it isn't stopped; `systemctl stop \
             'blixard-*@{instance}.service'` stops it"
            ),
        )
    });
    let left = cluster
        .volumes
        .iter()
        .filter(|volumes| volumes.node == host.node.name && volumes.state() != Some(VolumeState::Used));
    let volumes = left.map(|proto::Volumes { directory, state, .. }| {
        let directory = directory.escape_debug();
        warning(
            format!("no VM uses the volumes in {directory} ({state})"),
            format!("if nobody needs their data, delete vms/{directory} in its data directory"),
        )
    });
    or_ok(units.chain(volumes), "nothing is left over")
}

#[cfg(test)]
mod tests;
