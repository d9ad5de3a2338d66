//! Metrics that every host exports about its agent, machine and VMs.

use blixard_proto::api as proto;

use super::scrape::{Scrape, host_labels, instance_labels, number};
use crate::api::MemberStatus;

/// Adds the agent's metrics. `own` is `None` while the host is not a member.
pub fn agent(scrape: &mut Scrape, host: &str, own: Option<&MemberStatus>, is_complete: bool) {
    let version = vec![("version", env!("CARGO_PKG_VERSION").to_owned())];
    scrape.rows([()], |()| [host_labels(host), version.clone()].concat()).add(
        "blixard_agent_version",
        "Always 1.",
        |()| 1.0,
    );
    scrape
        .rows([own], |_| host_labels(host))
        .add("blixard_agent_scrape_whole", "Whether no part of these metrics is left out.", |_| number(is_complete))
        .add("blixard_agent_has_leader", "Whether it knows a leader.", |own| {
            number(own.is_some_and(|own| own.raft_status.has_quorum()))
        })
        .add("blixard_agent_is_leader", "Whether it leads.", |own| number(own.is_some_and(|own| own.is_leader)));
    scrape
        .rows(own, |_| host_labels(host))
        .add("blixard_agent_applied_index", "Last log entry in the state of a server.", |own| {
            own.raft_status.raft.map(|_| number(own.raft_status.applied))
        })
        .add("blixard_agent_certificate_expiry_timestamp_seconds", "End of its certificate.", |own| {
            own.certificate_expires.map(|at| number(at.0) / 1e3)
        })
        .add(
            "blixard_agent_lease_margin_seconds",
            "Least time left of its lease, in the last one to two hours.",
            |own| own.lease.map(|margin| margin.left.as_secs_f64()),
        );
}

pub fn usage(scrape: &mut Scrape, host: &str, usage: &proto::MeasureHostReply) {
    scrape
        .rows([usage], |_| host_labels(host))
        .add("blixard_machine_cpus", "Processors.", |usage| number(usage.cpus))
        .add("blixard_machine_cpu_seconds_total", "Processor time used.", |usage| number(usage.busy_ns) / 1e9)
        .add("blixard_machine_memory_bytes", "Memory.", |usage| number(usage.memory_bytes))
        .add("blixard_machine_memory_free_bytes", "Memory available.", |usage| number(usage.free_memory_bytes))
        .add("blixard_machine_disk_bytes", "Size of the data directory's file system.", |usage| {
            number(usage.disk_bytes)
        })
        .add("blixard_machine_disk_free_bytes", "Room left on it.", |usage| number(usage.free_disk_bytes));
    scrape
        .rows(&usage.instances, |vm| [instance_labels(&vm.instance), host_labels(host)].concat())
        .add("blixard_vm_cpu_seconds_total", "Processor time used.", |vm| vm.processor_ns.map(|ns| number(ns) / 1e9))
        .add("blixard_vm_memory_bytes", "Memory in use.", |vm| vm.memory_bytes.map(number))
        .add("blixard_vm_disk_bytes", "Room that its volumes take.", |vm| vm.disk_bytes.map(number))
        .add("blixard_vm_disk_read_bytes_total", "Read from disks.", |vm| vm.read_bytes.map(number))
        .add("blixard_vm_disk_written_bytes_total", "Written to disks.", |vm| vm.written_bytes.map(number))
        .add("blixard_vm_network_received_bytes_total", "Received by its guest.", |vm| vm.received_bytes.map(number))
        .add("blixard_vm_network_sent_bytes_total", "Sent by its guest.", |vm| vm.sent_bytes.map(number));
}
