//! Parses task submissions from users and schedules.

use blixard_core::command::{ScheduledRun, TaskOptions, TaskSpec};
use blixard_core::types::{Resources, Timestamp};
use blixard_proto::api as proto;
use tonic::Status;

use super::parse;

/// Converts a request into a task specification.
pub fn spec(request: proto::RunTaskRequest) -> Result<TaskSpec, Status> {
    let proto::RunTaskRequest { command, cpus, memory_mib, title, requires, timeout_seconds, retries, due } = request;
    let terms = TaskOptions {
        name: if title.is_empty() { None } else { Some(parse(&title)?) },
        requires: requires.into_iter().collect(),
        timeout_seconds,
        retries,
        failed: 0,
        due: due.map(|due| ScheduledRun {
            at: Timestamp(due.at),
            last: Timestamp(due.last),
            waits: due.waits,
            calendar: None,
        }),
    };
    Ok(TaskSpec { command, request: Resources { cpus, memory_mib, disk_mib: 0 }, terms })
}
