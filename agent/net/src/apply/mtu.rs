//! Keeps the MTU of each attached tap equal to that of its bridge.
//!
//! Unless its MTU was set explicitly, a bridge takes the smallest MTU of its ports. Taps that only copied the bridge's
//! MTU would therefore hold it down after the uplink's MTU is raised. The kernel does not show whether a bridge's MTU
//! was set explicitly, so the taps are raised to the uplink's MTU first, and then take whatever the bridge has.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use blixard_host::net::tap::{self, MAX_MTU, SYS_CLASS_NET, TapError};

/// The taps of VMs on each bridge.
pub type AttachedTaps = BTreeMap<String, BTreeSet<String>>;

/// The inputs of the MTU decision for one bridge.
#[derive(PartialEq, Eq, Debug)]
struct Bridge {
    index: Option<u32>,
    mtu: u32,
    /// The smallest MTU of the ports that are not taps of VMs.
    uplink_mtu: Option<u32>,
    taps: BTreeSet<String>,
}

/// Tracks the bridges whose MTU did not rise with their taps. Raising those taps again would cause endless link events.
#[derive(Default)]
pub struct MtuSync(BTreeMap<String, Bridge>);

impl MtuSync {
    /// Updates the taps of all bridges. Continues with the other bridges after a failure.
    ///
    /// # Errors
    /// The first tap whose MTU cannot be set.
    pub fn sync(&mut self, attached: &AttachedTaps) -> Result<(), TapError> {
        self.0.retain(|name, _| attached.contains_key(name));
        attached.iter().map(|(name, taps)| self.sync_bridge(name, taps)).fold(Ok(()), Result::and)
    }

    fn sync_bridge(&mut self, name: &str, taps: &BTreeSet<String>) -> Result<(), TapError> {
        let fixed = self.0.remove(name);
        let Some(bridge) = Bridge::read(name, taps) else { return Ok(()) };
        if let Some(uplink_mtu) = bridge.uplink_mtu.filter(|uplink_mtu| *uplink_mtu > bridge.mtu) {
            if fixed.as_ref() != Some(&bridge) {
                set_all(taps, uplink_mtu)?;
            }
            if tap::mtu(name) == Some(bridge.mtu) {
                self.0.insert(name.to_owned(), bridge);
            }
        }
        tap::mtu(name).map_or(Ok(()), |mtu| set_all(taps, mtu))
    }
}

impl Bridge {
    /// Returns `None` if the bridge no longer exists.
    fn read(name: &str, taps: &BTreeSet<String>) -> Option<Self> {
        let dir = Path::new(SYS_CLASS_NET).join(name);
        let ports = fs::read_dir(dir.join("brif")).ok()?.filter_map(|port| port.ok()?.file_name().into_string().ok());
        Some(Self {
            index: fs::read_to_string(dir.join("ifindex")).ok()?.trim().parse().ok(),
            mtu: tap::mtu(name)?,
            uplink_mtu: ports.filter(|port| !taps.contains(port)).filter_map(|port| tap::mtu(&port)).min(),
            taps: taps.clone(),
        })
    }
}

fn set_all(taps: &BTreeSet<String>, mtu: u32) -> Result<(), TapError> {
    let differs = |name: &&String| tap::mtu(name).is_some_and(|current| current != mtu.min(MAX_MTU));
    taps.iter().filter(differs).map(|name| tap::set_mtu(name, mtu)).fold(Ok(()), Result::and)
}
