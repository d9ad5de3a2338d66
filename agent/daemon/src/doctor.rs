//! The checks of `blixard doctor`: pure functions from host facts to findings.

use std::collections::BTreeMap;

use blixard_proto::api as proto;
use blixard_proto::state::{MemberRole, VolumeState};
use blixard_sys::duration::age;
use serde::Serialize;
use tonic::{Code, Status};

mod backups;
mod confinement;
mod network;
mod relay;
mod volumes;

/// Each check's name, its message when all hosts pass, and its per-host function.
pub const CHECKS: [(&str, &str, Check); 20] = [
    ("clock", "the clocks are within a second of each other", clock),
    ("watchdog", "every fence has a watchdog device", watchdog),
    ("kvm", "every host that runs VMs can use KVM", kvm),
    ("bridge", "all bridges are up and have an uplink", bridge),
    ("mtu", "the MTUs of the bridges and their ports match", mtu),
    ("firewall", "no firewall rule was found that drops bridged traffic", network::firewall),
    ("antispoofing", "no tap lacks its anti-spoofing rules", network::antispoofing),
    ("networks", "all hosts have the private networks, and their tunnels work", network::private),
    ("macvtap", "no macvtap has IPv6 enabled on its host", network::macvtap),
    ("confinement", "no hypervisor was found that can reach more than its own VM", confinement::confinement),
    ("fsync", "disk write latency is low enough", fsync),
    ("disk", "all disks have enough free space", disk),
    ("volumes", "no disk with volumes has a fault, and all data directories are persistent", volumes::volumes),
    ("backups", "no volumes were found that lack a backup target", backups::backups),
    ("ports", "all hosts are reachable and can reach every server", ports),
    ("relay", "every relay is available and can reach its standbys", relay::relay),
    ("certificates", "no certificate is about to expire", certificates),
    ("versions", "all agents and fences run the same version", versions),
    ("lease", "no lease has come close to expiring", lease),
    ("orphans", "no orphaned units or volumes", orphans),
];
type Check = fn(&Host, &ClusterFacts) -> Vec<CheckVerdict>;

/// The values from which a check reports a warning, and a fault.
#[derive(Clone, Copy)]
struct Thresholds {
    warns: u64,
    fails: u64,
}

const SKEW_MS: Thresholds = Thresholds { warns: 1000, fails: 60_000 };
const FSYNC_US: Thresholds = Thresholds { warns: 20_000, fails: 200_000 };
pub(crate) const DISK_WARNING_PERCENT: u64 = 90;
const DISK_PERCENT: Thresholds = Thresholds { warns: DISK_WARNING_PERCENT, fails: 98 };
/// Warning threshold for certificate expiry. An agent renews its own certificate 30 days before expiry.
pub(crate) const CERTIFICATE_MS: u64 = 14 * 24 * 3_600_000;
/// The identity string of the kernel's software watchdog.
const SOFTDOG: &str = "Software Watchdog";

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum CheckSeverity {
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
    pub severity: CheckSeverity,
    pub found: String,
    /// `None` if the check passed.
    pub fix: Option<String>,
}

/// A check's severity, observation and remedy.
pub struct CheckVerdict(CheckSeverity, String, String);

pub struct Host {
    node: proto::Node,
    facts: proto::Examination,
    /// Lower and upper bounds of the host's clock offset from this machine. The round trip accounts for the range.
    clock_offset_ms: (i64, i64),
}

pub struct ClusterFacts {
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

impl ClusterFacts {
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
        let mut add = |node: &proto::Node, check, CheckVerdict(severity, found, fix)| {
            findings.push(Finding {
                host: node.name.clone(),
                check,
                severity,
                found,
                fix: (severity > CheckSeverity::Ok).then_some(fix),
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
                Err((node, refusal)) if matches!(refusal.code(), Code::ResourceExhausted | Code::DeadlineExceeded) => {
                    add(
                        node,
                        "fsync",
                        fault(
                            format!("not checked: {}", refusal.message()),
                            "try again, and see `journalctl -k` on the host",
                        ),
                    );
                }
                Err((node, refusal)) => {
                    let fix = format!(
                        "bring the host back as `blixard status` advises, and open {} to the other hosts \
                         (services.blixard.openFirewall)",
                        node.address
                    );
                    add(node, "ports", fault(format!("not checked: {}", refusal.message()), fix));
                }
            }
        }
        findings
    }
}

const UPGRADE: &str = "run `nixos-rebuild switch` on the host, with the same Blixard version as the other hosts";

fn median<T: Ord + Copy + Default>(mut all: Vec<T>) -> T {
    all.sort_unstable();
    all.get(all.len() / 2).copied().unwrap_or_default()
}

fn ok(found: impl Into<String>) -> CheckVerdict {
    CheckVerdict(CheckSeverity::Ok, found.into(), String::new())
}

fn warning(found: impl Into<String>, fix: impl Into<String>) -> CheckVerdict {
    CheckVerdict(CheckSeverity::Warning, found.into(), fix.into())
}

fn fault(found: impl Into<String>, fix: impl Into<String>) -> CheckVerdict {
    CheckVerdict(CheckSeverity::Fault, found.into(), fix.into())
}

fn graded(number: u64, Thresholds { warns, fails }: Thresholds, found: String, fix: &str) -> Vec<CheckVerdict> {
    let severity = if number >= fails {
        CheckSeverity::Fault
    } else if number >= warns {
        CheckSeverity::Warning
    } else {
        CheckSeverity::Ok
    };
    vec![CheckVerdict(severity, found, fix.to_owned())]
}

fn or_ok(wrong: impl Iterator<Item = CheckVerdict>, found: &str) -> Vec<CheckVerdict> {
    let wrong: Vec<_> = wrong.collect();
    if wrong.is_empty() { vec![ok(found)] } else { wrong }
}

/// Formats a number of thousandths with one decimal place.
fn tenths(thousandths: u64) -> String {
    format!("{}.{}", thousandths / 1000, thousandths % 1000 / 100)
}

/// Checks clock skew. Leases do not depend on wall clocks, but certificates, schedules and log ordering do.
fn clock(host: &Host, cluster: &ClusterFacts) -> Vec<CheckVerdict> {
    let ahead = host.clock_offset_ms.0.saturating_sub(cluster.clock_offset_ms.1);
    let behind = cluster.clock_offset_ms.0.saturating_sub(host.clock_offset_ms.1);
    let skew = u64::try_from(ahead.max(behind)).unwrap_or_default();
    let found = match (skew, ahead > 0) {
        (..100, _) => "the clock is in sync with the other hosts".to_owned(),
        (_, true) => format!("the clock is {} s ahead of the other hosts", tenths(skew)),
        (_, false) => format!("the clock is {} s behind the other hosts", tenths(skew)),
    };
    graded(skew, SKEW_MS, found, "set services.timesyncd.enable, and see `timedatectl timesync-status` on the host")
}

fn watchdog(host: &Host, _: &ClusterFacts) -> Vec<CheckVerdict> {
    if host.node.is_witness() {
        return vec![ok("a witness needs no fence")];
    }
    let no_fence = host.node.worker.as_ref().map(|worker| &worker.no_fence).filter(|why| !why.is_empty());
    vec![match (no_fence, host.facts.watchdogs.as_slice()) {
        (Some(why), _) => warning(
            format!("the host has no fence, so it cannot run VMs with automatic failover: {why}"),
            "see `journalctl -u blixard-fence` on the host, and the options under services.blixard.settings.fence",
        ),
        _ if !host.facts.wants_watchdog => warning(
            "no watchdog is configured, so nothing resets the host if both its fence and systemd hang",
            "set services.blixard.settings.fence.watchdog to \"/dev/watchdog\", and reboot the host",
        ),
        (_, active) => match watchdog_flaw(active) {
            Some((flaw, fix)) => warning(flaw, fix),
            None => ok(format!("the watchdog is {}", active.join(", "))),
        },
    }]
}

/// Returns what is wrong with a host whose active watchdogs have these identities, and the fix.
pub(crate) fn watchdog_flaw(active: &[String]) -> Option<(&'static str, &'static str)> {
    match active {
        [] => Some((
            "the kernel reports no active watchdog",
            "see `journalctl -u blixard-fence` on the host; changing the setting requires a reboot",
        )),
        [only] if only == SOFTDOG => Some((
            "the only watchdog that fires in time is the kernel's software watchdog, which fails if the kernel does",
            "enable the hardware watchdog in the firmware, and add its driver to boot.kernelModules: iTCO_wdt, \
             sp5100_tco or ipmi_watchdog; if `wdctl` shows one already, use a longer lease or stop the program that \
             has it open, and reboot the host",
        )),
        _ => None,
    }
}

fn kvm(host: &Host, _: &ClusterFacts) -> Vec<CheckVerdict> {
    if host.node.is_witness() {
        return vec![ok("a witness needs no KVM")];
    }
    let fix = "enable virtualization in the firmware, and add kvm-intel or kvm-amd to boot.kernelModules";
    vec![match (host.facts.kvm, host.node.worker.as_ref().map_or(host.facts.kvm, |worker| worker.kvm)) {
        (true, true) => ok("KVM is available"),
        (true, false) => warning(
            "KVM became available after the agent started, so the cluster does not use it",
            "run `systemctl restart blixard` on the host",
        ),
        (false, true) => {
            fault("/dev/kvm is no longer available, but VMs that require it are still placed on the host", fix)
        }
        (false, false) => warning("cannot open /dev/kvm, so the host can run only emulated VMs", fix),
    }]
}

fn bridge(host: &Host, cluster: &ClusterFacts) -> Vec<CheckVerdict> {
    let judge = |proto::Bridge { name, exists, up, uplinks, .. }: &proto::Bridge| match (exists, up) {
        (false, _) => fault(
            format!("bridge {name} does not exist, so VMs with a tap cannot start on the host"),
            format!("declare networking.bridges.{name}, or change services.blixard.settings.vms.bridge"),
        ),
        (_, false) => fault(
            format!("bridge {name} is down, or its uplink has no carrier"),
            format!("check the cable, or run `ip link set {name} up` on the host"),
        ),
        _ if uplinks.is_empty() && cluster.hosts.len() > 1 => warning(
            format!("bridge {name} has no uplink, so a VM that moves to the host is unreachable"),
            format!(
                "add the host's interface to networking.bridges.{name}.interfaces, unless the host routes for its VMs"
            ),
        ),
        _ => ok(format!("bridge {name} is up")),
    };
    or_ok(host.facts.bridges.iter().map(judge), "no bridge is configured")
}

fn mtu(host: &Host, cluster: &ClusterFacts) -> Vec<CheckVerdict> {
    let judge = |bridge: &proto::Bridge| {
        let proto::Bridge { name, mtu, uplinks, .. } = bridge;
        let usual = cluster.mtus[name];
        if let Some(verdict) = network::tap_mtu(bridge, usual) {
            return verdict;
        }
        match uplinks.iter().filter(|(_, own)| *own < mtu).min() {
            Some((port, own)) => fault(
                format!("{name} has MTU {mtu}, but its port {port} has only {own}, so large packets are dropped"),
                format!("set networking.interfaces.{port}.mtu = {mtu}, or lower the MTU of {name}"),
            ),
            None if *mtu != usual => fault(
                format!(
                    "{name} has MTU {mtu}, but {usual} on other hosts, so large packets between the hosts are dropped"
                ),
                format!("give {name} and its ports the same MTU on all hosts (networking.interfaces.NAME.mtu)"),
            ),
            None => ok(format!("{name} has MTU {mtu}")),
        }
    };
    host.facts.bridges.iter().filter(|bridge| bridge.exists).map(judge).collect()
}

/// Checks fsync latency. Every cluster change waits for the servers' disks; workers have no WAL.
fn fsync(host: &Host, _: &ClusterFacts) -> Vec<CheckVerdict> {
    let proto::Examination { fsync_us, fsync_fault, .. } = &host.facts;
    if !fsync_fault.is_empty() {
        return vec![fault(
            format!("cannot write to the data directory: {fsync_fault}"),
            "see `df` and `journalctl -k` on the host",
        )];
    }
    let usual = median(fsync_us.clone());
    let worst = fsync_us.iter().max().copied().unwrap_or_default();
    let found = format!("disk write latency is {} ms (median), {} ms (maximum)", tenths(usual), tenths(worst));
    let fix = "move the data directory to a faster disk, or set services.blixard.settings.node.role to \"worker\"";
    graded(if host.node.role() == Some(MemberRole::Worker) { 0 } else { usual }, FSYNC_US, found, fix)
}

pub(crate) fn used_percent(total: u64, free: u64) -> u64 {
    total.saturating_sub(free).saturating_mul(100) / total.max(1)
}

fn disk(host: &Host, _: &ClusterFacts) -> Vec<CheckVerdict> {
    let proto::Examination { disk_bytes, free_disk_bytes, .. } = host.facts;
    let percent = used_percent(disk_bytes, free_disk_bytes);
    let found = format!("the disk of the data directory is {percent} % full, with {} MiB free", free_disk_bytes >> 20);
    graded(
        percent,
        DISK_PERCENT,
        found,
        "run `nix-collect-garbage` on the host, or delete abandoned volumes (`blixard vm volumes`)",
    )
}

fn ports(host: &Host, cluster: &ClusterFacts) -> Vec<CheckVerdict> {
    // A server that no host can reach is reported once, not once per host.
    let unreached = host.facts.unreached.iter().filter_map(|proto::Verdict { node, obstacle }| {
        let address = &cluster.hosts.iter().flatten().find(|other| other.node.name == *node)?.node.address;
        Some(fault(
            format!("cannot reach the server {node}: {obstacle}"),
            format!(
                "open {address} to this host, in the firewall of {node} (services.blixard.openFirewall) and in any \
                 firewall between them"
            ),
        ))
    });
    let own = host.facts.port_faults.iter().map(|why| {
        fault(why, "fix services.blixard.web or services.blixard.metrics; `ss -tlnp` shows which program uses a port")
    });
    or_ok(unreached.chain(own), "the host can reach all servers that are up")
}

fn certificates(host: &Host, _: &ClusterFacts) -> Vec<CheckVerdict> {
    let facts = &host.facts;
    let judge = |name: &str, expires: u64, fix: &str| match expires.checked_sub(facts.answered_at) {
        None => fault(format!("{name} has expired"), fix),
        Some(left @ ..CERTIFICATE_MS) => warning(format!("{name} expires in {}", age(left)), fix),
        Some(left) => ok(format!("{name} is valid for {}", age(left))),
    };
    let fix = "start a host that has the cluster secret, and see `journalctl -u blixard` on this host";
    let own = match facts.certificate_fault.as_str() {
        "" => judge("the host certificate", facts.certificate_expires, fix),
        why => fault(format!("cannot renew the host certificate: {why}"), fix),
    };
    let given = Some(facts.web_certificate_expires).filter(|expires| *expires > 0);
    let given =
        given.map(|expires| judge("the web UI certificate", expires, "renew services.blixard.web.certificateFile"));
    std::iter::once(own).chain(given).collect()
}

fn versions(host: &Host, cluster: &ClusterFacts) -> Vec<CheckVerdict> {
    let proto::Examination { version, agent_level, fence_level, .. } = &host.facts;
    let found = format!("the host runs Blixard {version} (feature level {agent_level})");
    vec![if host.release() < cluster.newest {
        warning(format!("{found}, but other hosts run a newer version"), UPGRADE)
    } else if (1..*agent_level).contains(fence_level) {
        warning(
            format!("{found}, but its fence is still at feature level {fence_level}"),
            format!("reboot the host when convenient, with `blixard node reboot {}`", host.node.name),
        )
    } else {
        ok(found)
    }]
}

fn lease(host: &Host, _: &ClusterFacts) -> Vec<CheckVerdict> {
    let judge = |proto::LeaseMargin { least_ms, usual_ms }| {
        let found = format!(
            "the lease margin dropped to {} s at its lowest; {} s is normal",
            tenths(least_ms),
            tenths(usual_ms)
        );
        let fix = "look for network or leader stalls in the last two hours, or increase services.blixard.cluster.lease";
        if least_ms < usual_ms / 2 { warning(found, fix) } else { ok(found) }
    };
    vec![host.facts.lease.map_or_else(|| ok("the host holds no lease"), judge)]
}

fn orphans(host: &Host, cluster: &ClusterFacts) -> Vec<CheckVerdict> {
    let units = host.facts.orphans.iter().map(|instance| {
        fault(
            format!("{instance} has an active unit on the host, but is not placed there"),
            format!(
                "see `journalctl -u blixard` on the host for why the unit was not stopped; to stop it, run \
                 `systemctl stop 'blixard-*@{instance}.service'`"
            ),
        )
    });
    let left = cluster.volumes.iter().filter(|volumes| {
        volumes.node == host.node.name && volumes.state() != Some(VolumeState::Used) && !volumes.is_copy()
    });
    let volumes = left.map(|proto::Volumes { directory, state, .. }| {
        let step = if blixard_host::volumes::set_aside::instance_of(directory).is_some() {
            format!("run `blixard volume delete-copy {directory} --on {}`", host.node.name)
        } else {
            format!("delete vms/{} in the host's data directory", directory.escape_debug())
        };
        warning(
            format!("no VM uses the volumes in {} ({state})", directory.escape_debug()),
            format!("if the data is no longer needed, {step}"),
        )
    });
    or_ok(units.chain(volumes), "no orphaned units or volumes")
}

#[cfg(test)]
mod tests;
