//! Starts and cancels a shutdown of the cluster.

use blixard_model::command::Command;
use blixard_proto::api as proto;
use tonic::Status;

use crate::api::ApiService;

const MAX_TIMEOUT_SECONDS: u32 = 86_400;

impl ApiService {
    /// Returns the log index of the change.
    pub(crate) async fn change_shutdown(&self, request: proto::ShutDownClusterRequest) -> Result<u64, Status> {
        let proto::ShutDownClusterRequest { timeout_seconds, cancel } = request;
        if !cancel && !(1..=MAX_TIMEOUT_SECONDS).contains(&timeout_seconds) {
            return Err(Status::invalid_argument(format!("the timeout must be from 1 to {MAX_TIMEOUT_SECONDS} s")));
        }
        // A leader that has just lost its quorum would append the command, which could take effect much later.
        self.await_fresh(proto::Freshness::Linearizable).await?;
        if !cancel {
            return self.change(Command::BeginShutdown { timeout_seconds }).await;
        }
        if self.read(|state, _| state.shutdown().is_none())? {
            return Err(Status::failed_precondition("the cluster is not shutting down"));
        }
        self.change(Command::CancelShutdown).await
    }
}
