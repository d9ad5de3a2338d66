//! Schedules the deliveries: one at a time for each target, with a growing delay after failures.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};
use tokio::task::JoinSet;

use super::ledger::{Ledger, Store};
use super::{Notifier, delivery};
use crate::config::notifications::{HEARTBEAT, Target};

const MIN_RETRY_DELAY: Duration = Duration::from_secs(2);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(120);

/// The progress with one target, or with the heartbeat.
#[derive(Default)]
struct Lane {
    is_busy: bool,
    not_before: Option<Instant>,
    retry_delay: Duration,
    /// Why the last attempt has failed, while there is something to try again.
    error: Option<String>,
}

/// A finished attempt.
struct Attempt {
    target: String,
    /// The id of the message. Empty for the heartbeat.
    message: String,
    result: Result<(), String>,
}

#[derive(Default)]
pub struct Dispatcher {
    lanes: BTreeMap<String, Lane>,
    attempts: JoinSet<Attempt>,
    is_sender: bool,
}

impl Lane {
    /// Marks the lane as busy if an attempt may start, and returns whether it may.
    fn begin(&mut self, now: Instant) -> bool {
        let may_start = !self.is_busy && self.not_before.is_none_or(|at| now >= at);
        self.is_busy |= may_start;
        may_start
    }

    fn clear(&mut self) {
        *self = Self { is_busy: self.is_busy, ..Self::default() };
    }
}

impl Dispatcher {
    /// Returns the ledgers whose messages this host delivers.
    fn stores<'a>(&self, notifier: &'a Notifier) -> Vec<&'a Store> {
        std::iter::once(&notifier.local).chain(self.is_sender.then_some(&notifier.cluster)).collect()
    }

    /// Starts the attempts that are due. Only with `is_sender` do they include the cluster's messages and the heartbeat.
    pub async fn start_due(&mut self, notifier: &Notifier, is_sender: bool, now: Instant) {
        self.is_sender = is_sender;
        for (name, target) in &notifier.settings.targets {
            let mut next = None;
            for store in self.stores(notifier) {
                next = next.or(store.read(|ledger| ledger.queued_for(name).next().cloned()).await);
            }
            let lane = self.lanes.entry(name.clone()).or_default();
            match next {
                Some(message) if lane.begin(now) => {
                    let name = name.clone();
                    let target = target.clone();
                    self.attempts.spawn(async move {
                        Attempt { result: delivery::send(&target, &message).await, target: name, message: message.id }
                    });
                }
                Some(_) => {}
                None => lane.clear(),
            }
        }
        let Some(endpoint) = notifier.settings.heartbeat.clone() else { return };
        let lane = self.lanes.entry(HEARTBEAT.to_owned()).or_default();
        if !is_sender {
            lane.clear();
        } else if lane.begin(now) {
            self.attempts.spawn(async move {
                Attempt {
                    target: HEARTBEAT.to_owned(),
                    message: String::new(),
                    result: delivery::ping(&endpoint).await,
                }
            });
        }
    }

    /// Records the next attempt that finishes within `timeout`.
    pub async fn wait(&mut self, notifier: &Notifier, timeout: Duration) {
        let Attempt { target, message, result } = tokio::select! {
            Some(Ok(attempt)) = self.attempts.join_next() => attempt,
            () = tokio::time::sleep(timeout) => return,
        };
        let lane = self.lanes.entry(target.clone()).or_default();
        let interval = Duration::from_secs(notifier.settings.heartbeat_interval_seconds.get().into());
        match result {
            Ok(()) => {
                *lane =
                    Lane { not_before: (target == HEARTBEAT).then(|| Instant::now() + interval), ..Lane::default() };
                let delivered = |ledger: &mut Ledger| {
                    ledger.retain_deliveries(|queued, pending| queued.id != message || pending != target);
                };
                for store in self.stores(notifier) {
                    store.update(delivered).await;
                }
            }
            Err(error) => {
                if lane.error.as_ref() != Some(&error) {
                    tracing::warn!(target_name = target, error, "cannot deliver a notification; retrying");
                }
                let retry_delay = (lane.retry_delay * 2).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
                let wait = if target == HEARTBEAT { retry_delay.min(interval) } else { retry_delay };
                *lane =
                    Lane { is_busy: false, not_before: Some(Instant::now() + wait), retry_delay, error: Some(error) };
            }
        }
    }

    /// Returns a problem for each target that fails, or whose files are unusable and so would make it fail.
    pub async fn problems(&self, notifier: &Notifier) -> Vec<Problem> {
        let host = notifier.host.as_str();
        let targets = notifier.settings.targets.iter().map(|(name, target)| match target {
            Target::Webhook(endpoint) | Target::Ntfy(endpoint) => (name.as_str(), Some(endpoint)),
            Target::Command(_) => (name.as_str(), None),
        });
        let heartbeat = notifier.settings.heartbeat.iter().map(|endpoint| (HEARTBEAT, Some(endpoint)));
        let mut problems = Vec::new();
        let all: Vec<_> = targets.chain(heartbeat).collect();
        for (name, endpoint) in all {
            let mut error = self.lanes.get(name).and_then(|lane| lane.error.clone());
            if let Some(endpoint) = endpoint {
                error = delivery::check_files(endpoint).await.err().or(error);
            }
            let Some(error) = error else { continue };
            let mut backlog = String::new();
            for store in self.stores(notifier) {
                match store.read(|ledger| (ledger.queued_for(name).count(), ledger.dropped)).await {
                    (0, _) => {}
                    (queued, 0) => backlog = format!(" ({queued} queued)"),
                    (queued, dropped) => backlog = format!(" ({queued} queued, {dropped} dropped)"),
                }
            }
            problems.push(Problem::new(
                ProblemCode::NotificationFailed,
                Subject::Host(host),
                format!("{host} cannot notify {name}{backlog}: {error}"),
                "fix the target, and check it with `blixard notify test`; delivery is retried",
            ));
        }
        problems
    }
}
