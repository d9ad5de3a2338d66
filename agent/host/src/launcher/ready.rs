//! The word that a VM has booted, on its way from the runner to systemd.
//!
//! systemd looks up which unit the sender of a message belongs to, and drops the message if that process has ended by then
//! (`sd_notify(3)`). A runner sends each by a process of its own, which ends at once. So a unit whose runner says when it is
//! ready has one more process, the relay, which hears the runner, tells systemd itself, and lives on.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::{Duration, Instant};

use blixard_core::unit::{SLOW_START, VmUnit};
use sd_notify::NotifyState;

use crate::run_dir;

/// Most bytes that systemd reads of a message (`NOTIFY_BUFFER_MAX`, the size of a pipe's buffer).
const MAX_MESSAGE: usize = 4096;

/// The unit's status text while it counts as started without a notification from its guest.
pub const UNNOTIFIED: &str = "no boot notification from the guest yet";

/// Starts the relay, and has the runner speak to it. The socket is in the unit's own temporary directory.
///
/// A guest with a readiness check is waited for only until its start is slow. From then on the check alone decides, so a
/// guest that works but cannot notify still becomes ready.
pub(super) fn relay_for(runner: &mut Command, unit: &VmUnit) -> io::Result<()> {
    let path = std::env::temp_dir().join("notify");
    run_dir::remove(&path).map_err(io::Error::other)?;
    let heard = UnixDatagram::bind(&path)?;
    let mut relay = Command::new(std::env::current_exe()?);
    relay.args(["gate", "relay"]).stdin(OwnedFd::from(heard));
    if unit.ready.is_some() {
        let wait = unit.start_timeout(true).map_or(SLOW_START, |timeout| timeout.min(SLOW_START));
        relay.arg(format!("--wait-seconds={}", wait.as_secs()));
    }
    relay.spawn()?;
    runner.env("NOTIFY_SOCKET", path);
    Ok(())
}

/// Tells systemd that the VM is ready whenever the socket on standard input says so, and after `wait`. Nothing else that
/// a guest says is passed on: systemd would take it for the unit's own word.
pub(super) fn relay(wait: Option<Duration>) -> io::Result<()> {
    let heard = UnixDatagram::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut message = [0; MAX_MESSAGE];
    let mut deadline = wait.map(|wait| Instant::now() + wait);
    loop {
        // A timeout of zero is invalid.
        let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        heard.set_read_timeout(left.map(|left| left.max(Duration::from_millis(1))))?;
        let length = match heard.recv(&mut message) {
            // With a timeout, SIGSTOP and SIGCONT interrupt the call.
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => 0,
            received => received?,
        };
        if message[..length].split(|byte| *byte == b'\n').any(|line| line == b"READY=1") {
            deadline = None;
            sd_notify::notify(&[NotifyState::Status(""), NotifyState::Ready])?;
        } else if deadline.take_if(|deadline| *deadline <= Instant::now()).is_some() {
            sd_notify::notify(&[NotifyState::Status(UNNOTIFIED), NotifyState::Ready])?;
        }
    }
}
