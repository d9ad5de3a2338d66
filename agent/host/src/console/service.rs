//! The service of all VMs' serial consoles.
//!
//! ```text
//!   hypervisor ◀── terminal ──▶ gate consoles ──▶ journal
//!                                    ▲
//!                                    ╰── consoles.sock ◀──▶ agent ◀──▶ blixard console
//! ```
//!
//! It isn't a process of each VM's unit: systemd would kill that with the hypervisor, and the guest's last words would be
//! lost. systemd keeps the terminals while this service starts anew (`FileDescriptorStoreMax=`), so no VM notices.
//!
//! It also [watches](super::monitor) each guest, to record why it stopped.

use std::io::{self, IoSlice, IoSliceMut, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::net::{UnixDatagram, UnixListener, UnixStream};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use sd_notify::NotifyState;

use super::monitor::Watch;
use super::serial::Console;
use crate::run_dir::{self, RunDir};

/// The first word of a request: to serve the terminal that comes with it, to be connected with one, or to read the rest of one.
const SERVE: &str = "serve";
const SHOW: &str = "show";
const DRAIN: &str = "drain";
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The beginning of the names of tasks' units. A task has no interactive console.
const TASK_UNITS: &str = "blixard-task@";
/// The answer to who wants to look: the console follows.
pub const SHOWN: u8 = b'+';
/// Longest request, with the keys that may follow it.
const MAX_REQUEST: usize = 1024;
const JOURNAL: &str = "/run/systemd/journal/socket";
/// How long the journal may take for a line. Without it the VMs go on.
const PATIENCE: Duration = Duration::from_secs(1);

/// The request to look at the console of an instance.
pub fn look(instance: &str) -> String {
    format!("{SHOW} {instance}\n")
}

/// Hands over the terminal of an instance, which this unit is about to start.
pub(crate) fn hand_over(run_dir: &RunDir, unit: &str, terminal: &OwnedFd) -> io::Result<()> {
    let service = UnixStream::connect(run_dir.consoles())?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let (mut attached, terminals) = (SendAncillaryBuffer::new(&mut space), [terminal.as_fd()]);
    attached.push(SendAncillaryMessage::ScmRights(&terminals));
    let request = format!("{SERVE} {unit}\n");
    sendmsg(&service, &[IoSlice::new(request.as_bytes())], &mut attached, SendFlags::NOSIGNAL)?;
    Ok(())
}

/// Waits until the service has read the console of a hypervisor that has exited, and has recorded what it saw.
///
/// A service that is down or of an older release records nothing, which is no error.
pub(crate) fn drain(run_dir: &RunDir, unit: &str) {
    let _ = UnixStream::connect(run_dir.consoles()).and_then(|mut service| {
        service.set_read_timeout(Some(DRAIN_TIMEOUT))?;
        service.write_all(format!("{DRAIN} {unit}\n").as_bytes())?;
        service.read(&mut [0])
    });
}

/// Serves all consoles, for as long as this runs.
pub(crate) fn run(run_dir: &RunDir) -> io::Result<()> {
    let mut consoles = Consoles::listen(run_dir, kept()?)?;
    let mut journal = Journal::open()?;
    sd_notify::notify(&[NotifyState::Ready])?;
    loop {
        consoles.step(&mut |unit, line| journal.write(unit, line))?;
    }
}

/// The terminals that systemd has kept for this service, each with the unit of its VM.
fn kept() -> io::Result<Vec<(String, OwnedFd)>> {
    #[allow(unsafe_code, reason = "systemd has opened these files for this process, and nothing else here uses them")]
    let own = |(file, unit)| (unit, unsafe { OwnedFd::from_raw_fd(file) });
    Ok(sd_notify::listen_fds_with_names()?.map(own).collect())
}

struct Served {
    unit: String,
    console: Console,
    /// Gone once the guest has stopped.
    watch: Option<Watch>,
}

impl Served {
    fn new(run_dir: &RunDir, unit: String, terminal: OwnedFd) -> io::Result<Self> {
        let name = instance_of(&unit);
        let files = if unit.starts_with(TASK_UNITS) {
            name.parse().ok().map(|task| run_dir.task_run(task))
        } else {
            name.parse().ok().map(|instance| run_dir.vm_run(&instance))
        };
        let watch = files.and_then(|files| Watch::open(&unit, files, Instant::now()));
        Ok(Self { unit, console: Console::new(terminal)?, watch })
    }

    /// Returns whether the hypervisor still has the terminal.
    fn attend(&mut self, news: &[PollFlags], log: &mut impl FnMut(&str, &[u8])) -> bool {
        let Self { unit, console, watch } = self;
        let now = Instant::now();
        let is_open = console.attend(news, &mut |output| scan(watch, output), &mut |line| log(unit, line));
        if !is_open {
            self.finish();
        } else if let Some(cause) = watch.as_mut().and_then(|watch| watch.outlived(now)) {
            log(unit, format!("[the guest has stopped ({cause}), so its hypervisor is killed]").as_bytes());
            watch.take().expect("it has just been used").kill(cause);
        }
        is_open
    }

    fn drain(&mut self, log: &mut impl FnMut(&str, &[u8])) {
        let Self { unit, console, watch } = self;
        console.drain(&mut |output| scan(watch, output), &mut |line| log(unit, line));
        self.finish();
    }

    fn finish(&mut self) {
        if let Some(watch) = self.watch.take() {
            watch.finish(Instant::now());
        }
    }
}

fn scan(watch: &mut Option<Watch>, output: &[u8]) {
    if let Some(watch) = watch {
        watch.scan(output, Instant::now());
    }
}

struct Consoles {
    run_dir: RunDir,
    listener: UnixListener,
    /// Connections that haven't said yet what they want.
    newcomers: Vec<UnixStream>,
    /// The console of a VM that has started anew is behind the one of its earlier run.
    open: Vec<Served>,
}

impl Consoles {
    fn listen(run_dir: &RunDir, terminals: Vec<(String, OwnedFd)>) -> io::Result<Self> {
        let path = run_dir.consoles();
        run_dir::remove(&path).map_err(io::Error::other)?;
        let listener = UnixListener::bind(&path)?;
        listener.set_nonblocking(true)?;
        let serve = |(unit, terminal)| Served::new(run_dir, unit, terminal);
        let open = terminals.into_iter().map(serve).collect::<io::Result<_>>()?;
        Ok(Self { run_dir: run_dir.clone(), listener, newcomers: Vec::new(), open })
    }

    /// Waits for news, and does all that can be done without waiting. Each line goes to `log`, with the unit of its VM.
    fn step(&mut self, log: &mut impl FnMut(&str, &[u8])) -> io::Result<()> {
        let news = self.wait()?;
        let (own, mut news) = news.split_at(1 + self.newcomers.len());
        self.open.retain_mut(|served| {
            let (of_this, others) = news.split_at(served.console.waits_for().count());
            news = others;
            served.attend(of_this, log)
        });
        let newcomers = std::mem::take(&mut self.newcomers);
        for (newcomer, news) in newcomers.into_iter().zip(&own[1..]) {
            if news.is_empty() {
                self.newcomers.push(newcomer);
            } else if let Err(error) = self.admit(newcomer, log) {
                eprintln!("blixard gate: a request for a console has failed: {error}");
            }
        }
        if own[0].contains(PollFlags::IN)
            && let Ok((newcomer, _)) = self.listener.accept()
        {
            self.newcomers.push(newcomer);
        }
        Ok(())
    }

    fn wait(&self) -> io::Result<Vec<PollFlags>> {
        let mut files = vec![PollFd::new(&self.listener, PollFlags::IN)];
        files.extend(self.newcomers.iter().map(|newcomer| PollFd::new(newcomer, PollFlags::IN)));
        files.extend(self.open.iter().flat_map(|served| served.console.waits_for()));
        let deadline = self.open.iter().filter_map(|served| served.watch.as_ref()?.deadline()).min();
        let left = deadline.and_then(|at| Timespec::try_from(at.saturating_duration_since(Instant::now())).ok());
        match poll(&mut files, left.as_ref()) {
            Ok(_) | Err(Errno::INTR) => Ok(files.iter().map(PollFd::revents).collect()),
            Err(error) => Err(error.into()),
        }
    }

    fn admit(&mut self, newcomer: UnixStream, log: &mut impl FnMut(&str, &[u8])) -> io::Result<()> {
        let (request, terminal) = receive(&newcomer)?;
        let end = request.iter().position(|byte| *byte == b'\n').unwrap_or(request.len());
        let (line, typed) = (String::from_utf8_lossy(&request[..end]), request.get(end + 1..).unwrap_or_default());
        match (line.split_once(' '), terminal) {
            (Some((SERVE, unit)), Some(terminal)) => {
                // Without it, only a restart of this service would end the console.
                let _ =
                    sd_notify::notify_with_fds(&[NotifyState::FdStore, NotifyState::FdName(unit)], &[terminal.as_fd()]);
                self.open.push(Served::new(&self.run_dir, unit.to_owned(), terminal)?);
            }
            // Closing the connection is the response.
            (Some((DRAIN, unit)), None) => {
                self.open.iter_mut().filter(|served| served.unit == unit).for_each(|served| served.drain(log));
            }
            (Some((SHOW, instance)), None) => {
                let served = self
                    .open
                    .iter_mut()
                    .filter(|served| !served.unit.starts_with(TASK_UNITS))
                    .rfind(|served| instance_of(&served.unit) == instance);
                if let Some(served) = served {
                    newcomer.set_nonblocking(true)?;
                    (&newcomer).write_all(&[SHOWN])?;
                    served.console.show_to(newcomer, typed);
                }
            }
            _ => return Err(io::Error::other(format!("it is {line:?}"))),
        }
        Ok(())
    }
}

fn instance_of(unit: &str) -> &str {
    unit.split_once('@').map_or(unit, |(_, instance)| instance.trim_end_matches(".service"))
}

/// The bytes that have come, and the file with them.
fn receive(from: &UnixStream) -> io::Result<(Vec<u8>, Option<OwnedFd>)> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let (mut attached, mut bytes) = (RecvAncillaryBuffer::new(&mut space), vec![0; MAX_REQUEST]);
    let received = recvmsg(from, &mut [IoSliceMut::new(&mut bytes)], &mut attached, RecvFlags::CMSG_CLOEXEC)?;
    bytes.truncate(received.bytes);
    let file = attached.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    });
    Ok((bytes, file))
}

/// The journal, in journald's own protocol: only so can a line be about another unit than the one that writes it.
struct Journal {
    socket: UnixDatagram,
    /// It has taken too long for a line. Until it takes one at once, lines are left out.
    hangs: bool,
}

impl Journal {
    fn open() -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(PATIENCE))?;
        Ok(Self { socket, hangs: false })
    }

    fn write(&mut self, unit: &str, line: &[u8]) {
        let fields =
            format!("PRIORITY=6\nSYSLOG_IDENTIFIER={}\nOBJECT_SYSTEMD_UNIT={unit}\nMESSAGE=", instance_of(unit));
        let entry = [fields.as_bytes(), line, b"\n"].concat();
        let sent = self.socket.set_nonblocking(self.hangs).and_then(|()| self.socket.send_to(&entry, JOURNAL));
        self.hangs = sent.is_err();
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::sync::mpsc::{self, Receiver};
    use std::thread;

    use blixard_core::types::{ExitCause, Generation};

    use super::*;
    use crate::console::monitor::Verdict;
    use crate::console::serial::terminal;

    struct Rig {
        run_dir: RunDir,
        _dir: tempfile::TempDir,
        journal: Receiver<String>,
    }

    impl Rig {
        /// The service ends with the process.
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let run_dir = RunDir::new(dir.path());
            let mut consoles = Consoles::listen(&run_dir, Vec::new()).unwrap();
            let (lines, journal) = mpsc::channel();
            thread::spawn(move || {
                let mut log = |unit: &str, line: &[u8]| {
                    let _ = lines.send(format!("{unit}: {}", String::from_utf8_lossy(line)));
                };
                while consoles.step(&mut log).is_ok() {}
            });
            Self { run_dir, _dir: dir, journal }
        }

        /// The terminal of a guest, as its hypervisor has it.
        fn start(&self, instance: &str) -> File {
            let (served, runners) = terminal().unwrap();
            hand_over(&self.run_dir, &format!("blixard-vm@{instance}.service"), &served).unwrap();
            runners.into()
        }

        /// The request is repeated until the terminal was handed over: that takes another way.
        fn look(&self, instance: &str) -> UnixStream {
            loop {
                let mut viewer = UnixStream::connect(self.run_dir.consoles()).unwrap();
                viewer.write_all(look(instance).as_bytes()).unwrap();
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
    fn all_who_look_see_the_output_and_type_and_the_journal_has_all_of_it() {
        let rig = Rig::new();
        let (mut guest, _other) = (rig.start("web-0"), rig.start("db-0"));
        guest.write_all(b"booting\r\n\r\nlogin: ").unwrap();
        assert_eq!(rig.logged(), "blixard-vm@web-0.service: booting");
        let (mut first, mut second) = (rig.look("web-0"), rig.look("web-0"));
        read(&mut first, "booting\r\n\r\nlogin: ");
        read(&mut second, "booting\r\n\r\nlogin: ");
        first.write_all(b"ro").unwrap();
        read(&mut guest, "ro");
        second.write_all(b"ot\r\x03").unwrap();
        read(&mut guest, "ot\r\x03");
        // One who types no more still looks.
        first.shutdown(std::net::Shutdown::Write).unwrap();
        guest.write_all(b"# ").unwrap();
        read(&mut first, "# ");
        drop(second);
        guest.write_all(b"bye").unwrap();
        read(&mut first, "bye");
        drop(guest);
        assert_eq!(rig.logged(), "blixard-vm@web-0.service: login: # bye", "its last words, too");
        assert_eq!(first.read(&mut [0]).unwrap(), 0, "the console has ended");
    }

    #[test]
    fn a_panic_after_a_flood_is_recorded_when_the_drain_returns() {
        let rig = Rig::new();
        let files = rig.run_dir.vm_run(&"web-0".parse().unwrap());
        crate::launcher::run::begin(&files, Generation(1), "/nowhere".as_ref(), false).unwrap();
        // It stays open, as when a child of the hypervisor has inherited it.
        let mut guest = rig.start("web-0");
        guest.write_all(&b"noise\n".repeat(12_000)).unwrap();
        guest.write_all(b"[    9.100000] Kernel panic - not syncing: test\r\n").unwrap();
        drain(&rig.run_dir, "blixard-vm@web-0.service");
        let verdict = Verdict { cause: ExitCause::KernelPanic, killed: false };
        assert_eq!(run_dir::read(&files.console()).unwrap(), Some(verdict));
        drop(guest);
        assert!(std::iter::repeat_with(|| rig.logged()).any(|line| line.contains("2001 lines of this console")));
    }

    #[test]
    fn a_vm_that_starts_again_has_a_new_console() {
        let rig = Rig::new();
        let (mut before, mut now) = (rig.start("web-0"), rig.start("web-0"));
        before.write_all(b"before").unwrap();
        drop(before);
        assert_eq!(rig.logged(), "blixard-vm@web-0.service: before");
        now.write_all(b"now").unwrap();
        read(&mut rig.look("web-0"), "now");
    }

    #[test]
    fn one_who_reads_slowly_and_a_guest_that_reads_nothing_hold_nobody_up() {
        let rig = Rig::new();
        let (mut guest, mut other) = (rig.start("web-0"), rig.start("db-0"));
        let mut slow = rig.look("web-0");
        slow.set_write_timeout(Some(Duration::from_millis(100))).unwrap();
        assert!(slow.write_all(&vec![b'x'; 1 << 20]).is_err(), "keys wait for the guest");
        let line = [b"y".repeat(1022), b"\r\n".to_vec()].concat();
        for _ in 0..2048 {
            guest.write_all(&line).unwrap();
        }
        other.write_all(b"here\n").unwrap();
        let logged: Vec<_> = (0..2049).map(|_| rig.logged()).collect();
        assert!(logged.iter().any(|line| line == "blixard-vm@db-0.service: here"));
        let (mut seen, mut piece) = (Vec::new(), [0; 4096]);
        while !String::from_utf8_lossy(&seen).contains("output was left out") {
            let length = slow.read(&mut piece).unwrap();
            seen.extend_from_slice(&piece[..length]);
        }
        assert!(seen.len() < 1 << 20, "{}", seen.len());
    }
}
