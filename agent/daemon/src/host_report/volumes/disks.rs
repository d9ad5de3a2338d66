//! The problems of full, failed and hanging disks. They are read from the run directory, so no disk can hold them up.

use std::collections::BTreeMap;
use std::path::Path;

use blixard_core::state::State;
use blixard_host::files::probe::Condition;
use blixard_host::guest_monitor::file_systems::FileSystems;
use blixard_host::guest_monitor::{self, DiskError, DiskFull};
use blixard_host::run_dir::RunDir;
use blixard_host::volumes::VolumeDir;
use blixard_model::command::HANG_TIMEOUT;
use blixard_model::types::{InstanceId, NodeId};
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};

use crate::api::view::surviving_copies::safe_step;

/// What the guest monitor has found.
pub struct DiskFaults {
    file_systems: FileSystems,
    errors: BTreeMap<InstanceId, DiskError>,
    full: BTreeMap<InstanceId, DiskFull>,
    limit_errors: BTreeMap<InstanceId, String>,
}

impl DiskFaults {
    pub fn read(run_dir: &RunDir) -> Self {
        Self {
            file_systems: FileSystems::read(run_dir),
            errors: guest_monitor::errors(run_dir),
            full: guest_monitor::waiting(run_dir),
            limit_errors: guest_monitor::limit_errors(run_dir),
        }
    }

    /// Returns whether the files of all volumes can be examined.
    pub fn is_readable(&self) -> bool {
        let mut conditions = self.file_systems.mounts.values().chain([&self.file_systems.root]);
        conditions.all(|condition| matches!(condition, Condition::Working | Condition::Full))
    }

    pub fn problems(&self, state: &State, node: NodeId, volumes: &VolumeDir) -> Vec<Problem> {
        let host = state.name_of(node);
        let mut problems = Vec::from_iter(of_file_system(&host, volumes.root(), &self.file_systems.root));
        for (id, condition) in &self.file_systems.mounts {
            problems.extend(of_file_system(&host, &volumes.path(&id.to_string()), condition));
        }
        for id in state.placed_on(node) {
            let has_volumes = state.volumes_on(id) == Some(node);
            let what = match (self.errors.get(id), self.file_systems.of(id)) {
                (Some(DiskError { image, is_paused: true }), _) => {
                    format!("{id} is paused: its writes to {image} on {host} fail")
                }
                (Some(DiskError { image, .. }), _) => format!("{id} has had IO errors on {image} on {host}"),
                (None, Condition::Failed(_)) if has_volumes => {
                    format!("the volumes of {id} are on the failed disk of {host}")
                }
                _ => continue,
            };
            let subject = id.to_string();
            problems.push(Problem::new(
                ProblemCode::DiskFailed,
                Subject::Instance(&subject),
                what,
                next_step(state, id, &host),
            ));
        }
        problems.extend(self.full.iter().map(|(id, full)| of_full_guest(&host, &id.to_string(), full)));
        problems.extend(self.limit_errors.iter().map(|(id, error)| {
            Problem::new(
                ProblemCode::DiskLimitFailed,
                Subject::Instance(&id.to_string()),
                format!("cannot apply the disk limits of {id} on {host}: {error}"),
                format!(
                    "the host keeps retrying; if this persists, correct the disks of {}, or remove its diskLimits",
                    id.vm
                ),
            )
        }));
        problems
    }
}

fn next_step(state: &State, id: &InstanceId, host: &str) -> String {
    if let Some(standby) = state.failover_standby(id)
        && state.has_current_copy(id)
    {
        let standby = state.name_of(standby.node);
        return format!("continue from the intact copy with `blixard vm move {id} --to {standby} --no-live`");
    }

    let restore = format!(
        "restore a backup with `blixard volume restore {id} --restart`, on a new disk, or with `--on HOST` after you have \
         powered {host} off and run `blixard node confirm-dead {host}`"
    );
    let otherwise = safe_step(state, id).unwrap_or(restore);
    format!(
        "see `journalctl -k` on {host}, and repair the disk; a paused guest then resumes, and any other needs `blixard vm \
         restart {id}`. If the data is lost, stop the VM and {otherwise}"
    )
}

fn of_file_system(host: &str, path: &Path, condition: &Condition) -> Option<Problem> {
    let (code, what, hint) = match condition {
        Condition::Working => return None,
        Condition::Full => (
            ProblemCode::DiskFull,
            "is full, or its quota is exceeded".to_owned(),
            "free some space, or raise the quota; `blixard volume ls` lists the copies that were set aside".to_owned(),
        ),
        Condition::Failed(cause) => (
            ProblemCode::DiskFailed,
            format!("has failed: {cause}"),
            format!("see `journalctl -k` on {host}, and repair or replace the disk once its VMs have left or stopped"),
        ),
        Condition::Hanging => (
            ProblemCode::DiskHanging,
            format!("has not completed a write for {} s", HANG_TIMEOUT.as_secs()),
            format!(
                "see `journalctl -k` on {host}. If the disk does not recover, power {host} off: VMs with an in-sync copy then \
                 start on their standbys, those with manual failover after `blixard node confirm-dead {host}`"
            ),
        ),
    };
    let message = format!("the file system of {} on {host} {what}", path.display());
    Some(Problem::new(code, Subject::Host(host), message, hint))
}

fn of_full_guest(host: &str, instance: &str, full: &DiskFull) -> Problem {
    let required_mib = full.required_bytes.div_ceil(1 << 20).max(1);
    Problem::new(
        ProblemCode::DiskFull,
        Subject::Instance(instance),
        format!("{instance} is paused: no space left on {host} for {}", full.image),
        format!(
            "free at least {required_mib} MiB on that file system or in its quota; the guest then resumes automatically"
        ),
    )
}
