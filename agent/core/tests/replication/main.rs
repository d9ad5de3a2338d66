//! Deterministic simulation of volume replication and moves: no acknowledged write is lost, whatever fails.
//!
//! The state machine, the scheduler, the reconciler, the relay's orders and the rules in `Guard` and `CopyRecord` are the
//! real code. The log, the disks, the guest, the launcher, the relays and the operator are simulated; consensus and
//! fencing have simulations of their own. `BLIXARD_SEEDS` sets the number of histories. `BLIXARD_SEED` replays one, and
//! prints its trace if it fails. Live [`migration`]s, [`damage`], [`continuity`] and [`rollbacks`] have histories of
//! their own.

mod agent;
mod continuity;
mod damage;
mod disk;
mod guest;
mod history;
mod host;
mod invariants;
mod migration;
mod mutations;
mod network;
mod operator;
mod primary;
mod rollbacks;
mod seeds;
mod standby;
mod world;
