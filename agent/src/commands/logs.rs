//! `blixard logs`: merges a VM's output from the journals of all hosts on which it runs or has run.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime};

use anstream::adapter::strip_str;
use blixard_proto::api as proto;
use clap::Args;
use serde::Serialize;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::events::format_time;
use crate::client::follow::{LAST_OUTPUT_DELAY, is_revoked, wait_for_removal};
use crate::client::{Client, connect};
use crate::error::{CliError, CliResult};
use crate::options::Socket;
use crate::output::stdout::write_out;
use crate::values::duration;

/// Number of lines printed if neither `--lines` nor `--since` is given.
const DEFAULT_LINES: u32 = 100;
/// With `--follow`, how long lines are buffered so that lines from different hosts can be sorted.
const SORT_WINDOW: Duration = Duration::from_millis(300);
/// Tolerated clock skew between hosts.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);
/// Interval between retries after a request to a host failed or its stream broke.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Args, Debug)]
pub struct LogsArgs {
    /// Name of a VM or instance, such as web or web-0
    vm: String,
    /// Stream new lines, even if the VM moves to another host
    #[arg(long, short)]
    follow: bool,
    /// Show only lines newer than this duration, such as 10m or 2h
    #[arg(long, value_name = "TIME", value_parser = duration)]
    since: Option<Duration>,
    /// Number of most recent lines to show [default: 100, or all with --since]
    #[arg(long, short = 'n', visible_alias = "tail", value_name = "NUMBER")]
    lines: Option<u32>,
    /// Print one JSON object per line, in the stable format described in docs/reference/json.md
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    socket: Socket,
}

/// A line from one host. Its JSON format is stable: fields are added, never renamed or removed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
struct HostLine {
    /// Unix time in microseconds.
    at: u64,
    instance: String,
    #[serde(rename = "node")]
    host: String,
    text: String,
}

/// A message from a reader task.
enum LogUpdate {
    Lines(Vec<HostLine>),
    /// A host's lines are unavailable, at least for now.
    Missing {
        host: String,
        why: String,
    },
    /// The user has expired or was removed.
    Revoked(tonic::Status),
    /// An instance was placed on a host at this time.
    Placed {
        host: String,
        instance: String,
        at: u64,
    },
}

/// The hosts that may have lines of a VM.
#[derive(Default)]
struct Locations {
    /// The current and former instances on each host, as far as the retained events show.
    hosts: BTreeMap<String, BTreeSet<String>>,
    last_event: u64,
    is_removed: bool,
}

/// Reads the journals of several hosts, each in its own task.
struct LogReader {
    client: Client,
    follow: bool,
    newest: Option<u32>,
    /// The instances whose lines are read, by host.
    locations: BTreeMap<String, BTreeSet<String>>,
    updates: mpsc::Sender<LogUpdate>,
    tasks: JoinSet<()>,
}

/// Prints a VM's log, and with `--follow` keeps streaming it.
pub async fn logs(args: &LogsArgs) -> CliResult {
    let mut client = connect(&args.socket.socket).await.map_err(CliError::Connect)?;
    let Locations { hosts, last_event, is_removed } = locations(&mut client, &args.vm).await?;
    let is_followed = args.follow && !is_removed;

    let newest = if args.since.is_some() { args.lines } else { Some(args.lines.unwrap_or(DEFAULT_LINES)) };
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let since = args.since.map_or(0, |time| micros(now.saturating_sub(time)));

    let (updates, receiver) = mpsc::channel(64);
    let mut reader =
        LogReader { client, follow: is_followed, newest, locations: BTreeMap::new(), updates, tasks: JoinSet::new() };
    for (host, instances) in hosts {
        reader.begin(host, &instances, since, newest);
    }

    let code = if is_followed {
        follow(reader, receiver, args, last_event).await
    } else {
        print_all(reader, receiver, args).await
    }?;
    if args.follow && is_removed {
        eprintln!("{} was removed", args.vm);
    }
    Ok(code)
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Finds the hosts that may have lines of a VM.
/// Uses stale reads, because logs are needed most when there is no quorum.
async fn locations(client: &mut Client, vm: &str) -> Result<Locations, CliError> {
    let freshness = proto::Freshness::Stale.into();
    let mut locations = Locations::default();

    let request = proto::EventsRequest { vm: vm.to_owned(), freshness, ..proto::EventsRequest::default() };
    let mut events = client.events(request).await.map_err(CliError::Rpc)?.into_inner();
    while let Some(reply) = events.message().await.map_err(CliError::Rpc)? {
        locations.last_event = reply.until;
        for event in reply.events {
            locations.add(event.node, event.instance);
        }
    }

    // The placement event of a long-running instance may have been discarded, so add the current placements.
    match client.explain(proto::ExplainRequest { vm: vm.to_owned(), freshness }).await {
        Ok(reply) => {
            for instance in reply.into_inner().instances.into_iter().filter_map(|explained| explained.instance) {
                locations.add(instance.node, instance.name);
            }
        }
        Err(status) if locations.hosts.is_empty() => return Err(CliError::Rpc(status)),
        // A VM that was removed may have left lines on the hosts that its events name.
        Err(status) => locations.is_removed = status.code() == tonic::Code::NotFound,
    }
    Ok(locations)
}

impl Locations {
    /// Records that `instance` runs or has run on `host`. Does nothing if either name is empty.
    fn add(&mut self, host: String, instance: String) {
        if !host.is_empty() && !instance.is_empty() {
            self.hosts.entry(host).or_default().insert(instance);
        }
    }
}

impl LogReader {
    /// Starts reading those of `instances` that are not yet being read from `host`.
    fn begin(&mut self, host: String, instances: &BTreeSet<String>, since: u64, newest: Option<u32>) {
        let read = self.locations.entry(host.clone()).or_default();
        let instances: Vec<_> = instances.difference(read).cloned().collect();
        if instances.is_empty() {
            return;
        }
        read.extend(instances.iter().cloned());
        let request = proto::LogsRequest { host, instances, since, newest, follow: self.follow, tasks: Vec::new() };
        self.tasks.spawn(read_host(self.client.clone(), request, self.updates.clone()));
    }
}

/// Reads one host's lines. With `--follow`, reconnects whenever the stream ends.
async fn read_host(mut client: Client, mut request: proto::LogsRequest, updates: mpsc::Sender<LogUpdate>) {
    let mut last_reason = String::new();
    loop {
        let why = match read_once(&mut client, &mut request, &updates).await {
            Ok(()) if !request.follow => return,
            Ok(()) => "the log stream was closed".to_owned(),
            Err(status) if is_revoked(&status) => return drop(updates.send(LogUpdate::Revoked(status)).await),
            Err(status) => status.message().to_owned(),
        };
        if why != last_reason {
            last_reason.clone_from(&why);
            if updates.send(LogUpdate::Missing { host: request.host.clone(), why }).await.is_err() {
                return;
            }
        }
        if !request.follow {
            return;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Reads until the stream ends, and advances `request` past the last line.
async fn read_once(
    client: &mut Client,
    request: &mut proto::LogsRequest,
    updates: &mpsc::Sender<LogUpdate>,
) -> Result<(), tonic::Status> {
    let mut replies = client.logs(request.clone()).await?.into_inner();
    while let Some(reply) = replies.message().await? {
        let Some(last) = reply.lines.last() else { continue };
        request.since = last.at + 1;
        request.newest = None;
        let host = &request.host;
        let written = |line: proto::LogLine| {
            let proto::LogLine { at, instance, text, .. } = line;
            HostLine { at, instance, host: host.clone(), text }
        };
        if updates.send(LogUpdate::Lines(reply.lines.into_iter().map(written).collect())).await.is_err() {
            return Ok(());
        }
    }
    Ok(())
}

/// Prints all lines once every host has responded.
async fn print_all(reader: LogReader, mut receiver: mpsc::Receiver<LogUpdate>, args: &LogsArgs) -> CliResult {
    let LogReader { newest, updates, mut tasks, .. } = reader;
    drop(updates);
    let mut lines = Vec::new();
    let mut missing = Vec::new();
    while let Some(updates) = receiver.recv().await {
        match updates {
            LogUpdate::Lines(more) => lines.extend(more),
            LogUpdate::Missing { host, why } => missing.push((host, why)),
            LogUpdate::Revoked(status) => return Err(CliError::Rpc(status)),
            LogUpdate::Placed { .. } => {}
        }
    }
    while tasks.join_next().await.is_some() {}
    lines.sort_by_key(|line| line.at);
    let surplus = newest.and_then(|newest| lines.len().checked_sub(newest as usize)).unwrap_or_default();
    let printed = write_out(&lines[surplus..].iter().map(|line| line.show(args.json)).collect::<String>())?;
    for (host, why) in &missing {
        warn(host, why);
    }
    let is_complete = missing.is_empty() || printed.is_break();
    Ok(if is_complete { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Prints lines as they arrive, sorted within a short window, until the VM is removed and its last lines are printed.
async fn follow(
    mut reader: LogReader,
    mut receiver: mpsc::Receiver<LogUpdate>,
    args: &LogsArgs,
    last: u64,
) -> CliResult {
    reader.tasks.spawn(watch_placements(reader.client.clone(), args.vm.clone(), last, reader.updates.clone()));

    let mut waiting = Vec::new();
    let mut due = tokio::time::interval(SORT_WINDOW);
    let mut first_batch_limit = reader.newest;
    let mut removed = std::pin::pin!(wait_for_removal(reader.client.clone(), &args.vm, true));
    // Set once the VM is removed: the time at which the last lines arrived.
    let mut quiet_since = None;

    loop {
        tokio::select! {
            removed = &mut removed, if quiet_since.is_none() => quiet_since = Some(removed.map(|()| Instant::now())?),
            updates = receiver.recv() => match updates.expect("the reader holds a sender") {
                LogUpdate::Lines(lines) => {
                    waiting.extend(lines);
                    quiet_since = quiet_since.map(|_| Instant::now());
                }
                LogUpdate::Revoked(status) => return Err(CliError::Rpc(status)),
                LogUpdate::Missing { host, why } => warn(&host, &why),
                LogUpdate::Placed { host, instance, at } => reader.begin(host, &BTreeSet::from([instance]), at, None),
            },
            _ = due.tick() => {
                let text = render_batch(std::mem::take(&mut waiting), &mut first_batch_limit, args.json);
                if write_out(&text)? == ControlFlow::Break(()) {
                    return Ok(ExitCode::SUCCESS);
                }
                if text.is_empty() && quiet_since.is_some_and(|since| since.elapsed() >= LAST_OUTPUT_DELAY) {
                    eprintln!("{} was removed", args.vm);
                    return Ok(ExitCode::SUCCESS);
                }
            }
        }
    }
}

/// Renders lines in time order. The first batch that has any lines uses up `limit`, and is cut to that many.
fn render_batch(mut lines: Vec<HostLine>, limit: &mut Option<u32>, as_json: bool) -> String {
    lines.sort_by_key(|line| line.at);

    // Each host has sent the full number of old lines, so trim the merged result.
    if !lines.is_empty()
        && let Some(newest) = limit.take()
    {
        lines.drain(..lines.len().saturating_sub(newest as usize));
    }
    lines.iter().map(|line| line.show(as_json)).collect()
}

/// Reports new placements of the VM's instances.
async fn watch_placements(mut client: Client, vm: String, mut after: u64, updates: mpsc::Sender<LogUpdate>) {
    let freshness = proto::Freshness::Stale.into();
    loop {
        let vm = vm.clone();
        let node = String::new();
        let request = proto::EventsRequest { after, follow: true, vm, node, freshness, newest: 0 };
        if let Ok(replies) = client.events(request).await {
            let mut replies = replies.into_inner();
            while let Ok(Some(reply)) = replies.message().await {
                after = reply.until;
                for proto::Event { at, instance, node: host, .. } in reply.events {
                    let at = (at * 1000).saturating_sub(micros(MAX_CLOCK_SKEW));
                    if !host.is_empty() && updates.send(LogUpdate::Placed { host, instance, at }).await.is_err() {
                        return;
                    }
                }
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn warn(host: &str, why: &str) {
    eprintln!("warning: logs from {host} are missing: {why}");
}

/// Strips escape sequences and control characters, so that a guest cannot control the user's terminal.
pub fn plain(line: &str) -> String {
    let line = strip_str(line).to_string();
    line.chars().filter(|character| *character == '\t' || !character.is_control()).collect()
}

impl HostLine {
    /// Formats the line as JSON, or as text without control characters.
    fn show(&self, as_json: bool) -> String {
        let Self { at, host: node, instance, text } = self;
        if as_json {
            return serde_json::to_string(self).expect("strings and numbers always serialize") + "\n";
        }
        let millis = at / 1000;
        let second = format_time(millis);
        let second = second.trim_end_matches('Z');
        let lines = text.lines().chain(text.is_empty().then_some(""));
        let head = format!("{second}.{:03}Z  {instance} on {node}  ", millis % 1000);
        lines.flat_map(|line| [head.clone(), plain(line), "\n".to_owned()]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_shows_time_instance_and_host_without_control_characters() {
        let line = |text: &str| HostLine {
            at: 1_700_000_000_123_456,
            host: "beta".to_owned(),
            instance: "web-0".to_owned(),
            text: text.to_owned(),
        };
        let head = "2023-11-14 22:13:20.123Z  web-0 on beta  ";
        for (text, shown) in [
            ("[\u{1b}[0;32m  OK  \u{1b}[0m] Started", format!("{head}[  OK  ] Started\n")),
            ("\u{1b}]0;title\u{7}a\tb\u{8}\u{9b}\r", format!("{head}a\tb\n")),
            ("one\ntwo", format!("{head}one\n{head}two\n")),
            ("", format!("{head}\n")),
        ] {
            assert_eq!(line(text).show(false), shown, "{text:?}");
        }
        assert_eq!(
            line("a\u{1b}").show(true),
            "{\"at\":1700000000123456,\"instance\":\"web-0\",\"node\":\"beta\",\"text\":\"a\\u001b\"}\n"
        );
    }
}
