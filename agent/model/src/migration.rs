//! The protocol that moves a running guest from its *source* host to a *target* host. Its invariants are:
//!
//! 1. At most one hypervisor executes the guest. The target's starts paused, and resumes only after the *handover*, the
//!    log entry that moves the placement.
//! 2. The target requests the handover only after the source has confirmed that its guest is paused for good.
//! 3. From that confirmation on, the source is on *hold*: it neither resumes nor restarts the guest, unless the cluster
//!    has aborted the migration. An abort and a handover exclude each other by their order in the log.
//! 4. An instance with local volumes is handed over only together with a sealed copy that has been in sync throughout.
//!
//! ```text
//!          source: Checked     target: Ready     target: Received      target: Activated
//!   Checking ─────────▶ Preparing ─────────▶ Copying ═══════════▶ Activating ─────────▶ completed
//!       │                   │                   │
//!       │                   │                   ▼       source: Released
//!       ╰───────────────────┴────────╮       Aborting ───────────────────▶ failed
//!                                    ╰───────────────────────────────────────▲
//! ```
//!
//! Every report names an [`Attempt`], and `apply` ignores those of any other. A paused hypervisor that the state no longer
//! accounts for is killed. The cluster's rules are in `state::workload::migrations`, and the hosts' in
//! `reconcile::migrations` and in the relay.

use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use crate::format;
use crate::manifest::MigrationPolicy;
use crate::types::{Attempt, Generation, Level, NodeEpoch, NodeId, Resources, StorePath, Timestamp};

mod blocked_reason;
mod failure;
mod order;

pub use blocked_reason::{BlockedReason, Blocker, HostCpu, Mobility};
pub use failure::MigrationFailure;
pub use order::{MigrationOrder, MigrationOrders, MigrationStep};

/// The feature level from which guests can migrate.
pub const SINCE: Level = Level(7);

/// What the cluster records about the migrations of a placed instance.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct InstanceMigrations {
    /// A user's request. It lasts until its migration is handed over or has failed.
    pub request: Option<MigrationRequest>,
    pub current: Option<Migration>,
    pub last: Option<MigrationOutcome>,
    /// Whether an attempt with a [`Migration::next_runner`] has failed, so that the next ones have none.
    #[serde(default, with = "format::since_9")]
    pub keeps_runner: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MigrationRequest {
    pub to: NodeId,
    pub bandwidth_mib: Option<NonZeroU32>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Migration {
    pub attempt: Attempt,
    pub from: NodeId,
    pub to: NodeId,
    /// The generation of the target's unit, and the target's epoch when the migration started.
    pub generation: Generation,
    pub epoch: NodeEpoch,
    /// The resources reserved on the target, beyond those of a standby.
    pub reserved: Resources,
    /// The attempt of the copy of the volumes, if the instance has any.
    pub copy: Option<Attempt>,
    pub policy: MigrationPolicy,
    /// The runner that the guest booted from, once the source has reported it.
    pub booted: Option<StorePath>,
    pub phase: AttemptPhase,
    pub phase_since: Timestamp,
    pub started_at: Timestamp,
    /// The equivalent runner that the target uses instead, and so the hypervisor on which the guest continues.
    #[serde(default, with = "format::since_9")]
    pub next_runner: Option<StorePath>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AttemptPhase {
    /// The source examines its hypervisor.
    Checking,
    /// The target fetches the runner, and starts a paused hypervisor.
    Preparing,
    Copying,
    /// The migration has failed. The source has yet to confirm that its guest may run.
    Aborting,
    /// The instance is placed on the target, which has yet to confirm that it has resumed the guest.
    Activating,
}

impl AttemptPhase {
    /// Returns whether the migration can still end either way.
    pub const fn is_undecided(self) -> bool {
        matches!(self, Self::Checking | Self::Preparing | Self::Copying)
    }
}

/// How the last migration ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MigrationOutcome {
    /// `pause_ms` is unknown if the guest or the target's relay was restarted during the handover.
    Completed { pause_ms: Option<u32>, total_ms: u64 },
    /// `count` is the number of consecutive failures in the current drain.
    Failed { failure: MigrationFailure, count: u8, at: Timestamp },
}

/// A host's report on one migration.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MigrationReport {
    /// From the source: the guest can migrate, and has booted from this runner.
    Checked(StorePath),
    /// From the target: its hypervisor waits for the guest.
    Ready,
    /// From the target: it has the complete guest, and the source is on hold. This is the handover.
    Received,
    /// From the target: see [`MigrationOutcome::Completed`].
    Activated { pause_ms: Option<u32> },
    /// From the source: it has stopped sending, and is no longer on hold.
    Released,
    /// From either host.
    Failed(MigrationFailure),
    /// Like [`Self::Received`], and the guest's writes will wait for the source, which so becomes a standby in sync.
    ReceivedMirrored,
}

/// The leader's decision about an instance's migration.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MigrationDecision {
    /// Starts a migration of this generation.
    Start {
        generation: Generation,
        to: NodeId,
    },
    Abort(MigrationFailure),
}
