//! Holds a request that has a `wait_ms` until the work that it asks about is done.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, watch};
use tonic::Status;

const MAX_WAIT: Duration = Duration::from_secs(2);
/// A held request counts towards the limit on a user's open calls, and takes a stream between hosts. So further requests
/// get their response at once, and their clients poll.
const MAX_HELD: usize = 16;

/// The requests that an agent holds. Clones share the limit.
#[derive(Clone)]
pub(super) struct HeldRequests(Arc<Semaphore>);

impl Default for HeldRequests {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_HELD)))
    }
}

impl HeldRequests {
    /// Waits for at most `wait_ms` until `is_done`, which is checked after each of the `changes`. It may return earlier.
    pub async fn hold<T>(
        &self,
        wait_ms: u32,
        mut changes: watch::Receiver<T>,
        is_done: impl Fn() -> Result<bool, Status>,
    ) -> Result<(), Status> {
        let Ok(_permit) = self.0.try_acquire() else { return Ok(()) };
        let waiting = async {
            changes.mark_unchanged();
            while !is_done()? && changes.changed().await.is_ok() {}
            Ok(())
        };
        let timeout = MAX_WAIT.min(Duration::from_millis(wait_ms.into()));
        tokio::time::timeout(timeout, waiting).await.unwrap_or(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_request_is_released_by_the_change_that_completes_its_work() {
        let requests = HeldRequests::default();
        let (step, changes) = watch::channel(0);
        let mut held = pin!(requests.hold(u32::MAX, changes, || Ok(*step.borrow() == 2)));
        for next in [1, 2] {
            assert!(held.as_mut().now_or_never().is_none());
            step.send_replace(next);
        }
        held.now_or_never().expect("no time has to pass").unwrap();
    }

    #[tokio::test]
    async fn no_request_is_held_beyond_the_limit_or_without_a_source_of_changes() {
        let requests = HeldRequests::default();
        let (sender, changes) = watch::channel(());
        let request = || Box::pin(requests.hold(u32::MAX, changes.clone(), || Ok(false)));
        let mut held: Vec<_> = (0..MAX_HELD).map(|_| request()).collect();
        assert!(held.iter_mut().all(|waiting| waiting.now_or_never().is_none()));
        assert!(request().now_or_never().is_some());

        held.pop();
        assert!(request().now_or_never().is_none());
        drop(sender);
        assert!(request().now_or_never().is_some());
    }
}
