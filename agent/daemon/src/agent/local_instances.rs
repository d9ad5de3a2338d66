//! Gives the API access to this host's instances.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use blixard_host::confinement;
use blixard_host::guest::display;
use blixard_host::guest::exec::{self, ExecConnection, ExecError};
use blixard_host::guest_monitor::file_systems::FileSystems;
use blixard_host::inventory::devices::{self, Bridge};
use blixard_host::inventory::{self, persistence};
use blixard_host::net::exchange;
use blixard_host::net::link::calls_netfilter;
use blixard_host::nix::Archives;
use blixard_host::requirements::{self, access};
use blixard_host::run_dir::RunDir;
use blixard_host::runner::host_paths::UnknownPaths;
use blixard_host::systemd::HostUnits;
use blixard_host::volumes::VolumeDir;
use blixard_model::fence::{FenceStage, FenceStatus};
use blixard_model::types::{InstanceId, Need, StorePath};
use blixard_model::unit::{HostUsage, UnitPhase, Usage, VmUnit};
use blixard_net::host_firewall;
use blixard_net::host_firewall::listing::{Families, HostRuleset};
use blixard_proto::api as proto;
use blixard_sys::error_chain;

use super::relay_facts;
use crate::api::{GuestStream, Instances, TaskFiles};
use crate::config::{Backups, Config};
use crate::reconciler::lease;
use crate::usage::History;
use crate::volume_jobs::JobDir;

/// A hypervisor can make any number of links.
const MAX_LINKS: usize = 100;
/// How long a backup or snapshot waits for its guest to sync.
const SYNC_TIMEOUT: Duration = Duration::from_secs(8);

pub struct LocalInstances<U> {
    pub units: Arc<U>,
    pub config: Config,
}

#[tonic::async_trait]
impl<U: HostUnits> Instances for LocalInstances<U> {
    async fn measure(&self, vm: VmUnit) -> Result<Usage, String> {
        self.units.usage(&vm).await.map_err(|error| error_chain(&error))
    }

    async fn pause(&self, vm: VmUnit, paused: bool) -> Result<(), String> {
        self.units.pause(&vm, paused).await.map_err(|error| error_chain(&error))
    }

    async fn power_off(&self, vm: VmUnit) -> Result<(), String> {
        let units = Arc::clone(&self.units);
        // The kill must follow even if the caller disconnects while QEMU has time to close its disks.
        let task = tokio::spawn(async move { units.power_off(&vm).await.map_err(|error| error_chain(&error)) });
        task.await.map_err(|error| error.to_string())?
    }

    async fn console(&self, instance: InstanceId) -> Result<GuestStream, String> {
        let console = self.units.console(&instance).await.map_err(|error| error_chain(&error))?;
        Ok(Box::new(console) as GuestStream)
    }

    async fn display(&self, vm: VmUnit) -> Result<GuestStream, String> {
        let work_dir = self.volumes().path(&vm.instance.to_string());
        display::connect(&vm, work_dir).await.map_err(|error| error_chain(&error))
    }

    async fn port(&self, vm: VmUnit, port: u16) -> Result<GuestStream, String> {
        self.units.connect_port(&vm, port).await.map_err(|error| error_chain(&error))
    }

    fn login(&self, instance: &InstanceId) -> Result<String, String> {
        let path = self.units.guest_access(instance).login;
        std::fs::read_to_string(&path).map_err(|error| format!("cannot read the login key of {instance}: {error}"))
    }

    fn archives(&self, runner: &StorePath, paths: Vec<String>) -> Result<Archives, String> {
        self.units.archives(runner, paths).map_err(|error| error_chain(&error))
    }

    fn task_files(&self) -> TaskFiles {
        let node = &self.config.node;
        TaskFiles { run_dir: RunDir::new(&node.run_dir), tasks_dir: node.data_dir.join("tasks") }
    }

    fn usage_history(&self) -> History {
        History::of(&self.config)
    }

    fn network_status(&self) -> exchange::NetworkStatus {
        exchange::NetworkStatus::read(&RunDir::new(&self.config.node.run_dir))
    }

    fn volumes(&self) -> VolumeDir {
        VolumeDir::new(&self.config.node.data_dir)
    }

    fn volume_jobs(&self) -> (JobDir, &Backups) {
        (JobDir::new(&RunDir::new(&self.config.node.run_dir)), &self.config.backups)
    }

    async fn fetch_runner(&self, runner: StorePath) -> Result<(), String> {
        self.units.prefetch(&runner).await.map_err(|error| error_chain(&error))
    }

    async fn take_snapshot_base(&self, instance: InstanceId, runner: StorePath) {
        self.units.take_snapshot_base(&instance, &runner).await;
    }

    async fn compare_runners(&self, before: StorePath, after: StorePath) -> Result<Vec<String>, String> {
        self.units.compare_runners(&before, &after).await.map_err(|error| error_chain(&error))
    }

    async fn unmet_needs(&self, mut needs: BTreeSet<Need>) -> BTreeSet<Need> {
        // Only the fence knows whether it resets the host, and no release changes that.
        needs.remove(&Need::Reset);
        let config = self.config.clone();
        let check = move || {
            let readable = access::readable(&config.node.run_dir, config.vm_account(), &needs);
            let is_readable = |need: &Need| readable.as_ref().ok().is_none_or(|readable| readable.contains(need));
            &needs - &requirements::met(needs.clone(), &RunDir::new(&config.node.run_dir), false, is_readable)
        };
        tokio::task::spawn_blocking(check).await.unwrap_or_default()
    }

    async fn sync_guest(&self, instance: InstanceId) -> Result<(), String> {
        let access = self.units.guest_access(&instance);
        if !exec::runs_commands(&access) {
            return Ok(());
        }
        let sync = exec::run(&access, "sync", SYNC_TIMEOUT, ExecConnection::Shared);
        match tokio::time::timeout(SYNC_TIMEOUT, sync).await.unwrap_or(Err(ExecError::TimedOut(SYNC_TIMEOUT))) {
            // Such a guest was never meant to run commands.
            Ok(()) | Err(ExecError::Forbidden(_) | ExecError::GuestAgent(_)) => Ok(()),
            Err(error) => Err(error_chain(&error)),
        }
    }

    async fn active(&self) -> Result<Vec<InstanceId>, String> {
        let observed = self.units.observe().await.map_err(|error| error_chain(&error))?;
        Ok(observed.vms.into_iter().filter(|(_, vm)| vm.phase != UnitPhase::Inactive).map(|(id, _)| id).collect())
    }

    async fn examine(&self, bridges: Vec<String>) -> Result<proto::Examination, String> {
        let config = self.config.clone();
        let fence_level = lease::level(&config.node.run_dir).await.map_or(0, |level| level.0);
        let watchdog_timeout_seconds = match lease::status(&config.node.run_dir).await {
            Ok(FenceStatus { stage: FenceStage::Armed { terms, .. }, .. }) => terms.device_timeout_seconds(),
            _ => u32::MAX,
        };
        let relay = relay_facts::examine(RunDir::new(&config.node.run_dir));
        let machine = tokio::task::spawn_blocking(move || examine(&config, bridges, watchdog_timeout_seconds));
        let (machine, relay) = tokio::join!(machine, relay);
        Ok(proto::Examination { fence_level, relay: Some(relay), ..machine.map_err(|_| "the agent is stopping")?? })
    }

    async fn host_usage(&self) -> Result<HostUsage, String> {
        inventory::usage(&self.config.node.data_dir).map_err(|error| error_chain(&error))
    }
}

/// Examines the persistence of the data directory. The API adds the problems of its disks.
fn examine_storage(config: &Config) -> proto::HostStorage {
    let mut directories = vec![config.raft_dir()];
    // Any access to a hanging disk may block forever, so the volumes are skipped while a disk has a fault.
    if !FileSystems::read(&RunDir::new(&config.node.run_dir)).has_fault() {
        directories.push(VolumeDir::new(&config.node.data_dir).root().to_owned());
    }
    if config.node.allow_volatile_data {
        directories.clear();
    }
    let in_memory = directories.iter().filter(|directory| persistence::is_in_memory(directory));
    proto::HostStorage {
        problems: Vec::new(),
        in_memory: in_memory.map(|directory| directory.display().to_string()).collect(),
        is_on_ephemeral_root: directories.iter().any(|directory| persistence::is_on_ephemeral_root(directory)),
        has_backup_target: Some(!config.backups.schedule().targets.is_empty()),
    }
}

/// Examines the running hypervisors, the runners that this host would start next, and the links in the directories of all instances.
fn examine_confinement(config: &Config) -> proto::HostConfinement {
    let run_dir = RunDir::new(&config.node.run_dir);
    let gaps = confinement::instances_by_gap(&run_dir).into_iter().map(|(gap, instances)| proto::Exposure {
        found: gap.to_string(),
        fix: gap.remedy().to_owned(),
        instances: instances.iter().map(ToString::to_string).collect(),
    });
    let unknown =
        confinement::instances_by_unknown_paths(&run_dir).into_iter().map(|(unknown, instances)| proto::Exposure {
            found: unknown.consequence(),
            fix: UnknownPaths::REMEDY.to_owned(),
            instances: instances.iter().map(ToString::to_string).collect(),
        });

    // Any access to a hanging disk may block forever.
    let has_fault = FileSystems::read(&run_dir).has_fault();
    let links = if has_fault { Vec::new() } else { VolumeDir::new(&config.node.data_dir).untrusted_links(&run_dir) };
    let links = links.iter().take(MAX_LINKS);
    let links =
        links.map(|link| proto::Exposure { found: link.description(), fix: link.remedy(), instances: Vec::new() });
    proto::HostConfinement { gaps: gaps.chain(unknown).collect(), links: links.collect() }
}

/// Collects this machine's diagnostics, blocking while it times disk writes. Missing `needed` bridges are omitted.
fn examine(config: &Config, needed: Vec<String>, watchdog_timeout_seconds: u32) -> Result<proto::Examination, String> {
    let classes = Path::new(devices::CLASSES);
    let run_dir = RunDir::new(&config.node.run_dir);

    let mut taps = host_firewall::antispoof_taps(&run_dir);
    let listing = host_firewall::ruleset(&run_dir);
    let rules = HostRuleset::parse(listing.as_deref().unwrap_or_default());
    taps.retain(|tap| !rules.has_antispoof_rules(tap));
    let network = proto::HostNetwork {
        ruleset_fault: listing.as_ref().err().map_or_default(|error| format!("blixard-taps.service: {error}")),
        unguarded_taps: taps,
        ipv6_macvtaps: devices::ipv6_macvtaps(classes, Path::new(devices::SYSCTLS)),
        private_filters: rules.private_filters(),
        service_filters: rules.service_filters(),
    };

    let usage = inventory::usage(&config.node.data_dir).map_err(|error| error_chain(&error))?;
    let writes = devices::time_writes(&config.raft_dir());

    Ok(proto::Examination {
        wants_watchdog: config.fence.watchdog.is_some(),
        watchdogs: devices::watchdogs(classes, watchdog_timeout_seconds),
        kvm: devices::has_kvm(),
        bridges: examine_bridges(config, needed, &rules),
        fsync_us: writes.iter().flatten().map(|time| u64::try_from(time.as_micros()).unwrap_or(u64::MAX)).collect(),
        fsync_fault: writes.err().map_or_default(|error| error.to_string()),
        network: Some(network),
        storage: Some(examine_storage(config)),
        confinement: Some(examine_confinement(config)),
        disk_bytes: usage.disk_bytes,
        free_disk_bytes: usage.free_disk_bytes,
        ..proto::Examination::default()
    })
}

/// Examines this host's default bridge, even if it is missing, and then the other `needed` bridges that exist.
fn examine_bridges(config: &Config, mut needed: Vec<String>, rules: &HostRuleset<'_>) -> Vec<proto::Bridge> {
    let mut bridges = Vec::new();
    if let Some(default) = &config.vms.bridge {
        needed.retain(|name| name != default);
        bridges.push(examine_bridge(default.clone(), rules));
    }

    let others = needed.into_iter().map(|name| examine_bridge(name, rules));
    bridges.extend(others.filter(|bridge| bridge.exists));
    bridges
}

/// Examines one bridge, and the host's firewall rules that affect it.
fn examine_bridge(name: String, rules: &HostRuleset<'_>) -> proto::Bridge {
    let classes = Path::new(devices::CLASSES);
    let sysctls = Path::new(devices::SYSCTLS);

    let found = devices::bridge(classes, &name);
    let exists = found.is_some();
    let Bridge { up, mtu, uplinks, taps } = found.unwrap_or_default();
    let families = Families {
        ipv4: exists && calls_netfilter(classes, sysctls, &name, "iptables"),
        ipv6: exists && calls_netfilter(classes, sysctls, &name, "ip6tables"),
    };

    proto::Bridge {
        exists,
        up: up && !devices::is_unplugged(&name),
        mtu,
        uplinks: uplinks.into_iter().collect(),
        taps: taps.into_iter().collect(),
        netfilter: families.ipv4 || families.ipv6,
        forward_filters: rules.forward_filters(&name, families),
        reverse_path_filters: rules.reverse_path_filters(&name, families),
        name,
    }
}
