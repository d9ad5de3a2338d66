//! Workload state: manifests, VMs, instances, placements, rollouts and tasks.

pub(super) mod addresses;
pub(super) mod authors;
mod check_updates;
pub(super) mod choices;
pub(super) mod default_check;
pub(super) mod earlier_releases;
mod equivalent_runners;
pub(super) mod fencing;
pub(super) mod health;
pub(super) mod held_updates;
pub(super) mod instance;
mod inventories;
pub(super) mod manifest_contents;
pub(super) mod manifests;
mod migrations;
pub(super) mod needs;
pub(super) mod placement;
mod placements;
mod restarts;
pub(super) mod rollouts;
mod root_volume;
pub(super) mod runners;
pub(super) mod scheduling;
pub(super) mod tasks;
pub(super) mod vms;
