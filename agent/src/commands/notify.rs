//! `blixard notify`.

use std::collections::BTreeSet;
use std::process::ExitCode;
use std::time::Duration;

use blixard_model::types::NodeName;
use blixard_proto::api as proto;
use blixard_sys::ErrorText;
use clap::{Args, Subcommand};
use futures_util::stream::{self, StreamExt as _};
use serde::Serialize;
use serde_json::json;

use crate::client::lookup::read_status;
use crate::client::{Client, connect};
use crate::error::{CliError, CliResult};
use crate::options::WriteOptions;
use crate::output::plan::write_err;
use crate::output::stdout::print;
use crate::output::table::{Cell, Colour, render, wants_colour};

const MAX_CONCURRENT_HOSTS: usize = 16;
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
const SEND_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Subcommand, Debug)]
pub enum NotifyCommand {
    /// Send a test message to each notification target
    ///
    /// By default, the leader sends the messages, and the command warns about hosts whose targets differ from the
    /// leader's. The exit status is 1 if a delivery fails, or if a sending host has no targets.
    #[command(after_long_help = "\
Examples:
  blixard notify test
  blixard notify test beta
  blixard notify test --all --json")]
    Test(TestArgs),
}

#[derive(Args, Debug)]
pub struct TestArgs {
    /// Hosts that send the messages [default: the leader]
    #[arg(value_name = "HOST")]
    hosts: Vec<NodeName>,
    /// Send from every host
    #[arg(long, conflicts_with = "hosts")]
    all: bool,
    #[command(flatten)]
    options: WriteOptions,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Send,
    List,
}

/// The targets of one host, or why they are unknown.
struct Report {
    host: String,
    targets: Result<Vec<proto::NotificationResult>, String>,
}

/// The outcome for one target. It has no target if the host could not be tested.
#[derive(Serialize)]
struct Delivery<'a> {
    node: &'a str,
    target: Option<&'a str>,
    kind: Option<&'a str>,
    error: Option<&'a str>,
}

pub async fn run(NotifyCommand::Test(args): NotifyCommand) -> CliResult {
    let mut client = connect(args.options.path()).await.map_err(CliError::Connect)?;
    let status = read_status(&mut client, proto::Freshness::Stale).await?;
    let senders = senders(&args, &status)?;
    let compares = args.hosts.is_empty();
    let others = status.nodes.iter().filter(|node| compares && !senders.contains(node.name.as_str()));
    let others = others.map(|node| node.name.as_str()).collect();
    let (sent, listed) = tokio::join!(query(&client, senders, Mode::Send), query(&client, others, Mode::List));

    let warnings: Vec<_> = listed.iter().filter_map(|other| other.difference_from(sent.first()?)).collect();
    let deliveries: Vec<_> = sent.iter().flat_map(Report::deliveries).collect();
    let unconfigured = sent.iter().filter(|report| report.targets.as_ref().is_ok_and(Vec::is_empty));
    let unconfigured: Vec<_> = unconfigured.map(|report| report.host.as_str()).collect();
    let is_ok = unconfigured.is_empty() && deliveries.iter().all(|delivery| delivery.error.is_none());
    if args.options.output.json {
        let _ = print(&format!("{}\n", json!({ "ok": is_ok, "results": deliveries, "warnings": warnings })))?;
    } else {
        if !deliveries.is_empty() {
            let _ = print(&table(&deliveries))?;
        }
        for warning in &warnings {
            write_err(&format!("warning: {warning}\n"));
        }
    }
    if !unconfigured.is_empty() {
        return Err(CliError::NoNotificationTargets { hosts: unconfigured.join(", ") });
    }
    Ok(if is_ok { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn senders<'a>(args: &'a TestArgs, status: &'a proto::StatusReply) -> Result<BTreeSet<&'a str>, CliError> {
    let known: BTreeSet<_> = status.nodes.iter().map(|node| node.name.as_str()).collect();
    if let Some(name) = args.hosts.iter().find(|name| !known.contains(name.as_str())) {
        return Err(CliError::Unknown { kind: "node", name: name.to_string() });
    }
    if args.all {
        return Ok(known);
    }
    if !args.hosts.is_empty() {
        return Ok(args.hosts.iter().map(NodeName::as_str).collect());
    }
    let leader = status.cluster.as_ref().map(|cluster| cluster.leader.as_str()).filter(|leader| !leader.is_empty());
    leader.map(|leader| [leader].into()).ok_or_else(|| {
        CliError::Aborted(
            "cannot send from the leader: the cluster has no leader\nhint: name a host, or pass --all".to_owned(),
        )
    })
}

async fn query(client: &Client, hosts: BTreeSet<&str>, mode: Mode) -> Vec<Report> {
    let reports = stream::iter(hosts).map(|host| query_host(client.clone(), host, mode));
    reports.buffered(MAX_CONCURRENT_HOSTS).collect().await
}

async fn query_host(mut client: Client, host: &str, mode: Mode) -> Report {
    let request = proto::TestNotificationsRequest { host: host.to_owned(), dry_run: mode == Mode::List };
    let timeout = if mode == Mode::List { LIST_TIMEOUT } else { SEND_TIMEOUT };
    let targets = match tokio::time::timeout(timeout, client.test_notifications(request)).await {
        Ok(Ok(reply)) => Ok(reply.into_inner().results),
        Ok(Err(status)) => Err(ErrorText::parse(status.message()).message),
        Err(_) => Err(format!("timed out after {} s", timeout.as_secs())),
    };
    Report { host: host.to_owned(), targets }
}

impl Report {
    fn deliveries(&self) -> Vec<Delivery<'_>> {
        let node = &self.host;
        match &self.targets {
            Err(error) => vec![Delivery { node, target: None, kind: None, error: Some(error) }],
            Ok(targets) => targets
                .iter()
                .map(|result| Delivery {
                    node,
                    target: Some(&result.target),
                    kind: Some(&result.kind),
                    error: Some(result.error.as_str()).filter(|error| !error.is_empty()),
                })
                .collect(),
        }
    }

    /// Returns a warning unless this host has targets of the same names and kinds as `leader`.
    fn difference_from(&self, leader: &Self) -> Option<String> {
        let host = &self.host;
        let expected = describe(leader.targets.as_ref().ok()?);
        match self.targets.as_deref().map(describe) {
            Ok(own) if own == expected => None,
            Ok(own) => Some(format!("{host} has {own}, but the leader {} has {expected}", leader.host)),
            Err(error) => Some(format!("cannot list the targets of {host}: {error}")),
        }
    }
}

fn describe(targets: &[proto::NotificationResult]) -> String {
    let names: Vec<_> = targets.iter().map(|result| format!("{} ({})", result.target, result.kind)).collect();
    if names.is_empty() { "no targets".to_owned() } else { names.join(", ") }
}

fn table(deliveries: &[Delivery<'_>]) -> String {
    let row = |delivery: &Delivery<'_>| -> Vec<Cell> {
        let result = match delivery.error {
            None => Cell::new("ok", Colour::Good),
            Some(error) => Cell::new(format!("failed: {error}"), Colour::Bad),
        };
        vec![delivery.node.into(), delivery.target.unwrap_or("-").into(), delivery.kind.unwrap_or("-").into(), result]
    };
    render(&["HOST", "TARGET", "KIND", "RESULT"], &deliveries.iter().map(row).collect::<Vec<_>>(), wants_colour())
}
