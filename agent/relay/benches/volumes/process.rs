//! The benchmark's child processes.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A process that is killed on drop.
pub struct Process(Child);

impl Process {
    pub fn start(command: &mut Command) -> Self {
        Self(command.stdin(Stdio::null()).spawn().unwrap_or_else(|error| panic!("cannot run {command:?}: {error}")))
    }

    pub fn pid(&self) -> u32 {
        self.0.id()
    }

    /// Returns the number after `key` in a file in `/proc/PID`.
    pub fn counter(&self, file: &str, key: &str) -> f64 {
        let text = std::fs::read_to_string(format!("/proc/{}/{file}", self.pid())).expect("the process is running");
        let mut words = text.split_whitespace().skip_while(|word| *word != key);
        words.nth(1).and_then(|number| number.parse().ok()).expect("the kernel has this counter")
    }

    /// Polls until `poll` has a result. The process must keep running.
    pub fn wait_for<T>(&mut self, mut poll: impl FnMut() -> Option<T>) -> T {
        wait_for(|| {
            assert_eq!(self.0.try_wait().expect("this is a child"), None, "a process has exited");
            poll()
        })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

pub fn run(command: &mut Command) {
    assert!(command.status().is_ok_and(|status| status.success()), "{command:?} has failed");
}

pub fn wait_for<T>(mut poll: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(result) = poll() {
            return result;
        }
        assert!(began.elapsed() < TIMEOUT, "timed out");
        std::thread::sleep(POLL_INTERVAL);
    }
}
