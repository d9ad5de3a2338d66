//! The margin of a lease: how close it has come to its end lately.

use std::time::Duration;

use crate::types::{BootTime, LeaseTerms};

/// A reading counts for the rest of its period, and for the next one.
const PERIOD_NS: u64 = 3_600_000_000_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Margin {
    /// The time that was left of the lease.
    pub left: Duration,
    /// The time that is left when a renewal is on time.
    pub usual: Duration,
}

/// The least margins of the last two hours of a host's clock, each with the number of its hour.
#[derive(Clone, Copy, Debug, Default)]
pub struct Margins([Option<(u64, Margin)>; 2]);

impl Margins {
    /// Notes that a lease which ends at `deadline` was not renewed until `now`.
    pub fn note(&mut self, now: BootTime, deadline: BootTime, terms: LeaseTerms) {
        let margin = Margin { left: now.until(deadline), usual: terms.lease().saturating_sub(terms.renew()) };
        let period = now.0 / PERIOD_NS;
        let slot = &mut self.0[usize::from(period % 2 == 1)];
        let before = slot.filter(|(of, _)| *of == period);
        *slot = Some((period, before.map_or(margin, |(_, least)| least.min(margin))));
    }

    /// The least margin of the last one to two hours; nothing without a lease in that time.
    pub fn least(&self, now: BootTime) -> Option<Margin> {
        self.0.iter().flatten().filter(|(of, _)| of + 1 >= now.0 / PERIOD_NS).map(|(_, margin)| *margin).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_renewal_is_remembered_for_an_hour_at_least_and_then_forgotten() {
        let at = |seconds: u64| BootTime(seconds * 1_000_000_000);
        let mut margins = Margins::default();
        let mut renew = |now, left| {
            margins.note(at(now), at(now + left), LeaseTerms::DEFAULT);
            margins.least(at(now)).unwrap().left.as_secs()
        };
        assert_eq!([renew(10, 8), renew(3590, 1), renew(3599, 8), renew(7199, 7), renew(7200, 8)], [8, 1, 1, 1, 7]);
        assert_eq!(margins.least(at(14_400)), None);
    }
}
