//! The JSON formats of tasks and their output.

use blixard_proto::api as proto;
use serde::Serialize;

use super::some;

/// The JSON format of a task.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Task {
    id: String,
    name: Option<String>,
    state: String,
    node: Option<String>,
    /// Unix time in milliseconds.
    since: u64,
    /// How the task exited.
    exit: Option<String>,
    status: Option<i32>,
    reason: Option<String>,
    /// The task that retries this one.
    again: Option<String>,
    cpus: u32,
    memory_mib: u64,
    command: Vec<String>,
}

/// Renders tasks as one line.
pub fn tasks(tasks: Vec<proto::Task>) -> String {
    let task = |task: proto::Task| Task {
        id: task.name,
        name: some(task.title),
        state: task.state,
        node: some(task.node),
        since: task.since,
        exit: some(task.exit),
        status: task.status,
        reason: some(task.reason),
        again: some(task.again),
        cpus: task.cpus,
        memory_mib: task.memory_mib,
        command: task.command,
    };
    without_controls(&serde_json::json!({ "tasks": tasks.into_iter().map(task).collect::<Vec<_>>() })) + "\n"
}

/// Renders one line of a task's output, without a trailing newline.
pub fn task_log_line(task: &proto::Task, line: &proto::LogLine) -> String {
    without_controls(&serde_json::json!({ "at": line.at, "task": task.name, "node": task.node, "text": line.text }))
}

/// Renders a value, and also escapes the control characters that JSON allows in strings: DEL and the C1 range.
fn without_controls(value: &serde_json::Value) -> String {
    let escape = |c: char| if c.is_control() { format!("\\u{:04x}", u32::from(c)) } else { c.to_string() };
    let text = value.to_string();
    if text.contains(char::is_control) { text.chars().map(escape).collect() } else { text }
}
