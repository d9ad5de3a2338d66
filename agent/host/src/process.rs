//! The starts and exits of processes.

use std::io;
use std::os::fd::OwnedFd;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use procfs::FromRead as _;
use procfs::process::{Stat, Status};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

/// Returns the process that started first. In a unit that starts with the launcher, that is the main process.
pub fn oldest(processes: &[Pid]) -> Option<Pid> {
    let started = |pid: Pid| Some((start_time(pid)?, pid.as_raw_nonzero(), pid));
    processes.iter().filter_map(|pid| started(*pid)).min_by_key(|(at, number, _)| (*at, *number)).map(|(.., pid)| pid)
}

/// Returns a process's start time in ticks since boot, or `None` if it is gone.
pub fn start_time(pid: Pid) -> Option<u64> {
    Some(Stat::from_file(format!("/proc/{pid}/stat")).ok()?.starttime)
}

/// Returns whether a process exists, and has root as its real user.
pub fn is_root(pid: Pid) -> bool {
    Status::from_file(format!("/proc/{pid}/status")).is_ok_and(|status| status.ruid == 0)
}

/// Waits until a process exits or `until` passes. Returns which processes have exited.
pub fn wait<const N: usize>(processes: &[&OwnedFd; N], until: Instant) -> io::Result<[bool; N]> {
    let mut fds = processes.map(|fd| PollFd::new(fd, PollFlags::IN));
    loop {
        let remaining =
            Timespec::try_from(until.saturating_duration_since(Instant::now())).map_err(io::Error::other)?;
        match poll(&mut fds, Some(&remaining)) {
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
            Ok(_) => return Ok(fds.map(|fd| fd.revents().contains(PollFlags::IN))),
        }
    }
}

/// Runs a program, and kills it at the timeout. Any output that `command` captures must fit into its pipe.
pub fn output_within(command: &mut Command, timeout: Duration) -> io::Result<Output> {
    let mut child = command.spawn()?;
    let process = pidfd_open(Pid::from_child(&child), PidfdFlags::empty())?;
    if wait(&[&process], Instant::now() + timeout)? == [true] {
        return child.wait_with_output();
    }
    child.kill()?;
    child.wait()?;
    Err(io::ErrorKind::TimedOut.into())
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use super::*;

    #[test]
    fn a_program_is_killed_at_its_timeout() {
        let ended = output_within(Command::new("echo").arg("up").stdout(Stdio::piped()), Duration::from_secs(600));
        assert_eq!(ended.unwrap().stdout, b"up\n");
        let hung = output_within(Command::new("cat").stdin(Stdio::piped()), Duration::ZERO);
        assert_eq!(hung.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn the_main_process_is_the_oldest() {
        let own = rustix::process::getpid();
        let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let pid = Pid::from_child(&child);
        assert_eq!(oldest(&[pid, own]), Some(own));
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(oldest(&[pid]), None, "the process has exited");
        assert_eq!(oldest(&[]), None);
    }
}
