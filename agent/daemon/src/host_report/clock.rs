//! Detects that this host's wall clock differs from those of most servers.

use blixard_model::types::NodeName;
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_sys::duration::age;

/// A skew is reported from the first value, and until it is below the second.
const RAISE_MS: u64 = 5000;
const CLEAR_MS: u64 = 2000;

/// By how many milliseconds this host's clock is certainly ahead of a server's. Negative if it is behind.
#[derive(Clone, Copy)]
pub struct Offset(i64);

impl Offset {
    /// Compares a server's time with this host's times before and after the call.
    pub fn new(before_ms: u64, server_ms: u64, after_ms: u64) -> Self {
        let nearest_ms = server_ms.max(before_ms).min(after_ms);
        Self(nearest_ms.wrapping_sub(server_ms).cast_signed())
    }
}

#[derive(Default)]
pub struct ClockCheck {
    skew: Option<Offset>,
}

impl ClockCheck {
    /// Evaluates the offsets from the servers that have responded. Without any, the last result stays.
    pub fn update(&mut self, offsets: &[Offset]) {
        let mut offsets = offsets.to_vec();
        offsets.sort_by_key(|offset| offset.0.unsigned_abs());
        // More than half of the servers differ by at least this much.
        let Some(median) = offsets.get(offsets.len().saturating_sub(1) / 2) else { return };
        let threshold_ms = if self.skew.is_some() { CLEAR_MS } else { RAISE_MS };
        self.skew = (median.0.unsigned_abs() >= threshold_ms).then_some(*median);
    }

    pub fn problem(&self, host: &NodeName) -> Option<Problem> {
        let Offset(ahead_ms) = self.skew?;
        let amount = age(ahead_ms.unsigned_abs());
        let direction = if ahead_ms > 0 { "ahead of" } else { "behind" };
        Some(Problem::new(
            ProblemCode::ClockSkew,
            Subject::Host(host.as_str()),
            format!("the clock of {host} is {amount} {direction} the servers that it can reach"),
            "set services.timesyncd.enable on every host, and see `timedatectl timesync-status`",
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_is_wrong_while_it_differs_from_most_servers() {
        let mut check = ClockCheck::default();
        for (case, servers_ms, expected) in [
            ("the calls are slow", &[109_000, 109_000][..], None),
            ("one server is wrong", &[100_000, 900_000], None),
            ("below the threshold", &[97_000, 97_000], None),
            ("this host is wrong", &[40_000, 40_000], Some("ahead of")),
            ("no server responds", &[], Some("ahead of")),
            ("hysteresis", &[113_000, 113_000], Some("behind")),
            ("corrected", &[100_000, 100_000], None),
        ] {
            check.update(&servers_ms.iter().map(|at| Offset::new(100_000, *at, 110_000)).collect::<Vec<_>>());
            let message = check.problem(&"alpha".parse().unwrap()).map_or_default(|problem| problem.message);
            assert_eq!(["ahead of", "behind"].into_iter().find(|words| message.contains(words)), expected, "{case}");
        }
    }
}
