//! The messages of a live migration between relays.
//!
//! The protocol's version is its ALPN name. A change that an older relay cannot decode needs a new name.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use blixard_model::migration::MigrationFailure;
use blixard_model::types::{Attempt, BootTime, InstanceId, StorePath};
use serde::{Deserialize, Serialize};

pub const PROTOCOL: &[u8] = b"blixard-migration/1";

/// The CPUID bits that a guest sees, by leaf, subleaf and register. Empty on other architectures than x86.
pub type CpuFeatures = BTreeMap<String, u64>;

/// What the target's hypervisor must have in common with the source's.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GuestProfile {
    pub booted: StorePath,
    pub cpu: CpuFeatures,
}

/// The first message of a connection. Its payload describes the hardware that the guest sees.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MigrationHello {
    pub instance: InstanceId,
    pub attempt: Attempt,
    pub guest: GuestProfile,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MigrationResponse {
    /// The hypervisor is waiting for the stream. The time lets the source use the target's clock. The payload is a
    /// [`WelcomePayload`].
    Welcome(BootTime),
    /// The connection ends. This may arrive at any time.
    Failed(MigrationFailure),
}

/// What the target adds to its welcome. A relay of release 0.5.0 sends none, and ignores it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct WelcomePayload {
    /// The speed of the target's physical link to the source, if it is known.
    pub link_speed_mbit: Option<NonZeroU32>,
}

impl WelcomePayload {
    pub fn encode(self) -> Vec<u8> {
        postcard::to_vec(&self).expect("it is serialisable")
    }

    pub fn decode(payload: &[u8]) -> Self {
        postcard::from_bytes(payload).unwrap_or_default()
    }
}

/// The source's messages after [`MigrationResponse::Welcome`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MigrationMessage {
    /// The payload is the next part of QEMU's stream.
    Stream,
    /// The source is on hold, and has paused its guest at this time of the target's clock. The payload has the files
    /// that belong to the guest.
    End(BootTime),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_welcome_has_the_speed_of_the_link_unless_it_is_from_the_previous_release() {
        let payload = WelcomePayload { link_speed_mbit: NonZeroU32::new(25_000) };
        assert_eq!(WelcomePayload::decode(&payload.encode()), payload);
        assert_eq!(WelcomePayload::decode(&[]).link_speed_mbit, None);
    }
}
