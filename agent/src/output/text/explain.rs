//! The text of `blixard explain`.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use blixard_model::untrusted::escape;
use blixard_proto::api as proto;
use blixard_proto::state::InstanceState;
use blixard_sys::amounts::count;

use super::Style;
use super::instances::instance_colour;
use crate::output::migrations::outcome;
use crate::output::table::paint;
use crate::output::volumes::standby;
use crate::output::width;
use crate::output::wrap::fold;

pub fn explained(reply: &proto::ExplainReply, style: Style) -> String {
    let mut text = String::new();
    for explained in &reply.instances {
        let instance = explained.instance.clone().unwrap_or_default();
        text += &overview(&instance, style);
        text += &mobility(explained, &instance);
        for exposure in &explained.exposures {
            let _ = writeln!(text, "  {}", escape(exposure));
        }
        text += &placement(explained, &instance);
    }

    // Each replica repeats the lines about its VM's floating addresses, so a set prints them once.
    let floating: BTreeSet<_> = reply.instances.iter().flat_map(|explained| &explained.floating).collect();
    for line in floating {
        let _ = writeln!(text, "{}", escape(line));
    }
    fold(&text, width::stdout())
}

/// Describes an instance's state, its resources, its restarts and its volumes.
fn overview(instance: &proto::Instance, style: Style) -> String {
    let state = paint(&instance.state, instance_colour(instance.state()), style.coloured);
    let place = if instance.node.is_empty() { String::new() } else { format!(" on {}", instance.node) };
    let since = if instance.since == 0 { String::new() } else { format!(" (for {})", style.since(instance.since)) };
    let mut text = format!("{} is {state}{place}{since}\n", instance.name);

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
    text
}

/// Describes how an instance is checked, fails over, migrates and is rehearsed, and the outcome of its last migration.
fn mobility(explained: &proto::Explained, instance: &proto::Instance) -> String {
    let mut text = String::new();
    for line in [
        &explained.readiness,
        &explained.failover,
        &explained.migration,
        &explained.rehearsal,
        &explained.restore_points,
    ] {
        if !line.is_empty() {
            let _ = writeln!(text, "  {}", escape(line));
        }
    }
    if let Some(last) = &instance.last_migration {
        let _ = writeln!(text, "  {}", escape(&format!("its last migration {}", outcome(last))));
    }
    text
}

/// Describes an instance's placement rules, why it is where it is, and which hosts can run it.
fn placement(explained: &proto::Explained, instance: &proto::Instance) -> String {
    let mut text = String::new();
    if !explained.rules.is_empty() {
        let _ = writeln!(text, "  placement rules: {}", escape(&explained.rules));
    }

    if instance.node.is_empty() {
        let awaits_copy = instance.installing_copy || instance.standby.is_some();
        if instance.state() == Some(InstanceState::Stopped) || (awaits_copy && !instance.reason.is_empty()) {
            let _ = writeln!(text, "  {}", escape(&instance.reason));
        }
        return text + &verdicts(explained, "eligible");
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
    text + &verdicts(explained, "also eligible")
}

/// Lists the hosts, each as `eligible` or with its reasons.
fn verdicts(explained: &proto::Explained, eligible: &str) -> String {
    let mut text = String::new();
    let mut verdicts: Vec<_> = explained.verdicts.iter().collect();
    verdicts.sort_by_key(|verdict| &verdict.node);
    let mut reasons: Vec<_> = explained.ineligible.iter().collect();
    reasons.sort_by_key(|reason| &reason.node);
    let mut reasons = reasons.into_iter().peekable();
    for proto::Verdict { node, obstacle } in verdicts {
        if reasons.peek().is_none_or(|next| next.node != *node) {
            let _ = writeln!(text, "  {node}: {}", escape(if obstacle.is_empty() { eligible } else { obstacle }));
        }
        while let Some(proto::Ineligibility { reason, remedy, .. }) = reasons.next_if(|next| next.node == *node) {
            let _ = writeln!(text, "  {node}: {}\n    hint: {}", escape(reason), escape(remedy));
        }
    }
    text
}
