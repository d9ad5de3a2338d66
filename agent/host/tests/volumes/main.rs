//! Backups, snapshots and restores on real files, without a cluster.

mod backups;
mod clusters;
mod disks;
mod excluded;
mod extraction;
mod faults;
mod histories;
mod host;
mod incremental;
mod interleaved;
mod mounted;
mod partial;
mod pieces;
mod qemu;
mod released;
mod repository;
mod restic;
mod restore_points;
mod restores;
mod snapshots;
mod truncated;
// With a dependency on the test kit, every change to the daemon would rebuild all tests of this crate.
#[path = "../../../testkit/src/alone.rs"]
mod alone;
#[path = "../../../testkit/src/skip.rs"]
mod skip;
