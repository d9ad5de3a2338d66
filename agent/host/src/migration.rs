//! What the agent, the launcher and the relay share about live migrations: files in the run directory.
//!
//! [`blixard_model::migration`] has the protocol. A [`MigrationHold`] enforces it on this host:
//!
//! | hold | written by | removed by |
//! | --- | --- | --- |
//! | `Sent` | the source's relay, before it confirms the pause | that relay after an abort, or the agent with the unit |
//! | `IncomingGuest` | the target's agent, before it starts the unit | the relay after the handover, or the agent with the unit |
//!
//! While there is one, the launcher neither boots nor resumes the guest.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use blixard_model::migration::MigrationReport;
use blixard_model::types::{Attempt, InstanceId};
use blixard_model::unit::IncomingGuest;
use serde::{Deserialize, Serialize};

use crate::run_dir::{self, FileError, RunDir};

/// Why an instance's hypervisor must stay paused.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MigrationHold {
    /// The target may have the complete guest.
    Sent(Attempt),
    /// The source may still be running the guest.
    Incoming(IncomingGuest),
}

impl MigrationHold {
    /// # Errors
    /// The file is unreadable. The caller must then assume a hold.
    pub fn read(run_dir: &RunDir, instance: &InstanceId) -> Result<Option<Self>, FileError> {
        run_dir.vm_hold(instance).read()
    }

    pub const fn attempt(&self) -> Attempt {
        match self {
            Self::Sent(attempt) | Self::Incoming(IncomingGuest { attempt, .. }) => *attempt,
        }
    }
}

/// Returns the migration for which an instance is on hold. An unreadable hold belongs to none that is in progress.
pub fn held_for(run_dir: &RunDir, instance: &InstanceId) -> Option<Attempt> {
    MigrationHold::read(run_dir, instance)
        .map_or(Some(Attempt::default()), |hold| hold.as_ref().map(MigrationHold::attempt))
}

/// Returns [`held_for`] of all instances that are on hold.
pub fn holds(run_dir: &RunDir) -> BTreeMap<InstanceId, Attempt> {
    let held = run_dir.instances_with(RunDir::vm_hold);
    held.into_iter().filter_map(|id| Some((id.clone(), held_for(run_dir, &id)?))).collect()
}

/// What the relay is doing for one migration. The relay outlives upgrades, so new fields need defaults.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MigrationStatus {
    /// The report that the agent should propose.
    pub report: Option<(Attempt, MigrationReport)>,
    /// Known on the source, while it is sending.
    pub progress: Option<MigrationProgress>,
    /// Whether [`MigrationReport::Received`] may be proposed as [`MigrationReport::ReceivedMirrored`], which older agents cannot parse.
    pub is_mirrored: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MigrationProgress {
    /// The memory that the current pass has yet to send.
    pub remaining_bytes: u64,
    pub total_bytes: u64,
    pub sent_bytes: u64,
    /// How much QEMU slows the guest's CPUs down.
    pub throttle_percent: u32,
}

/// Returns the status of each migration that the relay works on.
pub fn statuses(run_dir: &RunDir) -> BTreeMap<InstanceId, MigrationStatus> {
    let read = |id: InstanceId| run_dir::read(&run_dir.migration_status(&id)).ok().flatten().map(|status| (id, status));
    let entries = fs::read_dir(run_dir.migration_statuses()).into_iter().flatten().flatten();
    entries.filter_map(|entry| run_dir::owner(entry.file_name().to_str()?)).filter_map(read).collect()
}

impl RunDir {
    fn migration_statuses(&self) -> PathBuf {
        self.relay().join("migrations")
    }

    /// Holds a [`MigrationStatus`].
    pub fn migration_status(&self, instance: &InstanceId) -> PathBuf {
        self.migration_statuses().join(format!("{instance}.json"))
    }

    /// Holds the digests of the read-only disks of the guests that have migrated from or to this host.
    pub fn disk_digests(&self) -> PathBuf {
        self.relay().join("digests.json")
    }

    /// Holds the [`BootTime`](blixard_model::types::BootTime) at which the agent last reached a quorum. It is current only
    /// during a migration.
    pub fn relay_quorum(&self) -> PathBuf {
        self.relay().join("quorum.json")
    }
}
