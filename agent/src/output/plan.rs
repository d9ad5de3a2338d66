//! The plan of an operation, as text for standard error and as JSON.

use std::io::Write as _;

use blixard_model::untrusted::escape;
use blixard_proto::api::{OperationPlan, PlanStep};
use serde_json::{Value, json};

use super::table::{Cell, render_within};
use super::terminal::sanitise;
use super::width;
use super::wrap::fold;

const INDENT: &str = "  ";

/// Returns a heading and the indented plan.
pub fn text(what: &str, plan: &OperationPlan) -> String {
    with_heading(&format!("Plan to {what}:"), plan, width::stderr())
}

pub fn with_heading(heading: &str, plan: &OperationPlan, width: usize) -> String {
    let row = |step: &PlanStep| -> Vec<Cell> {
        let host = if step.host.is_empty() { "-" } else { &step.host };
        [&step.action, &step.instance, host, &step.why].into_iter().map(|text| escape(text).as_str().into()).collect()
    };
    let rows: Vec<_> = plan.steps.iter().map(row).collect();
    let table = if rows.is_empty() {
        "no instance is affected".to_owned()
    } else {
        render_within(&["ACTION", "VM", "HOST", "DETAILS"], &rows, false, width.saturating_sub(INDENT.len()))
    };
    let warnings = plan.warnings.iter().map(|warning| format!("warning: {warning}"));
    section(heading, table.lines().map(str::to_owned).chain(plan.notes.iter().cloned()).chain(warnings))
}

/// Returns a heading followed by indented lines.
pub fn section(heading: &str, lines: impl IntoIterator<Item = String>) -> String {
    let lines = lines.into_iter().map(|line| format!("{INDENT}{}\n", escape(&line)));
    std::iter::once(format!("{}\n", escape(heading))).chain(lines).collect()
}

pub fn json(message: &str, plan: &OperationPlan) -> Value {
    let step = |PlanStep { instance, action, host, why }: &PlanStep| {
        let node = (!host.is_empty()).then_some(host);
        json!({ "instance": instance, "action": action, "node": node, "why": why })
    };
    let OperationPlan { steps, notes, warnings, down_vms, destructive } = plan;
    let steps: Vec<_> = steps.iter().map(step).collect();
    json!({
        "message": message, "steps": steps, "notes": notes, "warnings": warnings, "down": down_vms,
        "destructive": destructive,
    })
}

/// Writes to standard error. A command must not fail because nobody reads its plan.
pub fn write_err(text: &str) {
    let _ = std::io::stderr().write_all(sanitise(&fold(text, width::stderr())).as_bytes());
}
