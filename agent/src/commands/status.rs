//! `blixard status` and `blixard explain`.

use std::process::ExitCode;

use blixard_proto::api as proto;
use tokio_stream::StreamExt as _;

use crate::client::follow::stdout_closed;
use crate::client::lookup::get_status;
use crate::client::stall;
use crate::error::{CliError, CliResult};
use crate::options::ReadOptions;
use crate::output::format::TextLayout;
use crate::output::stdout::{print, write_out};
use crate::output::terminal::clear_screen;
use crate::output::text::current_style;
use crate::output::{json, status, table, text};

pub async fn status(options: &ReadOptions, watch: bool, layout: TextLayout) -> CliResult {
    let as_json = options.output.json;
    if !watch {
        let reply = get_status(options).await?;
        let code = exit_code(&reply);
        let _ = print(&status_text(reply, as_json, layout))?;
        return Ok(code);
    }

    let request = proto::StatusRequest { freshness: options.freshness().into() };
    let mut replies = stall::call(options.path(), async |mut client| client.watch_status(request).await).await?;
    let mut gone = std::pin::pin!(stdout_closed());
    let mut code = ExitCode::SUCCESS;
    while let Some(reply) = tokio::select! { reply = replies.next() => reply, () = &mut gone => return Ok(code) } {
        let reply = reply.map_err(CliError::Rpc)?;
        code = exit_code(&reply);
        let clear = if !as_json && table::wants_colour() { clear_screen() } else { String::new() };
        if write_out(&format!("{clear}{}", status_text(reply, as_json, layout)))?.is_break() {
            return Ok(code);
        }
    }
    Err(CliError::AgentStopped { path: options.path().to_owned() })
}

fn status_text(reply: proto::StatusReply, as_json: bool, layout: TextLayout) -> String {
    if as_json {
        let json = serde_json::to_string(&json::ClusterStatus::from(reply))
            .expect("a status contains only strings and numbers");
        json + "\n"
    } else {
        status::status(&reply, current_style(), layout)
    }
}

fn exit_code(reply: &proto::StatusReply) -> ExitCode {
    if reply.is_healthy() { ExitCode::SUCCESS } else { ExitCode::from(1) }
}

pub async fn explain(options: &ReadOptions, vm: &str) -> CliResult {
    let request = proto::ExplainRequest { vm: vm.to_owned(), freshness: options.freshness().into() };
    let reply = stall::call(options.path(), async |mut client| client.explain(request).await).await?;
    print(&if options.output.json { json::explained(reply) } else { text::explained(&reply, current_style()) })
}
