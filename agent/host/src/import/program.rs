//! Runs the programs that unpack, convert and format disks.

use std::fs::File;
use std::io::{self, BufReader, Seek as _};
use std::os::fd::AsRawFd as _;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::fs::{MemfdFlags, memfd_create};

use super::error::ImportSourceError;
use super::fields::read_at;

const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A program that prints more than this, for example about a damaged image, is stopped.
const MAX_OUTPUT_BYTES: u64 = 1 << 30;
/// How much of a program's messages an error quotes.
const QUOTED_BYTES: usize = 1024;
const QUOTED_LINES: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ImportProgram {
    pub name: &'static str,
    /// The package in nixpkgs.
    package: &'static str,
}

/// A running program, which is killed when this is dropped.
pub struct Running {
    program: ImportProgram,
    pub child: Child,
    stdout: File,
    stderr: File,
}

pub struct FinishedProgram {
    program: ImportProgram,
    pub status: ExitStatus,
    pub stdout: BufReader<File>,
    /// The first lines of the error output, without control characters.
    pub messages: String,
}

impl ImportProgram {
    pub const fn new(name: &'static str, package: &'static str) -> Self {
        Self { name, package }
    }

    /// Starts the program with the arguments that `configure` adds. Its output is kept in memory.
    pub fn start(self, configure: impl FnOnce(&mut Command) -> &mut Command) -> Result<Running, ImportSourceError> {
        let start = || -> io::Result<Running> {
            let stdout = memory_file()?;
            let stderr = memory_file()?;
            let mut command = Command::new(self.name);
            command.stdin(Stdio::null()).stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
            // `nix develop` sets this variable, and mke2fs would limit the time stamps of files to it.
            command.env("LC_ALL", "C").env_remove("SOURCE_DATE_EPOCH");
            Ok(Running { program: self, child: configure(&mut command).spawn()?, stdout, stderr })
        };
        start().map_err(|source| self.error(source))
    }

    fn error(self, source: io::Error) -> ImportSourceError {
        ImportSourceError::Program { program: self.name, package: self.package, source }
    }
}

impl Running {
    /// Waits for the program to exit. It is killed as soon as `watch` fails.
    pub fn wait(
        mut self,
        mut watch: impl FnMut() -> Result<(), ImportSourceError>,
    ) -> Result<FinishedProgram, ImportSourceError> {
        let program = self.program;
        let status = loop {
            if let Some(status) = self.child.try_wait().map_err(|source| program.error(source))? {
                break status;
            }
            watch()?;
            let is_full = |file: &File| file.metadata().is_ok_and(|file| file.len() > MAX_OUTPUT_BYTES);
            if is_full(&self.stdout) || is_full(&self.stderr) {
                _ = self.child.kill();
            }
            std::thread::sleep(POLL_INTERVAL);
        };
        self.collect(status).map_err(|source| program.error(source))
    }

    fn collect(&mut self, status: ExitStatus) -> io::Result<FinishedProgram> {
        let text = read_at(&self.stderr, 0, QUOTED_BYTES)?;
        let text = String::from_utf8_lossy(&text);
        let lines: Vec<_> = text.lines().map(str::trim).filter(|line| !line.is_empty()).take(QUOTED_LINES).collect();
        let messages = if lines.is_empty() { status.to_string() } else { lines.join("; ") };
        self.stdout.rewind()?;
        let stdout = BufReader::new(self.stdout.try_clone()?);
        Ok(FinishedProgram { program: self.program, status, stdout, messages: messages.replace(char::is_control, " ") })
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        _ = self.child.kill();
        _ = self.child.wait();
    }
}

impl FinishedProgram {
    /// Returns an error with `hint` unless the program succeeded.
    pub fn require_success(self, hint: &'static str) -> Result<(), ImportSourceError> {
        let failed = ImportSourceError::Failed { program: self.program.name, output: self.messages, hint };
        self.status.success().ok_or(failed)
    }
}

/// Returns a path at which another process can open `file`. The file may be unnamed, and no program can mistake the
/// path for an option or a protocol.
pub fn path_of(file: &File) -> String {
    format!("/proc/{}/fd/{}", std::process::id(), file.as_raw_fd())
}

pub fn memory_file() -> io::Result<File> {
    Ok(memfd_create("blixard-import", MemfdFlags::CLOEXEC)?.into())
}
