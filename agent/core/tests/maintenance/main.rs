//! Deterministic simulation of maintenance: updates, rollbacks, drains, reboots, moves and restarts must not cause an
//! outage, however they interleave with each other and with faults. Nor may data meet an earlier release by accident.
//!
//! The state machine, the scheduler, the leader's admission checks and each host's reconciler are the real code. The
//! log, the hosts, the guests and the operator are simulated; consensus and fencing have simulations of their own.
//! `BLIXARD_SEEDS` sets the number of histories. `BLIXARD_SEED` replays one, and prints its trace if it fails.

mod data;
mod deployments;
mod evictions;
mod history;
mod holds;
mod host;
mod intent;
mod invariants;
mod mutations;
mod operator;
mod outcome;
mod plans;
mod releases;
mod requests;
mod restores;
mod rollouts;
mod rules;
mod seeds;
mod systems;
mod world;
