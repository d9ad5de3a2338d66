//! Sets up a new run: its record and its serial console.

use std::io;
use std::os::fd::OwnedFd;
use std::process::Command;

use blixard_model::types::Generation;

use crate::console::{serial, service};
use crate::run_dir::{self, FileError, RunDir, RunFiles, RunRecord};
use crate::runner::Runner;

/// Records that this process starts `runner`. `has_run` is true if an earlier run left an exit record.
pub fn begin(files: &RunFiles, generation: Generation, runner: &Runner, has_run: bool) -> Result<(), FileError> {
    let restarts = match run_dir::read::<RunRecord>(&files.run()).unwrap_or_default() {
        Some(previous) if previous.runner == runner.path() => previous.restarts.saturating_add(1),
        // A live update replaced the runner, which resets the restart count.
        Some(_) => 1,
        None => has_run.into(),
    };
    run_dir::remove(&files.stop())?;
    run_dir::remove(&files.console())?;
    run_dir::remove(&files.message())?;
    run_dir::write(
        &files.run(),
        &RunRecord {
            generation,
            runner: runner.path().to_owned(),
            pid: std::process::id(),
            restarts,
            is_confined: true,
        },
    )
}

/// The runner's end of the serial console pty, if the runner gets a console.
pub struct Terminal(Option<io::Result<OwnedFd>>);

impl Terminal {
    /// Opens a pty and registers it with the console service, which requires root. A runner that declares no
    /// hypervisor gets no pty: it is a script, which might prompt on a terminal.
    pub fn open(run_dir: &RunDir, unit: &str, runner: &Runner) -> Self {
        Self(runner.hypervisor().map(|_| {
            let (master, slave) = serial::open_pty()?;
            service::register_terminal(run_dir, unit, &master).map(|()| slave)
        }))
    }

    /// Returns another descriptor of the pty, if there is one.
    pub fn duplicate(&self) -> Option<OwnedFd> {
        self.0.as_ref()?.as_ref().ok()?.try_clone().ok()
    }

    /// Connects the pty to the stdin and stdout of `command`. The hypervisor's stderr goes only to the journal.
    pub fn attach(self, command: &mut Command, name: &impl std::fmt::Display) {
        match self.0.map(|terminal| terminal.and_then(|terminal| Ok((terminal.try_clone()?, terminal)))) {
            None => {}
            Some(Ok((input, output))) => drop(command.stdin(input).stdout(output)),
            Some(Err(error)) => eprintln!("blixard launcher: starting {name} without a console: {error}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarts_are_counted_for_each_runner_and_old_evidence_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let files = RunDir::new(dir.path()).vm_run(&"web-0".parse().unwrap());
        let start = |runner: &str| {
            run_dir::write(&files.stop(), &()).unwrap();
            begin(&files, Generation(1), &Runner::new(runner), false).unwrap();
            assert!(!files.stop().exists());
            run_dir::read::<RunRecord>(&files.run()).unwrap().unwrap().restarts
        };
        assert_eq!(["/a", "/a", "/a", "/b", "/b"].map(start), [0, 1, 2, 1, 2]);
    }
}
