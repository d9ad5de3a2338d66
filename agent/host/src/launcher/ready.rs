//! Forwards a VM's boot notification from the runner to systemd.
//!
//! systemd looks up the unit of a message's sender, and drops the message if the sender has already exited
//! (`sd_notify(3)`). A runner sends each message from a short-lived process. A unit whose runner reports readiness
//! therefore has an extra, long-lived process, the forwarder, which receives the notification and passes it on.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use blixard_model::unit::{SLOW_START, VmUnit};
use sd_notify::NotifyState;

use crate::run_dir;

const VARIABLE: &str = "NOTIFY_SOCKET";
/// Maximum message size that systemd reads (`NOTIFY_BUFFER_MAX`, the size of a pipe buffer).
const MAX_MESSAGE_BYTES: usize = 4096;

/// The unit's status text while it counts as started without a notification from its guest.
pub const AWAITING_NOTIFICATION_STATUS: &str = "no boot notification from the guest yet";

/// How a VM's unit learns that it has started. No view has systemd's socket, so this is opened before the view is entered.
pub(super) enum StartNotifier {
    /// The launcher reports the start, unless it runs without systemd.
    Launcher(Option<UnixDatagram>),
    /// The runner reports it to the forwarder's socket.
    Runner(PathBuf),
}

impl StartNotifier {
    pub(super) fn open(unit: &VmUnit, awaits_boot: bool) -> io::Result<Self> {
        if awaits_boot {
            return spawn_forwarder(unit).map(Self::Runner);
        }
        let Some(path) = std::env::var_os(VARIABLE) else { return Ok(Self::Launcher(None)) };
        let socket = UnixDatagram::unbound()?;
        socket.connect(path)?;
        Ok(Self::Launcher(Some(socket)))
    }

    /// Reports the start, or leaves that to the runner, which is about to be executed.
    pub(super) fn hand_over(self, runner: &mut Command) -> io::Result<()> {
        runner.env_remove(VARIABLE);
        match self {
            Self::Launcher(Some(socket)) => _ = socket.send(b"READY=1\n")?,
            Self::Launcher(None) => {}
            Self::Runner(path) => _ = runner.env(VARIABLE, path),
        }
        Ok(())
    }
}

/// Starts the forwarder, and returns its socket, which is in the unit's temp directory.
///
/// If the guest has a readiness check, the forwarder waits at most `SLOW_START`. After that the check alone decides, so a
/// working guest that cannot notify still becomes ready.
fn spawn_forwarder(unit: &VmUnit) -> io::Result<PathBuf> {
    let path = std::env::temp_dir().join("notify");
    run_dir::remove(&path).map_err(io::Error::other)?;
    let socket = UnixDatagram::bind(&path)?;
    let mut forwarder = Command::new(std::env::current_exe()?);
    forwarder.args(["gate", "relay"]).stdin(OwnedFd::from(socket));
    if unit.ready.is_some() {
        let wait = unit.start_timeout(true).map_or(SLOW_START, |timeout| timeout.min(SLOW_START));
        forwarder.arg(format!("--wait-seconds={}", wait.as_secs()));
    }
    forwarder.spawn()?;
    Ok(path)
}

/// Notifies systemd of readiness whenever the socket on standard input receives `READY=1`, or once `wait` has elapsed.
///
/// No other guest message is forwarded, because systemd would trust it as coming from the unit itself.
///
/// # Errors
/// The runner's socket or systemd's fails.
pub fn forward(wait: Option<Duration>) -> io::Result<()> {
    let socket = UnixDatagram::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut message = [0; MAX_MESSAGE_BYTES];
    let mut deadline = wait.map(|wait| Instant::now() + wait);
    loop {
        // A timeout of zero is invalid.
        let remaining = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        socket.set_read_timeout(remaining.map(|remaining| remaining.max(Duration::from_millis(1))))?;
        let length = match socket.recv(&mut message) {
            // With a timeout, SIGSTOP and SIGCONT interrupt the call.
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => 0,
            received => received?,
        };
        if message[..length].split(|byte| *byte == b'\n').any(|line| line == b"READY=1") {
            deadline = None;
            sd_notify::notify(&[NotifyState::Status(""), NotifyState::Ready])?;
        } else if deadline.take_if(|deadline| *deadline <= Instant::now()).is_some() {
            sd_notify::notify(&[NotifyState::Status(AWAITING_NOTIFICATION_STATUS), NotifyState::Ready])?;
        }
    }
}
