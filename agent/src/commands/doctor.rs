//! `blixard doctor`. Each host's agent gathers facts, and `blixard_daemon::doctor` evaluates them.

use std::fmt::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use blixard_daemon::doctor::{CHECKS, CheckSeverity, ClusterFacts, Finding, Host};
use blixard_model::types::NodeName;
use blixard_model::untrusted::escape;
use blixard_proto::api as proto;
use blixard_sys::amounts::count;
use blixard_sys::wall_clock::now;
use clap::Args;
use futures_util::stream::{self, StreamExt as _};
use tonic::{Code, Status};

use crate::client::{Client, connect};
use crate::error::{CliError, CliResult};
use crate::options::WriteOptions;
use crate::output::table::{Colour, paint, wants_colour};
use crate::output::terminal::columns;
use crate::output::width;
use crate::output::wrap::{fold, hang};

const MAX_CONCURRENT_HOSTS: usize = 16;
/// Timeout for one host, whose disk may hang.
const EXAMINE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of hosts listed for one finding.
const MAX_NAMED_HOSTS: usize = 8;

#[derive(Args, Debug)]
pub struct DoctorArgs {
    /// Hosts to report on, including passed checks [default: all hosts, problems only]
    #[arg(value_name = "HOST")]
    hosts: Vec<NodeName>,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn doctor(DoctorArgs { hosts, options }: &DoctorArgs) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let freshness = proto::Freshness::Stale.into();
    let status = client.status(proto::StatusRequest { freshness }).await.map_err(CliError::Rpc)?.into_inner();
    if let Some(name) = hosts.iter().find(|name| status.nodes.iter().all(|node| node.name != name.as_str())) {
        return Err(CliError::Unknown { kind: "node", name: name.to_string() });
    }
    let volumes = client.list_volumes(proto::ListVolumesRequest { freshness }).await.map_err(CliError::Rpc)?;
    // Query all hosts, because clocks, MTUs and versions are compared across hosts.
    let examined = stream::iter(status.nodes).map(|node| examine(client.clone(), node)).buffered(MAX_CONCURRENT_HOSTS);
    let examined: Vec<_> = examined.collect().await;
    let mut refusals = examined.iter().filter_map(|result| Some(&result.as_ref().err()?.1));
    if let Some(refusal) = refusals.find(|refusal| refusal.code() == Code::PermissionDenied) {
        return Err(CliError::Rpc(refusal.clone()));
    }
    let mut findings = ClusterFacts::new(examined, volumes.into_inner().volumes).findings();
    findings.retain(|finding| hosts.is_empty() || hosts.iter().any(|name| name.as_str() == finding.host));

    let is_healthy = findings.iter().all(|finding| finding.severity < CheckSeverity::Fault);
    let mut text = report(&findings, !hosts.is_empty(), wants_colour());
    if !status.problems.is_empty() {
        let _ = write!(text, "; `blixard status` lists {}", count(status.problems.len(), "problem"));
    }
    if status.survival.is_some_and(|survival| survival.losses.iter().any(|loss| !loss.stranded.is_empty())) {
        text.push_str("; the loss of a host would leave VMs without a host, see `blixard status`");
    }
    let _ = options.output.print_result(
        &fold(&text, width::stdout()),
        || serde_json::json!({ "healthy": is_healthy, "findings": findings }),
    )?;
    Ok(if is_healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

#[expect(clippy::result_large_err, reason = "an examined host is larger")]
async fn examine(mut client: Client, node: proto::Node) -> Result<Host, (proto::Node, Status)> {
    let request = proto::ExamineRequest { host: node.name.clone() };
    let requested_at = now();
    let response = async { client.examine(request).await?.into_inner().message().await };
    match tokio::time::timeout(EXAMINE_TIMEOUT, response).await {
        Ok(Ok(Some(facts))) => Ok(Host::new(node, facts, requested_at, now())),
        Ok(Err(refusal)) => Err((node, refusal)),
        Ok(Ok(None)) | Err(_) => Err((node, Status::deadline_exceeded("the checks started but timed out"))),
    }
}

/// Renders one line per passed check and two per finding. Hosts with the same finding are grouped.
fn report(findings: &[Finding], shows_all: bool, coloured: bool) -> String {
    let mut text = String::new();
    for (check, passed, _) in CHECKS {
        let mut shown: Vec<_> = findings.iter().filter(|finding| finding.check == check).collect();
        if shown.is_empty() {
            continue;
        }

        shown.retain(|finding| shows_all || finding.severity > CheckSeverity::Ok);
        if shown.is_empty() {
            text += &render_entry(check, CheckSeverity::Ok, passed, coloured);
            continue;
        }

        shown.sort_by_key(|finding| (std::cmp::Reverse(finding.severity), &finding.found, &finding.host));
        for group in shown.chunk_by(|one, other| (&one.found, &one.fix) == (&other.found, &other.fix)) {
            text += &render_entry(check, group[0].severity, &describe_group(group), coloured);
        }
    }

    let faults = findings.iter().filter(|finding| finding.severity == CheckSeverity::Fault).count();
    let warnings = findings.iter().filter(|finding| finding.severity == CheckSeverity::Warning).count();
    format!("{text}\n{}, {}", count(faults, "fault"), count(warnings, "warning"))
}

/// Describes a finding that one or more hosts have in common, with its fix on a second line.
fn describe_group(group: &[&Finding]) -> String {
    let hosts: Vec<_> = group.iter().take(MAX_NAMED_HOSTS).map(|finding| finding.host.as_str()).collect();
    let mut text = hosts.join(", ");
    if group.len() > MAX_NAMED_HOSTS {
        let _ = write!(text, " and {} more", group.len() - MAX_NAMED_HOSTS);
    }

    let Finding { found, fix, .. } = group[0];
    let _ = write!(text, ": {}", escape(found));
    if let Some(fix) = fix {
        let _ = write!(text, "\nfix: {fix}");
    }
    text
}

/// Renders one entry of the report: the severity, the check, and the lines of `message` in a third column.
fn render_entry(check: &str, severity: CheckSeverity, message: &str, coloured: bool) -> String {
    let (word, colour) = match severity {
        CheckSeverity::Ok => ("ok", Colour::Good),
        CheckSeverity::Warning => ("warning", Colour::Waiting),
        CheckSeverity::Fault => ("fault", Colour::Bad),
    };
    let mut prefix = format!("{}  {check:<12}  ", paint(&format!("{word:<7}"), colour, coloured));

    let mut text = String::new();
    for line in message.split('\n') {
        let _ = writeln!(text, "{}", hang(&prefix, line, width::stdout()));
        prefix = " ".repeat(columns(&prefix));
    }
    text
}
