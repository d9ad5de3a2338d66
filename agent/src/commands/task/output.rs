//! Prints a task's output: from the recording on its host, or from the journal if there is none.

use std::io::{IsTerminal as _, Write as _};
use std::ops::ControlFlow;
use std::process::ExitCode;

use blixard_host::task_output::MAX_BYTES;
use blixard_proto::api::{self as proto, TaskOutputEnd};

use super::wait::{FailureStreak, find_with_retry};
use crate::client::Client;
use crate::commands::logs::plain;
use crate::error::{CliError, CliResult};
use crate::options::OutputFormat;
use crate::output::json;
use crate::output::stdout::{write_out, write_verbatim};
use crate::output::terminal::sanitise;

/// The length at which `task logs` splits a line, as the journal does.
const MAX_LINE_BYTES: usize = 48 << 10;

/// Why a task's output is incomplete.
#[derive(Debug, thiserror::Error)]
pub enum LostOutput {
    #[error("it exceeds the limit of {} GiB\nhint: make the task upload large results", MAX_BYTES >> 30)]
    TooLarge,
    #[error("the disk of its host is full or failing\nhint: free some space on the host")]
    NoSpace,
    #[error("the recording was interrupted\nhint: check whether the task was killed or its host restarted")]
    Interrupted,
    #[error("its host has no recording\nhint: see `blixard task logs` for the lines that the journal has")]
    Missing,
    #[error(transparent)]
    Unreadable(Box<CliError>),
}

fn loss(end: TaskOutputEnd) -> Option<LostOutput> {
    match end {
        TaskOutputEnd::Open | TaskOutputEnd::Complete => None,
        TaskOutputEnd::TooLarge => Some(LostOutput::TooLarge),
        TaskOutputEnd::NoSpace => Some(LostOutput::NoSpace),
        TaskOutputEnd::Interrupted => Some(LostOutput::Interrupted),
        TaskOutputEnd::Missing => Some(LostOutput::Missing),
    }
}

/// The result of streaming a task's output.
pub enum Streamed {
    Complete,
    Lost(LostOutput),
    /// The reader of this command's output has gone.
    Closed,
}

fn request(task: &proto::Task, wait: bool) -> proto::ReadTaskOutputRequest {
    proto::ReadTaskOutputRequest { host: task.node.clone(), task: task.name.clone(), offset: 0, wait }
}

/// Copies the output of a task that has started to standard output and standard error, until it ends.
///
/// Calls `on_output` before each write. Resumes after a lost connection, for as long as the task has not finished.
pub async fn stream(client: &mut Client, task: &proto::Task, on_output: impl Fn()) -> Result<Streamed, CliError> {
    let mut request = request(task, true);
    let mut outage = FailureStreak::default();
    let mut stdout_filter = std::io::stdout().is_terminal().then(TerminalFilter::default);
    let mut stderr_filter = std::io::stderr().is_terminal().then(TerminalFilter::default);

    loop {
        let reply = match client.read_task_output(request.clone()).await {
            Ok(reply) => reply.into_inner(),
            Err(status) => {
                let error = CliError::Rpc(status);
                if error.is_unreachable() && find_with_retry(client, &task.name).await?.exit.is_empty() {
                    outage = FailureStreak::default();
                }
                match outage.pause(error).await {
                    Ok(()) => continue,
                    Err(error) => return Ok(Streamed::Lost(LostOutput::Unreadable(Box::new(error)))),
                }
            }
        };
        outage = FailureStreak::default();

        for chunk in &reply.chunks {
            on_output();
            let filter = if chunk.is_stderr { &mut stderr_filter } else { &mut stdout_filter };
            let written = match filter {
                Some(filter) => write(chunk.is_stderr, filter.apply(&chunk.data).as_bytes())?,
                None => write(chunk.is_stderr, &chunk.data)?,
            };
            if written.is_break() {
                return Ok(Streamed::Closed);
            }
        }

        if reply.end != i32::from(TaskOutputEnd::Open) {
            // A newer agent may know other ways to lose output, so an unknown end counts as an interruption.
            let end = TaskOutputEnd::try_from(reply.end).unwrap_or(TaskOutputEnd::Interrupted);
            return Ok(loss(end).map_or(Streamed::Complete, Streamed::Lost));
        }
        request.offset = reply.next;
    }
}

fn write(to_stderr: bool, data: &[u8]) -> Result<ControlFlow<()>, CliError> {
    if !to_stderr {
        return write_verbatim(data);
    }
    match std::io::stderr().write_all(data) {
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => Ok(ControlFlow::Break(())),
        written => written.map(ControlFlow::Continue).map_err(CliError::Print),
    }
}

/// Converts a byte stream to text whose only control characters are newlines and tabs.
#[derive(Default)]
struct TerminalFilter {
    /// The start of a character whose remaining bytes are in the next chunk.
    incomplete: Vec<u8>,
}

impl TerminalFilter {
    fn apply(&mut self, data: &[u8]) -> String {
        let mut bytes = [&self.incomplete, data].concat();
        let tail = bytes.utf8_chunks().last().map_or(0, |chunk| chunk.invalid().len());
        self.incomplete = bytes.split_off(bytes.len() - tail);
        sanitise(&String::from_utf8_lossy(&bytes).split('\n').map(plain).collect::<Vec<_>>().join("\n"))
    }
}

/// Prints the lines that a task has written so far, those of both streams to standard output.
pub async fn print_logs(client: &mut Client, task: &proto::Task, output: OutputFormat) -> CliResult {
    if task.node.is_empty() {
        return Ok(ExitCode::SUCCESS);
    }

    let mut request = request(task, false);
    let mut lines = Lines::default();
    let end = loop {
        let reply = client.read_task_output(request.clone()).await.map_err(CliError::Rpc)?.into_inner();
        let has_nothing = request.offset == 0 && reply.chunks.is_empty();
        if has_nothing && matches!(reply.end(), TaskOutputEnd::Missing | TaskOutputEnd::Open) {
            return print_journal(client, task, output).await;
        }

        let complete: Vec<_> = reply.chunks.iter().flat_map(|chunk| lines.push(chunk)).collect();
        if print_lines(task, &complete, output)?.is_break() {
            return Ok(ExitCode::SUCCESS);
        }

        if reply.chunks.is_empty() || reply.end() != TaskOutputEnd::Open {
            break reply.end();
        }
        request.offset = reply.next;
    };

    let _ = print_lines(task, &lines.finish(), output)?;
    if let Some(lost) = loss(end) {
        eprintln!("warning: the output of {} is incomplete: {lost}", task.name);
    }
    Ok(ExitCode::SUCCESS)
}

/// Splits the chunks of standard output and standard error into lines.
#[derive(Default)]
struct Lines {
    /// The unfinished line of each stream, with the time of its last chunk.
    unfinished: [(u64, Vec<u8>); 2],
}

impl Lines {
    fn push(&mut self, chunk: &proto::TaskOutputChunk) -> Vec<proto::LogLine> {
        let (at, line) = &mut self.unfinished[usize::from(chunk.is_stderr)];
        *at = chunk.at;
        let mut lines = Vec::new();
        for piece in chunk.data.split_inclusive(|byte| *byte == b'\n') {
            line.extend_from_slice(piece);
            if piece.ends_with(b"\n") || line.len() >= MAX_LINE_BYTES {
                lines.push(log_line(*at, &std::mem::take(line)));
            }
        }
        lines
    }

    fn finish(self) -> Vec<proto::LogLine> {
        self.unfinished.iter().filter(|(_, line)| !line.is_empty()).map(|(at, line)| log_line(*at, line)).collect()
    }
}

fn log_line(at: u64, line: &[u8]) -> proto::LogLine {
    let text = String::from_utf8_lossy(line).trim_end_matches(['\r', '\n']).to_owned();
    proto::LogLine { at, text, ..proto::LogLine::default() }
}

async fn print_journal(client: &mut Client, task: &proto::Task, output: OutputFormat) -> CliResult {
    let host = task.node.clone();
    let request = proto::LogsRequest { host, tasks: vec![task.name.clone()], ..proto::LogsRequest::default() };
    let mut replies = client.logs(request).await.map_err(CliError::Rpc)?.into_inner();
    while let Some(mut reply) = replies.message().await.map_err(CliError::Rpc)? {
        reply.lines.retain(|line| !line.by_systemd);
        if print_lines(task, &reply.lines, output)?.is_break() {
            break;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn print_lines(
    task: &proto::Task,
    lines: &[proto::LogLine],
    output: OutputFormat,
) -> Result<ControlFlow<()>, CliError> {
    let is_terminal = std::io::stdout().is_terminal();
    let shown = |line: &proto::LogLine| match () {
        () if output.json => json::task_log_line(task, line),
        () if is_terminal => plain(&line.text),
        () => line.text.clone(),
    };
    let text: String = lines.iter().flat_map(|line| [shown(line), "\n".to_owned()]).collect();
    if is_terminal || output.json { write_out(&text) } else { write_verbatim(text.as_bytes()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_control_character_reaches_a_terminal_wherever_the_chunks_are_split() {
        let output = "é\t\u{1b}[31mred\u{1b}]0;title\u{7}\r\n\u{9b}2J€\u{8}\n".as_bytes();
        assert_eq!(TerminalFilter::default().apply(output), "é\tred\n2J€\n");
        for split in 0..output.len() {
            let mut filter = TerminalFilter::default();
            let text = filter.apply(&output[..split]) + &filter.apply(&output[split..]);
            assert!(text.chars().all(|shown| !shown.is_control() || "\n\t".contains(shown)), "{text:?}");
            assert!(text.starts_with('é') && text.ends_with("€\n"), "{text:?}");
        }
        assert_eq!(TerminalFilter::default().apply(b"\x9b2J"), "\u{fffd}2J");
    }

    #[test]
    fn the_lines_of_the_two_streams_are_not_mixed() {
        let mut lines = Lines::default();
        let chunks = [(false, "one\r\nt"), (true, "error\n"), (false, "wo\n\nrest")]
            .map(|(is_stderr, text)| proto::TaskOutputChunk { is_stderr, at: 1, data: text.into() });
        let complete: Vec<_> = chunks.iter().flat_map(|chunk| lines.push(chunk)).collect();
        let texts: Vec<_> = complete.into_iter().chain(lines.finish()).map(|line| line.text).collect();
        assert_eq!(texts, ["one", "error", "two", "", "rest"]);
    }
}
