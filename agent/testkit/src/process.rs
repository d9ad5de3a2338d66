//! Starts and stops child processes.

use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, ExitStatus};

use rustix::process::{Pid, Signal, kill_process};

/// A child process that is killed and reaped on drop.
pub struct Process {
    child: Child,
}

impl Process {
    /// Starts a program and appends its output to `log`.
    pub fn start(mut command: Command, log: &Path) -> Self {
        let name = format!("{} ({})", command.get_program().display(), log.display());
        let out = File::options().create(true).append(true).open(log).expect("the log directory is writable");
        command.stdout(out.try_clone().expect("the file descriptor can be duplicated")).stderr(out);
        let child = command.spawn().unwrap_or_else(|error| panic!("cannot start {name}: {error}"));
        Self { child }
    }

    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Sends `SIGTERM` and waits for the process to exit.
    pub fn stop(mut self) -> ExitStatus {
        kill_process(self.pid(), Signal::TERM).expect("a child can be signalled");
        self.child.wait().expect("a child can be waited for")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
