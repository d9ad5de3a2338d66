//! Waits until the disruption budget allows a move or a restart.

use std::time::Duration;

use blixard_proto::client::refusal_code;
use blixard_sys::ErrorText;
use tonic::{Response, Status};

use crate::error::CliError;
use crate::options::OutputFormat;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Repeats `request` while it is refused only because another replica has yet to run for `minHealthySeconds`.
pub(super) async fn within_budget<T>(
    output: OutputFormat,
    mut request: impl AsyncFnMut() -> Result<Response<T>, Status>,
) -> Result<T, CliError> {
    let mut shown = String::new();
    loop {
        let status = match request().await {
            Err(status) if refusal_code(&status) == Some("replica-warming-up") => status,
            result => return result.map(Response::into_inner).map_err(CliError::Rpc),
        };
        let message = ErrorText::parse(status.message()).message;
        if message != shown {
            output.print_progress(&format!("{message}; waiting\n"))?;
            shown = message;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
