//! Registers this host with the cluster: before the reconciler starts, and again whenever the host changes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use blixard_cluster::pki::Secrets;
use blixard_cluster::server::Handle;
use blixard_host::files::probe::Condition;
use blixard_host::guest_monitor::file_systems::FileSystems;
use blixard_host::inventory;
use blixard_host::net::host_addresses;
use blixard_host::run_dir::RunDir;
use blixard_host::shared_storage::monitor;
use blixard_host::systemd::HostUnits;
use blixard_host::volumes::VolumeDir;
use blixard_model::command::{Command, NodeInfo, RunnerInventory};
use blixard_model::migration::HostCpu;
use blixard_model::network::Directory;
use blixard_model::types::{Hash, Need, Resources, SecretIds};
use blixard_proto::api::{Problem, ProviderRoute};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::boot::boot;
use super::file_access::{self, Readable};
use super::huge_pages::withheld_at_start_mib;
use super::peer_store::has_departed;
use super::role::{HostContext, LeaseLink};
use super::{AgentError, runner_inventory, uplinks};
use crate::api::PortStatus;
use crate::config::Config;
use crate::reconciler::lease::HeldLease;
use crate::reconciler::liveness::LivenessRestarts;
use crate::reconciler::pulse::Pulse;
use crate::reconciler::reboot::Reboot;
use crate::reconciler::relay::RelayLink;
use crate::reconciler::route_check::RouteCheck;
use crate::reconciler::start_order::StartOrder;
use crate::volume_jobs::JobDir;
use crate::{host_report, network, reconciler, usage};

/// Interval between checks of whether this host meets the needs of VMs, and of a witness for other hosts' fences.
const NEEDS_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How often the agent checks whether the host's addresses or the condition of its disk have changed.
const FACTS_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the monitors and reports of this host, and a task that registers the host and then reconciles its units.
pub fn start_reconciler<U: HostUnits, F>(
    host: &HostContext<U, F>,
    handle: &Handle,
    units: Arc<U>,
    lease: LeaseLink,
    tasks: &mut JoinSet<()>,
) -> Result<(), AgentError> {
    let HostContext { config, api, .. } = host;
    let run_dir = RunDir::new(&config.node.run_dir);

    let offered = detect_offer(config)?;
    let boot = boot(&config.node.run_dir).map_err(AgentError::Boot)?;
    let cpu = inventory::cpu();

    let monitors = Monitors::start(host, handle, &units, &lease, offered.resources, tasks);
    let liveness = LivenessRestarts::new(config.name().clone());
    let problems = vec![
        liveness.problems(),
        monitors.runner_problems,
        host.notifier.problems(),
        monitors.network_problems,
        monitors.uplink_problems,
        monitors.sources.in_memory.clone(),
        host.manifest_problems.subscribe(),
    ];

    let pulse = Pulse::default();
    let report = host_report::observe(handle, &units, config, api, monitors.routes.clone(), problems, tasks);
    tasks.spawn_on(report.send(pulse.clone()), host.lease_thread.runtime());
    let data_dir = config.node.data_dir.clone();
    let hung_disks = reconciler::hung_disks::run(handle.clone(), run_dir.clone(), data_dir, lease.held.clone());
    tasks.spawn_on(hung_disks, host.lease_thread.runtime());
    tasks.spawn(usage::record(handle.clone(), config.clone()));
    tasks.spawn(reconciler::shutdown::run(handle.clone(), Arc::clone(&units), run_dir.clone(), boot));

    let parts = reconciler::Parts {
        held: lease.held,
        // The actual order is read from the state once the host has registered.
        order: StartOrder::default(),
        has_departed: has_departed(config.name(), api),
        forced_stops: api.forced_stops().clone(),
        volumes_listed: api.volumes_listed(),
        liveness,
        relay: RelayLink::new(handle.clone(), run_dir.clone(), VolumeDir::new(&config.node.data_dir), boot),
        reboot: Reboot::new(JobDir::new(&run_dir)),
        route_check: RouteCheck::new(config.name().clone(), api, monitors.routes),
        directory: monitors.directory,
        pulse,
    };
    let registrar = Registrar {
        handle: handle.clone(),
        config: config.clone(),
        run_dir,
        secrets: host.secrets.as_ref().map(Secrets::ids),
        boot,
        offered,
        cpu,
        sources: monitors.sources,
    };
    tasks.spawn(register_and_reconcile(registrar, lease.registered, units, parts));
    Ok(())
}

/// Returns the resources, hypervisors and labels that this host offers, from its machine and its configuration.
fn detect_offer(config: &Config) -> Result<NodeInfo, AgentError> {
    let machine = inventory::machine(&config.node.data_dir).map_err(AgentError::Inventory)?;
    Ok(NodeInfo {
        kvm: machine.kvm,
        hypervisors: config.resources.hypervisors.clone().unwrap_or_else(|| machine.hypervisors.into_iter().collect()),
        labels: config.node.labels.clone(),
        ..NodeInfo::new(config.allocatable(machine.resources), &machine.system)
    })
}

/// Registers this host and sets `registered`. Then reconciles its units, and keeps its registration current.
async fn register_and_reconcile<U: HostUnits>(
    mut registrar: Registrar,
    registered: watch::Sender<bool>,
    units: Arc<U>,
    mut parts: reconciler::Parts,
) {
    let handle = registrar.handle.clone();

    // Register before arming the fence: by then, a command about the previous boot is applied or rejected.
    let accepted = registrar.register().await;
    parts.order = handle.read(|state, _| StartOrder::new(state, handle.node())).unwrap_or_default();
    registered.send_replace(true);

    let failed_disks = reconciler::failed_disks::run(
        handle.clone(),
        Arc::clone(&units),
        registrar.run_dir.clone(),
        parts.forced_stops.clone(),
    );
    let registering = registrar.keep_current(accepted);
    #[cfg(feature = "next-level")]
    let registering = async { tokio::join!(registering, reconciler::upgrade_probe::run(&handle)) };
    tokio::join!(
        reconciler::saved_files::upload_periodically(handle.clone(), Arc::clone(&units)),
        reconciler::run(handle.clone(), units, parts),
        failed_disks,
        registering
    );
}

/// The parts of a registration that other tasks keep up to date.
struct Sources {
    unplugged: watch::Receiver<uplinks::Unplugged>,
    network: watch::Receiver<network::RegisteredFacts>,
    held: watch::Receiver<HeldLease>,
    ports: watch::Receiver<PortStatus>,
    readable: watch::Receiver<Readable>,
    runners: watch::Receiver<Option<RunnerInventory>>,
    /// The memory in huge pages that is not offered to VMs.
    withheld_mib: watch::Receiver<u64>,
    /// Has a problem while new volumes would be in memory.
    in_memory: watch::Receiver<Vec<Problem>>,
}

/// The outputs of the tasks that watch this host's files, runners, networks and uplinks.
struct Monitors {
    sources: Sources,
    directory: watch::Receiver<Directory>,
    runner_problems: watch::Receiver<Vec<Problem>>,
    routes: watch::Receiver<Vec<ProviderRoute>>,
    network_problems: watch::Receiver<Vec<Problem>>,
    uplink_problems: watch::Receiver<Vec<Problem>>,
}

impl Monitors {
    /// Spawns the tasks. `offered` has this host's allocatable resources, including its huge pages.
    fn start<U: HostUnits, F>(
        HostContext { config, api, .. }: &HostContext<U, F>,
        handle: &Handle,
        units: &Arc<U>,
        lease: &LeaseLink,
        offered: Resources,
        tasks: &mut JoinSet<()>,
    ) -> Self {
        let ports = api.ports().subscribe();

        let (readable_sender, readable) = watch::channel(Readable::new());
        let account = config.vm_account();
        tasks.spawn(file_access::monitor(handle.clone(), config.node.run_dir.clone(), account, readable_sender));

        let outputs = runner_inventory::InventoryOutputs {
            inventory: watch::Sender::new(None),
            problems: watch::Sender::new(Vec::new()),
            withheld_mib: watch::Sender::new(withheld_at_start_mib(handle, offered.memory_mib)),
        };
        let runners = outputs.inventory.subscribe();
        let runner_problems = outputs.problems.subscribe();
        let withheld_mib = outputs.withheld_mib.subscribe();
        tasks.spawn(runner_inventory::run(config.clone(), handle.clone(), Arc::clone(units), api.clone(), outputs));

        let run_dir = RunDir::new(&config.node.run_dir);
        let network::NetworkOutputs { facts: network, problems: network_problems, routes, directory } =
            network::spawn(handle.clone(), config.name().clone(), run_dir, lease.registered.subscribe(), tasks);

        let (unplugged_sender, unplugged) = watch::channel(uplinks::Unplugged::new());
        let (problem_sender, uplink_problems) = watch::channel(Vec::new());
        tasks.spawn(uplinks::monitor(handle.clone(), config.clone(), unplugged_sender, problem_sender));

        let in_memory = host_report::in_memory::watch(handle, config, offered, tasks);

        let held = lease.held.clone();
        let sources = Sources { unplugged, network, held, ports, readable, runners, withheld_mib, in_memory };
        Self { sources, directory, runner_problems, routes, network_problems, uplink_problems }
    }
}

/// Builds and proposes this host's registrations.
struct Registrar {
    handle: Handle,
    config: Config,
    run_dir: RunDir,
    secrets: Option<SecretIds>,
    boot: Hash,
    /// The part of a registration that does not change while the agent runs.
    offered: NodeInfo,
    cpu: Option<HostCpu>,
    sources: Sources,
}

impl Registrar {
    /// Registers this host, retrying until the cluster accepts it. Returns the accepted command.
    async fn register(&self) -> Command {
        reconciler::register(&self.handle, self.boot, || self.command()).await
    }

    /// Registers this host again after each change, until the node stops.
    async fn keep_current(&mut self, mut accepted: Command) {
        while self.wait_for_change(&accepted).await {
            accepted = self.register().await;
        }
    }

    /// Builds the registration from the host's state at the time of the call.
    fn command(&self) -> Command {
        let lease = self.sources.held.borrow().clone();

        let mut info = self.describe_host(&lease);
        self.add_networks(&mut info);
        self.withhold_witness_fence(&mut info);
        self.withhold_unusable_resources(&mut info);

        Command::RegisterNode {
            node: self.handle.node(),
            address: self.config.advertised().address,
            understands: self.handle.registered_level(),
            role: self.config.role(),
            info: self.config.resources.overcommit().apply(info),
            secrets: self.secrets,
            boot: self.boot,
        }
    }

    /// Returns what this host offers, with its current facts.
    fn describe_host(&self, lease: &HeldLease) -> NodeInfo {
        let Self { handle, config, run_dir, sources, .. } = self;

        let can_reset = config.fence.watchdog.is_some();
        let mut capabilities = file_access::met(handle, &sources.readable.borrow(), run_dir, can_reset);
        let storage_ids = identify_storage(handle, run_dir, &mut capabilities);
        NodeInfo {
            no_fence: lease.no_fence.clone(),
            fence: lease.fence,
            capabilities,
            storage_ids,
            port_faults: sources.ports.borrow().faults.values().cloned().collect(),
            addresses: host_addresses::read(run_dir),
            relay: Some(config.relay_address()),
            cpu: self.cpu.clone(),
            suspension: lease.policy,
            runners: sources.runners.borrow().clone().map(Box::new),
            ..self.offered.clone()
        }
    }

    /// Adds the state of this host's private networks, services, firewalls and uplinks.
    fn add_networks(&self, info: &mut NodeInfo) {
        let network = self.sources.network.borrow().clone();
        info.capabilities.extend(network.met_needs());
        info.tunnel = network.tunnel();
        info.services = network.services;
        info.firewalls = network.firewalls;

        uplinks::register(info, self.config.vms.bridge.as_deref(), &self.sources.unplugged.borrow());
    }

    /// Hides the fence of a witness until a host that runs VMs has one.
    ///
    /// Any registered fence makes failover automatic, and the hosts without one could then run no such VM.
    fn withhold_witness_fence(&self, info: &mut NodeInfo) {
        let is_witness = info.resources.cpus == 0;
        if is_witness && matches!(self.handle.read(|state, _| state.has_fence_for_vms()), Ok(false)) {
            info.no_fence.get_or_insert_with(|| "it is a witness, and no host that runs VMs has a fence".to_owned());
        }
    }

    /// Removes the huge pages that no VM can use and the space of a failed or volatile disk, and marks a full disk.
    fn withhold_unusable_resources(&self, info: &mut NodeInfo) {
        let is_memory_detected = self.config.resources.memory_mib.is_none();
        if is_memory_detected {
            info.resources.memory_mib = info.resources.memory_mib.saturating_sub(*self.sources.withheld_mib.borrow());
        }

        let disk = FileSystems::read(&self.run_dir).root;
        if disk.is_failed() || !self.sources.in_memory.borrow().is_empty() {
            info.resources.disk_mib = 0;
        }
        info.is_disk_full = disk == Condition::Full;
    }

    /// Waits until this host has changed and must register again. Returns false if the node has stopped.
    async fn wait_for_change(&mut self, accepted: &Command) -> bool {
        let mut revisions = self.handle.changes();
        let is_witness = matches!(accepted, Command::RegisterNode { info, .. } if info.resources.cpus == 0);

        loop {
            self.sources.held.mark_unchanged();
            self.sources.ports.mark_unchanged();
            self.sources.readable.mark_unchanged();
            self.sources.runners.mark_unchanged();
            revisions.mark_unchanged();
            let facts = PolledFacts::read(&self.run_dir);
            if self.command() != *accepted {
                return true;
            }

            // Once registered at its newest level, the agent need not watch the cluster's level.
            let may_rise = self.handle.registered_level() < self.handle.supported_level();
            let Ok(needs) = self.handle.read(|state, _| state.needs().clone()) else { return false };

            let sources = &mut self.sources;
            let changed = tokio::select! {
                changed = sources.held.changed() => changed,
                changed = sources.network.changed() => changed,
                changed = sources.unplugged.changed() => changed,
                changed = sources.ports.changed() => changed,
                changed = sources.readable.changed() => changed,
                changed = sources.runners.changed() => changed,
                changed = sources.withheld_mib.changed() => changed,
                changed = sources.in_memory.changed() => changed,
                changed = revisions.changed(), if may_rise => changed,
                () = wait_for_other_needs(&self.handle, &needs) => Ok(()),
                () = facts.wait_until_outdated(&self.run_dir) => Ok(()),
                () = tokio::time::sleep(NEEDS_CHECK_INTERVAL), if is_witness || !needs.is_empty() => Ok(()),
            };
            if changed.is_err() {
                return false;
            }
        }
    }
}

/// The parts of a registration that must be polled, because no task announces their changes.
#[derive(PartialEq, Eq)]
struct PolledFacts {
    addresses: BTreeSet<IpAddr>,
    disk: Condition,
}

impl PolledFacts {
    fn read(run_dir: &RunDir) -> Self {
        Self { addresses: host_addresses::read(run_dir), disk: FileSystems::read(run_dir).root }
    }

    async fn wait_until_outdated(&self, run_dir: &RunDir) {
        while Self::read(run_dir) == *self {
            tokio::time::sleep(FACTS_INTERVAL).await;
        }
    }
}

/// Waits until the needs of the cluster's VMs differ from `known`, or the node stops.
async fn wait_for_other_needs(handle: &Handle, known: &BTreeSet<Need>) {
    let mut revisions = handle.changes();
    while handle.read(|state, _| state.needs() == known).unwrap_or(false) {
        if revisions.changed().await.is_err() {
            return;
        }
    }
}

/// Returns the identities of the shared storage among the needs `met`, and removes the mounts that have a wrong one.
fn identify_storage(own: &Handle, run_dir: &RunDir, met: &mut BTreeSet<Need>) -> BTreeMap<String, Hash> {
    let mut found = BTreeMap::new();
    let expected = own.read(|state, _| state.storage_ids().clone()).unwrap_or_default();
    met.retain(|need| {
        let Need::Mount(path) = need else { return true };
        let Some(id) = monitor::mounted_id(run_dir, path.as_ref()) else { return true };
        found.insert(path.clone(), id);
        expected.get(path).is_none_or(|expected| *expected == id)
    });
    found
}
