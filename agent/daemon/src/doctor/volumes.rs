//! The check of the file systems with a host's volumes and its data directory.

use super::{CheckVerdict, ClusterFacts, Host, fault, or_ok, warning};

const PERSIST: &str = "put the data directory on a persistent file system; with impermanence, add it to the directories in \
    environment.persistence";

pub fn volumes(host: &Host, _: &ClusterFacts) -> Vec<CheckVerdict> {
    let Some(storage) = &host.facts.storage else { return Vec::new() };
    let faults = storage.problems.iter().map(|problem| fault(&problem.message, &problem.hint));
    let in_memory =
        storage.in_memory.iter().map(|path| fault(format!("{path} is in memory, and is lost at a reboot"), PERSIST));
    let ephemeral = storage.is_on_ephemeral_root.then(|| {
        warning("the data directory is on the root file system, which this host seems to erase at boot", PERSIST)
    });
    or_ok(faults.chain(in_memory).chain(ephemeral), "no fault of the disks with the volumes was found")
}
