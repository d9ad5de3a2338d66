//! The conditions that stop a streaming command: standard output is closed, the VM is removed, or the user is revoked.

use std::process::ExitCode;
use std::time::Duration;

use blixard_proto::api::{ExplainRequest, Freshness};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use tokio::sync::oneshot;
use tonic::{Code, Status};

use super::Client;
use crate::error::CliError;

const REMOVAL_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long to wait for the last output of a removed VM.
pub const LAST_OUTPUT_DELAY: Duration = Duration::from_secs(1);
/// The status that a shell reports for a process killed by SIGPIPE. Used where status 0 would imply a result.
pub const BROKEN_PIPE: u8 = 128 + 13;

/// Resolves when the reader closes standard output, even if nothing is written. Never resolves for a regular file.
pub async fn stdout_closed() {
    let (gone, is_gone) = oneshot::channel();
    // The thread exits with the process. Registering the descriptor with tokio would require making it non-blocking.
    std::thread::spawn(move || {
        let stdout = std::io::stdout();
        // Without requested events, poll reports only errors and hangups.
        let mut polled = [PollFd::new(&stdout, PollFlags::empty())];
        while poll(&mut polled, None) == Err(Errno::INTR) {}
        if polled[0].revents().intersects(PollFlags::ERR | PollFlags::HUP) {
            let _ = gone.send(());
        }
    });
    if is_gone.await.is_err() {
        std::future::pending::<()>().await;
    }
}

/// Runs `work` to completion. Returns `None` if standard output is closed first.
pub async fn until_stdout_closed<T>(work: impl Future<Output = T>) -> Option<T> {
    tokio::select! {
        biased;
        result = work => Some(result),
        () = stdout_closed() => None,
    }
}

/// Runs a command whose only purpose is its output, and treats a closed standard output as success.
pub async fn run_until_stdout_closed(
    command: impl Future<Output = Result<ExitCode, CliError>>,
) -> Result<ExitCode, CliError> {
    until_stdout_closed(Box::pin(command)).await.unwrap_or(Ok(ExitCode::SUCCESS))
}

/// Returns whether the user has expired or was removed, in which case a retry cannot succeed.
pub fn is_revoked(status: &Status) -> bool {
    status.code() == Code::Unauthenticated
}

/// Resolves when the VM or instance `name` is removed. Unless it `has_existed`, first waits for it to be created.
///
/// # Errors
/// The user has expired or was removed. Other failures are retried.
pub async fn wait_for_removal(mut client: Client, name: &str, mut has_existed: bool) -> Result<(), CliError> {
    // One instance stands in for its VM, because explaining all replicas is expensive.
    let mut probe = name.to_owned();
    loop {
        let mut found = first_instance(&mut client, &probe, Freshness::Stale).await;
        if has_existed && found.as_ref().is_err_and(|status| status.code() == Code::NotFound) {
            // The server may be lagging, or other replicas may remain.
            found = first_instance(&mut client, name, Freshness::Linearizable).await;
        }
        match found {
            Ok(instance) => (probe, has_existed) = (instance, true),
            Err(status) if status.code() == Code::NotFound && has_existed => return Ok(()),
            Err(status) if is_revoked(&status) => return Err(CliError::Rpc(status)),
            Err(_) => {}
        }
        tokio::time::sleep(REMOVAL_POLL_INTERVAL).await;
    }
}

/// Returns whether the VM or instance `name` is known to exist.
pub async fn exists(client: &mut Client, name: &str) -> bool {
    first_instance(client, name, Freshness::Stale).await.is_ok()
}

async fn first_instance(client: &mut Client, name: &str, freshness: Freshness) -> Result<String, Status> {
    let reply = client.explain(ExplainRequest { vm: name.to_owned(), freshness: freshness.into() }).await?;
    let first = reply.into_inner().instances.into_iter().find_map(|explained| explained.instance);
    Ok(first.map_or_else(|| name.to_owned(), |instance| instance.name))
}
