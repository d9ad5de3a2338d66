//! Sets of addresses or ports, as sorted ranges.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

/// A value that has neighbours.
pub trait Discrete: Copy + Ord {
    fn offset(self, by: i8) -> Option<Self>;
}

impl Discrete for u16 {
    fn offset(self, by: i8) -> Option<Self> {
        self.checked_add_signed(by.into())
    }
}

impl Discrete for IpAddr {
    fn offset(self, by: i8) -> Option<Self> {
        Some(match self {
            Self::V4(ip) => Ipv4Addr::from_bits(ip.to_bits().checked_add_signed(by.into())?).into(),
            Self::V6(ip) => Ipv6Addr::from_bits(ip.to_bits().checked_add_signed(by.into())?).into(),
        })
    }
}

/// An inclusive range. It is displayed as `80` or `8000-8099`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Interval<T>(pub T, pub T);

impl<T: Copy> From<T> for Interval<T> {
    fn from(value: T) -> Self {
        Self(value, value)
    }
}

impl<T: fmt::Display + PartialEq> fmt::Display for Interval<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0 == self.1 { self.0.fmt(f) } else { write!(f, "{}-{}", self.0, self.1) }
    }
}

/// No two of its intervals overlap or touch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct IntervalSet<T>(Vec<Interval<T>>);

pub type AddressSet = IntervalSet<IpAddr>;

impl<T> Default for IntervalSet<T> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<T: Discrete, I: Into<Interval<T>>> FromIterator<I> for IntervalSet<T> {
    fn from_iter<A: IntoIterator<Item = I>>(items: A) -> Self {
        let mut all: Vec<Interval<T>> = items.into_iter().map(Into::into).collect();
        all.sort_unstable();
        all.dedup_by(|next, kept| {
            let is_joined = next.0 <= kept.1.offset(1).unwrap_or(kept.1);
            if is_joined {
                kept.1 = kept.1.max(next.1);
            }
            is_joined
        });
        Self(all)
    }
}

impl<T: Discrete> IntervalSet<T> {
    pub fn intervals(&self) -> impl Iterator<Item = Interval<T>> + use<'_, T> {
        self.0.iter().copied()
    }

    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, values: impl Into<Interval<T>>) -> bool {
        let Interval(first, last) = values.into();
        self.0.iter().any(|own| own.0 <= first && last <= own.1)
    }

    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        let mut left = Vec::new();
        for Interval(first, last) in self.intervals() {
            let mut next = Some(first);
            for gap in other.intervals().filter(|gap| first <= gap.1 && gap.0 <= last) {
                left.extend(next.zip(gap.0.offset(-1)));
                next = gap.1.offset(1);
            }
            left.extend(next.zip(Some(last)));
        }
        Self(
            left.into_iter().filter(|(first, last)| first <= last).map(|(first, last)| Interval(first, last)).collect(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unions_and_differences_agree_with_their_elements_at_the_ends_of_both_ip_versions() {
        let ends = ["0.0.0.0", "255.255.255.252", "::", "ffff:ffff:ffff:ffff:ffff:ffff:ffff:fffc"];
        let values: Vec<_> =
            ends.iter().flat_map(|text| (0..4).map(|by| text.parse::<IpAddr>().unwrap().offset(by).unwrap())).collect();
        for seed in 0..500 {
            let mut random = fastrand::Rng::with_seed(seed);
            let [kept, removed] = [[(); 3]; 2].map(|three| {
                three.map(|()| {
                    let first = random.usize(..16);
                    Interval(values[first], values[random.usize(first..=first | 7)])
                })
            });
            let set = AddressSet::from_iter(kept).without(&AddressSet::from_iter(removed));
            for ip in &values {
                let [is_kept, is_removed] =
                    [kept, removed].map(|all| all.iter().any(|one| (one.0..=one.1).contains(ip)));
                assert_eq!(set.contains(*ip), is_kept && !is_removed, "seed {seed}: {ip}");
            }
            assert!(set.intervals().all(|one| one.0.is_ipv4() == one.1.is_ipv4()), "seed {seed}");
        }
    }
}
