//! Deterministic simulation of Raft groups in virtual time. A seed determines all disk, network and clock faults.
//!
//! `BLIXARD_SEEDS` sets the number of runs. `BLIXARD_SEED` replays a single seed.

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
mod tally;
mod world;
