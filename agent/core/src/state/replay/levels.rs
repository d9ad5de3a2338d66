//! The released feature levels at which `apply` has changed, oldest first.

use blixard_model::types::Level;

/// The feature level from which volumes are tracked.
pub const VOLUMES_SINCE: Level = Level(2);
/// The feature level from which changes are rolled out and a restart resets `Placement::phase_since`.
pub const ROLLOUTS_SINCE: Level = Level(3);
/// The feature level from which a user can stop a manifest-owned VM.
pub const STOP_MANIFEST_VM_SINCE: Level = Level(3);
/// The feature level that introduced `TaskOptions`.
pub const TASK_OPTIONS_SINCE: Level = Level(4);
/// The feature level that introduced needs.
pub const NEEDS_SINCE: Level = Level(5);
/// The feature level from which accepted downtime is recorded. At earlier levels, a drain stops every instance.
pub const ACCEPTED_DOWNTIME_SINCE: Level = Level(7);
/// The feature level from which the time of a reboot is recorded.
pub const BOOT_TIME_SINCE: Level = Level(7);
/// The feature level from which a halt withdraws the request to reboot, and resuming renews it.
pub const RESUME_SINCE: Level = Level(7);
/// The feature level from which a removal also counts volumes that are no longer declared and not yet retained.
pub const UNDECLARED_VOLUMES_SINCE: Level = Level(7);
/// The feature level from which an unplaced instance can move to a copy of its volumes.
pub const MOVE_TO_COPY_SINCE: Level = Level(7);
/// The feature level from which restarts outlive their placement.
pub const EARLIER_RESTARTS_SINCE: Level = Level(7);
/// The feature level from which releases have a probation, and a rollout outlasts changes that keep the release.
pub const RELEASES_SINCE: Level = Level(7);
/// The feature level from which a placement records the runners that it has replaced.
pub const REPLACED_RUNNERS_SINCE: Level = Level(7);
/// The feature level from which hosts confirm stops, and schedules recover from wrong clocks and unplaceable runs.
pub const RECOVERY_SINCE: Level = Level(7);
/// The feature level from which no guest gets the address of a host, a network or a broadcast.
pub const RESERVED_ADDRESSES_SINCE: Level = Level(7);
/// The feature level from which `apply` switches an instance to its newest volumes.
pub const NEWER_VOLUMES_SINCE: Level = Level(8);
/// The feature level from which an instance's `Transit` is recorded.
pub const TRANSIT_SINCE: Level = Level(8);
/// The feature level from which fences suspend instances, and the cluster records suspensions and kills.
pub const SUSPENSION_SINCE: Level = Level(8);
/// The feature level from which hosts register an inventory of their runners.
pub const INVENTORY_SINCE: Level = Level(8);
/// The feature level from which a removal waits for standbys to be replaced, and is cancelled if one is needed meanwhile.
pub const GUARDED_REMOVAL_SINCE: Level = Level(9);
/// The level from which the history keeps a manifest that a host has declared after it is no longer listed.
pub const LONG_HISTORY_SINCE: Level = Level(11);
