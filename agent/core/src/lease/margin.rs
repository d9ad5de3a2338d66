//! Lease margins: how close a lease has recently come to expiring.

use std::time::Duration;

use blixard_model::types::{BootTime, LeaseTerms};

/// A sample counts for the rest of its period and for the next period.
const PERIOD_NS: u64 = 3_600_000_000_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Margin {
    /// The remaining lease time.
    pub left: Duration,
    /// The remaining lease time when a renewal is on time.
    pub usual: Duration,
}

/// The minimum margins of the last two hours on a host's clock, each with the index of its hour.
#[derive(Clone, Copy, Debug, Default)]
pub struct Margins([Option<(u64, Margin)>; 2]);

impl Margins {
    /// Records that a lease expiring at `deadline` was not renewed until `now`.
    pub fn record(&mut self, now: BootTime, deadline: BootTime, terms: LeaseTerms) {
        let margin = Margin { left: now.until(deadline), usual: terms.margin() };
        let period = now.0 / PERIOD_NS;
        let slot = &mut self.0[usize::from(period % 2 == 1)];
        let before = slot.filter(|(of, _)| *of == period);
        *slot = Some((period, before.map_or(margin, |(_, least)| least.min(margin))));
    }

    /// Returns the minimum margin of the last one to two hours, or `None` if there was no lease in that time.
    pub fn minimum(&self, now: BootTime) -> Option<Margin> {
        self.0.iter().flatten().filter(|(of, _)| of + 1 >= now.0 / PERIOD_NS).map(|(_, margin)| *margin).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_renewal_is_retained_for_at_least_an_hour_and_then_dropped() {
        let at = |seconds: u64| BootTime(seconds * 1_000_000_000);
        let mut margins = Margins::default();
        let mut renew = |now, left| {
            margins.record(at(now), at(now + left), LeaseTerms::DEFAULT);
            margins.minimum(at(now)).unwrap().left.as_secs()
        };
        assert_eq!([renew(10, 8), renew(3590, 1), renew(3599, 8), renew(7199, 7), renew(7200, 8)], [8, 1, 1, 1, 7]);
        assert_eq!(margins.minimum(at(14_400)), None);
    }
}
