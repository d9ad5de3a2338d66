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
    serde_json::json!({ "tasks": tasks.into_iter().map(task).collect::<Vec<_>>() }).to_string() + "\n"
}

/// Renders one line of a task's output, without a trailing newline.
pub fn task_log_line(task: &proto::Task, line: &proto::LogLine) -> String {
    serde_json::json!({ "at": line.at, "task": task.name, "node": task.node, "text": line.text }).to_string()
}
