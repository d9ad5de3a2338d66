//! What a host reports about the runners in its Nix store.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::format;
use crate::types::{InstanceId, StorePath};

/// Identifies the two parts of the runner of a disk image.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ImageDigest {
    /// Everything that a running guest can see. It is 0 for another kind of runner.
    pub guest: u64,
    pub hypervisor: u64,
}

pub type ImageDigests = BTreeMap<StorePath, ImageDigest>;

/// Identifies the set of all declared runners.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RunnersDigest(pub u64);

impl RunnersDigest {
    /// Adds the runner with this key to the set, or removes it. The order of the changes does not matter.
    pub fn toggle(&mut self, runner_key: u128) {
        self.0 ^= u64::try_from(runner_key >> 64).expect("half of the key fits");
    }
}

/// The runners that a host lacks. Most hosts have all of them, so this is shorter than a list of those that it has.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RunnerInventory {
    /// The runners that the host has looked for.
    pub examined: RunnersDigest,
    /// The runners that the host is still fetching, or has not needed so far.
    pub absent: BTreeSet<StorePath>,
    /// The runners that the host has failed to fetch.
    pub unavailable: BTreeSet<StorePath>,
    /// The guests that were updated live, and whose booted runner the host has failed to fetch.
    pub unavailable_booted: BTreeSet<InstanceId>,
    /// The present runners of each instance that has the runner of a disk image among them.
    #[serde(default, with = "format::since_9")]
    pub images: ImageDigests,
}

impl RunnerInventory {
    /// Records that the host cannot start `runner`, because it lacks its default bridge.
    ///
    /// The released format has no field for that. Only such a runner is both absent and unavailable, so that a released
    /// leader avoids the host too.
    pub fn set_lacks_bridge(&mut self, runner: &StorePath) {
        self.absent.insert(runner.clone());
        self.unavailable.insert(runner.clone());
    }

    pub fn lacks_bridge(&self, runner: &StorePath) -> bool {
        self.absent.contains(runner) && self.unavailable.contains(runner)
    }
}

/// Whether a host has a runner.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RunnerPresence {
    Present,
    /// The host has not reported since the declared runners changed.
    Unexamined,
    /// The host may still be able to fetch the runner.
    Absent,
    Unavailable,
}
