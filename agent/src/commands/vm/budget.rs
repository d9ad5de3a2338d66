//! Waits until the disruption budget allows a move or a restart.

use std::time::Duration;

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
        let error = match request().await {
            Ok(response) => return Ok(response.into_inner()),
            Err(status) => CliError::Rpc(status),
        };
        let CliError::Rpc(status) = &error else {
            return Err(error);
        };
        let Some("replica-warming-up") = error.refusal_code() else {
            return Err(error);
        };
        let message = ErrorText::parse(status.message()).message;
        if message != shown {
            output.print_progress(&format!("{message}; waiting\n"))?;
            shown = message;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
