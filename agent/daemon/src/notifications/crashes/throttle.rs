//! Spaces out the messages about a VM or a task that keeps failing.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use blixard_proto::api::Problem;

use super::{Crash, Key};

/// The least time between two messages about one subject grows by `FACTOR` with each, from the first value to the second.
const MIN_INTERVAL: Duration = Duration::from_secs(60);
const MAX_INTERVAL: Duration = Duration::from_hours(6);
const FACTOR: u32 = 4;

struct LastMessage {
    at: Instant,
    interval: Duration,
}

#[derive(Default)]
pub struct Throttle {
    /// Since when each pending crash is known.
    waiting: BTreeMap<Key, Instant>,
    sent: BTreeMap<Key, LastMessage>,
}

impl Throttle {
    /// Removes and returns the crashes for one message: one that has waited for `delay`, and the others of its kind.
    /// Those with the subject of a problem in `held` stay.
    pub fn take_due(&mut self, pending: &mut Vec<Crash>, held: &[&Key], delay: Duration, now: Instant) -> Vec<Problem> {
        let keys = pending.iter().map(|crash| &crash.key);
        self.waiting = keys.map(|key| (key.clone(), self.waiting.get(key).copied().unwrap_or(now))).collect();
        self.sent.retain(|_, last| now < last.at + last.interval + MAX_INTERVAL);
        let may_send = |crash: &Crash| {
            !crash.is_of_any(held) && self.sent.get(&crash.key).is_none_or(|last| now >= last.at + last.interval)
        };
        let first = pending.iter().find(|crash| may_send(crash) && now >= self.waiting[&crash.key] + delay);
        let Some(code) = first.map(|crash| crash.key.code.clone()) else { return Vec::new() };
        let due: Vec<_> = pending.extract_if(.., |crash| crash.key.code == code && may_send(crash)).collect();
        for Crash { key, .. } in &due {
            let interval = self.sent.get(key).map_or(MIN_INTERVAL, |last| MAX_INTERVAL.min(last.interval * FACTOR));
            self.sent.insert(key.clone(), LastMessage { at: now, interval });
        }
        due.into_iter().map(Crash::into_problem).collect()
    }
}
