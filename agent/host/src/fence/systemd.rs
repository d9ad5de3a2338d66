//! The fence's messages to PID 1 and the journal. Either may hang, so the fence never blocks on them.

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use blixard_model::types::BootTime;
use rustix::io::ioctl_fionbio;
use sd_notify::NotifyState;

/// Minimum interval between keep-alives. While killing, the fence polls far more often than systemd needs to know.
const MIN_KEEPALIVE_INTERVAL: Duration = Duration::from_millis(100);

/// A non-blocking sender to the service manager, if there is one, and to the journal.
pub struct FenceNotifier {
    socket: Option<(UnixDatagram, OsString)>,
    journal: Box<dyn Write>,
    next_keepalive: BootTime,
    /// The watchdog timeout, once it has been set.
    watchdog: Option<Duration>,
    status: String,
    last_warning: String,
}

impl FenceNotifier {
    /// Creates a notifier for `NOTIFY_SOCKET` and standard error. Undeliverable messages are dropped.
    pub fn from_env() -> Self {
        let _ = ioctl_fionbio(io::stderr(), true);
        Self::new(std::env::var_os("NOTIFY_SOCKET"), Box::new(io::stderr()))
    }

    /// Creates a notifier for a process that is not the service's main process.
    pub fn journal_only() -> Self {
        Self { socket: None, ..Self::from_env() }
    }

    pub fn new(path: Option<OsString>, journal: Box<dyn Write>) -> Self {
        let socket = path.and_then(|path| {
            let socket = UnixDatagram::unbound().ok()?;
            socket.set_nonblocking(true).ok()?;
            Some((socket, path))
        });
        Self {
            socket,
            journal,
            next_keepalive: BootTime(0),
            watchdog: None,
            status: String::new(),
            last_warning: String::new(),
        }
    }

    /// Reports that the fence has started, which implies that no automatic instance is running.
    pub fn ready(&self) {
        self.notify(&[NotifyState::Ready]);
    }

    /// Sets how long systemd waits for a keep-alive before it considers this process dead.
    pub fn set_watchdog(&mut self, timeout: Duration) {
        self.watchdog = Some(timeout);
        self.send_keepalive();
    }

    /// Sends a rate-limited keep-alive, and the status if it has changed.
    pub fn keep_alive(&mut self, now: BootTime, status: String) {
        if self.status != status {
            self.notify(&[NotifyState::Status(&status)]);
            self.log(&status);
            self.status = status;
        }
        if self.next_keepalive <= now {
            self.next_keepalive = now.after(MIN_KEEPALIVE_INTERVAL);
            self.send_keepalive();
        }
    }

    /// Every keep-alive repeats the timeout, because any message may be lost.
    fn send_keepalive(&self) {
        let micros = |timeout: Duration| u32::try_from(timeout.as_micros()).unwrap_or(u32::MAX);
        let timeout = self.watchdog.map(|timeout| NotifyState::WatchdogUsec(micros(timeout)));
        let states: Vec<_> = timeout.into_iter().chain([NotifyState::Watchdog]).collect();
        self.notify(&states);
    }

    /// Logs a warning, unless it repeats the previous one.
    pub fn warn(&mut self, warning: String) {
        if self.last_warning != warning {
            self.log(&warning);
            self.last_warning = warning;
        }
    }

    fn log(&mut self, message: &str) {
        let _ = writeln!(self.journal, "blixard fence: {message}");
    }

    /// Sends a notification, or drops it if systemd cannot receive it immediately.
    fn notify(&self, states: &[NotifyState<'_>]) {
        let Some((socket, path)) = &self.socket else { return };
        let message: Vec<String> = states.iter().map(ToString::to_string).collect();
        let message = message.join("\n");
        let _ = socket.send_to(message.as_bytes(), path);
    }
}
