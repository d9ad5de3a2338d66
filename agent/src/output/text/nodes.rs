//! The text of hosts: their table, and `blixard node show`.

use std::fmt::Write as _;

use blixard_proto::api as proto;
use blixard_proto::state::{Availability, LeaseState};

use super::Style;
use super::instances::instances;
use crate::output::table::{Cell, Colour, TextTable};
use crate::output::width;
use crate::output::wrap::fold;

pub fn nodes(nodes: &[proto::Node], style: Style) -> String {
    let mut table = node_table(nodes, style);
    table.fit(width::stdout(), &["ADDRESS", "AGE"]);
    table.render(style.coloured)
}

pub fn node_table(nodes: &[proto::Node], style: Style) -> TextTable {
    let mut nodes: Vec<_> = nodes.iter().collect();
    nodes.sort_by_key(|node| &node.name);
    TextTable {
        header: vec!["HOST", "ROLE", "STATE", "AGE", "LEASE", "CPUS FREE", "MEMORY FREE", "DISK FREE", "ADDRESS"],
        rows: nodes.iter().map(|node| node_row(node, style)).collect(),
    }
}

fn node_row(node: &proto::Node, style: Style) -> Vec<Cell> {
    let worker = node.worker.clone().unwrap_or_default();
    let amount = |amount: Option<proto::Amount>, unit: &str| match amount {
        // Nothing can be placed on an unreachable node or a witness, so its capacity is hidden.
        Some(amount) if node.alive && !node.is_witness() => format!("{}/{}{unit}", amount.free, amount.total),
        _ => "-".to_owned(),
    };
    let state = match node.availability() {
        _ if !node.alive => Cell::new("unreachable", Colour::Bad),
        _ if node.leaving => Cell::new("leaving", Colour::Bad),
        Some(Availability::Draining) if node.held == 0 => Cell::new("drained", Colour::Waiting),
        Some(Availability::Cordoned | Availability::Draining | Availability::Rebooting) => {
            Cell::new(&node.availability, Colour::Waiting)
        }
        Some(Availability::Active) | None => Cell::new("alive", Colour::Good),
    };
    let lease = match node.lease() {
        _ if node.lease.is_empty() => Cell::new("-", Colour::Plain),
        Some(LeaseState::NoFence) => Cell::new("-", Colour::Plain),
        Some(LeaseState::Armed) => Cell::new(format!("armed, epoch {}", node.epoch), Colour::Good),
        Some(LeaseState::Fenced | LeaseState::Dead) => Cell::new(&node.lease, Colour::Bad),
        Some(LeaseState::Unarmed) | None => Cell::new(&node.lease, Colour::Waiting),
    };
    vec![
        node.name.as_str().into(),
        node.role.as_str().into(),
        state,
        style.since(node.since).into(),
        lease,
        if node.is_witness() { "witness".into() } else { amount(worker.cpus, "").into() },
        amount(worker.memory_mib, " MiB").into(),
        amount(worker.disk_mib, " MiB").into(),
        node.address.as_str().into(),
    ]
}

pub fn node(node: &proto::Node, instances: &[proto::Instance], style: Style) -> String {
    let worker = node.worker.clone().unwrap_or_default();
    let mut text = node_table(std::slice::from_ref(node), style).render(style.coloured);

    let cpus = worker.cpus_before_overcommit();
    let vcpus = worker.cpus.unwrap_or_default().total;
    let overcommit = if vcpus > cpus { format!(", overcommitted to {vcpus} vCPUs") } else { String::new() };
    let mut labels: Vec<_> = worker.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    labels.sort();

    let _ = writeln!(text, "\nid          {}", node.id);
    let _ = writeln!(text, "system      {}", worker.system);
    let _ = writeln!(text, "cpus        {cpus}{overcommit}");
    let _ = writeln!(text, "kvm         {}", if worker.kvm { "yes" } else { "no" });
    let _ = writeln!(text, "hypervisors {}", worker.hypervisors.join(" "));
    let _ = writeln!(text, "labels      {}", if labels.is_empty() { "-".to_owned() } else { labels.join(" ") });
    for proto::Attachment { network, addresses, .. } in &node.networks {
        let _ = writeln!(text, "network     {network}: {}", addresses.first().map_or("not set up", String::as_str));
    }
    if !worker.no_fence.is_empty() {
        let _ = writeln!(text, "no fence    {}", worker.no_fence);
    }

    let here: Vec<_> = instances.iter().filter(|instance| instance.node == node.name).cloned().collect();
    if !here.is_empty() {
        let _ = write!(text, "\n{}", self::instances(&here, style));
    }
    fold(&text, width::stdout())
}
