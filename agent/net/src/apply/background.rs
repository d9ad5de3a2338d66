//! Runs a step on a thread of its own, so that it cannot delay forwarding, firewalls or a floating address.

use std::os::fd::OwnedFd;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use std::{io, thread};

use blixard_host::net::exchange::POLL_INTERVAL;

use super::steps::Steps;

/// Every call of a job has a much shorter deadline.
const HANG_TIMEOUT: Duration = Duration::from_secs(300);
const NOT_POISONED: &str = "no job runs under the lock";

/// A step that runs after each change of its input, and otherwise at intervals.
pub trait BackgroundStep: Send + 'static {
    const NAME: &str;
    type Input: PartialEq + Send + Sync;
    type Output: Clone + PartialEq + Default + Send;

    fn run(&mut self, input: &Self::Input, steps: &mut Steps) -> Self::Output;

    /// Returns the output before the first run has ended.
    fn initial_output(&self) -> Self::Output {
        Self::Output::default()
    }

    /// Returns the time until the next run.
    fn interval(&self) -> Duration {
        POLL_INTERVAL
    }
}

/// The handle of a job, whose thread ends with the process. No method waits for the job.
pub struct Background<J: BackgroundStep>(Arc<Shared<J>>);

struct Shared<J: BackgroundStep> {
    state: Mutex<State<J>>,
    input_changed: Condvar,
}

struct State<J: BackgroundStep> {
    input: Option<Arc<J::Input>>,
    has_new_input: bool,
    output: J::Output,
    running_since: Option<Instant>,
}

impl<J: BackgroundStep> Background<J> {
    /// Starts the thread, which waits for its first input. It signals `eventfd` whenever its output changes.
    pub fn spawn(job: J, eventfd: &OwnedFd) -> io::Result<Self> {
        let state = State { input: None, has_new_input: false, output: job.initial_output(), running_since: None };
        let shared = Arc::new(Shared { state: Mutex::new(state), input_changed: Condvar::new() });
        let handle = Self(Arc::clone(&shared));
        let eventfd = eventfd.try_clone()?;
        thread::Builder::new().name(J::NAME.to_owned()).spawn(move || shared.repeat(job, &eventfd))?;
        Ok(handle)
    }

    /// Replaces the input. A busy job sees only the latest.
    pub fn submit(&self, input: J::Input) {
        let mut state = self.0.lock();
        if state.input.as_deref() != Some(&input) {
            state.input = Some(Arc::new(input));
            state.has_new_input = true;
            self.0.input_changed.notify_one();
        }
    }

    /// Returns the output of the last run that has ended.
    pub fn output(&self) -> J::Output {
        self.0.lock().output.clone()
    }

    /// Returns the job's name if it hangs.
    pub fn hung(&self) -> Option<&'static str> {
        self.0.lock().running_since.filter(|since| since.elapsed() > HANG_TIMEOUT).map(|_| J::NAME)
    }
}

impl<J: BackgroundStep> Shared<J> {
    fn lock(&self) -> MutexGuard<'_, State<J>> {
        self.state.lock().expect(NOT_POISONED)
    }

    fn repeat(&self, mut job: J, eventfd: &OwnedFd) {
        let mut steps = Steps::default();
        loop {
            let Some(input) = self.next_input(job.interval()) else { continue };
            let output = job.run(&input, &mut steps);
            let mut state = self.lock();
            state.running_since = None;
            if state.output != output {
                state.output = output;
                // It fails only if the counter is full, which is a signal too.
                _ = rustix::io::write(eventfd, &1_u64.to_ne_bytes());
            }
        }
    }

    fn next_input(&self, interval: Duration) -> Option<Arc<J::Input>> {
        let waited = self.input_changed.wait_timeout_while(self.lock(), interval, |state| !state.has_new_input);
        let mut state = waited.expect(NOT_POISONED).0;
        let input = state.input.clone()?;
        state.has_new_input = false;
        state.running_since = Some(Instant::now());
        Some(input)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, Sender, channel};

    use rustix::event::{EventfdFlags, eventfd};

    use super::*;

    struct Blocked {
        started: Sender<u8>,
        release: Receiver<()>,
    }

    impl BackgroundStep for Blocked {
        const NAME: &str = "blocked";
        type Input = u8;
        type Output = u8;

        fn run(&mut self, input: &u8, _: &mut Steps) -> u8 {
            _ = self.started.send(*input);
            _ = self.release.recv();
            *input
        }
    }

    #[test]
    fn a_blocked_job_delays_no_caller_and_continues_with_the_latest_input() {
        let (started, starts) = channel();
        let (releases, release) = channel();
        let signal = eventfd(0, EventfdFlags::NONBLOCK).unwrap();
        let job = Background::spawn(Blocked { started, release }, &signal).unwrap();
        job.submit(1);
        assert_eq!(starts.recv_timeout(HANG_TIMEOUT), Ok(1));
        job.submit(2);
        job.submit(3);
        assert_eq!(job.output(), 0);
        releases.send(()).unwrap();
        assert_eq!(starts.recv_timeout(HANG_TIMEOUT), Ok(3));
        assert_eq!(job.output(), 1);
        assert_eq!(rustix::io::read(&signal, &mut [0; 8]), Ok(8));
    }
}
