//! `blixard vm reach` and `blixard vm firewall`.

use std::process::ExitCode;

use blixard_core::predict::reach::{Reachability, Traffic};
use blixard_proto::api as proto;
use clap::Args;
use serde_json::json;

use crate::client::connect;
use crate::error::{CliError, CliResult};
use crate::options::ReadOptions;
use crate::output::table::{self, Cell};
use crate::output::width;
use crate::output::wrap::wrap;

#[derive(Args, Debug)]
pub struct ReachArgs {
    /// Client: a VM, an instance or an IP address
    from: String,
    /// Server: a VM, an instance or an IP address
    to: String,
    /// Protocol and port, such as tcp/5432, udp/53 or icmp
    traffic: Traffic,
    #[command(flatten)]
    options: ReadOptions,
}

pub async fn reach(ReachArgs { from, to, traffic, options }: ReachArgs) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::ReachRequest { from, to, traffic: traffic.to_string(), freshness: options.freshness().into() };
    let proto::ReachReply { verdict, paths, warnings } =
        client.reach(request).await.map_err(CliError::Rpc)?.into_inner();
    let mut text = String::new();
    for proto::ReachPath { from, to, traffic, verdict, steps } in &paths {
        text += &wrap(&format!("{verdict}: {from} → {to} on {traffic}"), 0, width::stdout());
        text.extend(steps.iter().map(|step| wrap(step, 2, width::stdout())));
    }
    let json = || json!({ "verdict": verdict, "paths": paths, "warnings": warnings });
    let _ = options.output.print_result(&with_warnings(text, &warnings), json)?;
    Ok(if verdict == Reachability::Allowed.to_string() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

pub async fn show(options: &ReadOptions, name: &str) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::ReadFirewallRequest { vm: name.to_owned(), freshness: options.freshness().into() };
    let reply = client.read_firewall(request).await.map_err(CliError::Rpc)?.into_inner();
    let rows = reply
        .rules
        .iter()
        .map(|one| [&one.direction, &one.rule, &one.packets.to_string(), &one.description].map(Cell::from).into());
    let rows: Vec<_> = rows.collect();
    let text = if rows.is_empty() {
        format!("{name} has no firewall\n")
    } else {
        table::render(&["DIRECTION", "RULE", "PACKETS", "TRAFFIC"], &rows, table::wants_colour())
    };
    options.output.print_result(&with_warnings(text, &reply.warnings), || json!(reply))
}

fn with_warnings(mut text: String, warnings: &[String]) -> String {
    text.extend(warnings.iter().map(|warning| wrap(&format!("warning: {warning}"), 0, width::stdout())));
    text.trim_end().to_owned()
}
