//! Thaws a guest that a killed job has left frozen, also while the agent is down.

use std::path::Path;
use std::time::{Duration, SystemTime};

use crate::hypervisor::guest_agent::{GuestAgent, GuestAgentError, unconfirmed_freeze};

#[derive(Default)]
pub struct FreezeWatch {
    /// When the last freeze that is known to have ended was requested. Only a job removes its marker.
    ended: Option<SystemTime>,
}

impl FreezeWatch {
    /// Connects to the guest agent in `directory` if a freeze may be in effect, which thaws the guest.
    pub fn thaw_abandoned(&mut self, directory: &Path, timeout: Duration) -> Result<(), GuestAgentError> {
        let freeze = unconfirmed_freeze(directory);
        if freeze.is_none() || freeze == self.ended {
            return Ok(());
        }
        match GuestAgent::connect(directory, timeout) {
            Ok(_) => self.ended = freeze,
            // A job that still needs its freeze occupies the only connection.
            Err(GuestAgentError::Unreachable(_)) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hypervisor::guest_agent::FREEZE_MARKER;
    use crate::hypervisor::guest_agent::tests::FakeGuest;

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[test]
    fn a_guest_is_thawed_once_and_only_after_its_job_has_died() {
        let guest = FakeGuest::start();
        let mut job = GuestAgent::connect(guest.directory(), TIMEOUT).unwrap();
        std::fs::write(guest.directory().join(FREEZE_MARKER), "").unwrap();
        job.freeze().unwrap();
        let mut watch = FreezeWatch::default();
        watch.thaw_abandoned(guest.directory(), Duration::from_millis(10)).unwrap();
        assert!(guest.state().is_frozen);

        drop(job);
        watch.thaw_abandoned(guest.directory(), TIMEOUT).unwrap();
        assert!(!guest.state().is_frozen);

        guest.state().commands.clear();
        watch.thaw_abandoned(guest.directory(), TIMEOUT).unwrap();
        assert!(guest.state().commands.is_empty());
    }
}
