//! The text of instances: their table, and `blixard vm show`.

use std::fmt::Write as _;

use blixard_proto::api as proto;
use blixard_proto::state::InstanceState;
use blixard_sys::amounts::count;
use blixard_sys::duration::age;

use super::{Style, or_dash};
use crate::output::releases;
use crate::output::table::{Cell, Colour, TextTable};
use crate::output::usage::InstanceDetails;
use crate::output::volumes::standby;
use crate::output::wrap::hang;
use crate::output::{services, width};

pub fn instances(instances: &[proto::Instance], style: Style) -> String {
    instance_table(instances, style).render(style.coloured)
}

pub fn instance_table(instances: &[proto::Instance], style: Style) -> TextTable {
    let row = |instance: &proto::Instance| -> Vec<Cell> {
        vec![
            instance.name.as_str().into(),
            Cell::new(instance.state.as_str(), instance_colour(instance.state())),
            or_dash(&instance.node).into(),
            style.since(instance.since).into(),
            instance.restarts.to_string().into(),
            or_dash(&instance.owner).into(),
            or_dash(&instance.all_addresses().join(",")).into(),
            instance.reason.as_str().into(),
        ]
    };
    let mut table = TextTable {
        header: vec!["VM", "STATE", "HOST", "AGE", "RESTARTS", "OWNER", "ADDRESSES", "REASON"],
        rows: instances.iter().map(row).collect(),
    };
    if instances.iter().all(|instance| instance.all_addresses().is_empty()) {
        table.remove_column("ADDRESSES");
    }
    table
}

pub fn instance_colour(state: Option<InstanceState>) -> Colour {
    use InstanceState::{Failed, Paused, Pending, Running, Starting, Stopped, Stopping, Suspended, Unknown, Unready};
    match state {
        Some(Running) => Colour::Good,
        Some(Failed | Unready | Suspended | Unknown) => Colour::Bad,
        Some(Stopped) => Colour::Faint,
        Some(Pending | Starting | Paused | Stopping) | None => Colour::Waiting,
    }
}

pub fn vm(named: &[proto::Instance], details: &[InstanceDetails], own: &[proto::Service], style: Style) -> String {
    let mut text = instances(named, style) + &services::text(own, width::stdout());
    for (instance, details) in named.iter().zip(details) {
        let _ = writeln!(text, "\n{}", instance.name);
        let mut field = |label: &str, value: &str| {
            let _ = writeln!(text, "{}", hang(&format!("  {label:<12}"), or_dash(value), width::stdout()));
        };

        let cpus = count(instance.vcpus as usize, "CPU");
        field("runner", &instance.runner);
        let declared = releases::describe(details.releases.declared.as_ref());
        match details.releases.running.first() {
            Some(other) => {
                field("declared", &declared);
                field("running", &releases::describe(other.release.as_ref()));
            }
            None => field("release", &declared),
        }
        field("reserved", &format!("{cpus}, {} MiB memory, {} MiB disk", instance.memory_mib, instance.disk_mib));
        if let Some(usage) = &details.usage {
            field("usage", &usage_summary(usage));
        }

        field("generation", &instance.generation.to_string());
        field("owner", &instance.owner);
        field("failover", &instance.failover);
        field("priority", &instance.priority.to_string());

        field("addresses", &instance.all_addresses().join(" "));
        for proto::Attachment { network, addresses, dns_name } in &instance.networks {
            field("network", format!("{network}: {} {dns_name}", addresses.join(" ")).trim_end());
        }

        field("disk limits", &disk_limits(instance));
        if !instance.volumes_host.is_empty() {
            field("volumes", &format!("on {}", instance.volumes_host));
            field("standby", &instance.standby.as_ref().map_or_default(standby));
            field(
                "last backup",
                &details.last_backup.map_or("never".to_owned(), |at| format!("{} ago", style.since(at))),
            );
        }
    }
    text
}

fn disk_limits(instance: &proto::Instance) -> String {
    let limits = [(instance.disk_bandwidth_mib, "MiB/s"), (instance.disk_iops, "IOPS")];
    let set = limits.iter().filter(|(limit, _)| *limit > 0).map(|(limit, unit)| format!("{limit} {unit}"));
    set.collect::<Vec<_>>().join(", ")
}

fn usage_summary(usage: &Result<proto::MeasureReply, String>) -> String {
    let (memory, time) = match usage {
        Ok(proto::MeasureReply { memory_bytes, processor_ns }) => (memory_bytes, processor_ns),
        Err(why) => return format!("unknown: {why}"),
    };
    let memory = memory.map_or_else(|| "memory not measured".to_owned(), |bytes| format!("{} MiB memory", bytes >> 20));
    let time = time.map_or_else(
        || "CPU time not measured".to_owned(),
        |time| format!("{} CPU time since start", age(time / 1_000_000)),
    );
    format!("{memory}, {time}")
}
