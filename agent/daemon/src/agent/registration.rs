//! Registers this host with the cluster: before the reconciler starts, and again whenever the host changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use blixard_cluster::pki::Secrets;
use blixard_cluster::server::Handle;
use blixard_core::state::STORAGE_IDS_SINCE;
use blixard_host::files::probe::Condition;
use blixard_host::guest_monitor::file_systems::FileSystems;
use blixard_host::inventory;
use blixard_host::net::host_addresses;
use blixard_host::run_dir::RunDir;
use blixard_host::shared_storage::monitor;
use blixard_host::systemd::Units;
use blixard_host::volumes::VolumeDir;
use blixard_model::command::{Command, INVENTORY_SINCE, NodeInfo, RunnerInventory};
use blixard_model::fence::{SUSPENSION_SINCE, SuspensionPolicy};
use blixard_model::types::{Hash, Level, Need};
use blixard_model::{migration, replication};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::boot::boot;
use super::file_access::{self, Readable};
use super::huge_pages::withheld_at_start_mib;
use super::peer_store::has_departed;
use super::role::{HostContext, LeaseLink};
use super::{AgentError, runner_inventory, uplinks};
use crate::api::PortStatus;
use crate::reconciler::lease::HeldLease;
use crate::reconciler::pulse::Pulse;
use crate::reconciler::reboot::Reboot;
use crate::reconciler::relay::RelayLink;
use crate::reconciler::start_order::StartOrder;
use crate::volume_jobs::JobDir;
use crate::{host_report, network, reconciler, usage};

/// Interval between checks of whether this host meets the needs of VMs, and of a witness for other hosts' fences.
const NEEDS_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The feature level from which a fence resets its host for unsynced writes to shared storage.
const FENCE_RESETS_SINCE: Level = Level(7);
/// How often the agent checks whether the host's addresses or the condition of its disk have changed.
const FACTS_INTERVAL: Duration = Duration::from_secs(1);

pub fn start_reconciler<U: Units, F>(
    HostContext { config, secrets, api, notifier, manifest_problems, lease_thread, .. }: &HostContext<U, F>,
    handle: &Handle,
    units: Arc<U>,
    LeaseLink { held, registered }: LeaseLink,
    tasks: &mut JoinSet<()>,
) -> Result<(), AgentError> {
    let machine = inventory::machine(&config.node.data_dir).map_err(AgentError::Inventory)?;
    let offered = NodeInfo {
        kvm: machine.kvm,
        hypervisors: config.resources.hypervisors.clone().unwrap_or_else(|| machine.hypervisors.into_iter().collect()),
        labels: config.node.labels.clone(),
        ..NodeInfo::new(config.allocatable(machine.resources), &machine.system)
    };
    let own = handle.clone();
    let address = config.advertised().address;
    let role = config.role();
    let secrets = secrets.as_ref().map(Secrets::ids);
    let boot = boot(&config.node.run_dir).map_err(AgentError::Boot)?;
    api.set_boot(boot);
    let relay_address = config.relay_address();
    let cpu = inventory::cpu();
    let relay =
        RelayLink::new(handle.clone(), RunDir::new(&config.node.run_dir), VolumeDir::new(&config.node.data_dir), boot);
    let ports = api.ports().subscribe();
    let node = handle.node();
    let fences = held.clone();
    let served = ports.clone();
    let account = config.vm_account();
    let has_watchdog = config.fence.watchdog.is_some();
    let overcommit = config.resources.overcommit();
    let run_dir = RunDir::new(&config.node.run_dir);
    let reboot = Reboot::new(JobDir::new(&run_dir));
    let watched = RunDir::new(&config.node.run_dir);
    let (results, readable) = watch::channel(Readable::new());
    tasks.spawn(file_access::monitor(handle.clone(), config.node.run_dir.clone(), account, results));
    let liveness = reconciler::liveness::LivenessRestarts::new(config.name().clone());
    let (runner_problems, missing_runners) = watch::channel(Vec::new());
    let (inventory, runners) = watch::channel(None);
    let (withheld_mib, huge_pages) = watch::channel(withheld_at_start_mib(handle, offered.resources.memory_mib));
    let detects_memory = config.resources.memory_mib.is_none();
    let outputs = runner_inventory::Outputs { inventory, problems: runner_problems, withheld_mib };
    tasks.spawn(runner_inventory::run(config.clone(), handle.clone(), Arc::clone(&units), api.clone(), outputs));
    let network::Outputs { facts: network, problems: network_problems, directory } =
        network::spawn(handle.clone(), config.name().clone(), run_dir.clone(), registered.subscribe(), tasks);
    let (carriers, unplugged) = watch::channel(uplinks::Unplugged::new());
    let (of_uplinks, uplink_problems) = watch::channel(Vec::new());
    tasks.spawn(uplinks::monitor(handle.clone(), config.clone(), carriers, of_uplinks));
    let default_bridge = config.vms.bridge.clone();
    let mut sources = Sources {
        unplugged: unplugged.clone(),
        network: network.clone(),
        held: held.clone(),
        ports,
        readable: readable.clone(),
        runners: runners.clone(),
        huge_pages: huge_pages.clone(),
    };
    let problems = vec![
        liveness.problems(),
        missing_runners,
        notifier.problems(),
        network_problems,
        uplink_problems,
        manifest_problems.subscribe(),
    ];
    let pulse = Pulse::default();
    let report = host_report::observe(handle, &units, config, api, problems, tasks);
    tasks.spawn_on(report.send(pulse.clone()), lease_thread.runtime());
    tasks.spawn(usage::record(handle.clone(), config.clone()));
    tasks.spawn(reconciler::shutdown::run(handle.clone(), Arc::clone(&units), run_dir.clone(), boot));
    let checked = readable.clone();
    let has_departed = has_departed(config.name(), api);
    // Builds the registration from the host's state at the time of the call.
    let registration = move || {
        let HeldLease { no_fence, fence, policy, .. } = fences.borrow().clone();
        let understands = own.registered_level();
        let mut has = file_access::met(&own, &checked.borrow(), &run_dir, has_watchdog && fence >= FENCE_RESETS_SINCE);
        let network = network.borrow().clone();
        has.extend(network.met_needs().filter(|_| understands >= blixard_model::network::SINCE));
        let storage_ids = identify_storage(&own, &run_dir, &mut has);
        let fence = NodeInfo::fence_at(understands, fence);
        let port_faults = NodeInfo::port_faults_at(understands, served.borrow().faults.values().cloned().collect());
        let addresses = NodeInfo::addresses_at(understands, host_addresses::read(&run_dir));
        let relay = (understands >= replication::SINCE).then(|| relay_address.clone());
        let cpu = cpu.clone().filter(|_| understands >= migration::SINCE);
        let mut info = NodeInfo {
            no_fence,
            fence,
            capabilities: has,
            port_faults,
            addresses,
            relay,
            cpu,
            storage_ids,
            suspension: if understands >= SUSPENSION_SINCE { policy } else { SuspensionPolicy::default() },
            runners: runners.borrow().clone().filter(|_| understands >= INVENTORY_SINCE).map(Box::new),
            tunnel: network.tunnel().filter(|_| understands >= blixard_model::network::SINCE),
            services: network.services.filter(|_| understands >= blixard_model::network::SINCE),
            firewalls: network.firewalls.filter(|_| understands >= blixard_model::network::SINCE),
            ..offered.clone()
        };
        if understands >= blixard_model::network::SINCE {
            uplinks::register(&mut info, default_bridge.as_deref(), &unplugged.borrow());
        }
        // Any registered fence makes failover automatic, and the hosts without one could then run no such VM.
        if info.resources.cpus == 0 && matches!(own.read(|state, _| state.has_fence_for_vms()), Ok(false)) {
            info.no_fence.get_or_insert_with(|| "it is a witness, and no host that runs VMs has a fence".to_owned());
        }
        if detects_memory {
            info.resources.memory_mib = info.resources.memory_mib.saturating_sub(*huge_pages.borrow());
        }
        let disk = FileSystems::read(&run_dir).root;
        if disk.is_failed() {
            info.resources.disk_mib = 0;
        }
        info.is_disk_full = disk == Condition::Full && understands >= INVENTORY_SINCE;
        let info = overcommit.apply(understands, info);
        Command::RegisterNode { node, address: address.clone(), understands, role, info, secrets, boot }
    };
    let own = handle.clone();
    let holds = held.clone();
    let forced_stops = api.forced_stops().clone();
    let failed_disks = reconciler::failed_disks::run(
        handle.clone(),
        Arc::clone(&units),
        RunDir::new(&config.node.run_dir),
        VolumeDir::new(&config.node.data_dir),
        forced_stops.clone(),
    );
    tasks.spawn(async move {
        // Register before arming the fence: by then, a command about the previous boot is applied or rejected.
        let mut accepted = reconciler::register(&own, &registration).await;
        let order = own.read(|state, _| StartOrder::new(state, node)).unwrap_or_default();
        registered.send_replace(true);
        let again = async {
            while next_registration(&own, &mut sources, &watched, &registration, &accepted).await {
                accepted = reconciler::register(&own, &registration).await;
            }
        };
        #[cfg(feature = "next-level")]
        let again = async { tokio::join!(again, reconciler::upgrade_probe::run(&own)) };
        let shared = reconciler::Parts {
            held: holds,
            order,
            has_departed,
            forced_stops,
            liveness,
            relay,
            reboot,
            directory,
            pulse,
        };
        tokio::join!(
            reconciler::saved_files::upload_periodically(own.clone(), units.clone()),
            reconciler::run(own.clone(), units, shared),
            failed_disks,
            again
        );
    });
    Ok(())
}

/// Returns the identities of the shared storage among the needs `met`, and removes the mounts that have a wrong one.
fn identify_storage(own: &Handle, run_dir: &RunDir, met: &mut BTreeSet<Need>) -> BTreeMap<String, Hash> {
    let mut found = BTreeMap::new();
    if own.registered_level() < STORAGE_IDS_SINCE {
        return found;
    }
    let expected = own.read(|state, _| state.storage_ids().clone()).unwrap_or_default();
    met.retain(|need| {
        let Need::Mount(path) = need else { return true };
        let Some(id) = monitor::mounted_id(run_dir, path.as_ref()) else { return true };
        found.insert(path.clone(), id);
        expected.get(path).is_none_or(|expected| *expected == id)
    });
    found
}

/// The parts of a registration that other tasks keep up to date.
struct Sources {
    unplugged: watch::Receiver<uplinks::Unplugged>,
    network: watch::Receiver<network::Facts>,
    held: watch::Receiver<HeldLease>,
    ports: watch::Receiver<PortStatus>,
    readable: watch::Receiver<Readable>,
    runners: watch::Receiver<Option<RunnerInventory>>,
    huge_pages: watch::Receiver<u64>,
}

/// Waits until this host has changed and must register again. Returns false if the node has stopped.
async fn next_registration(
    own: &Handle,
    Sources { unplugged, network, held, ports, readable, runners, huge_pages }: &mut Sources,
    run_dir: &RunDir,
    registration: impl Fn() -> Command,
    accepted: &Command,
) -> bool {
    let mut revisions = own.changes();
    let is_witness = matches!(accepted, Command::RegisterNode { info, .. } if info.resources.cpus == 0);
    loop {
        held.mark_unchanged();
        ports.mark_unchanged();
        readable.mark_unchanged();
        runners.mark_unchanged();
        revisions.mark_unchanged();
        let read_facts = || (host_addresses::read(run_dir), FileSystems::read(run_dir).root);
        let facts = read_facts();
        let other_facts = async {
            while read_facts() == facts {
                tokio::time::sleep(FACTS_INTERVAL).await;
            }
        };
        if registration() != *accepted {
            return true;
        }
        // Once registered at its newest level, the agent need not watch the cluster's level.
        let may_rise = own.registered_level() < own.supported_level();
        let Ok(needs) = own.read(|state, _| state.needs().clone()) else { return false };
        let other_needs = async {
            let mut revisions = own.changes();
            while own.read(|state, _| state.needs() == &needs).unwrap_or(false) && revisions.changed().await.is_ok() {}
        };
        let changed = tokio::select! {
            changed = held.changed() => changed,
            changed = network.changed() => changed,
            changed = unplugged.changed() => changed,
            changed = ports.changed() => changed,
            changed = readable.changed() => changed,
            changed = runners.changed() => changed,
            changed = huge_pages.changed() => changed,
            changed = revisions.changed(), if may_rise => changed,
            () = other_needs => Ok(()),
            () = other_facts => Ok(()),
            () = tokio::time::sleep(NEEDS_CHECK_INTERVAL), if is_witness || !needs.is_empty() => Ok(()),
        };
        if changed.is_err() {
            return false;
        }
    }
}
