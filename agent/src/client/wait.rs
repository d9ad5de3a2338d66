//! A wait for something that the cluster does, with a line of output whenever the rest of it changes.

use std::path::Path;
use std::process::ExitCode;

use blixard_proto::api as proto;
use tokio_stream::StreamExt as _;

use super::Client;
use super::follow::reader_gone;
use crate::error::{AskError, Asked};
use crate::options::Answer;

/// How far it has come.
pub enum Left {
    Nothing,
    /// The thing that it waits for.
    Still(String),
    /// Why it won't come to that any more.
    Never(String),
}

/// Watches the cluster from now on and says what is `left`, until that is nothing; then says `done`.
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
