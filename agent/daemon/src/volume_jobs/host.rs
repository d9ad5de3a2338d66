//! Chooses the host of a job for an instance whose own host cannot run it.

use blixard_model::types::Availability;
use blixard_proto::api as proto;

/// Returns the host that has responded, which may be the only one with the backups. For a witness, returns the reachable
/// host with the most free memory instead, preferably an active one. If there is none, the witness refuses a restore.
pub fn substitute(status: &proto::StatusReply) -> String {
    let own = status.cluster.as_ref().map_or("", |cluster| cluster.answered_by.as_str());
    if !status.nodes.iter().any(|host| host.name == own && host.is_witness()) {
        return own.to_owned();
    }
    let candidates = status.nodes.iter().filter(|host| host.alive && host.worker.is_some() && !host.is_witness());
    let best = candidates.max_by_key(|host| {
        let is_active = !host.leaving && host.availability() == Some(Availability::Active);
        let memory_mib = host.worker.as_ref().and_then(|worker| worker.memory_mib).unwrap_or_default();
        (is_active, memory_mib.free)
    });
    best.map_or(own, |host| host.name.as_str()).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(name: &str, cpus: u64, free_mib: u64) -> proto::Node {
        let worker = proto::Worker {
            cpus: Some(proto::Amount { free: 0, total: cpus }),
            memory_mib: Some(proto::Amount { free: free_mib, total: free_mib }),
            ..<_>::default()
        };
        let availability = "active".to_owned();
        proto::Node { name: name.to_owned(), alive: true, availability, worker: Some(worker), ..<_>::default() }
    }

    fn chosen_by(own: &str, hosts: &[proto::Node]) -> String {
        let cluster = Some(proto::Cluster { answered_by: own.to_owned(), ..<_>::default() });
        substitute(&proto::StatusReply { cluster, nodes: hosts.to_vec(), ..<_>::default() })
    }

    #[test]
    fn a_witness_leaves_a_job_to_a_host_that_runs_vms() {
        let mut hosts = [host("alpha", 4, 100), host("beta", 4, 200), host("gamma", 0, 900)];
        assert_eq!(chosen_by("alpha", &hosts), "alpha");
        assert_eq!(chosen_by("gamma", &hosts), "beta");
        hosts[1] = proto::Node { availability: "cordoned".to_owned(), ..host("beta", 4, 200) };
        assert_eq!(chosen_by("gamma", &hosts), "alpha");
        hosts[0].alive = false;
        assert_eq!(chosen_by("gamma", &hosts), "beta");
    }
}
