//! The bandwidth limit of a migration for which neither the request nor the host's settings have one.

use std::num::NonZeroU32;
use std::path::Path;

use blixard_host::inventory::devices::CLASSES;
use blixard_host::inventory::link_speed::physical_speed_mbit;
use blixard_host::net::route::outgoing_link;

use crate::channel::Channel;

/// The rest of a link is left to the cluster, the replicated volumes and the guests.
const LINK_SHARE_PERCENT: u64 = 85;
/// About that share of a gigabit link.
const UNKNOWN_LINK_MIB: NonZeroU32 = NonZeroU32::new(100).expect("the limit is not zero");

/// Returns the speed of this host's physical link to the other end of `channel`, if it is known.
pub fn link_speed_mbit(channel: &Channel) -> Option<NonZeroU32> {
    match channel.addresses().and_then(|(local, peer)| outgoing_link(local, peer)) {
        Ok(link) => physical_speed_mbit(Path::new(CLASSES), &link),
        Err(error) => {
            tracing::warn!(%error, "cannot find the link that a migration uses");
            None
        }
    }
}

/// Returns the limit in MiB/s between two hosts whose links have these speeds.
pub fn default_limit_mib(source_mbit: Option<NonZeroU32>, target_mbit: Option<NonZeroU32>) -> NonZeroU32 {
    let Some(source_mbit) = source_mbit else { return UNKNOWN_LINK_MIB };
    let Some(target_mbit) = target_mbit else { return UNKNOWN_LINK_MIB };
    let link_bytes = u64::from(source_mbit.min(target_mbit).get()) * 1_000_000 / 8;
    let limit_mib = u32::try_from((link_bytes * LINK_SHARE_PERCENT / 100) >> 20).expect("a MiB is more than a Mbit");
    // To QEMU, a limit of zero means that there is none.
    NonZeroU32::new(limit_mib).unwrap_or(NonZeroU32::MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(source_mbit: u32, target_mbit: u32) -> u32 {
        default_limit_mib(NonZeroU32::new(source_mbit), NonZeroU32::new(target_mbit)).get()
    }

    #[test]
    fn the_limit_is_a_share_of_the_slower_link() {
        assert_eq!([limit(10_000, 25_000), limit(10_000, 1000), limit(100, 1000)], [1013, 101, 10]);
        assert_eq!([limit(1, 1), limit(u32::MAX, u32::MAX)], [1, 435_199_999]);
    }

    #[test]
    fn one_unknown_speed_keeps_the_limit_for_a_gigabit_link() {
        assert_eq!([limit(0, 10_000), limit(10_000, 0), limit(0, 0)], [100; 3]);
    }
}
