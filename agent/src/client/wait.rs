//! Waits for a cluster operation, and prints a line whenever its progress changes.

use std::path::Path;
use std::process::ExitCode;

use blixard_proto::api as proto;
use tokio_stream::StreamExt as _;

use super::Client;
use super::follow::stdout_closed;
use crate::commands::volume::meter::Meter;
use crate::error::{CliError, CliResult};
use crate::options::OutputFormat;

/// The progress of an operation.
pub enum WaitState {
    Done,
    /// Still in progress, with a description of what remains.
    Pending(String),
    /// The operation can no longer complete, with the reason.
    Failed(String),
}

/// Watches the cluster status and prints `progress` until the operation completes, then prints `done`.
pub async fn watch(
    progress: impl Fn(&proto::StatusReply) -> WaitState,
    client: Client,
    socket: &Path,
    output: OutputFormat,
    done: impl Fn(&proto::StatusReply) -> String,
) -> CliResult {
    watch_with_meter(progress, |_| None, client, socket, output, done).await
}

/// Like [`watch`], and shows the line that `measure` returns on a terminal.
pub async fn watch_with_meter(
    progress: impl Fn(&proto::StatusReply) -> WaitState,
    measure: impl Fn(&proto::StatusReply) -> Option<String>,
    mut client: Client,
    socket: &Path,
    output: OutputFormat,
    done: impl Fn(&proto::StatusReply) -> String,
) -> CliResult {
    let request = proto::StatusRequest { freshness: proto::Freshness::Linearizable.into() };
    let mut replies = client.watch_status(request).await.map_err(CliError::Rpc)?.into_inner();

    let mut last_message = String::new();
    let mut meter = Meter::default();
    let mut gone = std::pin::pin!(stdout_closed());
    while let Some(reply) =
        tokio::select! { biased; reply = replies.next() => reply, () = &mut gone => return Ok(ExitCode::SUCCESS) }
    {
        let status = reply.map_err(CliError::Rpc)?;
        meter.erase();
        let now = match progress(&status) {
            WaitState::Done => return output.print_message(&done(&status)),
            WaitState::Failed(why) => return Err(CliError::Aborted(why)),
            WaitState::Pending(now) => now,
        };

        if now != last_message && !output.print_progress(&format!("{now}\n"))? {
            return Ok(ExitCode::SUCCESS);
        }
        last_message = now;

        if let Some(line) = measure(&status) {
            meter.show(&line);
        }
    }
    Err(CliError::AgentStopped { path: socket.to_owned() })
}
