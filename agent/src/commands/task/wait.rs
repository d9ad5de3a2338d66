//! Waits for a task and its retries, across restarts of the agent.

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use blixard_model::untrusted::escape;
use blixard_proto::api as proto;
use blixard_proto::long_poll::{PollPacer, WAIT_MS};
use blixard_proto::state::TaskState;

use super::output::{self, LostOutput, Streamed};
use super::{find, request_one};
use crate::client::Client;
use crate::client::follow::{BROKEN_PIPE, stdout_closed};
use crate::error::{CliError, CliResult};

/// The exit status for a task that has none, and for a successful task whose output is incomplete.
const NO_STATUS: u8 = 125;
/// The delay after a failed request.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// How long requests are retried while an agent is unreachable or the cluster has no leader.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Consecutive failed requests.
#[derive(Default)]
pub struct FailureStreak {
    since: Option<Instant>,
}

impl FailureStreak {
    /// Waits before the next attempt, or returns `error` if it is permanent or the outage has lasted too long.
    pub async fn pause(&mut self, error: CliError) -> Result<(), CliError> {
        use tonic::Code::{Cancelled, DeadlineExceeded, ResourceExhausted};
        let code = if let CliError::Rpc(status) = &error { Some(status.code()) } else { None };
        let is_transient =
            error.is_unreachable() || matches!(code, Some(Cancelled | DeadlineExceeded | ResourceExhausted));
        if !is_transient || self.since.get_or_insert_with(Instant::now).elapsed() >= OUTAGE_TIMEOUT {
            return Err(error);
        }
        tokio::time::sleep(RETRY_DELAY).await;
        Ok(())
    }
}

/// Returns the task with this ID, and retries during an outage.
pub async fn find_with_retry(client: &mut Client, id: &str) -> Result<proto::Task, CliError> {
    request_with_retry(client, &request_for(id)).await
}

fn request_for(id: &str) -> proto::ListTasksRequest {
    let freshness = proto::Freshness::Linearizable.into();
    proto::ListTasksRequest { freshness, task: id.to_owned(), newest: 1, ..<_>::default() }
}

async fn request_with_retry(client: &mut Client, request: &proto::ListTasksRequest) -> Result<proto::Task, CliError> {
    let mut outage = FailureStreak::default();
    loop {
        match request_one(client, request.clone()).await {
            Err(error) => outage.pause(error).await?,
            found => return found,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Until {
    Running,
    Finished,
}

/// Waits until a task has got as far as `until`. While it is pending, prints each new reason once.
async fn wait_for(client: &mut Client, name: &str, until: Until) -> Result<proto::Task, CliError> {
    let request =
        proto::ListTasksRequest { wait_ms: WAIT_MS, until_running: until == Until::Running, ..request_for(name) };
    let mut pacer = PollPacer::default();
    let mut last_reason = String::new();
    loop {
        tokio::time::sleep(pacer.next_delay(Instant::now())).await;
        let task = request_with_retry(client, &request).await?;
        if !task.exit.is_empty() || (until == Until::Running && task.state() == Some(TaskState::Running)) {
            return Ok(task);
        }
        let is_about_to_run = task.reason.is_empty() || task.about_to_be_placed();
        if !is_about_to_run && task.reason != last_reason {
            eprintln!("{name} is pending: {}", escape(&task.reason));
            last_reason = task.reason;
        }
    }
}

/// Returns the retry of a finished task, if it has one, and announces it.
fn retry_of(task: &proto::Task) -> Option<String> {
    (!task.again.is_empty()).then(|| {
        eprintln!("{} failed ({}); retrying as {}", task.name, task.exit, task.again);
        task.again.clone()
    })
}

/// Returns the latest retry of a task, or the task itself.
pub async fn latest_attempt(client: &mut Client, mut task: proto::Task) -> Result<proto::Task, CliError> {
    while let Some(retry) = retry_of(&task) {
        task = find(client, &retry).await?;
    }
    Ok(task)
}

/// Waits until the task with the ID `name` and all its retries have finished.
pub async fn wait_for_exit(client: &mut Client, mut name: String) -> Result<proto::Task, CliError> {
    loop {
        let task = wait_for(client, &name, Until::Finished).await?;
        let Some(retry) = retry_of(&task) else { return Ok(task) };
        name = retry;
    }
}

/// Prints the output of a new task's last attempt, and returns its exit status.
pub async fn wait_with_output(client: &mut Client, name: String, retries: u32) -> CliResult {
    let has_printed = AtomicBool::new(false);
    let closed_early = async {
        stdout_closed().await;
        // A reader that has had all the output may leave, as `head` does. Otherwise the next write fails.
        if has_printed.load(Ordering::Relaxed) {
            std::future::pending::<()>().await;
        }
    };
    let on_output = || has_printed.store(true, Ordering::Relaxed);
    tokio::select! {
        biased;
        status = Box::pin(follow(client, name, retries, on_output)) => status,
        () = closed_early => Ok(ExitCode::from(BROKEN_PIPE)),
    }
}

async fn follow(client: &mut Client, mut name: String, mut retries: u32, on_output: impl Fn()) -> CliResult {
    // The output of an attempt that may be retried is held back, so that a file gets the output of one attempt only.
    let task = loop {
        let until = if retries == 0 { Until::Running } else { Until::Finished };
        let task = wait_for(client, &name, until).await?;
        let Some(retry) = retry_of(&task) else { break task };
        name = retry;
        retries = retries.saturating_sub(1);
    };
    if task.node.is_empty() {
        return Ok(status_of(&task));
    }

    let streamed = output::stream(client, &task, on_output).await?;
    if matches!(streamed, Streamed::Closed) {
        return Ok(ExitCode::from(BROKEN_PIPE));
    }

    let task = wait_for(client, &name, Until::Finished).await?;
    match streamed {
        // A task without an exit status may never have started, so its missing recording is not an error.
        Streamed::Lost(LostOutput::Missing) if task.status.is_none() => {}
        Streamed::Lost(lost) => {
            eprintln!("error: cannot print all output of {name}: {lost}");
            if task.status == Some(0) {
                return Ok(ExitCode::from(NO_STATUS));
            }
        }
        Streamed::Complete | Streamed::Closed => {}
    }
    Ok(status_of(&task))
}

/// Maps a task's result to this process's exit status.
pub fn status_of(task: &proto::Task) -> ExitCode {
    if let Some(Ok(status)) = task.status.map(u8::try_from) {
        return ExitCode::from(status);
    }
    eprintln!("{}: {}", task.name, if task.exit.is_empty() { "not finished" } else { &task.exit });
    ExitCode::from(NO_STATUS)
}
