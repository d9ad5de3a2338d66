//! Raft groups in virtual time. A seed decides what their disks, networks and clocks do.
//!
//! `BLIXARD_SEEDS` is the number of histories; `BLIXARD_SEED` is one to look at again.

mod changes;
mod cluster;
mod disk;
mod invariants;
#[path = "../support/histories.rs"]
mod histories;
#[path = "../support/image.rs"]
mod image;
mod members;
mod faults;
mod mutations;
#[path = "../support/random.rs"]
mod random;
mod scripts;
mod seeds;
mod server;
mod incarnations;
mod output;
mod world;
