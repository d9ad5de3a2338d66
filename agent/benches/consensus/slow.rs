//! Simulates a slow disk by delaying every fsync of a program, whatever language it is written in.
//!
//! A seccomp filter hands each sync call to a thread of the benchmark, which resumes the call after the delay.
#![allow(unsafe_code, reason = "seccomp's notifications have no safe interface")]

use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::num::NonZeroU64;
use std::os::fd::{AsFd as _, AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use blixard_testkit::process::Process;
use blixard_testkit::wrapper::wrap;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};

/// The subcommand with which the benchmark re-executes itself to wrap the slowed program.
pub const SUBCOMMAND: &str = "with-slow-sync";
/// Maximum number of sync calls per program that are delayed concurrently.
const THREADS: usize = 8;
const SYNCS: [libc::c_long; 4] = [libc::SYS_fsync, libc::SYS_fdatasync, libc::SYS_sync_file_range, libc::SYS_msync];

/// Starts a program and appends its output to `log`. With `slow`, each fsync is delayed by that duration.
pub fn start(mut command: Command, log: &Path, slow: Option<Duration>) -> Process {
    let supervisor = slow.map(|delay| SlowSync::wrap(&mut command, delay));
    let process = Process::start(command, log);
    if let Some(supervisor) = supervisor {
        supervisor.supervise();
    }
    process
}

/// Supervisor that delays the sync calls of a program about to be started.
struct SlowSync {
    socket: UnixStream,
    delay: Duration,
}

impl SlowSync {
    /// Rewrites `command` to start the benchmark binary, which then executes the original command.
    fn wrap(command: &mut Command, delay: Duration) -> Self {
        let (socket, theirs) = UnixStream::pair().expect("a socket pair can be created");
        let mut bench = Command::new(std::env::current_exe().expect("the executable's path is available"));
        bench.arg(SUBCOMMAND).stdin(Stdio::from(OwnedFd::from(theirs)));
        *command = wrap(bench, command);
        Self { socket, delay }
    }

    /// Receives the seccomp listener from the program and delays its sync calls until it exits.
    fn supervise(self) {
        let listener = Arc::new(receive(&self.socket));
        for _ in 0..THREADS {
            let listener = listener.clone();
            let delay = self.delay;
            std::thread::spawn(move || delay_syncs(&listener, delay));
        }
    }
}

/// Runs in the child: installs the filter, sends the listener to the parent and executes `program`.
pub fn exec_with_filter(program: &str, arguments: &[String]) -> ! {
    rustix::thread::set_no_new_privs(true).expect("no_new_privs can be set");
    send(&install());
    let error = Command::new(program).args(arguments).stdin(Stdio::null()).exec();
    panic!("cannot execute {program}: {error}");
}

fn install() -> OwnedFd {
    let statement = |code: u32, jf: u8, k: u32| {
        let code = u16::try_from(code).expect("codes have 16 bits");
        libc::sock_filter { code, jt: 0, jf, k }
    };
    let load = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
    let jump = libc::BPF_JMP | libc::BPF_JEQ;
    let end = libc::BPF_RET;
    // The syscall number is the first field of `seccomp_data`.
    let mut filter = vec![statement(load, 0, 0)];
    for call in SYNCS {
        filter.push(statement(jump | libc::BPF_K, 1, u32::try_from(call).expect("system call numbers are small")));
        filter.push(statement(end | libc::BPF_K, 0, libc::SECCOMP_RET_USER_NOTIF));
    }
    filter.push(statement(end | libc::BPF_K, 0, libc::SECCOMP_RET_ALLOW));
    let len = u16::try_from(filter.len()).expect("the filter is short");
    let program = libc::sock_fprog { len, filter: filter.as_mut_ptr() };
    let mode = libc::SECCOMP_SET_MODE_FILTER;
    let flags = libc::SECCOMP_FILTER_FLAG_NEW_LISTENER;
    // SAFETY: the program and its filter live until the call returns, which copies them.
    let listener = unsafe { libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program) };
    assert!(listener >= 0, "seccomp rejected the filter: {}", std::io::Error::last_os_error());
    // SAFETY: the kernel has just opened the descriptor, and nothing else owns it.
    unsafe { OwnedFd::from_raw_fd(i32::try_from(listener).expect("descriptors are small")) }
}

fn send(listener: &OwnedFd) {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    let descriptors = [listener.as_fd()];
    assert!(ancillary.push(SendAncillaryMessage::ScmRights(&descriptors)), "the buffer fits one descriptor");
    sendmsg(std::io::stdin(), &[IoSlice::new(&[0])], &mut ancillary, SendFlags::empty())
        .expect("the benchmark is listening");
}

fn receive(socket: &UnixStream) -> OwnedFd {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let mut byte = [0];
    let received = recvmsg(socket, &mut [IoSliceMut::new(&mut byte)], &mut ancillary, RecvFlags::empty());
    received.expect("the program sends its listener");
    let descriptors = ancillary.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    descriptors.expect("the program could not install its filter; see its log")
}

/// Resumes each sync call after `delay`. Returns when the program has exited.
fn delay_syncs(listener: &OwnedFd, delay: Duration) {
    // Otherwise the kernel may round each delay up by 50 µs.
    let _ = rustix::thread::set_current_timer_slack(NonZeroU64::new(1000));
    loop {
        let poll = rustix::event::PollFd::new(listener, rustix::event::PollFlags::IN);
        let mut polls = [poll];
        let _ = rustix::event::poll(&mut polls, None);
        if !polls[0].revents().contains(rustix::event::PollFlags::IN) {
            return;
        }
        // SAFETY: all zeroes is a valid value of this plain struct, and the kernel requires it to be zeroed.
        let mut request: libc::seccomp_notif = unsafe { std::mem::zeroed() };
        // SAFETY: the kernel writes one `seccomp_notif` to the pointer.
        if unsafe { libc::ioctl(listener.as_raw_fd(), RECEIVE, &raw mut request) } != 0 {
            // Another thread took the notification, or the caller has exited.
            continue;
        }
        std::thread::sleep(delay);
        let resume = u32::try_from(libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE).expect("the flag is a single bit");
        let response = libc::seccomp_notif_resp { id: request.id, val: 0, error: 0, flags: resume };
        // SAFETY: the kernel reads one `seccomp_notif_resp` from the pointer. A failure means the caller has exited.
        unsafe { libc::ioctl(listener.as_raw_fd(), SEND, &raw const response) };
    }
}

/// `SECCOMP_IOCTL_NOTIF_RECV` and `SECCOMP_IOCTL_NOTIF_SEND` of `<linux/seccomp.h>`.
const RECEIVE: libc::Ioctl = request::<libc::seccomp_notif>(0);
const SEND: libc::Ioctl = request::<libc::seccomp_notif_resp>(1);

const fn request<T>(number: libc::Ioctl) -> libc::Ioctl {
    let read_and_write = 3;
    let seccomp = b'!' as libc::Ioctl;
    read_and_write << 30 | (size_of::<T>() as libc::Ioctl) << 16 | seccomp << 8 | number
}
