//! Metrics that every host exports about its agent, machine and VMs.

use std::time::Instant;

use blixard_host::net::exchange;
use blixard_proto::api as proto;

use super::scrape::{MetricLabels, Scrape, host_labels, instance_labels, number};
use crate::api::MemberStatus;

/// Adds the agent's metrics. `own` is `None` while the host is not a member.
pub fn agent(scrape: &mut Scrape, host: &str, own: Option<&MemberStatus>, is_complete: bool) {
    let version = vec![("version", env!("CARGO_PKG_VERSION").to_owned())];
    scrape.rows([()], |()| [host_labels(host), version.clone()].concat()).add(
        "blixard_agent_version",
        "Version of the agent, as a label. Always 1.",
        |()| 1.0,
    );

    scrape
        .rows([own], |_| host_labels(host))
        .add("blixard_agent_scrape_whole", "Whether this scrape is complete, with no metrics left out.", |_| {
            number(is_complete)
        })
        .add("blixard_agent_has_leader", "Whether the agent has a leader.", |own| {
            number(own.is_some_and(|own| own.raft_status.has_quorum()))
        })
        .add("blixard_agent_is_leader", "Whether the agent is the leader.", |own| {
            number(own.is_some_and(|own| own.is_leader))
        });

    membership(scrape, host, own);
    latency(scrape, host, own);
}

/// Adds the metrics that exist only while the host is a member.
fn membership(scrape: &mut Scrape, host: &str, own: Option<&MemberStatus>) {
    scrape
        .rows(own, |_| host_labels(host))
        .add("blixard_agent_applied_index", "Index of the last applied Raft log entry. Servers only.", |own| {
            own.raft_status.raft.map(|_| number(own.raft_status.applied))
        })
        .add(
            "blixard_agent_certificate_expiry_timestamp_seconds",
            "Time at which the host certificate expires.",
            |own| own.certificate_expires.map(|at| number(at.0) / 1e3),
        )
        .add(
            "blixard_agent_lease_margin_seconds",
            "Minimum remaining lease time in the last one to two hours.",
            |own| own.lease.map(|margin| margin.left.as_secs_f64()),
        );
}

fn latency(scrape: &mut Scrape, host: &str, own: Option<&MemberStatus>) {
    let syncs = own.filter(|own| own.raft_status.raft.is_some()).map(|own| own.latency.syncs);
    scrape
        .rows(syncs, |_| host_labels(host))
        .add("blixard_agent_wal_syncs_total", "Synced writes to the Raft log. Servers only.", |syncs| {
            number(syncs.count)
        })
        .add(
            "blixard_agent_wal_sync_seconds_total",
            "Time spent in synced writes to the Raft log. Servers only.",
            |syncs| syncs.total.as_secs_f64(),
        )
        .add(
            "blixard_agent_wal_sync_pending_seconds",
            "Age of the synced write to the Raft log that is in progress, or 0. Servers only.",
            |syncs| syncs.pending(Instant::now()).as_secs_f64(),
        );
    let round_trips = own.into_iter().flat_map(|own| own.latency.round_trips.all());
    scrape.rows(round_trips, |(server, _)| [host_labels(host), vec![("server", server.to_string())]].concat()).add(
        "blixard_agent_round_trip_seconds",
        "Duration of the host's last report to the server. Reports are sent every 5 seconds. Absent without a response \
         in 2 seconds.",
        |(_, time)| time.as_secs_f64(),
    );
}

/// Adds the resource usage of the machine and of its instances.
pub fn usage(scrape: &mut Scrape, host: &str, usage: &proto::MeasureHostReply) {
    machine_usage(scrape, host, usage);
    pressure(scrape, host, usage);
    instance_usage(scrape, host, &usage.instances);
}

fn machine_usage(scrape: &mut Scrape, host: &str, usage: &proto::MeasureHostReply) {
    scrape
        .rows([usage], |_| host_labels(host))
        .add("blixard_machine_cpus", "Number of CPUs of the machine.", |usage| number(usage.cpus))
        .add("blixard_machine_cpu_seconds_total", "CPU time used by the machine.", |usage| number(usage.busy_ns) / 1e9)
        .add("blixard_machine_memory_bytes", "Total memory of the machine.", |usage| number(usage.memory_bytes))
        .add("blixard_machine_memory_free_bytes", "Available memory of the machine.", |usage| {
            number(usage.free_memory_bytes)
        })
        .add("blixard_machine_disk_bytes", "Size of the data directory's file system.", |usage| {
            number(usage.disk_bytes)
        })
        .add("blixard_machine_disk_free_bytes", "Free space on the data directory's file system.", |usage| {
            number(usage.free_disk_bytes)
        })
        .add("blixard_machine_disk_read_bytes_total", "Bytes read from the physical disks.", |usage| {
            usage.read_bytes.map(number)
        })
        .add("blixard_machine_disk_written_bytes_total", "Bytes written to the physical disks.", |usage| {
            usage.written_bytes.map(number)
        })
        .add("blixard_machine_disk_operations_total", "Reads and writes on the physical disks.", |usage| {
            usage.disk_operations.map(number)
        })
        .add("blixard_machine_network_received_bytes_total", "Bytes received on the external links.", |usage| {
            number(usage.received_bytes)
        })
        .add("blixard_machine_network_sent_bytes_total", "Bytes sent on the external links.", |usage| {
            number(usage.sent_bytes)
        });
}

/// Adds the time for which the machine and each instance have waited for CPU, memory and IO.
fn pressure(scrape: &mut Scrape, host: &str, usage: &proto::MeasureHostReply) {
    scrape.rows(stalls(&host_labels(host), usage.pressure), |(labels, _)| labels.clone()).add(
        "blixard_machine_pressure_seconds_total",
        "Time in which at least one task of the machine has waited for the resource: cpu, memory or io.",
        |(_, seconds)| *seconds,
    );

    let instance_stalls = usage
        .instances
        .iter()
        .flat_map(|vm| stalls(&[instance_labels(&vm.instance), host_labels(host)].concat(), vm.pressure));
    scrape.rows(instance_stalls, |(labels, _)| labels.clone()).add(
        "blixard_vm_pressure_seconds_total",
        "Time in which at least one thread of the instance has waited for the resource: cpu, memory or io.",
        |(_, seconds)| *seconds,
    );
}

fn instance_usage(scrape: &mut Scrape, host: &str, instances: &[proto::InstanceUse]) {
    scrape
        .rows(instances, |vm| [instance_labels(&vm.instance), host_labels(host)].concat())
        .add("blixard_vm_cpu_seconds_total", "CPU time used by the instance.", |vm| {
            vm.processor_ns.map(|ns| number(ns) / 1e9)
        })
        .add("blixard_vm_memory_bytes", "Memory used by the instance.", |vm| vm.memory_bytes.map(number))
        .add("blixard_vm_disk_bytes", "Disk space used by the instance's volumes.", |vm| vm.disk_bytes.map(number))
        .add("blixard_vm_disk_read_bytes_total", "Bytes read from disk.", |vm| vm.read_bytes.map(number))
        .add("blixard_vm_disk_written_bytes_total", "Bytes written to disk.", |vm| vm.written_bytes.map(number))
        .add("blixard_vm_disk_operations_total", "Disk reads and writes.", |vm| vm.disk_operations.map(number))
        .add("blixard_vm_network_received_bytes_total", "Bytes received by the guest.", |vm| {
            vm.received_bytes.map(number)
        })
        .add("blixard_vm_network_sent_bytes_total", "Bytes sent by the guest.", |vm| vm.sent_bytes.map(number));
}

/// Returns the stall time of each resource in seconds, with `labels` and the resource's own.
fn stalls(labels: &[(&'static str, String)], pressure: Option<proto::Pressure>) -> [(MetricLabels, Option<f64>); 3] {
    let proto::Pressure { cpu_us, memory_us, io_us } = pressure.unwrap_or_default();
    [("cpu", cpu_us), ("memory", memory_us), ("io", io_us)].map(|(resource, micros)| {
        ([labels, &[("resource", resource.to_owned())]].concat(), micros.map(|micros| number(micros) / 1e6))
    })
}

/// Adds what must be known even without a leader about the copies of this host's volumes.
pub fn copies(scrape: &mut Scrape, host: &str, statuses: &[proto::RelayStatus]) {
    scrape.rows(statuses, |copy| [instance_labels(&copy.instance), host_labels(host)].concat()).add(
        "blixard_vm_writes_waiting",
        "Whether the guest's writes wait, because neither its standby nor a quorum responds. Only for VMs with a \
         standby.",
        |copy| number(copy.writes_wait),
    );
}

/// Adds the instances that this host has suspended. There is usually no leader to report them.
pub fn suspension(scrape: &mut Scrape, host: &str, suspension: Option<&proto::Suspension>) {
    let instances = suspension.into_iter().flat_map(|suspension| &suspension.instances);
    scrape.rows(instances, |instance| [instance_labels(instance), host_labels(host)].concat()).add(
        "blixard_vm_suspended",
        "1 while the instance is suspended, because its host has no lease. Otherwise absent.",
        |_| 1.0,
    );
}

pub fn network(scrape: &mut Scrape, host: &str, status: &exchange::NetworkStatus) {
    scrape.rows(&status.connections, |(vm, _)| [vec![("vm", vm.to_string())], host_labels(host)].concat()).add(
        "blixard_service_connections_total",
        "Connections and UDP flows that the host has sent to the replicas of the service. Updated every 5 to 10 \
         seconds.",
        |(_, count)| number(**count),
    );
    let counters = status.firewalls.counters.iter().flat_map(|(vm, all)| all.iter().map(move |counter| (vm, counter)));
    scrape
        .rows(counters, |(vm, counter)| {
            let own = vec![
                ("vm", vm.to_string()),
                ("direction", counter.direction.to_string()),
                ("rule", counter.rule.clone()),
            ];
            [own, host_labels(host)].concat()
        })
        .add(
            "blixard_firewall_packets_total",
            "Packets that a rule of the VM's firewall has allowed on the host. The rule named drop counts the dropped \
             packets.",
            |(_, counter)| number(counter.packets),
        );
}
