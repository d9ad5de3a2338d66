//! Checks each directory in a thread of its own, because it may be on a network file system that hangs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

/// How long a request waits for its checks. The agent waits longer for the response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a directory keeps its last result while its check hangs. Its VMs then leave the host.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
struct Check {
    was_readable: bool,
    /// When the unfinished check began, and its result.
    running: Option<(Instant, Receiver<bool>)>,
}

/// The checks by path. Each has at most one thread.
#[derive(Default)]
pub(super) struct DirectoryChecks(BTreeMap<String, Check>);

impl DirectoryChecks {
    /// Returns the `paths` that pass `is_readable`. The threads have the credentials of the calling thread.
    pub fn run(&mut self, paths: BTreeSet<String>, now: Instant, is_readable: fn(&str) -> bool) -> BTreeSet<String> {
        self.0.retain(|path, _| paths.contains(path));
        for path in paths {
            self.0.entry(path.clone()).or_default().running.get_or_insert_with(|| {
                let (sender, result) = mpsc::channel();
                thread::spawn(move || sender.send(is_readable(&path)));
                (now, result)
            });
        }
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        for check in self.0.values_mut() {
            let (began, result) = check.running.as_ref().expect("each path has a running check");
            match result.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(was_readable) => *check = Check { was_readable, running: None },
                Err(_) => check.was_readable &= now.duration_since(*began) < HANG_TIMEOUT,
            }
        }
        self.0.iter().filter(|(_, check)| check.was_readable).map(|(path, _)| path.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    #[test]
    fn a_directory_that_hangs_counts_for_a_minute_and_does_not_affect_others() {
        static SERVER: Mutex<()> = Mutex::new(());
        let mut checks = DirectoryChecks::default();
        let mut run = |now| {
            let paths = ["/nfs/", "/srv/"].map(str::to_owned).into();
            Vec::from_iter(checks.run(paths, now, |path| path == "/srv/" || SERVER.lock().is_ok()))
        };
        let start = Instant::now();
        assert_eq!(run(start), ["/nfs/", "/srv/"]);
        let outage = SERVER.lock().unwrap();
        assert_eq!(run(start), ["/nfs/", "/srv/"]);
        assert_eq!(run(start + HANG_TIMEOUT), ["/srv/"]);
        drop(outage);
        assert_eq!(run(start + HANG_TIMEOUT), ["/nfs/", "/srv/"]);
    }
}
