//! Raft groups in virtual time. A seed decides what their disks, networks and clocks do.
//!
//! `BLIXARD_SEEDS` is the number of histories; `BLIXARD_SEED` is one to look at again.

mod changes;
mod cluster;
mod disk;
mod faults;
mod incarnations;
mod invariants;
mod members;
mod mutations;
mod output;
mod scripts;
mod seeds;
mod server;
mod world;
