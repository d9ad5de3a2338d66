//! Lets a move wait for the volumes of an instance that has just started for the first time.

use std::time::{Duration, Instant};

use blixard_proto::client::refusal_code;
use tonic::Status;

use crate::error::CliError;
use crate::options::OutputFormat;

/// Timeout for a host to create and report the volumes. A runner may never create any.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits while the `plan` of a move is refused for lack of volumes. The move itself reports any refusal that remains.
pub(super) async fn wait_for_volumes<T>(
    instance: &str,
    output: OutputFormat,
    mut plan: impl AsyncFnMut() -> Result<T, Status>,
) -> Result<(), CliError> {
    let began = Instant::now();
    let mut notice = Some(format!("waiting for {instance} to create its volumes\n"));
    while began.elapsed() < REPORT_TIMEOUT
        && plan().await.is_err_and(|status| refusal_code(&status) == Some("no-volumes-to-copy"))
    {
        if let Some(text) = notice.take() {
            output.print_progress(&text)?;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use blixard_proto::api::ERROR_CODE;

    use super::*;

    #[tokio::test]
    async fn a_move_waits_for_volumes_and_for_nothing_else() {
        let mut codes = ["no-volumes-to-copy", "below-min-available"].into_iter();
        let plan = async || {
            let mut refusal = Status::failed_precondition("refused");
            refusal.metadata_mut().insert(ERROR_CODE, codes.next().unwrap().parse().unwrap());
            Err::<(), _>(refusal)
        };
        wait_for_volumes("db-0", OutputFormat { json: true }, plan).await.unwrap();
        assert_eq!(codes.next(), None);
    }
}
