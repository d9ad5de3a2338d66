//! Reports what the confinement of this host's hypervisors leaves open.

use std::collections::BTreeMap;

use blixard_host::confinement::gaps_of;
use blixard_host::run_dir::RunDir;
use blixard_model::types::{InstanceId, StorePath};
use blixard_proto::api as proto;

/// Adds the gaps of the `running` instances to the other reports about guests.
pub fn report(run_dir: &RunDir, running: &BTreeMap<InstanceId, StorePath>, guests: &mut Vec<proto::GuestReport>) {
    for id in running.keys() {
        let exposures: Vec<_> = gaps_of(run_dir, id).iter().map(ToString::to_string).collect();
        if exposures.is_empty() {
            continue;
        }

        let instance = id.to_string();
        match guests.iter_mut().find(|guest| guest.instance == instance) {
            Some(guest) => guest.exposures = exposures,
            None => guests.push(proto::GuestReport { instance, exposures, ..<_>::default() }),
        }
    }
}
