//! Relays in one process, with real certificates, sockets and files. The agents and QEMU are simulated.

mod cluster;
mod continuity;
mod damage;
mod dedicated;
mod full_disks;
mod fuzz;
mod guest;
mod host;
mod migrations;
mod monitor;
mod moves;
mod network;
mod older_copies;
mod orderly_stops;
mod patches;
mod peer;
mod peers;
mod primary_rollbacks;
mod released;
mod replicas;
mod resyncs;
mod rollbacks;
mod runner_histories;
mod slow_standbys;
mod verify;

const MIB: u64 = 1 << 20;
/// The image that every cluster starts with.
const DATA: &str = "data.img";

fn instance() -> blixard_model::types::InstanceId {
    "db-0".parse().unwrap()
}

/// Returns data without zeros, which differs between seeds and between pages.
fn pattern(seed: u64, bytes: u64) -> Vec<u8> {
    let mut random = fastrand::Rng::with_seed(seed);
    let period: Vec<u8> = (0..4099).map(|_| random.u8(1..)).collect();
    let bytes = usize::try_from(bytes).unwrap();
    let mut data = period.repeat(bytes.div_ceil(period.len()));
    data.truncate(bytes);
    data
}

/// Returns a generator for the seed in `BLIXARD_SEED`, or for a fixed one.
fn seeded() -> fastrand::Rng {
    let seed = std::env::var("BLIXARD_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("to reproduce, set BLIXARD_SEED={seed}");
    fastrand::Rng::with_seed(seed)
}
