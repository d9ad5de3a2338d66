//! Deterministic simulation of hosts, fences and units. Under any faults, no instance may have two live units.
//!
//! The Raft driver, state machine, leases, scheduler and fences are the real code. Their environment is simulated:
//! networks that delay, drop and duplicate messages; clock drift; processes and hosts that pause, crash and restart;
//! cloned disks; and operators. `BLIXARD_SEEDS` sets the number of runs. `BLIXARD_SEED` replays a single seed.

mod cluster;
mod faults;
mod host;
mod invariants;
mod mutations;
mod rules;
mod seeds;
mod server;
mod stalls;
mod world;
