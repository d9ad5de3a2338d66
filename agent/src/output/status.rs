//! The text of `blixard status`. It fits [`WIDTH`] columns, unless the wide layout is selected.

use std::fmt::Write as _;

use blixard_proto::api as proto;
use blixard_proto::problem::ProblemGroup;
use blixard_proto::state::RolloutPhase;
use blixard_sys::amounts::count;
use blixard_sys::duration::age;

use super::format::TextLayout;
use super::table::{Colour, paint};
use super::text::{Style, instance_table, node_table};
use super::volumes::{active_job, standby};
use super::wrap::wrap;
use super::{migrations, services, survival};

const WIDTH: usize = 80;

pub fn status(reply: &proto::StatusReply, style: Style, layout: TextLayout) -> String {
    let width = if layout == TextLayout::Wide { usize::from(u16::MAX) } else { WIDTH };

    let cluster = reply.cluster.clone().unwrap_or_default();
    let mut text = summary(&cluster, reply.is_healthy(), style);
    if let Some(upgrade) = &cluster.upgrade {
        text += &wrap(&self::upgrade(upgrade, cluster.feature_level, style), 0, width);
    }

    let mut hosts = node_table(&reply.nodes, style);
    hosts.fit(width, &["ADDRESS", "DISK FREE", "AGE", "CPUS FREE", "MEMORY FREE", "LEASE"]);
    let _ = write!(text, "\n{}", hosts.render(style.coloured));
    if !reply.instances.is_empty() {
        let _ = write!(text, "\n{}", instances(&reply.instances, style, width));
    }
    text += &services::text(&reply.services, width);

    text += &section("volume copies", reply.instances.iter().filter_map(volume_copies), width);
    text += &section("live migrations", reply.instances.iter().filter_map(migrations::line), width);

    let waiting = |title: &str| paint(title, Colour::Waiting, style.coloured);
    let updates = reply.rollouts.iter().map(|update| format!("{}: {}", update.vm, rollout(update)));
    text += &section(&waiting("updates"), updates, width);
    text += &section(&waiting("reboots"), reply.reboots.iter().map(reboots), width);
    text += &section(&waiting("volume jobs"), reply.volume_jobs.iter().map(active_job), width);

    if !reply.instances.is_empty() {
        text += &section("host failure", reply.survival.iter().flat_map(survival::lines), width);
    }
    text + &problems(reply, style, width)
}

/// Describes where an instance's volumes and their copies are, if it has a standby.
fn volume_copies(instance: &proto::Instance) -> Option<String> {
    let current = instance.standby.as_ref()?;
    let copies: Vec<_> = instance.previous_standby.iter().chain([current]).map(standby).collect();
    Some(format!("{} on {}, {}", instance.name, instance.volumes_host, copies.join(", ")))
}

/// Returns a title followed by indented lines, or nothing if there are no lines.
fn section(title: &str, lines: impl Iterator<Item = String>, width: usize) -> String {
    let body: String = lines.map(|line| wrap(&line, 2, width)).collect();
    if body.is_empty() { body } else { format!("\n{title}\n{body}") }
}

fn summary(cluster: &proto::Cluster, is_healthy: bool, style: Style) -> String {
    let (health, colour) = if is_healthy { ("healthy", Colour::Good) } else { ("degraded", Colour::Bad) };
    let leader = if cluster.leader.is_empty() { "no leader".to_owned() } else { format!("leader {}", cluster.leader) };
    let quorum = if cluster.quorum { "quorum" } else { "no quorum" };
    let id = cluster.id.get(..8).unwrap_or("?");
    let raft = format!("{leader}, term {}, {}, {quorum}", cluster.term, count(cluster.servers as usize, "server"));
    let fits = format!("cluster {id}  {health}  {raft}").len() <= WIDTH;
    let separator = if fits { "  " } else { "\n" };
    let mut text = format!("cluster {id}  {}{separator}{raft}\n", paint(health, colour, style.coloured));
    if !cluster.renewal.is_empty() {
        let _ = writeln!(text, "epoch {} ({} {} ago)", cluster.epoch, cluster.renewal, style.since(cluster.renewed_at));
    }
    text
}

/// Renders the instances. Reasons and addresses that do not fit as columns go below their instance's row.
fn instances(instances: &[proto::Instance], style: Style, width: usize) -> String {
    let mut table = instance_table(instances, style);
    let removed = table.fit(width, &["REASON", "OWNER", "ADDRESSES", "AGE", "RESTARTS"]);
    let mut lines = table.lines(style.coloured).into_iter();
    let mut text = lines.next().unwrap_or_default();
    for (line, instance) in lines.zip(instances) {
        text += &line;
        if removed.contains(&"ADDRESSES") {
            text += &wrap(&instance.all_addresses().join(" "), 2, width);
        }
        if removed.contains(&"REASON") {
            text += &wrap(&instance.reason, 2, width);
        }
    }
    text
}

fn problems(reply: &proto::StatusReply, style: Style, width: usize) -> String {
    let problems = &reply.problem_details;
    let mut text = String::new();
    if !problems.is_empty() {
        let (title, colour) = if reply.is_healthy() { ("notices", Colour::Waiting) } else { ("problems", Colour::Bad) };
        let _ = writeln!(text, "\n{}", paint(title, colour, style.coloured));
    }

    for ProblemGroup { cause: problem, effects } in reply.group_problems(problems) {
        let colour = if problem.is_error() { Colour::Bad } else { Colour::Waiting };
        // Colour is added after wrapping, because escape sequences take no columns.
        let lines = wrap(&format!("{} {}: {}", problem.severity, problem.code, problem.message), 2, width);
        text += &lines.replacen(&problem.severity, &paint(&problem.severity, colour, style.coloured), 1);

        for effect in effects {
            text += &wrap(&format!("effect {}: {}", effect.code, effect.message), 4, width);
            if !effect.hint.is_empty() {
                text += &wrap(&format!("hint: {}", effect.hint), 6, width);
            }
        }

        if !problem.hint.is_empty() {
            text += &wrap(&format!("hint: {}", problem.hint), 4, width);
        }
    }
    text
}

fn reboots(reboots: &proto::Reboots) -> String {
    let proto::Reboots { now, left, reason, halted } = reboots;
    let now = match (now.as_str(), reason.as_str()) {
        _ if *halted => "halted".to_owned(),
        ("", "") => "about to reboot the next host".to_owned(),
        ("", reason) => format!("waiting to reboot the next host: {reason}"),
        (now, "") => format!("draining and rebooting {now}"),
        (now, reason) => format!("waiting to reboot {now}: {reason}"),
    };
    let left = if left.is_empty() { String::new() } else { format!("; remaining: {}", left.join(", ")) };
    now + &left
}

fn rollout(rollout: &proto::Rollout) -> String {
    let proto::Rollout { vm, replicas, ready, waiting_for, reason, .. } = rollout;
    let wait = if waiting_for.is_empty() { String::new() } else { format!("; waiting for {waiting_for}") };
    let so_far = format!("{ready} of {replicas} ready{wait}");
    match rollout.state() {
        Some(RolloutPhase::Waiting) if !reason.is_empty() => format!("update pending: {reason}"),
        Some(RolloutPhase::Waiting) => format!("update pending; start it with `blixard vm update {vm}`"),
        Some(RolloutPhase::OnRestart) => {
            format!("instances are updated when they restart ({so_far})")
        }
        Some(RolloutPhase::Halted) => format!("halted, {so_far}"),
        Some(RolloutPhase::RollingBack) => format!("rolling back, {so_far}"),
        Some(RolloutPhase::RolledBack) => {
            format!("rolled back; retry the update with `blixard vm update {vm}`")
        }
        Some(RolloutPhase::Progressing) | None => format!("updating, {so_far}"),
    }
}

fn upgrade(upgrade: &proto::Upgrade, now: u64, style: Style) -> String {
    let proto::Upgrade { level, waits_for, rises_at } = upgrade;
    if waits_for.is_empty() {
        let left = age(rises_at.saturating_sub(style.now));
        return format!("feature level {now}, {level} within {left}; until then, hosts can be downgraded");
    }
    let (shown, more) = waits_for.split_at(waits_for.len().min(3));
    let more = if more.is_empty() { "" } else { " and others" };
    format!("feature level {now}, {level} once Blixard is upgraded on {}{more}", shown.join(", "))
}

#[cfg(test)]
mod tests {
    use blixard_proto::problem::{ProblemCode, Subject};

    use super::*;

    const STYLE: Style = Style { now: 100_000_000, coloured: false };
    const HOST: &str = "hypervisor-rack12-u34.example";
    const ADDRESSES: [&str; 2] = ["192.168.100.200", "2001:db8:1234:5678:9abc:def0:1234:5678"];

    fn large_reply() -> proto::StatusReply {
        let amount = Some(proto::Amount { free: 1_000_000, total: 2_000_000 });
        let worker = proto::Worker { cpus: amount, memory_mib: amount, disk_mib: amount, ..Default::default() };
        let reason = "no eligible host: ".to_owned() + &"too little memory is free; ".repeat(9) + "the end";
        let problem = proto::Problem::new(ProblemCode::InstancePending, Subject::Cluster, &reason, &reason);
        proto::StatusReply {
            cluster: Some(proto::Cluster { id: "0".repeat(32), leader: HOST.into(), servers: 3, ..Default::default() }),
            nodes: vec![proto::Node {
                name: HOST.into(),
                role: "follower".into(),
                address: "[2001:db8::1]:7420".into(),
                alive: true,
                worker: Some(worker),
                ..Default::default()
            }],
            instances: vec![proto::Instance {
                name: "postgres-primary-0".into(),
                state: "pending".into(),
                node: HOST.into(),
                addresses: ADDRESSES.map(String::from).to_vec(),
                reason,
                ..Default::default()
            }],
            problem_details: vec![problem],
            ..Default::default()
        }
    }

    #[test]
    fn the_default_layout_fits_80_columns_and_keeps_reasons_and_addresses() {
        let text = status(&large_reply(), STYLE, TextLayout::Default);
        assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
        assert!(ADDRESSES.iter().all(|address| text.contains(address)), "{text}");
        assert_eq!(text.matches("end\n").count(), 3, "the reason, the problem and its hint: {text}");
    }

    #[test]
    fn the_wide_layout_has_every_column_and_wraps_nothing() {
        let reply = large_reply();
        let text = status(&reply, STYLE, TextLayout::Wide);
        assert!(text.contains("[2001:db8::1]:7420") && text.contains("DISK FREE") && text.contains("OWNER"), "{text}");
        assert_eq!(text.matches(&reply.instances[0].reason).count(), 3, "{text}");
    }
}
