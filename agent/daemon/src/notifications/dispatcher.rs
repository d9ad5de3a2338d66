//! Schedules the deliveries: one at a time for each target, with a growing delay after failures.
//!
//! A response does not show whether the message or the target is at fault: Telegram's status is 400 both for a long text
//! and for a wrong chat. So a refusal is followed by a short notice of it. Only if the target accepts that notice, and
//! then refuses the message again, is the message dropped from its queue and recorded in the cluster's events.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use blixard_model::command::AuditAction;
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};
use tokio::task::JoinSet;

use super::Notifier;
use super::delivery::{self, DeliveryFailure};
use super::ledger::{Ledger, LedgerStore};
use super::message::NotificationMessage;
use crate::config::notifications::{HEARTBEAT, NotificationTarget, Webhook};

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
    /// The id of the message whose refusal notice the target has accepted in the last attempt.
    announced: Option<String>,
}

/// The outcome of one try to deliver a message or a heartbeat.
struct FinishedDelivery {
    target: String,
    /// The heartbeat has none.
    message: Option<NotificationMessage>,
    outcome: Outcome,
}

enum Outcome {
    Delivered,
    TargetFailed(String),
    /// The target has refused the message, but has accepted the notice of that.
    RefusedOnce(String),
    RefusedAgain(String),
}

#[derive(Default)]
pub struct Dispatcher {
    lanes: BTreeMap<String, Lane>,
    attempts: JoinSet<FinishedDelivery>,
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
    fn stores<'a>(&self, notifier: &'a Notifier) -> Vec<&'a LedgerStore> {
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
                    let web_url = notifier.settings.web_url.as_deref();
                    let message = message.with_link(web_url);
                    let is_announced = lane.announced.as_ref() == Some(&message.id);
                    let notice = if is_announced { None } else { Some(message.refusal_notice().with_link(web_url)) };
                    let retry_delay = lane.retry_delay;
                    self.attempts.spawn(async move {
                        let outcome = attempt(&target, &message, notice.as_ref(), retry_delay).await;
                        FinishedDelivery { target: name, message: Some(message), outcome }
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
                let outcome = match delivery::ping(&endpoint).await {
                    Ok(()) => Outcome::Delivered,
                    Err(failure) => Outcome::TargetFailed(failure.to_string()),
                };
                FinishedDelivery { target: HEARTBEAT.to_owned(), message: None, outcome }
            });
        }
    }

    /// Records the next attempt that finishes within `timeout`. If that drops a message, returns the event to record.
    pub async fn wait(&mut self, notifier: &Notifier, timeout: Duration) -> Option<AuditAction> {
        let FinishedDelivery { target, message, outcome } = tokio::select! {
            Some(Ok(attempt)) = self.attempts.join_next() => attempt,
            () = tokio::time::sleep(timeout) => return None,
        };

        let lane = self.lanes.entry(target.clone()).or_default();
        let before = std::mem::take(lane);
        let interval = Duration::from_secs(notifier.settings.heartbeat_interval_seconds.get().into());

        match outcome {
            Outcome::Delivered => match message {
                Some(message) => self.dequeue(notifier, &target, &message).await,
                None => lane.not_before = Some(Instant::now() + interval),
            },
            Outcome::TargetFailed(error) => {
                if before.error.as_ref() != Some(&error) {
                    tracing::warn!(target_name = target, error, "cannot deliver a notification; retrying");
                }
                lane.retry_delay = (before.retry_delay * 2).clamp(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
                let wait = if target == HEARTBEAT { lane.retry_delay.min(interval) } else { lane.retry_delay };
                lane.not_before = Some(Instant::now() + wait);
                lane.error = Some(error);
            }
            Outcome::RefusedOnce(error) => {
                lane.retry_delay = before.retry_delay;
                lane.not_before = Some(Instant::now() + MIN_RETRY_DELAY);
                lane.error = Some(error);
                lane.announced = message.map(|message| message.id);
            }
            Outcome::RefusedAgain(error) => {
                let message = message?;
                tracing::warn!(target_name = target, error, text = message.text(), "dropping a refused notification");
                self.dequeue(notifier, &target, &message).await;

                let title = message.title();
                let text = message.main.message;
                return Some(AuditAction {
                    user: format!("blixard@{}", notifier.host),
                    description: format!("drop the notification {title:?} ({text}), which {target} refused: {error}"),
                    ..AuditAction::default()
                });
            }
        }
        None
    }

    async fn dequeue(&self, notifier: &Notifier, target: &str, message: &NotificationMessage) {
        let remove = |ledger: &mut Ledger| {
            ledger.retain_deliveries(|queued, pending| queued.id != message.id || pending != target);
        };
        for store in self.stores(notifier) {
            store.update(remove).await;
        }
    }

    /// Returns a problem for each target that fails, or whose files are unusable and so would make it fail.
    pub async fn problems(&self, notifier: &Notifier) -> Vec<Problem> {
        let host = notifier.host.as_str();
        let targets = notifier.settings.targets.iter().map(|(name, target)| match target {
            NotificationTarget::Webhook(Webhook { endpoint, .. }) | NotificationTarget::Ntfy(endpoint) => {
                (name.as_str(), Some(endpoint))
            }
            NotificationTarget::Command(_) => (name.as_str(), None),
        });
        let heartbeat = notifier.settings.heartbeat.iter().map(|endpoint| (HEARTBEAT, Some(endpoint)));
        let all: Vec<_> = targets.chain(heartbeat).collect();

        let mut problems = Vec::new();
        for (name, endpoint) in all {
            let mut error = self.lanes.get(name).and_then(|lane| lane.error.clone());
            if let Some(endpoint) = endpoint {
                error = delivery::check_files(endpoint).await.err().or(error);
            }
            let Some(error) = error else { continue };

            let backlog = self.describe_backlog(notifier, name).await;
            let problem = Problem::new(
                ProblemCode::NotificationFailed,
                Subject::Host(host),
                format!("{host} cannot notify {name}{backlog}: {error}"),
                "fix the target, and check it with `blixard notify test`; delivery is retried",
            );
            problems.push(Problem { resource: name.to_owned(), ..problem });
        }
        problems
    }

    /// Returns a note on the messages that wait for `target`, which is empty if there are none.
    async fn describe_backlog(&self, notifier: &Notifier, target: &str) -> String {
        let mut backlog = String::new();
        for store in self.stores(notifier) {
            match store.read(|ledger| (ledger.queued_for(target).count(), ledger.dropped)).await {
                (0, _) => {}
                (queued, 0) => backlog = format!(" ({queued} queued)"),
                (queued, dropped) => backlog = format!(" ({queued} queued, {dropped} dropped)"),
            }
        }
        backlog
    }
}

/// Sends `message`, and after a refusal the `notice` of that. There is no notice if the target has just accepted it.
async fn attempt(
    target: &NotificationTarget,
    message: &NotificationMessage,
    notice: Option<&NotificationMessage>,
    retry_delay: Duration,
) -> Outcome {
    let error = match delivery::send(target, message).await {
        Ok(()) => return Outcome::Delivered,
        Err(DeliveryFailure::Target(error)) if retry_delay < MAX_RETRY_DELAY => return Outcome::TargetFailed(error),
        // A failure that lasts may be a refusal too, as that of a receiver which crashes on one message.
        Err(failure) => failure.to_string(),
    };
    match notice {
        None => Outcome::RefusedAgain(error),
        Some(notice) if delivery::send(target, notice).await.is_ok() => Outcome::RefusedOnce(error),
        Some(_) => Outcome::TargetFailed(error),
    }
}

#[cfg(test)]
mod tests;
