//! Looks after this host's restore points between the jobs that take them: drops them when their space is needed, keeps
//! the runners of all snapshots, and reports the instances that lack a point.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use blixard_cluster::server::Handle;
use blixard_core::state::State;
use blixard_host::backup::restore_points::{MissingPoint, room};
use blixard_host::backup::targets::BackupStore as _;
use blixard_host::backup::targets::directory::DirectoryStore;
use blixard_host::files::space::Space;
use blixard_host::run_dir::{self, RunDir};
use blixard_host::systemd::HostUnits;
use blixard_host::volumes::VolumeDir;
use blixard_host::volumes::progress::VolumeProgress;
use blixard_model::replication::Fate;
use blixard_model::types::{InstanceId, NodeId, StorePath};
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_sys::{ErrorText, error_chain};
use tokio::sync::watch;

use crate::config::Config;
use crate::volume_jobs::JobDir;

/// A disk that writes 1 GB/s takes longer than this to fill the 15 % that points leave free of any but the smallest disk.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// ZFS shows freed space only after its next transaction group, which takes five seconds.
const PAUSE_AFTER_DROP: Duration = Duration::from_secs(6);

/// The disk space that this host has promised.
struct Reservations {
    total_mib: u64,
    placed: Vec<(InstanceId, u64)>,
    /// The instances that have a copy here, or get one.
    copied: Vec<InstanceId>,
    /// The instances whose volumes are here.
    resident: Vec<InstanceId>,
}

/// When the snapshots of each instance have last changed.
type SnapshotStamps = Vec<(InstanceId, Option<SystemTime>)>;

struct Findings {
    problems: Vec<Problem>,
    has_dropped: bool,
    /// The runners of all snapshots, if those have changed.
    runners: Option<(SnapshotStamps, BTreeSet<StorePath>)>,
}

#[derive(Clone)]
struct Inspector {
    volumes: VolumeDir,
    run_dir: RunDir,
}

/// Runs until the agent stops.
pub async fn monitor<U: HostUnits>(handle: Handle, units: Arc<U>, config: Config, output: watch::Sender<Vec<Problem>>) {
    let inspector =
        Inspector { volumes: VolumeDir::new(&config.node.data_dir), run_dir: RunDir::new(&config.node.run_dir) };
    let mut rooted = None;

    while let Ok(reservations) = handle.read(|state, _| Reservations::of(state, handle.node())) {
        let inspector = inspector.clone();
        let known = rooted.clone();
        let inspection = tokio::task::spawn_blocking(move || inspector.inspect(&reservations, known.as_ref()));
        let Ok(Findings { problems, has_dropped, runners }) = inspection.await else { return };

        if let Some((stamps, runners)) = runners {
            match units.keep_snapshot_runners(&runners).await {
                Ok(()) => rooted = Some(stamps),
                Err(error) => tracing::debug!(error = error_chain(&error), "cannot keep the runners of snapshots"),
            }
        }
        output.send_if_modified(|shown| std::mem::replace(shown, problems) != *shown);
        tokio::time::sleep(if has_dropped { PAUSE_AFTER_DROP } else { CHECK_INTERVAL }).await;
    }
}

impl Reservations {
    fn of(state: &State, node: NodeId) -> Self {
        let reserved = |id: &InstanceId| Some((id.clone(), state.placement(id)?.reserved.disk_mib));
        let current = state.directories_on(node).iter().filter(|found| !found.abandoned && found.fate == Fate::Kept);
        Self {
            total_mib: state.used(node).disk_mib,
            placed: state.placed_on(node).filter_map(reserved).filter(|(_, mib)| *mib > 0).collect(),
            copied: state.copies_on(node).filter(|id| state.volumes_on(id) != Some(node)).cloned().collect(),
            resident: current.filter_map(|found| found.name.parse().ok()).collect(),
        }
    }

    /// Returns the part that is not allocated yet. What cannot be read counts as full, so that no error drops a point.
    fn unwritten_bytes(&self, volumes: &VolumeDir) -> u64 {
        let mut written: u64 = 0;
        for (instance, mib) in &self.placed {
            let reserved = mib.saturating_mul(1 << 20);
            written = written.saturating_add(volumes.disk_usage(instance).map_or(reserved, |used| used.min(reserved)));
        }
        for instance in &self.copied {
            written = written.saturating_add(volumes.standby_usage(instance).unwrap_or(u64::MAX));
        }
        self.total_mib.saturating_mul(1 << 20).saturating_sub(written)
    }
}

impl Inspector {
    fn inspect(&self, reservations: &Reservations, rooted: Option<&SnapshotStamps>) -> Findings {
        let losers = self.keep_floor(reservations);
        for instance in &losers {
            if let Err(error) = run_dir::write(&self.run_dir.missing_restore_point(instance), &MissingPoint::NoRoom) {
                tracing::warn!(%instance, error = error_chain(&error), "cannot record the loss of a restore point");
            }
        }

        let problems = reservations.resident.iter().filter_map(|instance| self.problem(instance)).collect();
        Findings { problems, has_dropped: !losers.is_empty(), runners: self.changed_runners(rooted) }
    }

    /// Tells the jobs how much space they must leave, and drops the points that take it. Returns their instances.
    fn keep_floor(&self, reservations: &Reservations) -> BTreeSet<InstanceId> {
        let Ok(space) = Space::of(self.volumes.root()) else { return BTreeSet::new() };
        let floor_bytes = room::floor_bytes(&space, reservations.unwritten_bytes(&self.volumes));
        if let Err(error) = JobDir::new(&self.run_dir).set_floor(floor_bytes) {
            tracing::debug!(error = error_chain(&error), "cannot record the space that restore points must leave");
        }
        room::restore_floor(&self.volumes, floor_bytes)
    }

    fn problem(&self, instance: &InstanceId) -> Option<Problem> {
        let missing: MissingPoint = run_dir::read(&self.run_dir.missing_restore_point(instance)).ok()??;
        let ErrorText { message, hint } = ErrorText::of(&missing);
        let name = instance.to_string();
        let message = format!("{name} lacks a restore point: {message}");
        let hint = hint.unwrap_or_else(|| "see `journalctl -u 'blixard-restore-point*'` on its host".to_owned());
        Some(Problem::new(ProblemCode::RestorePointMissing, Subject::Instance(&name), message, hint))
    }

    /// Returns the runners of all snapshots, unless they are those that were `rooted`, or some cannot be read.
    fn changed_runners(&self, rooted: Option<&SnapshotStamps>) -> Option<(SnapshotStamps, BTreeSet<StorePath>)> {
        let instances = DirectoryStore::instances_with_snapshots(&self.volumes).ok()?;
        let store = |instance: &InstanceId| DirectoryStore::snapshots(&self.volumes, instance);
        let stamps: Vec<_> =
            instances.iter().map(|instance| (instance.clone(), store(instance).changed_at())).collect();
        if rooted == Some(&stamps) {
            return None;
        }

        let mut runners = BTreeSet::new();
        for instance in &instances {
            let catalog = store(instance).catalog(&VolumeProgress::default()).ok()?;
            runners.extend(catalog.backups().flat_map(|snapshot| snapshot.metadata.runners()));
        }
        Some((stamps, runners))
    }
}
