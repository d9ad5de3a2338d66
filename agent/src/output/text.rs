//! Renders API replies as text. Rendering is pure, given a [`Style`].

use std::fmt::Write as _;

use blixard_core::untrusted::escape;
use blixard_proto::api as proto;
use blixard_proto::state::{Availability, InstanceState, LeaseState, TaskState, TokenState, VolumeState};
use blixard_sys::amounts::count;
use blixard_sys::duration::age;
use blixard_sys::wall_clock::now;

use super::migrations::outcome;
use super::table::{Cell, Colour, Table, paint, render, wants_colour};
use super::volumes::standby;
use crate::output::usage::InstanceUsage;

/// The inputs to rendering other than the reply.
#[derive(Clone, Copy)]
pub struct Style {
    /// Unix time in milliseconds.
    pub now: u64,
    pub coloured: bool,
}

impl Style {
    pub(super) fn since(self, since: u64) -> String {
        if since == 0 { "-".to_owned() } else { age(self.now.saturating_sub(since)) }
    }
}

pub fn nodes(nodes: &[proto::Node], style: Style) -> String {
    node_table(nodes, style).render(style.coloured)
}

pub(super) fn node_table(nodes: &[proto::Node], style: Style) -> Table {
    Table {
        header: vec!["HOST", "ROLE", "STATE", "AGE", "LEASE", "CPUS FREE", "MEMORY FREE", "DISK FREE", "ADDRESS"],
        rows: nodes.iter().map(|node| node_row(node, style)).collect(),
    }
}

fn node_row(node: &proto::Node, style: Style) -> Vec<Cell> {
    let worker = node.worker.clone().unwrap_or_default();
    let amount = |amount: Option<proto::Amount>, unit: &str| match amount {
        // Nothing can be placed on an unreachable node, so its capacity is hidden.
        Some(amount) if node.alive => format!("{}/{}{unit}", amount.free, amount.total),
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
        amount(worker.cpus, "").into(),
        amount(worker.memory_mib, " MiB").into(),
        amount(worker.disk_mib, " MiB").into(),
        node.address.as_str().into(),
    ]
}

pub fn instances(instances: &[proto::Instance], style: Style) -> String {
    instance_table(instances, style).render(style.coloured)
}

pub(super) fn instance_table(instances: &[proto::Instance], style: Style) -> Table {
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

fn or_dash(text: &str) -> &str {
    if text.is_empty() { "-" } else { text }
}

fn instance_colour(state: Option<InstanceState>) -> Colour {
    use InstanceState::{Failed, Paused, Pending, Running, Starting, Stopped, Stopping, Suspended, Unknown, Unready};
    match state {
        Some(Running) => Colour::Good,
        Some(Failed | Unready | Suspended | Unknown) => Colour::Bad,
        Some(Stopped) => Colour::Faint,
        Some(Pending | Starting | Paused | Stopping) | None => Colour::Waiting,
    }
}

fn task_colour(state: Option<TaskState>) -> Colour {
    match state {
        Some(TaskState::Running | TaskState::Done) => Colour::Good,
        Some(TaskState::Failed) => Colour::Bad,
        Some(TaskState::Cancelled) => Colour::Faint,
        Some(TaskState::Pending | TaskState::Placed | TaskState::Skipped) | None => Colour::Waiting,
    }
}

pub fn node(node: &proto::Node, instances: &[proto::Instance], style: Style) -> String {
    let worker = node.worker.clone().unwrap_or_default();
    let mut text = nodes(std::slice::from_ref(node), style);
    let labels = worker.labels.iter().map(|(key, value)| format!("{key}={value}"));
    let mut labels: Vec<String> = labels.collect();
    labels.sort();
    let _ = writeln!(text, "\nid          {}", node.id);
    let _ = writeln!(text, "system      {}", worker.system);
    let cpus = worker.cpus_before_overcommit();
    let vcpus = worker.cpus.unwrap_or_default().total;
    let overcommit = if vcpus > cpus { format!(", overcommitted to {vcpus} vCPUs") } else { String::new() };
    let _ = writeln!(text, "cpus        {cpus}{overcommit}");
    let _ = writeln!(text, "kvm         {}", if worker.kvm { "yes" } else { "no" });
    let _ = writeln!(text, "hypervisors {}", worker.hypervisors.join(" "));
    let _ = writeln!(text, "labels      {}", if labels.is_empty() { "-".to_owned() } else { labels.join(" ") });
    if !worker.no_fence.is_empty() {
        let _ = writeln!(text, "no fence    {}", worker.no_fence);
    }
    let here: Vec<_> = instances.iter().filter(|instance| instance.node == node.name).cloned().collect();
    if !here.is_empty() {
        let _ = write!(text, "\n{}", self::instances(&here, style));
    }
    text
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

pub fn explained(reply: &proto::ExplainReply, style: Style) -> String {
    let mut text = String::new();
    for explained in &reply.instances {
        let instance = explained.instance.clone().unwrap_or_default();
        let state = paint(&instance.state, instance_colour(instance.state()), style.coloured);
        let place = if instance.node.is_empty() { String::new() } else { format!(" on {}", instance.node) };
        let since = if instance.since == 0 { String::new() } else { format!(" (for {})", style.since(instance.since)) };
        let _ = writeln!(text, "{} is {state}{place}{since}", instance.name);
        let _ = writeln!(
            text,
            "  requires {}, {} MiB memory including hypervisor overhead, {} MiB disk",
            count(instance.vcpus as usize, "CPU"),
            instance.memory_mib,
            instance.disk_mib
        );
        if instance.restarts > 0 {
            let _ = writeln!(text, "  restarted {} on this host", count(instance.restarts as usize, "time"));
        }
        if !instance.volumes_host.is_empty() {
            let copy = instance.standby.as_ref().map(|copy| format!(", {}", standby(copy)));
            let _ = writeln!(text, "  volumes on {}{}", instance.volumes_host, copy.unwrap_or_default());
        }
        let last = instance.last_migration.as_ref().map(|last| format!("its last migration {}", outcome(last)));
        for line in [&explained.failover, &explained.migration].into_iter().chain(&last).filter(|line| !line.is_empty())
        {
            let _ = writeln!(text, "  {}", escape(line));
        }
        if !explained.rules.is_empty() {
            let _ = writeln!(text, "  placement rules: {}", escape(&explained.rules));
        }
        if instance.node.is_empty() {
            let awaits_copy = instance.installing_copy || instance.standby.is_some();
            if instance.state() == Some(InstanceState::Stopped) || (awaits_copy && !instance.reason.is_empty()) {
                let _ = writeln!(text, "  {}", escape(&instance.reason));
            }
            text += &verdicts(explained, "eligible");
            continue;
        }
        if !instance.reason.is_empty() {
            let _ = writeln!(text, "  {}", escape(&instance.reason));
        }
        let _ = writeln!(
            text,
            "  placement generation {}: unless an operator chose the host, the scheduler picked the eligible host with the \
             fewest replicas of {}, then by its preferences and by free capacity",
            instance.generation, instance.vm
        );
        text += &verdicts(explained, "also eligible");
    }
    text
}

/// Lists the other hosts, each as `eligible` or with its reasons. An older agent sends one reason and no remedy.
fn verdicts(explained: &proto::Explained, eligible: &str) -> String {
    let mut text = String::new();
    let mut reasons = explained.ineligible.iter().peekable();
    for proto::Verdict { node, obstacle } in &explained.verdicts {
        if reasons.peek().is_none_or(|next| next.node != *node) {
            let _ = writeln!(text, "  {node}: {}", escape(if obstacle.is_empty() { eligible } else { obstacle }));
        }
        while let Some(proto::Ineligibility { reason, remedy, .. }) = reasons.next_if(|next| next.node == *node) {
            let _ = writeln!(text, "  {node}: {}\n    hint: {}", escape(reason), escape(remedy));
        }
    }
    text
}

pub fn plan(reply: &proto::PlanReply, style: Style) -> String {
    let row = |planned: &proto::Planned| -> Vec<Cell> {
        let colour = match planned.action.as_str() {
            "start" => Colour::Good,
            "stop" | "down" => Colour::Bad,
            _ => Colour::Waiting,
        };
        vec![Cell::new(planned.action.as_str(), colour), planned.instance.as_str().into(), planned.why.as_str().into()]
    };
    let rows: Vec<Vec<Cell>> = reply.planned.iter().map(row).collect();
    let mut text = String::new();
    if !rows.is_empty() {
        text = render(&["ACTION", "VM", "REASON"], &rows, style.coloured);
    }
    for line in &reply.settings {
        let _ = writeln!(text, "{line}");
    }
    for what in &reply.unknown {
        let _ = writeln!(text, "{}", proto::unknown_line(what));
    }
    let _ = writeln!(text, "{} changed, {} unchanged", rows.len(), reply.unchanged);
    text
}

pub fn manifests(reply: &proto::ListManifestsReply, style: Style) -> String {
    let short = |hash: &str| hash.get(..12).unwrap_or(hash).to_owned();
    let last = reply.heads.len().saturating_sub(1);
    let rows: Vec<Vec<Cell>> = reply
        .heads
        .iter()
        .enumerate()
        .map(|(position, head)| {
            let state = if position == last {
                Cell::new("current", Colour::Good)
            } else {
                Cell::new("previous", Colour::Faint)
            };
            vec![
                short(&head.hash).into(),
                state,
                style.since(head.at).into(),
                head.from.as_str().into(),
                head.diff.len().to_string().into(),
            ]
        })
        .chain(reply.held.iter().map(|held| {
            vec![
                short(&held.hash).into(),
                Cell::new("pending", Colour::Waiting),
                style.since(held.since).into(),
                held.node.as_str().into(),
                held.diff.len().to_string().into(),
            ]
        }))
        .collect();
    let mut text = render(&["MANIFEST", "STATE", "AGE", "FROM", "CHANGES"], &rows, style.coloured);
    for held in &reply.held {
        let _ = writeln!(text, "\n{} declares {}; accepting it would change:", held.node, short(&held.hash));
        for line in &held.diff {
            let _ = writeln!(text, "  {line}");
        }
    }
    text
}

pub fn tokens(reply: &proto::ListTokensReply, style: Style) -> String {
    let row = |token: &proto::Token| -> Vec<Cell> {
        let left = token.expires.saturating_sub(style.now);
        let (state, colour) = match token.state() {
            Some(TokenState::Unused) if left > 0 => (token.state.as_str(), Colour::Good),
            Some(TokenState::Unused) => ("expired", Colour::Faint),
            Some(TokenState::Used | TokenState::Revoked) | None => (token.state.as_str(), Colour::Faint),
        };
        let until = if left > 0 { age(left) } else { "-".to_owned() };
        vec![
            token.id.as_str().into(),
            Cell::new(state, colour),
            style.since(token.created).into(),
            until.into(),
            or_dash(&token.role).into(),
            or_dash(&token.node).into(),
        ]
    };
    let rows: Vec<Vec<Cell>> = reply.tokens.iter().map(row).collect();
    render(&["TOKEN", "STATE", "AGE", "EXPIRES IN", "ROLE", "HOST"], &rows, style.coloured)
}

pub fn volumes(volumes: &[proto::Volumes], style: Style) -> String {
    let row = |volumes: &proto::Volumes| -> Vec<Cell> {
        let colour = if volumes.state() == Some(VolumeState::Used) { Colour::Good } else { Colour::Faint };
        let size = (volumes.size_mib > 0).then(|| blixard_sys::amounts::size(volumes.size_mib.saturating_mul(1 << 20)));
        let set_aside = volumes.set_aside.as_ref().map(super::volumes::set_aside);
        vec![
            volumes.directory.as_str().into(),
            volumes.node.as_str().into(),
            Cell::new(&volumes.state, colour),
            style.since(volumes.backed_up).into(),
            or_dash(&size.unwrap_or_default()).into(),
            or_dash(&set_aside.unwrap_or_default()).into(),
        ]
    };
    let rows: Vec<Vec<Cell>> = volumes.iter().map(row).collect();
    render(&["DIRECTORY", "HOST", "STATE", "LAST BACKUP", "SIZE", "SET ASIDE"], &rows, style.coloured)
}

pub fn tasks(reply: &proto::ListTasksReply, style: Style) -> String {
    let has_titles = reply.tasks.iter().any(|task| !task.title.is_empty());
    let row = |task: &proto::Task| -> Vec<Cell> {
        let result = if task.exit.is_empty() { &task.reason } else { &task.exit };
        let again = if task.again.is_empty() { String::new() } else { format!(", retried as {}", task.again) };
        let mut row = vec![
            task.name.as_str().into(),
            Cell::new(task.state.as_str(), task_colour(task.state())),
            or_dash(&task.node).into(),
            style.since(task.since).into(),
            format!("{result}{again}").into(),
            task.command.join(" ").into(),
        ];
        if has_titles {
            row.insert(1, or_dash(&task.title).into());
        }
        row
    };
    let mut head = vec!["TASK", "STATE", "HOST", "AGE", "RESULT", "COMMAND"];
    if has_titles {
        head.insert(1, "NAME");
    }
    let rows: Vec<Vec<Cell>> = reply.tasks.iter().map(row).collect();
    render(&head, &rows, style.coloured)
}

pub fn current_style() -> Style {
    Style { now: now(), coloured: wants_colour() }
}
