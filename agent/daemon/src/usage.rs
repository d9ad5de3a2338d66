//! Records the resource usage of this host and its instances. No reading enters the Raft log.
//!
//! Each host keeps what it has measured itself, so the history of an instance that has moved is on several hosts.

use std::time::Duration;

use blixard_cluster::server::now;
use blixard_core::types::NodeName;
use blixard_proto::api::MeasureHostRequest;
use blixard_sys::error_chain;

use crate::api::Service;

mod history;
mod rates;
mod ring;

pub use history::History;
pub use history::Source;
use history::{COARSE, DETAILED};
use rates::Rates;

/// Records a sample at the end of each interval, until the task is aborted.
pub async fn record(api: Service, host: NodeName, history: History) {
    let mut rates = Rates::default();
    let mut summarised = None;
    let mut has_failed = false;
    loop {
        let request = MeasureHostRequest { host: host.to_string() };
        if let Ok(counters) = api.client().measure_host(request).await {
            // The timer may expire just before the wall clock reaches the end of the interval.
            let end = DETAILED.start_of(now().0 + DETAILED.step_ms() / 2);
            let samples = rates.next(counters.into_inner(), end.saturating_sub(DETAILED.step_ms()));
            let period = COARSE.start_of(end);
            let is_new_period = summarised.replace(period) != Some(period);
            let history = history.clone();
            let write = move || {
                let written = samples.iter().try_for_each(|(source, sample)| history.append(source, sample));
                written.and(if is_new_period { history.summarise(end) } else { Ok(()) })
            };
            let result = tokio::task::spawn_blocking(write).await.unwrap_or(Ok(()));
            if let Some(error) = result.as_ref().err().filter(|_| !has_failed) {
                tracing::warn!(error = error_chain(error), "cannot record the resource usage");
            }
            has_failed = result.is_err() || has_failed && !is_new_period;
        }
        let at = now().0;
        let next = DETAILED.start_of(at + DETAILED.step_ms() / 2) + DETAILED.step_ms();
        tokio::time::sleep(Duration::from_millis(next - at)).await;
    }
}
