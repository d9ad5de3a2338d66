//! The console service, which serves the serial consoles of all VMs.
//!
//! ```text
//!   hypervisor ◀── terminal ──▶ gate consoles ──▶ journal
//!                                    ▲
//!                                    ╰── consoles.sock ◀──▶ agent ◀──▶ blixard console
//! ```
//!
//! The service runs outside the VMs' units, where systemd would kill it with the hypervisor and the guest's final
//! output would be lost. systemd holds the terminals across a restart (`FileDescriptorStoreMax=`), so no VM notices.
//!
//! The service also [monitors](super::monitor) each guest, to record why it stopped.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::os::fd::{AsFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use sd_notify::NotifyState;

use super::monitor::GuestMonitor;
use super::rate_limit::LostLines;
use super::serial::SerialConsole;
use crate::files::fd_passing;
use crate::run_dir::{self, RunDir};

/// The request types: register the attached terminal, attach to a console, or read a console's remaining output.
const SERVE: &str = "serve";
const SHOW: &str = "show";
const DRAIN: &str = "drain";
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The name prefix of task units. A task has no interactive console.
const TASK_UNIT_PREFIX: &str = "blixard-task@";
/// The response to a successful attach request. Console output follows it.
pub const ATTACHED: u8 = b'+';
/// The response to an attach request if the console has reached its viewer limit.
pub const FULL: u8 = b'-';
/// Maximum size of a request, including any input that follows it.
const MAX_REQUEST_BYTES: usize = 1024;
const JOURNAL_SOCKET: &str = "/run/systemd/journal/socket";
/// Timeout for writing a line to the journal, so that a hung journal does not block VMs.
const JOURNAL_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the request that attaches to an instance's console.
pub fn attach_request(instance: &str) -> String {
    format!("{SHOW} {instance}\n")
}

/// Passes the terminal of the instance that `unit` is about to start to the console service.
pub(crate) fn register_terminal(run_dir: &RunDir, unit: &str, terminal: &OwnedFd) -> io::Result<()> {
    let service = UnixStream::connect(run_dir.consoles())?;
    fd_passing::send(&service, format!("{SERVE} {unit}\n").as_bytes(), terminal.as_fd())
}

/// Waits until the service has read the console of a hypervisor that has exited, and has recorded what it saw.
///
/// A service that is down records nothing, which is not an error.
pub(crate) fn drain(run_dir: &RunDir, unit: &str) {
    let _ = UnixStream::connect(run_dir.consoles()).and_then(|mut service| {
        service.set_read_timeout(Some(DRAIN_TIMEOUT))?;
        service.write_all(format!("{DRAIN} {unit}\n").as_bytes())?;
        service.read(&mut [0])
    });
}

/// Runs the console service until the process is stopped.
///
/// # Errors
/// The service cannot listen on its socket, or wait for events.
pub fn run(run_dir: &RunDir) -> io::Result<()> {
    let mut consoles = ConsoleService::listen(run_dir, stored_terminals()?)?;
    let mut journal = Journal::open()?;
    let mut lost = LostLines::default();
    sd_notify::notify(&[NotifyState::Ready])?;
    loop {
        consoles.step(lost.deadline(Instant::now()), &mut |unit, line| {
            lost.write(unit, line, &mut |unit, line| journal.write(unit, line));
        })?;
        lost.report(&mut |unit, line| journal.write(unit, line));
    }
}

/// Returns the terminals in systemd's file descriptor store, each with the name of its VM's unit.
fn stored_terminals() -> io::Result<Vec<(String, OwnedFd)>> {
    #[allow(unsafe_code, reason = "systemd passed these descriptors to this process, and nothing else uses them")]
    let own = |(file, unit)| (unit, unsafe { OwnedFd::from_raw_fd(file) });
    Ok(sd_notify::listen_fds_with_names()?.map(own).collect())
}

struct VmConsole {
    unit: String,
    console: SerialConsole,
    /// `None` once the guest has stopped.
    monitor: Option<GuestMonitor>,
}

impl VmConsole {
    fn new(run_dir: &RunDir, unit: String, terminal: OwnedFd, settled_at: Instant) -> io::Result<Self> {
        let name = instance_of(&unit);
        let files = if unit.starts_with(TASK_UNIT_PREFIX) {
            name.parse().ok().map(|task| run_dir.task_run(task))
        } else {
            name.parse().ok().map(|instance| run_dir.vm_run(&instance))
        };
        let monitor = files.and_then(|files| GuestMonitor::open(&unit, files, Instant::now()));
        Ok(Self { unit, console: SerialConsole::new(terminal, settled_at)?, monitor })
    }

    /// Handles poll events. Returns whether the hypervisor still has the terminal open.
    fn handle_events(&mut self, events: &[PollFlags], log: &mut impl FnMut(&str, &[u8])) -> bool {
        let Self { unit, console, monitor } = self;
        let now = Instant::now();
        let is_open = console.handle_events(events, &mut |output| scan(monitor, output), &mut |line| log(unit, line));
        if !is_open {
            self.finish();
        } else if let Some(cause) = monitor.as_mut().and_then(|monitor| monitor.check_stopped(now)) {
            console.flush_log(&mut |line| log(unit, line));
            log(unit, format!("[the guest has stopped ({cause}); killing its hypervisor]").as_bytes());
            monitor.take().expect("the monitor was checked above").kill(cause);
        }
        is_open
    }

    fn drain(&mut self, log: &mut impl FnMut(&str, &[u8])) {
        let Self { unit, console, monitor } = self;
        console.drain(&mut |output| scan(monitor, output), &mut |line| log(unit, line));
        self.finish();
    }

    fn finish(&mut self) {
        if let Some(monitor) = self.monitor.take() {
            monitor.finish(Instant::now());
        }
    }
}

fn scan(monitor: &mut Option<GuestMonitor>, output: &[u8]) {
    if let Some(monitor) = monitor {
        monitor.scan(output, Instant::now());
    }
}

struct ConsoleService {
    run_dir: RunDir,
    listener: UnixListener,
    /// Connections that have not sent a request yet.
    pending: Vec<UnixStream>,
    /// Oldest first: the console of a restarted VM comes after that of its previous run.
    open: Vec<VmConsole>,
    /// When the earlier runs of each unit will be within the rate limit.
    settled_at: BTreeMap<String, Instant>,
}

impl ConsoleService {
    fn listen(run_dir: &RunDir, terminals: Vec<(String, OwnedFd)>) -> io::Result<Self> {
        let path = run_dir.consoles();
        run_dir::remove(&path).map_err(io::Error::other)?;
        let listener = UnixListener::bind(&path)?;
        listener.set_nonblocking(true)?;
        let serve = |(unit, terminal)| VmConsole::new(run_dir, unit, terminal, Instant::now());
        let open = terminals.into_iter().map(serve).collect::<io::Result<_>>()?;
        Ok(Self { run_dir: run_dir.clone(), listener, pending: Vec::new(), open, settled_at: BTreeMap::new() })
    }

    /// Waits for events, at most `until` then, and handles them. Passes each line to `log`, with its VM's unit name.
    fn step(&mut self, until: Option<Instant>, log: &mut impl FnMut(&str, &[u8])) -> io::Result<()> {
        let events = self.wait(until)?;
        let (own, mut events) = events.split_at(1 + self.pending.len());
        self.open.retain_mut(|served| {
            let (console_events, others) = events.split_at(served.console.poll_fds().count());
            events = others;
            let is_open = served.handle_events(console_events, log);
            if !is_open {
                self.settled_at.insert(served.unit.clone(), served.console.settled_at());
            }
            is_open
        });

        let pending = std::mem::take(&mut self.pending);
        for (connection, events) in pending.into_iter().zip(&own[1..]) {
            if events.is_empty() {
                self.pending.push(connection);
            } else if let Err(error) = self.handle_request(connection, log) {
                eprintln!("blixard consoles: console request failed: {error}");
            }
        }

        if own[0].contains(PollFlags::IN)
            && let Ok((connection, _)) = self.listener.accept()
        {
            self.pending.push(connection);
        }
        Ok(())
    }

    fn wait(&self, until: Option<Instant>) -> io::Result<Vec<PollFlags>> {
        let mut files = vec![PollFd::new(&self.listener, PollFlags::IN)];
        files.extend(self.pending.iter().map(|connection| PollFd::new(connection, PollFlags::IN)));
        files.extend(self.open.iter().flat_map(|served| served.console.poll_fds()));
        let monitors = self.open.iter().filter_map(|served| served.monitor.as_ref()?.deadline());
        let deadline =
            self.open.iter().filter_map(|served| served.console.deadline()).chain(monitors).chain(until).min();
        let remaining = deadline.and_then(|at| Timespec::try_from(at.saturating_duration_since(Instant::now())).ok());
        match poll(&mut files, remaining.as_ref()) {
            Ok(_) | Err(Errno::INTR) => Ok(files.iter().map(PollFd::revents).collect()),
            Err(error) => Err(error.into()),
        }
    }

    fn handle_request(&mut self, connection: UnixStream, log: &mut impl FnMut(&str, &[u8])) -> io::Result<()> {
        let (request, terminal) = fd_passing::receive(&connection, MAX_REQUEST_BYTES)?;
        let end = request.iter().position(|byte| *byte == b'\n').unwrap_or(request.len());
        let line = String::from_utf8_lossy(&request[..end]);
        let input = request.get(end + 1..).unwrap_or_default();

        match (line.split_once(' '), terminal) {
            (Some((SERVE, unit)), Some(terminal)) => {
                // If this fails, the console is lost only when this service restarts.
                let _ =
                    sd_notify::notify_with_fds(&[NotifyState::FdStore, NotifyState::FdName(unit)], &[terminal.as_fd()]);

                let now = Instant::now();
                self.settled_at.retain(|_, settled_at| *settled_at > now);
                let settled_at = self.settled_at.remove(unit).unwrap_or(now);
                self.open.push(VmConsole::new(&self.run_dir, unit.to_owned(), terminal, settled_at)?);
            }
            // Closing the connection is the response.
            (Some((DRAIN, unit)), None) => {
                for served in self.open.iter_mut().filter(|served| served.unit == unit) {
                    served.drain(log);
                }
            }
            (Some((SHOW, instance)), None) => self.attach_viewer(instance, connection, input)?,
            _ => return Err(io::Error::other(format!("invalid request {line:?}"))),
        }
        Ok(())
    }

    /// Attaches a viewer to the console of an instance's latest run. Closes the connection if there is no such console.
    fn attach_viewer(&mut self, instance: &str, connection: UnixStream, input: &[u8]) -> io::Result<()> {
        let latest = self
            .open
            .iter_mut()
            .rfind(|served| !served.unit.starts_with(TASK_UNIT_PREFIX) && instance_of(&served.unit) == instance);
        let Some(served) = latest else { return Ok(()) };

        connection.set_nonblocking(true)?;
        if served.console.is_full() {
            return (&connection).write_all(&[FULL]);
        }

        (&connection).write_all(&[ATTACHED])?;
        served.console.attach(connection, input);
        Ok(())
    }
}

fn instance_of(unit: &str) -> &str {
    unit.split_once('@').map_or(unit, |(_, instance)| instance.trim_end_matches(".service"))
}

/// A client of journald's native protocol, the only way to attribute a line to a unit other than the writer's.
struct Journal {
    socket: UnixDatagram,
    /// Set after a failed write. Writes are then non-blocking, and lines are dropped, until one succeeds.
    is_stalled: bool,
}

impl Journal {
    fn open() -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(JOURNAL_WRITE_TIMEOUT))?;
        Ok(Self { socket, is_stalled: false })
    }

    /// Returns whether the journal has accepted the line.
    fn write(&mut self, unit: &str, line: &[u8]) -> bool {
        let fields =
            format!("PRIORITY=6\nSYSLOG_IDENTIFIER={}\nOBJECT_SYSTEMD_UNIT={unit}\nMESSAGE=", instance_of(unit));
        let entry = [fields.as_bytes(), line, b"\n"].concat();
        let sent =
            self.socket.set_nonblocking(self.is_stalled).and_then(|()| self.socket.send_to(&entry, JOURNAL_SOCKET));
        self.is_stalled = sent.is_err();
        !self.is_stalled
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::sync::mpsc::{self, Receiver};
    use std::thread;

    use blixard_model::types::{ExitCause, Generation};

    use super::*;
    use crate::console::monitor::ObservedExit;
    use crate::console::serial::{MAX_VIEWERS, open_pty};

    struct Rig {
        run_dir: RunDir,
        _dir: tempfile::TempDir,
        journal: Receiver<String>,
    }

    impl Rig {
        /// Starts the service, which runs until the test process exits.
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let run_dir = RunDir::new(dir.path());
            let mut consoles = ConsoleService::listen(&run_dir, Vec::new()).unwrap();
            let (lines, journal) = mpsc::channel();
            thread::spawn(move || {
                let mut log = |unit: &str, line: &[u8]| {
                    let _ = lines.send(format!("{unit}: {}", String::from_utf8_lossy(line)));
                };
                while consoles.step(None, &mut log).is_ok() {}
            });
            Self { run_dir, _dir: dir, journal }
        }

        /// Registers a new terminal, and returns the hypervisor's end.
        fn start(&self, instance: &str) -> File {
            let (served, slave) = open_pty().unwrap();
            register_terminal(&self.run_dir, &format!("blixard-vm@{instance}.service"), &served).unwrap();
            slave.into()
        }

        /// Retries until the terminal is registered, which happens on a separate connection.
        fn attach(&self, instance: &str) -> UnixStream {
            loop {
                let mut viewer = UnixStream::connect(self.run_dir.consoles()).unwrap();
                viewer.write_all(attach_request(instance).as_bytes()).unwrap();
                if viewer.read(&mut [0]).unwrap() == 1 {
                    viewer.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
                    return viewer;
                }
            }
        }

        fn logged(&self) -> String {
            self.journal.recv_timeout(Duration::from_secs(10)).unwrap()
        }
    }

    fn read(from: &mut impl io::Read, expected: &str) {
        let mut read = vec![0; expected.len()];
        from.read_exact(&mut read).unwrap();
        assert_eq!(String::from_utf8_lossy(&read), expected);
    }

    #[test]
    fn all_viewers_share_output_and_input_and_the_journal_gets_every_line() {
        let rig = Rig::new();
        let mut guest = rig.start("web-0");
        let _other = rig.start("db-0");
        guest.write_all(b"booting\r\n\r\nlogin: ").unwrap();
        assert_eq!(rig.logged(), "blixard-vm@web-0.service: booting");
        let mut first = rig.attach("web-0");
        let mut second = rig.attach("web-0");
        read(&mut first, "booting\r\n\r\nlogin: ");
        read(&mut second, "booting\r\n\r\nlogin: ");
        first.write_all(b"ro").unwrap();
        read(&mut guest, "ro");
        second.write_all(b"ot\r\x03").unwrap();
        read(&mut guest, "ot\r\x03");
        // A viewer that has closed its sending side still receives output.
        first.shutdown(std::net::Shutdown::Write).unwrap();
        guest.write_all(b"# ").unwrap();
        read(&mut first, "# ");
        drop(second);
        guest.write_all(b"bye").unwrap();
        read(&mut first, "bye");
        drop(guest);
        assert_eq!(rig.logged(), "blixard-vm@web-0.service: login: # bye", "including the last output");
        assert_eq!(first.read(&mut [0]).unwrap(), 0, "the console has ended");
    }

    #[test]
    fn a_viewer_over_the_limit_is_refused_until_another_detaches() {
        let rig = Rig::new();
        let _guest = rig.start("web-0");
        let mut viewers: Vec<_> = (0..MAX_VIEWERS).map(|_| rig.attach("web-0")).collect();
        let response = || {
            let mut viewer = UnixStream::connect(rig.run_dir.consoles()).unwrap();
            let mut response = [0];
            viewer.write_all(attach_request("web-0").as_bytes()).unwrap();
            viewer.read_exact(&mut response).unwrap();
            response[0]
        };
        assert_eq!(response(), FULL);
        // Closing is not enough: a child that a concurrent test has forked may still have the descriptor.
        viewers.pop().unwrap().shutdown(std::net::Shutdown::Both).unwrap();
        assert_eq!(response(), ATTACHED);
    }

    #[test]
    fn a_panic_after_a_flood_is_recorded_when_the_drain_returns() {
        let rig = Rig::new();
        let files = rig.run_dir.vm_run(&"web-0".parse().unwrap());
        crate::launcher::run::begin(&files, Generation(1), &crate::runner::Runner::new("/nowhere"), false).unwrap();
        // The terminal stays open, as when a child of the hypervisor has inherited it.
        let mut guest = rig.start("web-0");
        guest.write_all(&b"noise\n".repeat(12_000)).unwrap();
        guest.write_all(b"[    9.100000] Kernel panic - not syncing: test\r\n").unwrap();
        drain(&rig.run_dir, "blixard-vm@web-0.service");
        let verdict = ObservedExit { cause: ExitCause::KernelPanic, killed: false };
        assert_eq!(run_dir::read(&files.console()).unwrap(), Some(verdict));
        assert!(rig.journal.try_iter().last().unwrap().ends_with("not syncing: test"));
    }

    #[test]
    fn the_last_lines_of_a_guest_that_floods_and_hangs_are_logged() {
        let rig = Rig::new();
        let mut guest = rig.start("web-0");
        guest.write_all(&[b"noise\n".repeat(12_000), b"the cause\n".to_vec()].concat()).unwrap();
        assert!(std::iter::repeat_with(|| rig.logged()).any(|line| line.ends_with("the cause")));
    }

    #[test]
    fn a_restart_earns_no_new_burst() {
        let rig = Rig::new();
        let lines_of_run = || {
            let mut guest = rig.start("web-0");
            guest.write_all(format!("{}end", "x\n".repeat(12_000)).as_bytes()).unwrap();
            drop(guest);
            std::iter::repeat_with(|| rig.logged()).take_while(|line| !line.ends_with("end")).count()
        };
        assert!(lines_of_run() > 10_000);
        assert!(lines_of_run() < 1000);
    }

    #[test]
    fn a_restarted_vm_has_a_new_console() {
        let rig = Rig::new();
        let mut before = rig.start("web-0");
        let mut now = rig.start("web-0");
        before.write_all(b"before").unwrap();
        drop(before);
        assert_eq!(rig.logged(), "blixard-vm@web-0.service: before");
        now.write_all(b"now").unwrap();
        read(&mut rig.attach("web-0"), "now");
    }

    #[test]
    fn a_slow_viewer_and_a_guest_that_reads_no_input_block_nothing() {
        let rig = Rig::new();
        let mut guest = rig.start("web-0");
        let mut other = rig.start("db-0");
        let mut slow = rig.attach("web-0");
        slow.set_write_timeout(Some(Duration::from_millis(100))).unwrap();
        assert!(slow.write_all(&vec![b'x'; 1 << 20]).is_err(), "keys wait for the guest");
        let line = [b"y".repeat(1022), b"\r\n".to_vec()].concat();
        for _ in 0..2048 {
            guest.write_all(&line).unwrap();
        }
        other.write_all(b"here\n").unwrap();
        let logged: Vec<_> = (0..2049).map(|_| rig.logged()).collect();
        assert!(logged.iter().any(|line| line == "blixard-vm@db-0.service: here"));
        let mut seen = Vec::new();
        let mut piece = [0; 4096];
        while !String::from_utf8_lossy(&seen).contains("output was left out") {
            let length = slow.read(&mut piece).unwrap();
            seen.extend_from_slice(&piece[..length]);
        }
        assert!(seen.len() < 1 << 20, "{}", seen.len());
    }
}
