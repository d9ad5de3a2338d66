//! The check of what a host's hypervisors can reach.

use blixard_proto::api as proto;

use super::{CheckVerdict, ClusterFacts, Host, fault, or_ok, warning};

/// After an upgrade, every instance has a gap.
const MAX_NAMES: usize = 5;

pub fn confinement(host: &Host, _: &ClusterFacts) -> Vec<CheckVerdict> {
    let Some(proto::HostConfinement { gaps, links }) = &host.facts.confinement else { return Vec::new() };
    let gaps = gaps.iter().map(|gap| warning(format!("{}: {}", names(&gap.instances), gap.found), &gap.fix));
    let links = links.iter().map(|link| fault(format!("the next start of a VM will fail: {}", link.found), &link.fix));
    or_ok(links.chain(gaps), "each hypervisor sees only its own VM")
}

fn names(instances: &[String]) -> String {
    match instances.split_at_checked(MAX_NAMES) {
        Some((first, others @ [_, ..])) => format!("{} and {} more", first.join(", "), others.len()),
        _ => instances.join(", "),
    }
}
