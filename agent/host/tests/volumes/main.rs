//! Backups, snapshots and restores on real files, without a cluster.

mod backups;
mod disks;
mod faults;
mod host;
mod mounted;
mod released;
mod restic;
mod restores;
