//! Turns alerts into messages: waits out their delays, groups them, and notices when they are resolved.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use blixard_proto::problem::ProblemCode;

use super::alerts::{Alert, Key, Urgency};
use super::crashes::Throttle;
use super::failovers::FailoverNotice;
use super::ledger::{Incident, Ledger};
use super::message::{AlertStatus, MessageItem, NotificationMessage, Origin};
use crate::config::notifications::NotificationSettings;

/// How long the message about a lost host waits for its failovers, which the slowest watchdog may delay.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(180);

/// What is known at one time.
pub struct Observation<'a> {
    pub now: Instant,
    pub origin: Origin,
    pub alerts: BTreeMap<Key, Alert>,
    /// The instances whose crashes wait for the outcome of an update.
    pub updating: Vec<Key>,
    /// Returns whether a problem may still exist although it is not among the alerts.
    pub is_uncertain: &'a (dyn Fn(&Key) -> bool + Sync),
}

/// An alert that has not been reported yet.
#[derive(Clone, Copy)]
struct Waiting {
    since: Instant,
    /// Since when it has been [`Urgency::Prompt`].
    prompt_since: Option<Instant>,
}

/// The clocks are monotonic and only in memory, so a new leader starts the delays again.
pub struct Tracker {
    delay: Duration,
    transition: Duration,
    targets: BTreeSet<String>,
    waiting: BTreeMap<Key, Waiting>,
    /// Since when each reported problem has been absent.
    absent: BTreeMap<Key, Instant>,
    /// The failovers that have not been reported, and when the first was found.
    failovers: Vec<FailoverNotice>,
    failovers_since: Option<Instant>,
    crashes: Throttle,
}

impl Tracker {
    pub fn new(settings: &NotificationSettings) -> Self {
        Self {
            delay: Duration::from_secs(settings.delay_seconds.into()),
            transition: Duration::from_secs(settings.transition_seconds.into()),
            targets: settings.targets.keys().cloned().collect(),
            waiting: BTreeMap::new(),
            absent: BTreeMap::new(),
            failovers: Vec::new(),
            failovers_since: None,
            crashes: Throttle::default(),
        }
    }

    pub fn add_failovers(&mut self, failovers: Vec<FailoverNotice>, now: Instant) {
        if !failovers.is_empty() {
            self.failovers_since.get_or_insert(now);
            self.failovers.extend(failovers);
        }
    }

    pub fn has_unreported_failovers(&self) -> bool {
        !self.failovers.is_empty()
    }

    /// Queues the messages that are due.
    pub fn step(&mut self, ledger: &mut Ledger, seen: &Observation<'_>) {
        self.forget_restarts_on_reported_hosts(ledger);
        self.resolve(ledger, seen);
        self.update_waiting(ledger, seen);
        while let Some(key) = self.next_due(seen) {
            self.report(ledger, seen, &key);
        }
        self.report_crashes(ledger, seen);
        let is_due = self.failovers_since.is_some_and(|since| seen.now >= since + self.delay);
        if is_due && !self.awaits_lost_host(seen) {
            let message = NotificationMessage::failover(&seen.origin, ledger.sequence, &self.take_failovers());
            ledger.enqueue(message, &self.targets);
        }
    }

    /// Reports the crashes that are due, apart from those that the message about a crash loop, or a failed VM or
    /// update, covers.
    fn report_crashes(&mut self, ledger: &mut Ledger, seen: &Observation<'_>) {
        let failing = seen
            .alerts
            .keys()
            .filter(|key| key.is(ProblemCode::InstanceCrashLoop) || key.is(ProblemCode::InstanceFailed));
        let (mut unreported, reported): (Vec<_>, Vec<_>) = failing.partition(|key| self.waiting.contains_key(key));
        unreported.extend(&seen.updating);
        ledger.crashes.pending.retain(|crash| {
            !crash.is_of_any(&reported) && !self.waiting.keys().any(|key| key.is_failed_update_of(&crash.key))
        });
        let due = self.crashes.take_due(&mut ledger.crashes.pending, &unreported, self.delay, seen.now);
        if let Some((main, related)) = due.split_first() {
            let message =
                NotificationMessage::new(AlertStatus::Event, &seen.origin, ledger.sequence, MessageItem::of(main));
            ledger.enqueue(message.with_related(&related.iter().collect::<Vec<_>>()), &self.targets);
        }
    }

    /// A host whose loss was reported starts its VMs again when it returns, which its resolution implies.
    fn forget_restarts_on_reported_hosts(&mut self, ledger: &Ledger) {
        let lost = ledger.incidents.iter().flat_map(|incident| &incident.keys);
        let lost: BTreeSet<_> = lost.filter(|key| key.is(ProblemCode::HostUnreachable)).map(|key| &key.name).collect();
        self.failovers.retain(|failover| failover.from != failover.to || !lost.contains(&failover.to));
        if self.failovers.is_empty() {
            self.failovers_since = None;
        }
    }

    fn take_failovers(&mut self) -> Vec<FailoverNotice> {
        self.failovers_since = None;
        std::mem::take(&mut self.failovers)
    }

    fn resolve(&mut self, ledger: &mut Ledger, seen: &Observation<'_>) {
        let reported = ledger.incidents.iter().flat_map(|incident| &incident.keys);
        // A new leader knows that a target still fails only after an attempt of its own.
        let is_untried = |key: &Key| {
            let mut awaiting = ledger.queue.iter().flat_map(|queued| &queued.targets);
            key.is(ProblemCode::NotificationFailed)
                && awaiting.any(|target| *target == key.resource || key.resource.is_empty())
        };
        let absent =
            reported.filter(|key| !seen.alerts.contains_key(*key) && !(seen.is_uncertain)(key) && !is_untried(key));
        self.absent = absent.map(|key| (key.clone(), self.absent.get(key).copied().unwrap_or(seen.now))).collect();
        for mut incident in std::mem::take(&mut ledger.incidents) {
            incident.keys.retain(|key| self.absent.get(key).is_none_or(|since| seen.now < *since + self.delay));
            if incident.keys.iter().any(|key| key.code == incident.main.key.code) {
                ledger.incidents.push(incident);
            } else {
                // Any consequence that is left starts to wait again, and gets a message of its own.
                let message = NotificationMessage {
                    incident: incident.id,
                    related: incident.alike,
                    related_count: incident.alike_count,
                    ..NotificationMessage::new(AlertStatus::Resolved, &seen.origin, ledger.sequence, incident.main)
                };
                ledger.enqueue(message, &self.targets);
            }
        }
    }

    fn update_waiting(&mut self, ledger: &Ledger, seen: &Observation<'_>) {
        let reported: BTreeSet<_> = ledger.incidents.iter().flat_map(|incident| &incident.keys).collect();
        let new =
            seen.alerts.iter().filter(|(key, alert)| alert.urgency != Urgency::Expected && !reported.contains(key));
        let waiting = new.map(|(key, alert)| {
            let known = self.waiting.get(key);
            let prompt_since = known.and_then(|known| known.prompt_since).unwrap_or(seen.now);
            let waiting = Waiting {
                since: known.map_or(seen.now, |known| known.since),
                prompt_since: (alert.urgency == Urgency::Prompt).then_some(prompt_since),
            };
            (key.clone(), waiting)
        });
        self.waiting = waiting.collect();
    }

    /// Returns whether an unplanned loss of a host is about to be reported.
    fn awaits_lost_host(&self, seen: &Observation<'_>) -> bool {
        let is_unplanned = |key: &Key| seen.alerts[key].urgency != Urgency::Transitional;
        self.waiting.keys().any(|key| key.is(ProblemCode::HostUnreachable) && is_unplanned(key))
    }

    fn next_due(&self, seen: &Observation<'_>) -> Option<Key> {
        let awaits_lost_host = self.awaits_lost_host(seen);
        let is_due = |key: &Key, waiting: &Waiting| {
            let limit = match seen.alerts[key].urgency {
                Urgency::AwaitsFailover => FAILOVER_TIMEOUT.max(self.delay),
                Urgency::Prompt | Urgency::Transitional | Urgency::Expected => self.transition.max(self.delay),
            };
            let has_lasted = waiting.prompt_since.is_some_and(|since| seen.now >= since + self.delay);
            let is_held = awaits_lost_host && key.follows_host_loss();
            has_lasted && !is_held || seen.now >= waiting.since + limit
        };
        let due = self.waiting.iter().filter(|(key, waiting)| is_due(key, waiting)).map(|(key, _)| key);
        // The message about a lost host or primary, or a failed update, covers its consequences.
        let rank = |key: &&Key| {
            (!key.is(ProblemCode::HostUnreachable), !key.is(ProblemCode::PrimaryLost), key.follows_bad_release())
        };
        due.min_by_key(rank).cloned()
    }

    /// Reports `due`, with the waiting alerts that are of its kind or follow from it.
    fn report(&mut self, ledger: &mut Ledger, seen: &Observation<'_>, due: &Key) {
        let keys: BTreeSet<_> = self.waiting.keys().filter(|key| self.is_covered_by(key, due, seen)).cloned().collect();
        self.waiting.retain(|key, _| !keys.contains(key));
        let failovers = if due.is(ProblemCode::HostUnreachable) { self.take_failovers() } else { Vec::new() };

        // A message lists only the first problems, so those with the same code go first, and errors before the rest.
        let mut related: Vec<_> = keys.iter().filter(|key| *key != due).map(|key| &seen.alerts[key].problem).collect();
        related.sort_by_key(|problem| (problem.code != due.code, !problem.is_error()));
        let main = MessageItem::of(&seen.alerts[due].problem);
        let message =
            NotificationMessage::new(AlertStatus::Firing, &seen.origin, ledger.sequence, main).with_related(&related);

        ledger.incidents.push(Incident {
            id: message.id.clone(),
            main: message.main.clone(),
            alike: message.related.iter().filter(|item| item.key.code == due.code).cloned().collect(),
            alike_count: related.iter().filter(|problem| problem.code == due.code).count(),
            keys,
        });
        ledger.enqueue(message.with_failovers(&failovers), &self.targets);
    }

    /// Returns whether the waiting alert `key` is of the same kind as `due`, or follows from it.
    fn is_covered_by(&self, key: &Key, due: &Key, seen: &Observation<'_>) -> bool {
        if key.code == due.code && seen.alerts[key].urgency == seen.alerts[due].urgency {
            return true;
        }
        if due.is_failed_update_of(key) && key.follows_bad_release() {
            return true;
        }
        if !key.follows_host_loss() {
            return false;
        }

        // The message about a lost host covers the consequences for every subject. The message about a lost primary
        // covers them only for the subjects whose own lost primary is also waiting to be reported.
        let has_lost_primary = due.is(ProblemCode::PrimaryLost)
            && self.waiting.contains_key(&Key { code: due.code.clone(), ..key.clone() });
        due.is(ProblemCode::HostUnreachable) || has_lost_primary
    }
}

#[cfg(test)]
mod tests;
