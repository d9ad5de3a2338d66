//! Keeps the taps of running VMs attached to their bridges.
//!
//! A bridge is recreated when its unit restarts, for example during a NixOS switch, which leaves its taps detached.

use std::fmt::Write as _;

use blixard_host::net::exchange::TapFaults;
use blixard_host::net::guests::InstalledGuest;
use blixard_host::net::link;
use blixard_sys::error_chain;

use super::mtu::{AttachedTaps, MtuSync};
use super::run_batch;
use super::steps::Steps;

#[derive(Default)]
pub struct TapAttachments(MtuSync);

impl TapAttachments {
    /// Attaches the detached taps, and sets the MTU and the hairpin mode of all.
    pub fn apply(&mut self, guests: &[InstalledGuest], hairpin_taps: &[String], steps: &mut Steps) -> TapFaults {
        let mut faults = TapFaults::new();
        let mut attached = AttachedTaps::new();
        for InstalledGuest { unit, default_bridge, taps, .. } in guests {
            let default_bridge = default_bridge.as_deref();
            let fault = match taps {
                Ok(taps) => taps.reattach(default_bridge).err().map(|error| error_chain(&error)),
                Err(error) => Some(error_chain(error)),
            };
            faults.extend(fault.map(|fault| (unit.instance.clone(), fault)));
            for (tap, bridge) in taps.iter().flat_map(|taps| taps.attached(default_bridge)) {
                attached.entry(bridge.to_owned()).or_default().insert(tap.to_owned());
            }
        }
        _ = steps.record("synchronize MTUs, so large packets may be lost", self.0.sync(&attached));
        let mut commands = String::new();
        for tap in hairpin_taps.iter().filter(|tap| link::attribute(tap, "brport/hairpin_mode") == Some(0)) {
            _ = writeln!(commands, "link set dev {tap} hairpin on");
        }
        _ = steps.record("let replicas reach their own service", run_batch("bridge -force", &commands));
        faults
    }
}
