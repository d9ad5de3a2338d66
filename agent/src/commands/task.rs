//! `blixard task`.

use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::time::Duration;

use blixard_core::types::{TaskId, TaskName};
use blixard_proto::api as proto;
use clap::{Args, Subcommand};

use super::logs::plain;
use crate::client::follow::{BROKEN_PIPE, run_until_stdout_closed, until_stdout_closed};
use crate::client::{Client, connect};
use crate::error::{CliError, CliResult};
use crate::options::{OutputFormat, ReadOptions, WriteOptions};
use crate::output::stdout::{print, write_out, write_verbatim};
use crate::output::text::current_style;
use crate::output::{json, text};
use crate::values::{duration, label, size_mib};

/// The exit status for a task that has none.
const NO_STATUS: u8 = 125;
/// Interval between polls while waiting for a task.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a task's output may take to reach the journal after the task exits.
const JOURNAL_DELAY: Duration = Duration::from_millis(500);

/// Maximum number of tasks listed without `--all`.
const DEFAULT_LIST_LIMIT: u32 = 1000;

#[derive(Subcommand, Debug)]
pub enum TaskCommand {
    /// Run a command once on a host with free capacity
    ///
    /// Prints the task ID. With --wait, prints the task's output after the task exits, and exits with the same status.
    #[command(after_long_help = "\
Examples:
  blixard task run --memory 64M -- df --human-readable
  blixard task run --memory 64M --wait -- df --human-readable
  blixard task run --memory 1G --name report --timeout 1h --retries 2 -- make-report")]
    Run {
        /// Name that other task commands accept in place of the ID
        #[arg(long, value_name = "NAME")]
        name: Option<TaskName>,
        #[command(flatten)]
        task: TaskArgs,
        /// Wait for the task to finish, print its output and exit with its status
        #[arg(long)]
        wait: bool,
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
    Wait(OneTask),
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
    /// Number of CPUs to reserve
    #[arg(long, value_name = "N", default_value_t = 1)]
    cpu: u32,
    /// Memory to reserve, such as 256M or 1G; the default unit is MiB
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

pub async fn run(command: TaskCommand) -> CliResult {
    let socket = match &command {
        TaskCommand::Run { options, .. } => options.path().to_owned(),
        TaskCommand::Ls { options, .. } | TaskCommand::Show { options, .. } => options.path().to_owned(),
        TaskCommand::Logs(one) | TaskCommand::Wait(one) | TaskCommand::Cancel(one) | TaskCommand::Rm(one) => {
            one.options.path().to_owned()
        }
    };
    let mut client = connect(&socket).await.map_err(CliError::Connect)?;
    match command {
        TaskCommand::Run { name, task, wait, options: WriteOptions { output, .. } } => {
            let request = task.request(name.map(String::from).unwrap_or_default(), None);
            let name = client.run_task(request).await.map_err(CliError::Rpc)?.into_inner().task;
            if !wait {
                return output.print_result(&name, || serde_json::json!({ "task": name }));
            }
            let Some(finished) = until_stdout_closed(wait_for_exit(&mut client, &name)).await.transpose()? else {
                return Ok(ExitCode::from(BROKEN_PIPE));
            };
            if output.json {
                return finish(finished, output);
            }
            tokio::time::sleep(JOURNAL_DELAY).await;
            print_output(&mut client, &finished, output).await?;
            Ok(status_of(&finished))
        }
        TaskCommand::Ls { all, options } => {
            let newest = if all { 0 } else { DEFAULT_LIST_LIMIT };
            let request =
                proto::ListTasksRequest { freshness: options.freshness().into(), newest, ..Default::default() };
            let reply = client.list_tasks(request).await.map_err(CliError::Rpc)?.into_inner();
            print(&if options.output.json { json::tasks(reply.tasks) } else { text::tasks(&reply, current_style()) })
        }
        TaskCommand::Show { task, options } => {
            let task = find_with(&mut client, &task, options.freshness()).await?;
            print(&if options.output.json { json::tasks(vec![task]) } else { details(task) })
        }
        TaskCommand::Logs(OneTask { task, options }) => {
            let known = find(&mut client, &task).await?;
            run_until_stdout_closed(print_output(&mut client, &known, options.output)).await
        }
        TaskCommand::Wait(OneTask { task, options }) => {
            match until_stdout_closed(wait_for_exit(&mut client, &task)).await {
                Some(finished) => finish(finished?, options.output),
                None => Ok(ExitCode::from(BROKEN_PIPE)),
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
    let (cpus, memory_mib) = (task.cpus, task.memory_mib);
    let mut reply = proto::ListTasksReply::default();
    reply.tasks.push(task);
    format!("{}\ncpus    {cpus}\nmemory  {memory_mib} MiB\n", text::tasks(&reply, current_style()))
}

/// Returns the task with this ID, or the newest task with this name.
async fn find(client: &mut Client, wanted: &str) -> Result<proto::Task, CliError> {
    find_with(client, wanted, proto::Freshness::Linearizable).await
}

async fn find_with(client: &mut Client, wanted: &str, freshness: proto::Freshness) -> Result<proto::Task, CliError> {
    let id = wanted.parse::<TaskId>().map_or_else(|_| wanted.to_owned(), |id| id.to_string());
    let request = proto::ListTasksRequest { freshness: freshness.into(), task: id.clone(), newest: 1 };
    let tasks = client.list_tasks(request).await.map_err(CliError::Rpc)?.into_inner().tasks;
    // An older agent ignores the filter and returns all tasks.
    let known = tasks.into_iter().rfind(|task| task.name == id || task.title == id);
    known.ok_or_else(|| CliError::Unknown { kind: "task", name: wanted.to_owned() })
}

/// Waits until a task and all its retries have finished. While it cannot be placed, prints each new reason once.
async fn wait_for_exit(client: &mut Client, wanted: &str) -> Result<proto::Task, CliError> {
    let (mut name, mut last_reason) = (find(client, wanted).await?.name, String::new());
    loop {
        let task = find(client, &name).await?;
        if !task.again.is_empty() {
            eprintln!("{name} failed ({}); retrying as {}", task.exit, task.again);
            name = task.again;
            continue;
        }
        if !task.exit.is_empty() {
            return Ok(task);
        }
        let is_about_to_run = task.reason.is_empty() || task.is_about_to_be_placed();
        if !is_about_to_run && task.reason != last_reason {
            eprintln!("{name} is pending: {}", task.reason);
            last_reason = task.reason;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the task's exit status, and with `--json` also prints the task.
fn finish(task: proto::Task, output: OutputFormat) -> CliResult {
    let status = status_of(&task);
    if output.json {
        print(&json::tasks(vec![task]))?;
    }
    Ok(status)
}

/// Maps a task's result to this process's exit status.
fn status_of(task: &proto::Task) -> ExitCode {
    if let Some(Ok(status)) = task.status.map(u8::try_from) {
        return ExitCode::from(status);
    }
    eprintln!("{}: {}", task.name, task.exit);
    ExitCode::from(NO_STATUS)
}

async fn print_output(client: &mut Client, task: &proto::Task, output: OutputFormat) -> CliResult {
    if task.node.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }
    let host = task.node.clone();
    let request = proto::LogsRequest { host, tasks: vec![task.name.clone()], ..proto::LogsRequest::default() };
    let mut replies = client.logs(request).await.map_err(CliError::Rpc)?.into_inner();
    let is_terminal = std::io::stdout().is_terminal();
    let shown = |line: &proto::LogLine| match () {
        () if output.json => json::task_log_line(task, line),
        () if is_terminal => plain(&line.text),
        () => line.text.clone(),
    };
    while let Some(reply) = replies.message().await.map_err(CliError::Rpc)? {
        let own = reply.lines.iter().filter(|line| !line.by_systemd);
        let text: String = own.flat_map(|line| [shown(line), "\n".to_owned()]).collect();
        let written = if is_terminal || output.json { write_out(&text) } else { write_verbatim(text.as_bytes()) };
        if written?.is_break() {
            break;
        }
    }
    Ok(ExitCode::SUCCESS)
}
