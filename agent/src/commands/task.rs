//! `blixard task`.

mod output;
mod wait;

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use blixard_model::types::{TaskId, TaskName};
use blixard_proto::api as proto;
use clap::{Args, Subcommand};

use self::output::print_logs;
use self::wait::{latest_attempt, status_of, wait_for_exit, wait_with_output};
use crate::client::follow::{BROKEN_PIPE, run_until_stdout_closed, until_stdout_closed};
use crate::client::{Client, connect};
use crate::error::{CliError, CliResult};
use crate::options::{OutputFormat, ReadOptions, WaitByDefault, WaitOnRequest, WriteOptions};
use crate::output::stdout::print;
use crate::output::text::current_style;
use crate::output::wrap::fold;
use crate::output::{json, text, width};
use crate::values::{duration, label, size_mib};

/// Maximum number of tasks listed without `--all`.
const DEFAULT_LIST_LIMIT: u32 = 1000;

#[derive(Subcommand, Debug)]
pub enum TaskCommand {
    /// Run a command once on a host with free capacity
    ///
    /// Prints the task ID. With --wait, streams the task's standard output and standard error, and exits with the same
    /// status. If the task succeeds but its output is incomplete, the status is 125.
    #[command(after_long_help = "\
Examples:
  blixard task run --memory 64M -- df --human-readable
  blixard task run --memory 64M --wait -- df --human-readable
  blixard task run --memory 1G --name report --timeout 1h --retries 2 -- make-report")]
    #[command(mut_arg("wait", |flag| flag.help("Wait for the task to finish, print its output and exit with its status")))]
    Run {
        /// Name that other task commands accept in place of the ID
        #[arg(long, value_name = "NAME")]
        name: Option<TaskName>,
        #[command(flatten)]
        task: TaskArgs,
        #[command(flatten)]
        wait: WaitOnRequest,
        #[command(flatten)]
        options: WriteOptions,
    },
    /// List tasks and their results
    #[command(after_long_help = "\
Examples:
  blixard task ls
  blixard task ls --json | jq '.tasks[] | select(.state == \"failed\")'")]
    #[command(visible_alias = "list")]
    Ls {
        /// List all tasks instead of the latest 1,000
        #[arg(long)]
        all: bool,
        #[command(flatten)]
        options: ReadOptions,
    },
    /// Show a task's state, result and resources
    #[command(
        visible_alias = "info",
        after_long_help = "\
Examples:
  blixard task show task-7
  blixard task show report --json"
    )]
    Show {
        /// Task ID, such as task-7, or a task name, which selects the latest task with that name
        task: String,
        #[command(flatten)]
        options: ReadOptions,
    },
    /// Show the logs of a task on any host
    #[command(after_long_help = "\
Examples:
  blixard task logs task-7")]
    Logs(OneTask),
    /// Wait for a task to finish and exit with its status
    ///
    /// Also waits for retries. The exit status is 125 if the task has no status because it was cancelled, was killed,
    /// timed out or could not be started.
    #[command(after_long_help = "\
Examples:
  blixard task wait task-7")]
    #[command(mut_arg("no_wait", |flag| flag.help("Return immediately; the exit status is 125 if the task has not finished")))]
    Wait {
        #[command(flatten)]
        one: OneTask,
        #[command(flatten)]
        wait: WaitByDefault,
    },
    /// Cancel a running or queued task
    #[command(after_long_help = "\
Examples:
  blixard task cancel task-7")]
    Cancel(OneTask),
    /// Remove a finished task
    #[command(after_long_help = "\
Examples:
  blixard task rm task-7")]
    #[command(visible_aliases = ["remove", "delete"])]
    Rm(OneTask),
}

#[derive(Args, Debug)]
pub struct OneTask {
    /// Task ID, such as task-7, or a task name, which selects the latest task with that name
    task: String,
    #[command(flatten)]
    options: WriteOptions,
}

/// A task's command and requirements.
#[derive(Args, Debug)]
pub struct TaskArgs {
    /// Number of CPUs to reserve, which also limits the task's CPU time
    #[arg(long, value_name = "N", default_value_t = 1)]
    cpu: u32,
    /// Memory to reserve, such as 256M or 1G; the default unit is MiB. The task is killed if it needs more
    #[arg(long, value_name = "SIZE", value_parser = size_mib, allow_hyphen_values = true)]
    memory: u64,
    /// Maximum run time, such as 10m or 2h
    #[arg(long, value_name = "TIME", value_parser = duration)]
    timeout: Option<Duration>,
    /// Maximum number of retries if the task fails
    #[arg(long, value_name = "N", default_value_t = 0)]
    retries: u32,
    /// Label that the host must have; can be repeated
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label)]
    labels: Vec<(String, String)>,
    /// Program and its arguments; not interpreted by a shell
    #[arg(last = true, required = true)]
    command: Vec<String>,
}

impl TaskArgs {
    pub fn request(&self, title: String, due: Option<proto::Due>) -> proto::RunTaskRequest {
        let Self { cpu, memory, timeout, retries, labels, command } = self;
        proto::RunTaskRequest {
            command: command.clone(),
            cpus: *cpu,
            memory_mib: *memory,
            title,
            requires: labels.iter().cloned().collect(),
            timeout_seconds: timeout.map_or(0, |time| u32::try_from(time.as_secs()).unwrap_or(u32::MAX)),
            retries: *retries,
            due,
        }
    }
}

impl TaskCommand {
    /// Returns the path of the agent's socket.
    fn socket(&self) -> &Path {
        match self {
            Self::Run { options, .. } => options.path(),
            Self::Ls { options, .. } | Self::Show { options, .. } => options.path(),
            Self::Logs(one) | Self::Wait { one, .. } | Self::Cancel(one) | Self::Rm(one) => one.options.path(),
        }
    }
}

pub async fn run(command: TaskCommand) -> CliResult {
    let mut client = connect(command.socket()).await.map_err(CliError::Connect)?;

    match command {
        TaskCommand::Run { name, task, wait, options: WriteOptions { output, .. } } => {
            let request = task.request(name.map_or_default(String::from), None);
            let name = client.run_task(request).await.map_err(CliError::Rpc)?.into_inner().task;
            if !wait.waits() {
                return output.print_result(&name, || serde_json::json!({ "task": name }));
            }
            if output.json {
                return wait_and_finish(&mut client, name, output).await;
            }
            wait_with_output(&mut client, name, task.retries).await
        }
        TaskCommand::Ls { all, options } => {
            let newest = if all { 0 } else { DEFAULT_LIST_LIMIT };
            let request =
                proto::ListTasksRequest { freshness: options.freshness().into(), newest, ..Default::default() };
            let tasks = client.list_tasks(request).await.map_err(CliError::Rpc)?.into_inner().tasks;
            print(&if options.output.json { json::tasks(tasks) } else { text::tasks(&tasks, current_style()) })
        }
        TaskCommand::Show { task, options } => {
            let task = find_with(&mut client, &task, options.freshness()).await?;
            print(&if options.output.json { json::tasks(vec![task]) } else { fold(&details(task), width::stdout()) })
        }
        TaskCommand::Logs(OneTask { task, options }) => {
            let known = find(&mut client, &task).await?;
            run_until_stdout_closed(print_logs(&mut client, &known, options.output)).await
        }
        TaskCommand::Wait { one: OneTask { task, options }, wait } => {
            let task = find(&mut client, &task).await?;
            if wait.waits() {
                wait_and_finish(&mut client, task.name, options.output).await
            } else {
                finish(latest_attempt(&mut client, task).await?, options.output)
            }
        }
        TaskCommand::Cancel(OneTask { task, options }) => {
            let task = find(&mut client, &task).await?.name;
            client.cancel_task(proto::CancelTaskRequest { task: task.clone() }).await.map_err(CliError::Rpc)?;
            options.output.print_message(&format!("{task} is cancelled"))
        }
        TaskCommand::Rm(OneTask { task, options }) => {
            let task = find(&mut client, &task).await?.name;
            client.remove_task(proto::RemoveTaskRequest { task: task.clone() }).await.map_err(CliError::Rpc)?;
            options.output.print_message(&format!("{task} is removed"))
        }
    }
}

/// Renders a task's row of `task ls`, followed by its resources.
fn details(task: proto::Task) -> String {
    let proto::Task { cpus, memory_mib, .. } = task;
    format!("{}\ncpus    {cpus}\nmemory  {memory_mib} MiB\n", text::tasks(&[task], current_style()))
}

/// Returns the task with this ID, or the newest task with this name.
async fn find(client: &mut Client, wanted: &str) -> Result<proto::Task, CliError> {
    find_with(client, wanted, proto::Freshness::Linearizable).await
}

async fn find_with(client: &mut Client, wanted: &str, freshness: proto::Freshness) -> Result<proto::Task, CliError> {
    let id = wanted.parse::<TaskId>().map_or_else(|_| wanted.to_owned(), |id| id.to_string());
    let request = proto::ListTasksRequest { freshness: freshness.into(), task: id, newest: 1, ..<_>::default() };
    request_one(client, request).await
}

/// Sends a request that selects one task, and returns that task.
async fn request_one(client: &mut Client, request: proto::ListTasksRequest) -> Result<proto::Task, CliError> {
    let name = request.task.clone();
    let mut tasks = client.list_tasks(request).await.map_err(CliError::Rpc)?.into_inner().tasks;
    tasks.pop().ok_or_else(|| CliError::Unknown { kind: "task", name })
}

/// Waits for a task and returns its exit status. With `--json`, also prints the task.
async fn wait_and_finish(client: &mut Client, name: String, output: OutputFormat) -> CliResult {
    let Some(task) = until_stdout_closed(wait_for_exit(client, name)).await.transpose()? else {
        return Ok(ExitCode::from(BROKEN_PIPE));
    };
    finish(task, output)
}

fn finish(task: proto::Task, output: OutputFormat) -> CliResult {
    let status = status_of(&task);
    if output.json {
        let _ = print(&json::tasks(vec![task]))?;
    }
    Ok(status)
}
