//! Deterministic simulation of lease renewals on slow disks and links. A host that can reach a working majority must
//! keep its lease.
//!
//! The Raft driver with its default settings, the read rounds and the timeouts are the real code. Disks, TCP
//! connections and the path of a renewal are models. `BLIXARD_SEEDS` sets the number of runs of each condition, and
//! `BLIXARD_SEED` replays one.

mod elections;
mod leases;
mod server;
mod transfers;
mod world;

use blixard_testkit::sim::seeds::run_seeds;

const SEEDS: u64 = 12;

fn for_each_seed(simulate: impl Fn(u64)) {
    for part in 0..4 {
        run_seeds(part, SEEDS, &simulate, drop);
    }
}
