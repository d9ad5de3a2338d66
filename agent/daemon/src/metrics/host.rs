//! Metrics that every host exports about its agent, machine and VMs.

use blixard_proto::api as proto;

use super::scrape::{Sheet, number, of_host, of_instance};
use crate::api::Own;

/// Adds the agent's metrics. `own` is `None` while the host is not a member.
pub fn agent(sheet: &mut Sheet, host: &str, own: Option<&Own>, is_whole: bool) {
    let version = vec![("version", env!("CARGO_PKG_VERSION").to_owned())];
    sheet
        .about([()], |()| [of_host(host), version.clone()].concat())
        .add("blixard_agent_version", "Always 1.", |()| 1.0);
    sheet
        .about([own], |_| of_host(host))
        .add("blixard_agent_scrape_whole", "Whether no part of these metrics is left out.", |_| number(is_whole))
        .add("blixard_agent_has_leader", "Whether it knows a leader.", |own| {
            number(own.is_some_and(|own| own.standing.has_quorum()))
        })
        .add("blixard_agent_is_leader", "Whether it leads.", |own| number(own.is_some_and(|own| own.leads)));
    sheet
        .about(own, |_| of_host(host))
        .add("blixard_agent_applied_index", "Last log entry in the state of a server.", |own| {
            own.standing.raft.map(|_| number(own.standing.applied))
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

pub fn uses(sheet: &mut Sheet, host: &str, uses: &proto::MeasureHostReply) {
    sheet
        .about([uses], |_| of_host(host))
        .add("blixard_machine_cpus", "Processors.", |uses| number(uses.cpus))
        .add("blixard_machine_cpu_seconds_total", "Processor time used.", |uses| number(uses.busy_ns) / 1e9)
        .add("blixard_machine_memory_bytes", "Memory.", |uses| number(uses.memory_bytes))
        .add("blixard_machine_memory_free_bytes", "Memory available.", |uses| number(uses.free_memory_bytes))
        .add("blixard_machine_disk_bytes", "Size of the data directory's file system.", |uses| number(uses.disk_bytes))
        .add("blixard_machine_disk_free_bytes", "Room left on it.", |uses| number(uses.free_disk_bytes));
    sheet
        .about(&uses.instances, |vm| [of_instance(&vm.instance), of_host(host)].concat())
        .add("blixard_vm_cpu_seconds_total", "Processor time used.", |vm| vm.processor_ns.map(|ns| number(ns) / 1e9))
        .add("blixard_vm_memory_bytes", "Memory in use.", |vm| vm.memory_bytes.map(number))
        .add("blixard_vm_disk_bytes", "Room that its volumes take.", |vm| vm.disk_bytes.map(number))
        .add("blixard_vm_disk_read_bytes_total", "Read from disks.", |vm| vm.read_bytes.map(number))
        .add("blixard_vm_disk_written_bytes_total", "Written to disks.", |vm| vm.written_bytes.map(number))
        .add("blixard_vm_network_received_bytes_total", "Received by its guest.", |vm| vm.received_bytes.map(number))
        .add("blixard_vm_network_sent_bytes_total", "Sent by its guest.", |vm| vm.sent_bytes.map(number));
}
