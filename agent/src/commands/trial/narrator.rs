//! Decides which lines report the progress of a test. They are for logs too, so none is overwritten.

use std::time::{Duration, Instant};

use blixard_proto::api as proto;
use blixard_sys::duration::age;

/// The reason for a wait may change with every check.
const MIN_INTERVAL: Duration = Duration::from_secs(5);
/// The longest time without a line.
const MAX_INTERVAL: Duration = Duration::from_secs(60);

pub struct Narrator {
    step: String,
    step_began: Instant,
    reason: String,
    printed_at: Instant,
}

impl Narrator {
    pub fn new(now: Instant) -> Self {
        Self { step: String::new(), step_began: now, reason: String::new(), printed_at: now }
    }

    /// Returns the line that is due, if any. `progress` is that of the job, and is shown while it has no step.
    pub fn line(&mut self, status: &proto::TrialStatus, progress: &str, now: Instant) -> Option<String> {
        if status.step != self.step {
            *self = Self { step: status.step.clone(), ..Self::new(now) };
            return Some(self.step.clone());
        }

        let step = if status.step.is_empty() { progress } else { &status.step };
        let has_news = status.reason != self.reason || status.step.is_empty() && self.printed_at == self.step_began;
        if now - self.printed_at < if has_news { MIN_INTERVAL } else { MAX_INTERVAL } {
            return None;
        }
        self.reason.clone_from(&status.reason);
        self.printed_at = now;

        let elapsed = age((now - self.step_began).as_secs() * 1000);
        let colon = if self.reason.is_empty() { "" } else { ": " };
        Some(format!("{step} ({elapsed}){colon}{}", self.reason))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_step_is_shown_at_once_a_new_reason_soon_and_any_wait_every_minute() {
        let began = Instant::now();
        let mut narrator = Narrator::new(began);
        let mut line = |second, step: &str, reason: &str| {
            let status = proto::TrialStatus { step: step.to_owned(), reason: reason.to_owned(), ..<_>::default() };
            narrator.line(&status, "queued", began + Duration::from_secs(second)).unwrap_or_default()
        };

        assert_eq!([line(1, "", ""), line(5, "", ""), line(10, "", "")], ["", "queued (5s)", ""]);
        assert_eq!([line(11, "booting", ""), line(12, "booting", "a")], ["booting", ""]);
        assert_eq!([line(16, "booting", "b"), line(75, "booting", "b")], ["booting (5s): b", ""]);
        assert_eq!([line(76, "booting", "b"), line(77, "stopping", "")], ["booting (1m 5s): b", "stopping"]);
    }
}
