//! Facts about processes, from `/proc`.

use std::fs;

use rustix::process::Pid;

/// Returns the process that started first. In a unit that starts with the launcher, that is the main process.
pub fn oldest(processes: &[Pid]) -> Option<Pid> {
    let started = |pid: Pid| Some((start_time(pid)?, pid.as_raw_nonzero(), pid));
    processes.iter().filter_map(|pid| started(*pid)).min_by_key(|(at, number, _)| (*at, *number)).map(|(.., pid)| pid)
}

/// Returns a process's start time in ticks since boot (`proc_pid_stat(5)`, field 22), or `None` if it is gone.
pub fn start_time(pid: Pid) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero())).ok()?;
    // Field 3 follows the process name, which may contain any character.
    stat.rsplit_once(')')?.1.split_whitespace().nth(19)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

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
