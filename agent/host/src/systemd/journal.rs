//! Reads the journal entries of this host's VMs and tasks, including systemd's messages about their units. It runs
//! `journalctl`, because the file format is internal to systemd.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::process::{Output, Stdio};
use std::{fmt, fs, io};

use blixard_model::types::{Failover, InstanceId, TaskId};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;

use crate::guest::directory_shares;
use crate::systemd::{task_unit, vm_unit};

/// Number of lines buffered for the consumer.
const MAX_QUEUED_LINES: usize = 512;

const MACHINE_ID: &str = "/etc/machine-id";

/// An error while reading the journal.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    #[error("cannot start journalctl\nhint: check that journalctl is in the PATH of blixard.service")]
    Start(#[source] io::Error),
    #[error("cannot read {MACHINE_ID}, which identifies this host's journal entries")]
    Machine(#[source] io::Error),
    #[error("cannot read the output of journalctl")]
    Read(#[source] io::Error),
    #[error("journalctl failed: {complaint}")]
    Failed { complaint: String },
}

/// The instance or task that a line belongs to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LogSource {
    Instance(InstanceId),
    Task(TaskId),
}

impl LogSource {
    /// Returns the possible unit names. An instance's unit depends on its failover policy at the time.
    fn units(&self) -> Vec<String> {
        match self {
            Self::Instance(id) => {
                vec![vm_unit(id, Failover::Manual), vm_unit(id, Failover::Automatic), directory_shares::unit(id)]
            }
            Self::Task(id) => vec![task_unit(*id)],
        }
    }
}

impl fmt::Display for LogSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Instance(id) => id.fmt(f),
            Self::Task(id) => id.fmt(f),
        }
    }
}

/// A selection of journal lines.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogQuery {
    pub sources: Vec<LogSource>,
    /// The earliest time to include, in Unix microseconds.
    pub since: u64,
    /// Limits the result to this many of the newest lines.
    pub newest: Option<u32>,
    /// Whether to keep streaming new lines.
    pub follow: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Line {
    /// Unix time in microseconds.
    pub at: u64,
    pub source: LogSource,
    pub text: String,
    /// Whether systemd wrote this line about the unit.
    pub by_systemd: bool,
}

/// The journal of this host.
#[derive(Clone, Debug)]
pub struct Journal {
    program: PathBuf,
    machine_id_file: PathBuf,
}

impl Default for Journal {
    fn default() -> Self {
        Self { program: PathBuf::from("journalctl"), machine_id_file: PathBuf::from(MACHINE_ID) }
    }
}

impl Journal {
    /// Streams the matching lines, oldest first, until the receiver is dropped.
    ///
    /// # Errors
    /// `Machine` or `Start`. Other errors arrive on the channel, after the lines that were read.
    pub fn read(&self, query: LogQuery) -> Result<mpsc::Receiver<Result<Line, JournalError>>, JournalError> {
        let mut command = Command::new(&self.program);
        let machine = fs::read_to_string(&self.machine_id_file).map_err(JournalError::Machine)?;
        command
            .args(query.arguments(machine.trim()))
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let child = command.kill_on_drop(true).spawn().map_err(JournalError::Start)?;
        let (lines, read) = mpsc::channel(MAX_QUEUED_LINES);
        tokio::spawn(async move {
            let all = tokio::select! {
                all = forward_lines(child, &query, &lines) => all,
                () = lines.closed() => return,
            };
            if let Err(error) = all {
                // The receiver may have been dropped.
                let _ = lines.send(Err(error)).await;
            }
        });
        Ok(read)
    }
}

/// Forwards lines until `journalctl` exits.
async fn forward_lines(
    mut child: Child,
    query: &LogQuery,
    to: &mpsc::Sender<Result<Line, JournalError>>,
) -> Result<(), JournalError> {
    let mut entries = BufReader::new(child.stdout.take().expect("stdout is piped")).lines();

    // With both a limit and a start time, the newest lines are known only after all have been read.
    let limit = if query.since > 0 && !query.follow { query.newest } else { None };
    let mut newest = VecDeque::new();
    while let Some(entry) = entries.next_line().await.map_err(JournalError::Read)? {
        let Some(line) = query.line(&entry) else { continue };
        if let Some(limit) = limit {
            newest.push_back(line);
            newest.drain(..newest.len().saturating_sub(limit as usize));
        } else if to.send(Ok(line)).await.is_err() {
            return Ok(());
        }
    }

    for line in newest {
        if to.send(Ok(line)).await.is_err() {
            return Ok(());
        }
    }

    let Output { status, stderr, .. } = child.wait_with_output().await.map_err(JournalError::Read)?;
    if status.success() {
        return Ok(());
    }
    let complaint = String::from_utf8_lossy(&stderr).lines().next().unwrap_or("no error message").to_owned();
    Err(JournalError::Failed { complaint })
}

impl LogQuery {
    fn arguments(&self, machine: &str) -> Vec<String> {
        // Without `--all`, long messages are null. Without `--merge`, `--follow` omits earlier boots; with it, entries
        // collected from other machines appear too, hence the machine id filter.
        let mut arguments = ["--output=json", "--all", "--merge", "--quiet", "--no-pager"].map(str::to_owned).to_vec();
        arguments.push(format!("_MACHINE_ID={machine}"));
        arguments.push("--output-fields=MESSAGE,UNIT,OBJECT_SYSTEMD_UNIT,_SYSTEMD_UNIT".to_owned());

        // Given both options, journalctl would print the oldest lines after that time, so it gets only one of them.
        if self.since == 0
            && let Some(lines) = self.newest
        {
            arguments.push(format!("--lines={lines}"));
        } else {
            arguments.push(format!("--since=@{}", self.since / 1_000_000));
        }

        if self.follow {
            arguments.push("--follow".to_owned());
        }
        arguments.extend(self.units().map(|(unit, _)| format!("--unit={unit}")));
        arguments
    }

    fn units(&self) -> impl Iterator<Item = (String, &LogSource)> {
        self.sources.iter().flat_map(|source| source.units().into_iter().map(move |unit| (unit, source)))
    }

    /// Parses an entry, or returns `None` if it does not match. `journalctl` applies `since` only to the second.
    fn line(&self, entry: &str) -> Option<Line> {
        let entry: Value = serde_json::from_str(entry).ok()?;
        let at = entry.get("__REALTIME_TIMESTAMP")?.as_str()?.parse().ok().filter(|at| *at >= self.since)?;
        // systemd and the console service name the subject unit in the first two fields; the last is then their own.
        let unit =
            ["UNIT", "OBJECT_SYSTEMD_UNIT", "_SYSTEMD_UNIT"].iter().find_map(|field| entry.get(field))?.as_str()?;
        let source = self.units().find_map(|(name, source)| (name == unit).then(|| source.clone()))?;
        Some(Line { at, source, text: text(entry.get("MESSAGE")?), by_systemd: entry.get("UNIT").is_some() })
    }
}

/// Decodes a message. `journalctl` writes invalid UTF-8 as an array of bytes.
fn text(message: &Value) -> String {
    match message {
        Value::String(text) => text.clone(),
        Value::Array(bytes) => {
            let bytes: Vec<u8> = bytes.iter().filter_map(|byte| u8::try_from(byte.as_u64()?).ok()).collect();
            String::from_utf8_lossy_owned(bytes)
        }
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted() -> LogQuery {
        let sources = ["web-0", "web-1"].map(|id| LogSource::Instance(id.parse().unwrap())).to_vec();
        LogQuery { sources, since: 1_700_000_000_500_000, newest: Some(7), follow: false }
    }

    #[test]
    fn an_entry_is_attributed_to_its_instance() {
        let line = |entry: &str| wanted().line(entry).map(|line| (line.at, line.source.to_string(), line.text));
        let console = r#"{"__REALTIME_TIMESTAMP":"1700000000500000","_SYSTEMD_UNIT":"blixard-auto@web-1.service","MESSAGE":"a [0m"}"#;
        assert_eq!(line(console), Some((1_700_000_000_500_000, "web-1".to_owned(), "a [0m".to_owned())));
        let last =
            console.replace("_SYSTEMD_UNIT", "OBJECT_SYSTEMD_UNIT").replace('{', r#"{"_SYSTEMD_UNIT":"a.service","#);
        assert_eq!(line(&last), line(console));
        let systemd = r#"{"__REALTIME_TIMESTAMP":"1700000001000000","_SYSTEMD_UNIT":"init.scope","UNIT":"blixard-vm@web-0.service","MESSAGE":[195,164,255]}"#;
        assert_eq!(line(systemd), Some((1_700_000_001_000_000, "web-0".to_owned(), "ä\u{fffd}".to_owned())));
        let early = console.replace("500000\"", "499999\"");
        let other = console.replace("web-1", "web-2");
        for nothing in ["", "{}", "no JSON", &early, &other] {
            assert_eq!(line(nothing), None, "{nothing}");
        }
    }

    #[tokio::test]
    async fn lines_are_delivered_before_the_error() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join("journalctl");
        let script = "#!/bin/sh\n\
            echo '{\"__REALTIME_TIMESTAMP\":\"1700000001000000\",\"UNIT\":\"blixard-vm@web-0.service\",\"MESSAGE\":\"one\"}'\n\
            echo \"$@\" >&2\nexit 1\n";
        let write = "printf %s \"$1\" > \"$0\" && chmod 755 \"$0\"";
        // A shell writes the script, because a file that this process has open for writing cannot be executed.
        let written = std::process::Command::new("sh").args(["-c", write]).arg(&program).arg(script).status();
        assert!(written.unwrap().success());
        let machine_id_file = dir.path().join("machine-id");
        fs::write(&machine_id_file, "0123abcd\n").unwrap();
        let mut lines = Journal { program, machine_id_file }.read(wanted()).unwrap();
        assert_eq!(lines.recv().await.unwrap().unwrap().text, "one");
        let failed = lines.recv().await.unwrap().unwrap_err().to_string();
        for word in ["_MACHINE_ID=0123abcd ", "--since=@1700000000", "--unit=blixard-auto@web-1.service"] {
            assert!(failed.contains(word), "{failed}");
        }
        assert!(lines.recv().await.is_none());
    }
}
