//! The text of instances: their table, and `blixard vm show`.

use std::fmt::Write as _;

use blixard_proto::api as proto;
use blixard_proto::state::InstanceState;
use blixard_sys::amounts::count;
use blixard_sys::duration::age;

use super::{Style, or_dash};
use crate::output::table::{Cell, Colour, Table};
use crate::output::usage::InstanceUsage;

pub fn instances(instances: &[proto::Instance], style: Style) -> String {
    instance_table(instances, style).render(style.coloured)
}

pub fn instance_table(instances: &[proto::Instance], style: Style) -> Table {
    let row = |instance: &proto::Instance| -> Vec<Cell> {
        vec![
            instance.name.as_str().into(),
            Cell::new(instance.state.as_str(), instance_colour(instance.state())),
            or_dash(&instance.node).into(),
            style.since(instance.since).into(),
            instance.restarts.to_string().into(),
            or_dash(&instance.owner).into(),
            or_dash(&instance.addresses.join(",")).into(),
            instance.reason.as_str().into(),
        ]
    };
    let mut table = Table {
        header: vec!["VM", "STATE", "HOST", "AGE", "RESTARTS", "OWNER", "ADDRESSES", "REASON"],
        rows: instances.iter().map(row).collect(),
    };
    if instances.iter().all(|instance| instance.addresses.is_empty()) {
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

pub fn vm(named: &[proto::Instance], usage: &[InstanceUsage], style: Style) -> String {
    let mut text = instances(named, style);
    for (instance, usage) in named.iter().zip(usage) {
        let usage =
            usage.as_ref().map_or_else(String::new, |usage| format!("\n  usage       {}", self::usage_summary(usage)));
        let _ = writeln!(
            text,
            "\n{}\n  runner      {}\n  reserved    {}, {} MiB memory, {} MiB disk{usage}\n  generation  {}\n  owner       {}\n  \
             failover    {}\n  priority    {}\n  addresses   {}",
            instance.name,
            instance.runner,
            count(instance.vcpus as usize, "CPU"),
            instance.memory_mib,
            instance.disk_mib,
            instance.generation,
            or_dash(&instance.owner),
            or_dash(&instance.failover),
            instance.priority,
            or_dash(&instance.addresses.join(" "))
        );
    }
    text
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
