//! Freezes a guest's file systems through qemu-guest-agent while its volumes are captured.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_sys::error_chain;
use serde_json::{Value, json};

use crate::hypervisor::guest_agent::{FREEZE_MARKER, GuestAgent, GuestAgentError};
use crate::hypervisor::qmp::Monitor;
use crate::runner::GUEST_AGENT_SOCKET;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A freeze that the guest may have carried out. Dropping it thaws the guest.
pub struct Freeze {
    directory: PathBuf,
    /// While this is open, no other client can thaw the guest.
    connection: Option<GuestAgent>,
    /// Why the file systems may not be frozen.
    failure: Option<GuestAgentError>,
    is_requested: bool,
}

impl Freeze {
    /// Freezes the guest that runs in `directory`. Returns `None` if it runs no guest agent.
    pub fn begin(directory: &Path, qmp_socket: &str) -> Option<Self> {
        has_agent(directory, qmp_socket).then(|| Self::request(directory))
    }

    fn request(directory: &Path) -> Self {
        let mut freeze = Self { directory: directory.to_owned(), connection: None, failure: None, is_requested: false };
        let frozen = GuestAgent::connect(directory, RESPONSE_TIMEOUT).and_then(|mut agent| {
            let marker = directory.join(FREEZE_MARKER);
            // A full disk must not prevent a backup. Creating a new file follows no symlink.
            _ = fs::remove_file(&marker);
            _ = File::create_new(&marker);
            freeze.is_requested = true;
            agent.freeze().map(|()| agent)
        });
        match frozen {
            Ok(agent) => freeze.connection = Some(agent),
            Err(error) => freeze.failure = Some(error),
        }
        freeze
    }

    /// Returns a warning if the capture is only as consistent as a disk after a power cut.
    pub fn warning(&self) -> Option<String> {
        let cause = error_chain(self.failure.as_ref()?);
        Some(format!("the guest's file systems were not frozen, so the copy is only crash-consistent: {cause}"))
    }

    /// Lets any client thaw the guest as soon as it runs again. The guest must be paused.
    pub fn release(&mut self) {
        self.connection = None;
    }

    /// Thaws the guest. Returns a warning if that fails; the agent's next connection then tries again.
    pub fn thaw(&mut self) -> Option<String> {
        if !std::mem::take(&mut self.is_requested) {
            return None;
        }
        let is_thawed = self.connection.take().is_some_and(|mut agent| agent.thaw().is_ok());
        if !is_thawed && let Err(error) = GuestAgent::connect(&self.directory, RESPONSE_TIMEOUT) {
            return Some(format!(
                "the guest may still be frozen, and its host keeps retrying: {}",
                error_chain(&error)
            ));
        }
        _ = fs::remove_file(self.directory.join(FREEZE_MARKER));
        None
    }
}

impl Drop for Freeze {
    fn drop(&mut self) {
        self.thaw();
    }
}

/// Returns whether a process in the guest has the channel open. A timeout cannot distinguish a busy agent from none.
fn has_agent(directory: &Path, qmp_socket: &str) -> bool {
    if !directory.join(GUEST_AGENT_SOCKET).exists() {
        return false;
    }
    let is_open_channel = |device: &Value| {
        device["filename"].as_str().is_some_and(|name| name.contains(GUEST_AGENT_SOCKET))
            && device["frontend-open"] == true
    };
    let devices =
        Monitor::connect(directory, qmp_socket).and_then(|mut qemu| qemu.execute("query-chardev", &json!({})));
    devices.is_ok_and(|devices| devices.as_array().into_iter().flatten().any(is_open_channel))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hypervisor::guest_agent::is_freezing;
    use crate::hypervisor::guest_agent::tests::FakeGuest;

    #[test]
    fn the_guest_is_frozen_until_the_freeze_is_dropped() {
        for is_released in [false, true] {
            let guest = FakeGuest::start();
            let mut freeze = Freeze::request(guest.directory());
            if is_released {
                freeze.release();
            }
            assert!(guest.state().is_frozen && freeze.warning().is_none() && is_freezing(guest.directory()));
            drop(freeze);
            assert!(!guest.state().is_frozen && !is_freezing(guest.directory()));
        }
    }

    #[test]
    fn a_refused_thaw_is_a_warning() {
        let guest = FakeGuest::start();
        assert_eq!(Freeze::request(guest.directory()).thaw(), None);
        let mut freeze = Freeze::request(guest.directory());
        guest.respond("guest-fsfreeze-status", json!({ "return": "frozen" }));
        guest.respond("guest-fsfreeze-thaw", json!({ "error": { "desc": "the hook has failed" } }));
        assert!(freeze.thaw().unwrap().ends_with("the hook has failed") && is_freezing(guest.directory()));
    }

    #[test]
    fn a_freeze_with_an_invalid_response_is_a_warning_and_is_thawed() {
        let guest = FakeGuest::start();
        guest.respond("guest-fsfreeze-freeze", "{");
        let freeze = Freeze::request(guest.directory());
        assert!(guest.state().is_frozen && freeze.warning().unwrap().contains("crash-consistent"));
        drop(freeze);
        assert!(!guest.state().is_frozen);
    }
}
