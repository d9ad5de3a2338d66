//! Decides which disk faults a guest has, and when QEMU retries the writes for which it has paused the guest.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::qemu::Cause;
use super::{DiskError, DiskFull, GuestFaults};
use crate::files::probe::{Condition, probe};
use crate::files::space::{HOST_RESERVE_BYTES, Space};

/// The minimum time between two resumes doubles from the first value to the second.
const MIN_RESUME_DELAY: Duration = Duration::from_secs(4);
const MAX_RESUME_DELAY: Duration = Duration::from_secs(32);
/// Maximum length of an image's path in a record.
const MAX_PATH_CHARS: usize = 300;

/// An image whose writes QEMU holds back.
pub struct Stall {
    record: DiskFull,
    is_full: bool,
    has_space: bool,
}

/// What earlier polls have seen of a guest's disks. Its methods do no IO.
#[derive(Default)]
pub struct DiskHistory {
    backoff: ResumeBackoff,
    /// Whether the writes of the current pause have been retried although there was space.
    has_retried: bool,
    /// The number of failed requests for which QEMU has paused the guest. Some devices count those too.
    retried_requests: u64,
    /// Whether the guest has stalled since its failed requests were last counted.
    has_uncounted_stall: bool,
    /// An image whose errors the guest has seen.
    failed_image: Option<String>,
}

impl DiskHistory {
    /// Notes that the requests in the next count have not failed for the guest, because QEMU retries them.
    pub const fn note_stall(&mut self) {
        self.has_uncounted_stall = true;
    }

    /// Notes the result of [`failed_requests`](super::qemu::failed_requests).
    pub fn note_failures(&mut self, work_dir: &Path, failures: Option<(PathBuf, u64)>) {
        match failures {
            Some((_, count)) if self.has_uncounted_stall => self.retried_requests = count,
            Some((image, count)) if count > self.retried_requests => {
                self.failed_image = Some(printable(&work_dir.join(image)));
            }
            _ => {}
        }
        self.has_uncounted_stall = false;
    }

    /// Returns the guest's faults, or `None` if only a retry can show them.
    pub fn assess(&mut self, stall: Option<&Stall>) -> Option<GuestFaults> {
        self.has_retried &= stall.is_some_and(|stall| !stall.is_full);
        match stall {
            // One error may be transient, or that of a quota which has been raised since.
            Some(stall) if !stall.is_full => self.has_retried.then(|| GuestFaults {
                full: None,
                error: Some(DiskError { image: stall.record.image.clone(), is_paused: true }),
            }),
            _ => Some(GuestFaults {
                full: stall.map(|stall| stall.record.clone()),
                error: self.failed_image.clone().map(|image| DiskError { image, is_paused: false }),
            }),
        }
    }

    pub fn should_resume(&self, stall: &Stall, now: Instant) -> bool {
        stall.has_space && self.backoff.is_due(now)
    }

    pub fn note_resume(&mut self, stall: &Stall, now: Instant) {
        self.backoff.record(now);
        self.has_retried = !stall.is_full;
    }
}

/// Examines the stalled images, and returns one that lacks space if any does. Blocks while their file system hangs.
pub fn worst_stall(work_dir: &Path, stalled: &[(PathBuf, Cause)]) -> Option<Stall> {
    stalled.iter().map(|(image, cause)| examine(&work_dir.join(image), *cause)).min_by_key(|stall| stall.has_space)
}

/// Finds out whether the writes to an image fail for lack of space. QEMU takes an exceeded quota for an IO error.
fn examine(image: &Path, cause: Cause) -> Stall {
    let (has_space, record) = space_for(image);
    if cause == Cause::NoSpace {
        return Stall { record, is_full: true, has_space };
    }
    let real = fs::canonicalize(image).unwrap_or_else(|_| image.to_owned());
    let is_full = match probe(real.parent().unwrap_or(&real), record.required_bytes) {
        Condition::Full => true,
        Condition::Working => !has_space,
        Condition::Failed(_) | Condition::Hanging => false,
    };
    Stall { record, is_full, has_space: !is_full }
}

fn printable(path: &Path) -> String {
    let printable = |character: char| if character.is_control() { '?' } else { character };
    path.to_string_lossy().chars().map(printable).take(MAX_PATH_CHARS).collect()
}

/// Returns whether the file system of an image has enough space for a resume. If that is unknown, a resume finds out.
fn space_for(image: &Path) -> (bool, DiskFull) {
    let real = fs::canonicalize(image).unwrap_or_else(|_| image.to_owned());
    let (free_bytes, required_bytes) = Space::of(&real)
        .map_or((u64::MAX, HOST_RESERVE_BYTES), |space| (space.free_bytes, required_bytes(space.bytes)));
    (free_bytes >= required_bytes, DiskFull { image: printable(&real), required_bytes })
}

/// Returns the free space at which a guest is resumed. With less, it would soon be paused again.
fn required_bytes(file_system_bytes: u64) -> u64 {
    HOST_RESERVE_BYTES.min(file_system_bytes / 8)
}

/// Spaces out the resumes of a guest whose writes fail although the file system reports free space, as on a thin pool.
#[derive(Default)]
struct ResumeBackoff {
    /// The time of the last resume, and the delay before the next.
    last: Option<(Instant, Duration)>,
}

impl ResumeBackoff {
    fn is_due(&self, now: Instant) -> bool {
        self.last.is_none_or(|(at, delay)| now >= at + delay)
    }

    fn record(&mut self, now: Instant) {
        let recent = self.last.filter(|(at, _)| now < *at + MAX_RESUME_DELAY * 2);
        self.last = Some((now, recent.map_or(MIN_RESUME_DELAY, |(_, delay)| MAX_RESUME_DELAY.min(delay * 2))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_io_error_is_a_fault_only_once_a_retry_has_failed() {
        let stall =
            Stall { record: DiskFull { image: "a".into(), required_bytes: 1 }, is_full: false, has_space: true };
        let mut history = DiskHistory::default();
        for _ in 0..2 {
            assert_eq!(history.assess(Some(&stall)), None);
            history.note_resume(&stall, Instant::now());
            assert!(history.assess(Some(&stall)).unwrap().error.unwrap().is_paused);
            assert_eq!(history.assess(None), Some(GuestFaults::default()));
        }
    }

    #[test]
    fn retried_requests_are_no_fault_even_if_they_are_counted_after_the_resume() {
        let mut history = DiskHistory::default();
        history.note_stall();
        let has_error = [3, 3, 4].map(|count| {
            history.note_failures(Path::new("/"), Some(("a".into(), count)));
            history.assess(None).unwrap().error.is_some()
        });
        assert_eq!(has_error, [false, false, true]);
    }

    #[test]
    fn failing_resumes_back_off_and_a_later_incident_starts_afresh() {
        let mut backoff = ResumeBackoff::default();
        let start = Instant::now();
        let mut resumed = Vec::new();
        for second in (0..100).chain(300..305) {
            let now = start + Duration::from_secs(second);
            if backoff.is_due(now) {
                backoff.record(now);
                resumed.push(second);
            }
        }
        assert_eq!(resumed, [0, 4, 12, 28, 60, 92, 300, 304]);
    }

    #[test]
    fn a_small_file_system_requires_less_space() {
        assert_eq!([1 << 40, 8 << 20, 0].map(required_bytes), [16 << 20, 1 << 20, 0]);
    }

    #[test]
    fn an_image_is_named_by_its_printable_real_path() {
        let dir = tempfile::tempdir().unwrap();
        let link = dir.path().join("data.img");
        let target = dir.path().join("other\n.img");
        std::os::unix::fs::symlink(&target, &link).unwrap();
        assert!(space_for(&link).0, "the space of a missing image is unknown");
        fs::write(target, "").unwrap();
        assert!(space_for(&link).1.image.ends_with("/other?.img"));
    }
}
