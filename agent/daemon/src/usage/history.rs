//! The recorded usage: an hour in detail and a week coarsely, with one file of each for the host and each instance.
//!
//! The detailed files are in the run directory, so they outlive the agent without wearing the disk. The coarse ones are
//! computed from them, and outlive a reboot.

use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};
use std::{fs, io};

use blixard_model::types::InstanceId;
use blixard_proto::api::{UsageRange, UsageSample};

use super::ring::Ring;
use crate::config::Config;

pub const DETAILED: Ring = Ring { step_seconds: 10, slots: 360 };
pub const COARSE: Ring = Ring { step_seconds: 300, slots: 7 * 24 * 12 };
const DAY_MS: u64 = 24 * 3600 * 1000;
/// How many intervals ago the latest sample may have started to count as current.
const CURRENT_STEPS: u64 = 3;

/// What a series of samples describes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum SampleSource {
    Host,
    Instance(InstanceId),
}

impl SampleSource {
    /// Returns the name of the instance, or an empty string for the host.
    pub fn instance_name(&self) -> String {
        match self {
            Self::Host => String::new(),
            Self::Instance(instance) => instance.to_string(),
        }
    }

    /// The name of an instance ends with a number, so it is never that of the host's file.
    fn file_name(&self) -> String {
        match self {
            Self::Host => "host".to_owned(),
            Self::Instance(instance) => instance.to_string(),
        }
    }
}

#[derive(Clone)]
pub struct History {
    detailed: PathBuf,
    coarse: PathBuf,
}

impl History {
    pub fn of(config: &Config) -> Self {
        Self { detailed: config.node.run_dir.join("usage"), coarse: config.node.data_dir.join("usage") }
    }

    pub(super) fn append(&self, source: &SampleSource, sample: &UsageSample) -> io::Result<()> {
        DETAILED.write(&self.detailed.join(source.file_name()), sample)
    }

    /// Removes the files that have only expired samples.
    pub(super) fn remove_expired(&self, now: u64) -> io::Result<()> {
        remove_older(&self.detailed, now.saturating_sub(DETAILED.span_ms()))?;
        remove_older(&self.coarse, now.saturating_sub(COARSE.span_ms()))
    }

    /// Stores the averages of the last complete coarse interval.
    pub(super) fn summarise(&self, now: u64) -> io::Result<()> {
        let end = COARSE.start_of(now);
        let start = end.saturating_sub(COARSE.step_ms());
        for file in files(&self.detailed) {
            let parts = DETAILED.read(&file.path(), start..end);
            if !parts.is_empty() {
                COARSE.write(&self.coarse.join(file.file_name()), &COARSE.average(start, &parts))?;
            }
        }
        Ok(())
    }

    /// Returns the samples of `range`, oldest first. Those from the future, after a jump of the clock, are left out.
    pub fn read(&self, source: &SampleSource, range: UsageRange, now: u64) -> Vec<UsageSample> {
        let detailed = |from| DETAILED.read(&self.detailed.join(source.file_name()), from..now);
        let coarse = |times| COARSE.read(&self.coarse.join(source.file_name()), times);
        match range {
            UsageRange::Now => Vec::from_iter(detailed(now.saturating_sub(CURRENT_STEPS * DETAILED.step_ms())).pop()),
            UsageRange::Hour => {
                let from = now.saturating_sub(DETAILED.span_ms());
                let recent = detailed(from);
                // After a reboot, the coarse samples stand in for the earlier part.
                let until = recent.first().map_or(now, |first| COARSE.start_of(first.at));
                [coarse(from..until), recent].concat()
            }
            UsageRange::Day | UsageRange::Week => {
                let span = if range == UsageRange::Day { DAY_MS } else { COARSE.span_ms() };
                let current = COARSE.start_of(now);
                let mut samples = coarse(now.saturating_sub(span)..current);
                let parts = detailed(current);
                samples.extend((!parts.is_empty()).then(|| COARSE.average(current, &parts)));
                samples
            }
        }
    }
}

fn files(directory: &Path) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(directory).into_iter().flatten().flatten()
}

fn remove_older(directory: &Path, than: u64) -> io::Result<()> {
    let limit = UNIX_EPOCH + Duration::from_millis(than);
    let is_expired =
        |file: &fs::DirEntry| file.metadata().and_then(|about| about.modified()).is_ok_and(|at| at < limit);
    files(directory).filter(is_expired).try_for_each(|file| fs::remove_file(file.path()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE_MS: u64 = 60_000;

    /// Returns a history with twelve minutes of an instance, in which minute N has N busy CPUs, and when it starts.
    fn recorded(dir: &Path, source: &SampleSource) -> (History, u64) {
        let history = History { detailed: dir.join("run"), coarse: dir.join("data") };
        let start = COARSE.start_of(blixard_cluster::server::now().0);
        for step in 0..72_u8 {
            let at = start + u64::from(step) * DETAILED.step_ms();
            history.append(source, &UsageSample { at, cpus: Some((step / 6).into()), ..<_>::default() }).unwrap();
            if (at + DETAILED.step_ms()).is_multiple_of(COARSE.step_ms()) {
                history.summarise(at + DETAILED.step_ms()).unwrap();
            }
        }
        (history, start)
    }

    /// An unreadable slot counts as a gap, so nothing else would show a changed format.
    #[test]
    fn the_samples_of_a_released_file_are_read_and_keep_their_slots() {
        for level in 8..=11 {
            let released = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../tests/released/{level}/usage"));
            let samples = DETAILED.read(&released, 0..u64::MAX);
            assert!(
                samples.iter().any(|sample| sample.cpus < Some(64.0) && sample.memory_bytes > Some(1e8)),
                "{samples:?}"
            );
            let written = tempfile::NamedTempFile::new().unwrap();
            samples.iter().try_for_each(|sample| DETAILED.write(written.path(), sample)).unwrap();
            assert!(fs::read(&written).unwrap() == fs::read(released).unwrap());
        }
    }

    #[test]
    fn each_range_has_its_resolution_and_a_reboot_keeps_the_coarse_samples() {
        let dir = tempfile::tempdir().unwrap();
        let web = SampleSource::Instance("web-0".parse().unwrap());
        let (history, start) = recorded(dir.path(), &web);
        let now = start + 12 * MINUTE_MS;
        let cpus =
            |range, now| history.read(&web, range, now).iter().filter_map(|sample| sample.cpus).collect::<Vec<_>>();
        assert_eq!(cpus(UsageRange::Now, now), [11.0]);
        assert_eq!(cpus(UsageRange::Hour, now).len(), 72);
        assert_eq!(cpus(UsageRange::Week, now), [2.0, 7.0, 10.5]);
        assert!(cpus(UsageRange::Now, now + MINUTE_MS).is_empty(), "an old sample is not current");
        assert!(cpus(UsageRange::Week, start).is_empty(), "the clock has jumped back");
        assert!(history.read(&SampleSource::Host, UsageRange::Week, now).is_empty());
        fs::remove_dir_all(&history.detailed).unwrap();
        assert_eq!(cpus(UsageRange::Hour, now), [2.0, 7.0]);
    }

    #[test]
    fn the_files_of_a_departed_instance_are_removed_once_they_have_expired() {
        let dir = tempfile::tempdir().unwrap();
        let (history, start) = recorded(dir.path(), &SampleSource::Instance("web-0".parse().unwrap()));
        let left_after = |days: u64| {
            history.remove_expired(start + days * DAY_MS).unwrap();
            [&history.detailed, &history.coarse].map(|directory| files(directory).count())
        };
        assert_eq!([6, 8].map(left_after), [[0, 1], [0, 0]]);
    }
}
