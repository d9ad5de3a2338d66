//! The text of the manifest history, and of the plan of a manifest.

use std::fmt::Write as _;

use blixard_proto::api as proto;

use super::Style;
use crate::output::releases;
use crate::output::table::{Cell, Colour, render};
use crate::output::width;
use crate::output::wrap::fold;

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
    for warning in &reply.warnings {
        let _ = writeln!(text, "warning: {warning}");
    }
    for directory in &reply.unused_directories {
        let _ = writeln!(text, "warning: {}", blixard_model::untrusted::escape(&directory.line()));
    }
    let _ = writeln!(text, "{} changed, {} unchanged", rows.len(), reply.unchanged);
    fold(&text, width::stdout())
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
            let [revision, person] = releases::cells(head.release.as_ref());
            vec![
                short(&head.hash).into(),
                state,
                style.since(head.at).into(),
                head.from.as_str().into(),
                head.diff.len().to_string().into(),
                revision,
                person,
            ]
        })
        .chain(reply.held.iter().map(|held| {
            let [revision, person] = releases::cells(held.release.as_ref());
            vec![
                short(&held.hash).into(),
                Cell::new("pending", Colour::Waiting),
                style.since(held.since).into(),
                held.node.as_str().into(),
                held.diff.len().to_string().into(),
                revision,
                person,
            ]
        }))
        .collect();
    let mut text = render(&["MANIFEST", "STATE", "AGE", "FROM", "CHANGES", "REVISION", "BY"], &rows, style.coloured);
    for held in &reply.held {
        let _ = writeln!(text, "\n{} declares {}; accepting it would change:", held.node, short(&held.hash));
        for line in &held.diff {
            let _ = writeln!(text, "  {line}");
        }
    }
    fold(&text, width::stdout())
}
