//! Has this host's disks probed, and takes the VMs that have a copy elsewhere off those that fail.
//!
//! Nothing here touches those disks, because any access may block forever.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_cluster::server::Handle;
use blixard_core::state::State;
use blixard_host::guest_monitor::file_systems::{FileSystems, PROBE_INTERVAL};
use blixard_host::guest_monitor::{self, GuestFaults};
use blixard_host::run_dir::RunDir;
use blixard_host::systemd::HostUnits;
use blixard_host::volumes::{VolumeDir, mounts};
use blixard_model::command::{AuditAction, Command};
use blixard_model::refusal::RefusalReason;
use blixard_model::types::{InstanceId, NodeId};
use blixard_model::unit::VmUnit;
use blixard_sys::error_chain;

use super::forced_stops::ForcedStops;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the agent stops.
pub async fn run<U: HostUnits>(handle: Handle, units: Arc<U>, run_dir: RunDir, volumes: VolumeDir, stops: ForcedStops) {
    let resolved = tokio::task::spawn_blocking(move || mounts::resolve(volumes.root())).await;
    let Ok(root) = resolved else { return };
    let node = handle.node();
    let mut probes = Probes::default();

    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let Ok(DiskUse { has_volumes, replicated }) = handle.read(|state, _| DiskUse::of(state, node)) else { return };

        let file_systems = FileSystems::read(&run_dir);
        if has_volumes || file_systems.has_fault() {
            probes.request_if_due(&run_dir, &root);
        }

        for id in &replicated {
            let error = GuestFaults::read(&run_dir, id).error;
            let has_failed = file_systems.of(id).is_failed();
            if has_failed || error.is_some() {
                leave(&handle, id).await;
            }

            // A guest that is paused or has lost its disk cannot shut down. Powering it off is safe, because its copy
            // has every write that was acknowledged.
            let is_stuck = has_failed || error.is_some_and(|error| error.is_paused);
            if is_stuck && let Ok(Some(unit)) = handle.read(|state, _| leaving_unit(state, node, id)) {
                stops.insert(unit.clone());
                if let Err(error) = units.power_off(&unit).await {
                    tracing::warn!(instance = %id, error = error_chain(&error), "cannot power off a VM on a failed disk");
                }
            }
        }
    }
}

/// What the cluster keeps on one host's disks.
struct DiskUse {
    has_volumes: bool,
    /// The instances that have a standby copy, and whose volumes or copy are on the host.
    replicated: Vec<InstanceId>,
}

impl DiskUse {
    fn of(state: &State, node: NodeId) -> Self {
        let replicated: Vec<_> = state.copies_on(node).cloned().collect();
        // Placements count too, because a new VM's disk may fail before its volumes are reported.
        let mut placements = state.placed_on(node).filter_map(|id| state.placement(id));
        let needs_disk = placements.any(|placement| placement.request.disk_mib > 0);
        let has_volumes = needs_disk || !replicated.is_empty() || !state.directories_on(node).is_empty();
        Self { has_volumes, replicated }
    }
}

/// The requests to probe this host's disks.
#[derive(Default)]
struct Probes {
    requested_at: Option<Instant>,
    /// Whether the last request has failed. Only the first failure in a row is logged.
    is_failing: bool,
}

impl Probes {
    fn request_if_due(&mut self, run_dir: &RunDir, root: &Path) {
        if self.requested_at.is_some_and(|at| at.elapsed() < PROBE_INTERVAL) {
            return;
        }
        self.requested_at = Some(Instant::now());

        let requested = guest_monitor::request_probes(run_dir, root);
        if let Err(error) = &requested
            && !self.is_failing
        {
            tracing::warn!(%error, "cannot have the disks probed; see blixard-disk-watch.socket");
        }
        self.is_failing = requested.is_err();
    }
}

async fn leave(handle: &Handle, id: &InstanceId) {
    let node = handle.node();
    let decided = handle.read(|state, _| {
        let command = state.leave_failed_disk(node, id)?;
        let action = matches!(command, Command::MoveVolumes { .. }).then(|| AuditAction {
            user: format!("blixard@{}", state.name_of(node)),
            description: format!("move {id} to its standby, because its disk has failed"),
            instance: Some(id.clone()),
            ..AuditAction::default()
        });
        Some((command, action))
    });
    let Ok(Some((command, action))) = decided else { return };
    let error = match handle.propose_for(command, action, None).await {
        Ok(response) => response.reply.refusal().map(RefusalReason::one_line),
        Err(error) => Some(error_chain(&error)),
    };
    match error {
        None => tracing::error!(instance = %id, "the disk with a VM's volumes or their copy has failed"),
        Some(error) => tracing::warn!(instance = %id, error, "cannot take a VM's volumes off a failed disk"),
    }
}

/// Returns the unit of an instance that is being stopped on `node`, and whose standby has a current copy.
fn leaving_unit(state: &State, node: NodeId, id: &InstanceId) -> Option<VmUnit> {
    let placement = state.instances().get(id)?.placement.as_ref()?;
    (placement.node == node && placement.stopping && state.has_current_copy(id)).then(|| placement.unit.clone())
}
