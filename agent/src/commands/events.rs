//! `blixard events`.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use blixard_model::types::NodeName;
use blixard_model::untrusted::escape;
use blixard_proto::api as proto;
use blixard_proto::state::copy_date;
use blixard_sys::wall_clock::now;
use clap::Args;
use serde::Serialize;

use crate::client::connect;
use crate::client::follow::{LAST_OUTPUT_DELAY, exists, wait_for_removal};
use crate::error::{CliError, CliResult};
use crate::options::ReadOptions;
use crate::output::json::some;
use crate::output::stdout::write_out;
use crate::output::table::{Colour, paint, wants_colour};
use crate::output::width;
use crate::output::wrap::hang;
use crate::values::duration;

/// How long `--follow` tries to reconnect to an agent that has exited, for example during an upgrade.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Args, Debug)]
pub struct EventsArgs {
    /// Stream new events; no events are lost if the agent restarts
    #[arg(long, short)]
    follow: bool,
    /// Show only events of this VM or instance, such as web or web-0
    #[arg(long, value_name = "NAME")]
    vm: Option<String>,
    /// Show only events of this host
    #[arg(long, value_name = "HOST")]
    node: Option<NodeName>,
    /// Show only events newer than this duration, such as 10m or 2h
    #[arg(long, value_name = "TIME", value_parser = duration)]
    since: Option<Duration>,
    /// Show only events after this event number
    #[arg(long, value_name = "NUMBER", default_value_t = 0, hide_default_value = true)]
    after: u64,
    #[command(flatten)]
    options: ReadOptions,
}

/// The JSON format of an event. It is stable: fields are added, never renamed or removed.
#[derive(Serialize)]
struct Event<'a> {
    number: u64,
    index: u64,
    at: u64,
    kind: &'a str,
    instance: Option<&'a str>,
    vm: Option<&'a str>,
    node: Option<&'a str>,
    reason: Option<&'a str>,
    person: Option<&'a str>,
    release: serde_json::Value,
}

/// Prints events. With `--follow --vm`, exits when the VM is removed.
pub async fn events(args: &EventsArgs) -> CliResult {
    match &args.vm {
        Some(vm) if args.follow => print_until_removed(args, vm).await,
        _ => print(args).await,
    }
}

/// Follows the events of `vm` until it is removed.
async fn print_until_removed(args: &EventsArgs, vm: &str) -> CliResult {
    let mut client = connect(args.options.path()).await.map_err(CliError::Connect)?;
    let has_existed = exists(&mut client, vm).await;
    let removed = async {
        wait_for_removal(client, vm, has_existed).await?;
        tokio::time::sleep(LAST_OUTPUT_DELAY).await;
        eprintln!("{vm} was removed");
        Ok(ExitCode::SUCCESS)
    };
    tokio::select! {
        ended = removed => ended,
        ended = print(args) => ended,
    }
}

/// With `--follow`, this reconnects and continues after the last event.
async fn print(args: &EventsArgs) -> CliResult {
    let mut after = args.after;
    let since = args.since.map_or(0, |age| now().saturating_sub(age.as_secs() * 1000));
    let mut last_contact: Option<Instant> = None;
    loop {
        let error = match read(args, since, &mut after, &mut last_contact).await {
            Err(error) if args.follow && error.is_unreachable() => error,
            ended => return ended,
        };
        match last_contact {
            Some(last_contact) if last_contact.elapsed() < RECONNECT_TIMEOUT => {
                tokio::time::sleep(RECONNECT_INTERVAL).await;
            }
            _ => return Err(error),
        }
    }
}

/// Prints the events after number `after` until the stream ends, and advances `after`. Skips events before
/// `since`, a Unix time in milliseconds.
async fn read(args: &EventsArgs, since: u64, after: &mut u64, last_contact: &mut Option<Instant>) -> CliResult {
    let EventsArgs { follow, vm, node, options, .. } = args;
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::EventsRequest {
        after: *after,
        follow: *follow,
        newest: 0,
        vm: vm.clone().unwrap_or_default(),
        node: node.as_ref().map_or_default(ToString::to_string),
        freshness: options.freshness().into(),
    };
    let mut replies = client.events(request).await.map_err(CliError::Rpc)?.into_inner();
    *last_contact = Some(Instant::now());

    let mut has_events = false;
    loop {
        let reply = replies.message().await;
        // Update this even if the stream broke: the reconnect timeout starts now, however old the last event is.
        *last_contact = Some(Instant::now());
        let Some(reply) = reply.map_err(CliError::Rpc)? else { break };

        let recent = reply.events.iter().filter(|event| event.at >= since);
        let lines: String = recent.map(|event| line(event, args.options.output.json, wants_colour())).collect();
        *after = reply.until;
        has_events |= !reply.events.is_empty();
        if write_out(&lines)?.is_break() {
            return Ok(ExitCode::SUCCESS);
        }
    }

    if !follow && !has_events && (vm.is_some() || node.is_some()) {
        eprintln!("no matching events found\nhint: check the name with `blixard vm ls` or `blixard node ls`");
    }
    if *follow { Err(CliError::AgentStopped { path: options.path().to_owned() }) } else { Ok(ExitCode::SUCCESS) }
}

fn line(event: &proto::Event, as_json: bool, coloured: bool) -> String {
    let proto::Event { number, index, at, kind, instance, node, reason, vm, person, release } = event;
    if as_json {
        let event = Event {
            number: *number,
            index: *index,
            at: *at,
            kind,
            instance: some(instance.as_str()),
            vm: some(vm.as_str()),
            node: some(node.as_str()),
            reason: some(reason.as_str()),
            person: some(person.as_str()),
            release: crate::output::releases::manifest_json(release.as_ref()),
        };
        return serde_json::to_string(&event).expect("strings and numbers always serialize") + "\n";
    }

    let about = match (&**instance, &**node) {
        ("", "") if vm.is_empty() => "the cluster".to_owned(),
        ("", "") => vm.to_owned(),
        ("", node) => node.to_owned(),
        (instance, node) => format!("{instance} on {node}"),
    };
    let description = match (&**person, &**reason) {
        (_, "") => about,
        ("", reason) if instance.is_empty() && vm.is_empty() && node.is_empty() => reason.to_owned(),
        ("", reason) => format!("{about}: {reason}"),
        // An audit entry already names its subject.
        (_, order) => format!("by {order}"),
    };

    // JSON keeps the released names of these kinds.
    let kind = match kind.as_str() {
        "head" => "applied",
        _ if event.is_failed_job() => "failed",
        kind => kind,
    };
    let colour = match kind {
        "started" | "back" | "armed" | "joined" | "rejoined" | "uncordoned" | "in-sync" => Colour::Good,
        "lost" | "ended" | "silent" | "fenced" | "dead" | "frozen" | "out-of-sync" | "move-failed" | "failed" => {
            Colour::Bad
        }
        _ => Colour::Waiting,
    };
    let prefix = format!("{}  {}  ", format_time(*at), paint(&format!("{kind:<10}"), colour, coloured));
    hang(&prefix, &escape(&description), width::stdout()) + "\n"
}

/// Formats a Unix time in milliseconds as UTC, to the second.
pub fn format_time(at: u64) -> String {
    copy_date(at).replace('T', " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_shows_time_kind_subject_and_reason() {
        let event = |instance: &str, vm: &str, node: &str, reason: &str| {
            let [kind, instance, vm, node, reason] = ["placed", instance, vm, node, reason].map(str::to_owned);
            proto::Event {
                number: 7,
                index: 9,
                at: 1_700_000_000_999,
                kind,
                instance,
                node,
                reason,
                vm,
                person: String::new(),
                release: None,
            }
        };
        let lines = [
            event("web-0", "", "beta", "first placement"),
            event("", "", "beta", ""),
            event("", "web", "", ""),
            event("", "", "", ""),
            proto::Event { kind: "head".to_owned(), ..event("", "", "", "manifest 1f from beta") },
        ];
        assert_eq!(
            lines.each_ref().map(|event| line(event, false, false)),
            [
                "2023-11-14 22:13:20Z  placed      web-0 on beta: first placement\n",
                "2023-11-14 22:13:20Z  placed      beta\n",
                "2023-11-14 22:13:20Z  placed      web\n",
                "2023-11-14 22:13:20Z  placed      the cluster\n",
                "2023-11-14 22:13:20Z  applied     manifest 1f from beta\n",
            ]
        );
        assert_eq!(
            line(&lines[1], true, true),
            "{\"number\":7,\"index\":9,\"at\":1700000000999,\"kind\":\"placed\",\"instance\":null,\"vm\":null,\
             \"node\":\"beta\",\"reason\":null,\"person\":null,\"release\":null}\n"
        );
    }
}
