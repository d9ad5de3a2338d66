//! Runs the CLI with a pseudoterminal as its standard input and standard error.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::process::{Child, Command, Stdio};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

pub const PROMPT: &str = "? [y/N] ";
/// Ctrl-D.
pub const END_OF_INPUT: &str = "\x04";
const OUTPUT_TIMEOUT: Timespec = Timespec { tv_sec: 60, tv_nsec: 0 };

pub struct Session {
    child: Child,
    terminal: File,
    shown: Vec<u8>,
}

/// Runs a command and types `input`. Returns the exit status, standard output and what the terminal showed.
pub fn on_terminal(command: Command, input: &str) -> (i32, String, String) {
    Session::start(command).finish(input)
}

impl Session {
    pub fn start(mut command: Command) -> Self {
        let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let terminal = openpt(flags).unwrap();
        unlockpt(&terminal).unwrap();
        let peer = ioctl_tiocgptpeer(&terminal, flags).unwrap();
        let mut modes = tcgetattr(&peer).unwrap();
        modes.local_modes.remove(LocalModes::ECHO);
        tcsetattr(&peer, OptionalActions::Now, &modes).unwrap();
        let child = command.stdin(peer.try_clone().unwrap()).stderr(peer).stdout(Stdio::piped()).spawn().unwrap();
        Self { child, terminal: terminal.into(), shown: Vec::new() }
    }

    pub fn wait_for_prompt(&mut self) {
        while !self.shown.ends_with(PROMPT.as_bytes()) {
            assert!(self.read(), "no prompt in {}", self.text());
        }
    }

    pub fn finish(mut self, input: &str) -> (i32, String, String) {
        self.terminal.write_all(input.as_bytes()).unwrap();
        while self.read() {}
        let shown = self.text();
        let output = self.child.wait_with_output().unwrap();
        (output.status.code().unwrap(), String::from_utf8(output.stdout).unwrap(), shown)
    }

    /// Reads more output. Returns false once the command has closed the terminal.
    fn read(&mut self) -> bool {
        let ready = poll(&mut [PollFd::new(&self.terminal, PollFlags::IN)], Some(&OUTPUT_TIMEOUT)).unwrap();
        assert!(ready > 0, "the command hangs after {}", self.text());
        let mut buffer = [0; 4096];
        let count = self.terminal.read(&mut buffer).unwrap_or(0);
        self.shown.extend(&buffer[..count]);
        count > 0
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&self.shown).replace("\r\n", "\n")
    }
}
