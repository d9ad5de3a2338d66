//! Handles task submissions from users and schedules, and waits for tasks.

use blixard_model::command::{Command, CommandResponse, Reply, ScheduledRun, TaskOptions, TaskPhase, TaskSpec};
use blixard_model::types::{Resources, TaskId, Timestamp};
use blixard_proto::api as proto;
use tonic::Status;

use crate::api::{ApiService, parse};

impl ApiService {
    pub(crate) async fn submit_task(&self, request: proto::RunTaskRequest) -> Result<proto::RunTaskReply, Status> {
        let spec = spec(request)?;
        let CommandResponse { index, reply } = self.propose(Command::RunTask(spec)).await?;
        match reply {
            Reply::Task(id) => Ok(proto::RunTaskReply { task: id.to_string(), index }),
            reply => Err(Status::internal(format!("unexpected response: {reply:?}"))),
        }
    }

    /// Holds a request that waits for one task, until that task has got far enough or is gone.
    pub(crate) async fn wait_for_task(&self, request: &proto::ListTasksRequest) -> Result<(), Status> {
        let Ok(id) = request.task.parse::<TaskId>() else { return Ok(()) };
        if request.wait_ms == 0 {
            return Ok(());
        }

        let is_awaited = |phase: Option<TaskPhase>| match phase {
            None => false,
            Some(TaskPhase::Running) => request.until_running,
            Some(TaskPhase::Ended(_)) => true,
        };
        let is_done = || self.read(|state, _| state.tasks().get(&id).is_none_or(|task| is_awaited(task.phase)));
        self.held_requests.hold(request.wait_ms, self.handle()?.changes(), is_done).await
    }
}

/// Converts a request into a task specification.
fn spec(request: proto::RunTaskRequest) -> Result<TaskSpec, Status> {
    let proto::RunTaskRequest { command, cpus, memory_mib, title, requires, timeout_seconds, retries, due } = request;
    let calendar = due.as_ref().map(|due| &due.calendar).filter(|hash| !hash.is_empty());
    let calendar = calendar.map(|hash| parse(hash)).transpose()?;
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
            calendar,
        }),
    };
    Ok(TaskSpec { command, request: Resources { cpus, memory_mib, disk_mib: 0 }, terms })
}
