//! Ends the wait for an agent that has stalled, as one does whose threads all wait for a disk.

use std::path::Path;
use std::time::Duration;

use blixard_host::files::probe::Condition;
use blixard_host::guest_monitor::file_systems::FileSystems;
use blixard_host::run_dir::RunDir;
use blixard_proto::api::VolumeJobRef;

use super::{Client, GlobalOptions, connect};
use crate::error::CliError;

/// How long a call may take before the agent is tested, and how long that test may take.
const TEST_DELAY: Duration = Duration::from_secs(6);
const TEST_TIMEOUT: Duration = Duration::from_secs(8);

/// Why an agent does not respond.
#[derive(Debug, thiserror::Error)]
pub enum StallCause {
    #[error("its disk hangs")]
    Disk,
    #[error("it is probably waiting for a disk")]
    Unknown,
}

/// Makes one call to the agent at `socket`. It may take any time, provided that the agent responds to other calls.
pub async fn call<T>(
    socket: &Path,
    call: impl AsyncFnOnce(Client) -> Result<tonic::Response<T>, tonic::Status>,
) -> Result<T, CliError> {
    let client = connect(socket).await.map_err(CliError::Connect)?;
    tokio::select! {
        response = call(client.clone()) => Ok(response.map_err(CliError::Rpc)?.into_inner()),
        () = wait_for_stall(client) => Err(CliError::AgentStalled { path: socket.to_owned(), cause: cause(socket) }),
    }
}

async fn wait_for_stall(mut client: Client) {
    loop {
        tokio::time::sleep(TEST_DELAY).await;
        // The agent needs no other host for this call, and an error is a response too.
        let test = client.list_volume_jobs(VolumeJobRef::default());
        if tokio::time::timeout(TEST_TIMEOUT, test).await.is_err() {
            return;
        }
    }
}

/// Returns what the guest monitor has found. Only root can read that, and only on the agent's host.
fn cause(socket: &Path) -> StallCause {
    let run_dir = socket.parent().filter(|_| GlobalOptions::remote_for(socket).is_none());
    match run_dir.map(|run_dir| FileSystems::read(&RunDir::new(run_dir)).root) {
        Some(Condition::Hanging) => StallCause::Disk,
        _ => StallCause::Unknown,
    }
}
