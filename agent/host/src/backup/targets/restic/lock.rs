//! A lock in a repository, and what `restic unlock` would do about it.

use jiff::{SignedDuration, Timestamp};
use rustix::process::{Pid, test_kill_process};
use serde::Deserialize;

use super::error::LOCK_EXPIRY_MINUTES;

/// The names of restic's process. nixpkgs wraps the program.
const PROCESS_NAMES: [&str; 2] = ["restic", ".restic-wrapped"];

/// The output of `restic cat lock`.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Lock {
    pub hostname: String,
    time: String,
    pid: i32,
}

impl Lock {
    /// Returns whether `restic unlock` would send SIGHUP to another program. It does that to test the PID of each
    /// unexpired lock of this host, although the PID may have been reused, as is likely after a reboot.
    pub fn endangers_process(&self, now: Timestamp) -> bool {
        let expiry = SignedDuration::from_mins(LOCK_EXPIRY_MINUTES.into());
        let is_expired = self.time.parse().is_ok_and(|at| now.duration_since(at) > expiry);
        let is_local = rustix::system::uname().nodename().to_bytes() == self.hostname.as_bytes();
        let can_signal = Pid::from_raw(self.pid.max(0)).is_some_and(|pid| test_kill_process(pid).is_ok());
        let name = std::fs::read_to_string(format!("/proc/{}/comm", self.pid)).unwrap_or_default();
        is_local && !is_expired && can_signal && !PROCESS_NAMES.contains(&name.trim_end())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unexpired_lock_of_this_host_endangers_a_process() {
        let own = || Lock {
            hostname: rustix::system::uname().nodename().to_string_lossy().into_owned(),
            time: "1970-01-01T02:00:00.5+02:00".to_owned(),
            pid: std::process::id().try_into().unwrap(),
        };
        let now = Timestamp::UNIX_EPOCH + SignedDuration::from_mins(30);
        assert!(own().endangers_process(now));
        assert!(!own().endangers_process(now + SignedDuration::from_secs(1)));
        assert!(!Lock { hostname: "another host".to_owned(), ..own() }.endangers_process(now));
        assert!(!Lock { pid: i32::MAX, ..own() }.endangers_process(now));
    }
}
