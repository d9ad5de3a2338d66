//! Waits for a cluster operation, and prints a line whenever its progress changes.

use std::path::Path;
use std::process::ExitCode;

use blixard_proto::api as proto;
use tokio_stream::StreamExt as _;

use super::Client;
use super::follow::reader_gone;
use crate::error::{AskError, Asked};
use crate::options::Answer;

/// The progress of an operation.
pub enum Left {
    Nothing,
    /// Still in progress, with a description of what remains.
    Still(String),
    /// The operation can no longer complete, with the reason.
    Never(String),
}

/// Watches the cluster status and prints `progress` until the operation completes, then prints `done`.
pub async fn watch(
    left: impl Fn(&proto::StatusReply) -> Left,
    mut client: Client,
    socket: &Path,
    answer: Answer,
    done: impl Fn(&proto::StatusReply) -> String,
) -> Asked {
    let request = proto::StatusRequest { freshness: proto::Freshness::Linearizable.into() };
    let mut replies = client.watch_status(request).await.map_err(AskError::Refused)?.into_inner();
    let mut said = String::new();
    let mut gone = std::pin::pin!(reader_gone());
    while let Some(reply) =
        tokio::select! { biased; reply = replies.next() => reply, () = &mut gone => return Ok(ExitCode::SUCCESS) }
    {
        let status = reply.map_err(AskError::Refused)?;
        let now = match left(&status) {
            Left::Nothing => return answer.say(&done(&status)),
            Left::Never(why) => return Err(AskError::Overtaken(why)),
            Left::Still(now) => now,
        };
        if now != said && !answer.tell(&format!("{now}\n"))? {
            return Ok(ExitCode::SUCCESS);
        }
        said = now;
    }
    Err(AskError::Ended { path: socket.to_owned() })
}
