//! Hosts, their fences and their units in virtual time: whatever goes wrong, no instance has two live units.
//!
//! The log is the real driver's. The real state, leases, scheduler and fences decide and act. Their surroundings are
//! simulated: networks that delay, lose and repeat; clocks that differ; processes and hosts that pause, crash and come
//! back; copies of disks; and persons. `BLIXARD_SEEDS` is the number of histories; `BLIXARD_SEED` is one to look at
//! again.

mod cluster;
mod faults;
mod host;
mod invariants;
mod mutations;
mod rules;
mod seeds;
mod server;
mod world;
