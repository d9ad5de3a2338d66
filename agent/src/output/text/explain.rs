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
    // Each replica has the lines of its VM.
    let floating: BTreeSet<_> = reply.instances.iter().flat_map(|explained| &explained.floating).collect();
    text.extend(floating.into_iter().map(|line| format!("{}\n", escape(line))));
    fold(&text, width::stdout())
}

/// Lists the hosts, each as `eligible` or with its reasons. An older agent sends one reason and no remedy.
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
