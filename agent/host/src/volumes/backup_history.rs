//! What a host remembers about the backups of a volume directory, and when the next one is due.
//!
//! The deadline follows from the host's configuration, so it also passes if no backup ever starts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_model::types::{InstanceId, Timestamp};
use serde::{Deserialize, Serialize};

use super::note::{Note, VolumeId};
use super::{VolumeDir, VolumesError};

/// Why this host's last prune failed, or `null`, in a file among the notes.
const PRUNE_FAILURE: &str = ".prune-failure.json";
/// The location of the last repository in which damage was found, likewise.
const DAMAGED_REPOSITORY: &str = ".damaged-repository.json";
/// A recorded time further ahead than this was taken from a wrong clock, and proves no recent backup.
const MAX_CLOCK_LEAD: Duration = Duration::from_secs(3600);
/// The largest number of disks in a rotation that is recognised.
const MAX_ABSENT_BACKUPS: usize = 16;
/// A deadline that has passed on every clock.
const OVERDUE: Timestamp = Timestamp(1);

/// The kind of a backup target. A host can have one configured target of each kind.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TargetKind {
    Directory,
    Restic,
}

impl TargetKind {
    pub const ALL: [Self; 2] = [Self::Directory, Self::Restic];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Directory => "directory",
            Self::Restic => "restic",
        }
    }

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == name)
    }
}

/// The backups that this host's configuration calls for: one to each target in every interval.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct BackupSchedule {
    pub targets: BTreeSet<TargetKind>,
    pub interval: Duration,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupHistory {
    /// The highest sequence number that was used or seen in a target.
    pub sequence: u64,
    /// The volumes that an operator replaced by a restore, a reseed or an import. A later restore does not ask about them.
    pub replaced: BTreeSet<VolumeId>,
    /// The interval that `--next-within` set.
    pub next_within_ms: u64,
    /// For each configured target, the last backup to it, or the time since which one is expected.
    pub expected_since: BTreeMap<TargetKind, Timestamp>,
    /// The backups that failed verification, by the location of their target.
    pub damaged: BTreeMap<String, BTreeSet<String>>,
    /// The latest backup that passed verification, likewise.
    pub verified: BTreeMap<String, String>,
    /// For each deduplicating target with damage, the backups that have been read back since that was found.
    pub read_since_damage: BTreeMap<String, BTreeSet<String>>,
    /// For each configured target, the server or share that got the last backup, or else the host that made it.
    pub made_in: BTreeMap<TargetKind, String>,
    /// The earlier values of `made_in`, whose backups the next target did not have.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub left_in: BTreeMap<TargetKind, BTreeSet<String>>,
    /// The configured targets to which the last attempt has not succeeded, or not yet.
    pub unfinished: BTreeSet<TargetKind>,
    /// The configured targets that had none of the earlier backups when they were last listed.
    pub vanished: BTreeSet<TargetKind>,
    pub latest: BTreeMap<TargetKind, LatestBackup>,
    pub retention_failures: BTreeMap<TargetKind, BackupFailure>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub boot_tests: BTreeMap<TargetKind, BootTest>,
}

/// The last boot test in a configured target that has passed or failed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BootTest {
    pub backup: String,
    pub sequence: u64,
    pub at: Timestamp,
    /// `None` if the test has passed.
    pub failure: Option<String>,
}

/// The last backup that was made in a configured target.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct LatestBackup {
    pub name: String,
    pub sequence: u64,
    /// The backup that was the latest at the last listing, if the target had neither that backup nor a later one.
    pub vanished: Option<String>,
    /// The backups that were the latest when a listing lacked them, and whose disk has got no backup since. Oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub absent: Vec<String>,
}

impl LatestBackup {
    /// Returns whether a listed backup is this one or a later one. After a failover, the note may name a backup that
    /// retention has since replaced.
    pub(crate) fn is_covered_by(&self, name: &str, sequence: u64) -> bool {
        name == self.name || sequence > self.sequence
    }

    /// Records a listing of the target, which has the backups `listed` with their sequence numbers.
    ///
    /// A target that lacks the latest backup, but has one that was absent before, is another disk of a rotation.
    pub(crate) fn record_listing(&mut self, listed: &[(&String, u64)]) {
        let is_present = listed.iter().any(|(name, sequence)| self.is_covered_by(name, *sequence));
        let is_rotated = listed.iter().any(|(name, _)| self.absent.contains(name));
        self.vanished = (!is_present && !is_rotated).then(|| self.name.clone());

        if !is_present && !self.absent.contains(&self.name) {
            self.absent.drain(..self.absent.len().saturating_sub(MAX_ABSENT_BACKUPS - 1));
            self.absent.push(self.name.clone());
        }
    }

    /// Records a new backup in a target that has the earlier ones for which `is_listed`.
    ///
    /// A target that loses every new backup must not look healthy after each, so [`Self::vanished`] stays.
    pub(crate) fn record_backup(&mut self, name: &str, sequence: u64, is_listed: impl Fn(&String) -> bool) {
        name.clone_into(&mut self.name);
        self.sequence = sequence;
        // From now on, this disk is recognised by the new backup.
        self.absent.retain(|absent| !is_listed(absent));
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct BackupFailure {
    pub message: String,
    pub hint: Option<String>,
}

impl BackupHistory {
    /// Returns [`LatestBackup::vanished`] for a target.
    pub fn vanished_latest(&self, kind: TargetKind) -> Option<&str> {
        self.latest.get(&kind)?.vanished.as_deref()
    }

    /// Records a boot test, unless a later backup has been tested: an older one says nothing about that.
    pub fn record_boot_test(&mut self, kind: TargetKind, test: BootTest) {
        if self.boot_tests.get(&kind).is_none_or(|last| last.sequence <= test.sequence) {
            self.boot_tests.insert(kind, test);
        }
    }

    /// Forgets what does not apply to new volumes. Deadlines stay, so that replacing volumes cannot postpone them.
    pub(super) fn forget_volumes(&mut self) {
        self.replaced.clear();
    }

    /// Forgets the backups at `location` for which `exists` is false.
    pub(crate) fn retain(&mut self, location: &str, exists: impl Fn(&String) -> bool) {
        for names in [self.damaged.get_mut(location), self.read_since_damage.get_mut(location)].into_iter().flatten() {
            names.retain(&exists);
        }
        self.damaged.retain(|_, names| !names.is_empty());
    }

    /// Forgets the damage of any repository that the one at `location` has replaced.
    pub(crate) fn forget_other_repositories(&mut self, location: &str) {
        self.damaged.retain(|known, _| known == location || !self.read_since_damage.contains_key(known));
        self.read_since_damage.retain(|known, _| known == location);
    }

    /// Trusts new backups at `location` again, if one has just been read back, and so have all `earlier` ones.
    pub(crate) fn end_suspicion<'a>(&mut self, location: &str, mut earlier: impl Iterator<Item = &'a String>) {
        let is_read = |read: &BTreeSet<String>| earlier.all(|name| read.contains(name));
        if !self.damaged.contains_key(location) && self.read_since_damage.get(location).is_some_and(is_read) {
            self.read_since_damage.remove(location);
        }
    }

    /// Returns what still holds for other volumes of the same instance.
    pub(crate) fn damage_only(&self) -> Self {
        Self { damaged: self.damaged.clone(), read_since_damage: self.read_since_damage.clone(), ..Self::default() }
    }
}

impl Note {
    /// Starts to expect backups to the targets of `schedule`, and no longer to any other.
    pub(super) fn expect_backups(&mut self, schedule: &BackupSchedule, now: Timestamp) {
        let history = &mut self.backups;
        history.expected_since.retain(|kind, _| schedule.targets.contains(kind));
        // An older release recorded only a deadline, for the one target that it knew.
        if schedule.targets.contains(&TargetKind::Directory) && history.next_within_ms == 0 && self.backup_due.0 > 0 {
            let since = Timestamp(self.backup_due.0.saturating_sub(millis(schedule.interval)));
            history.expected_since.insert(TargetKind::Directory, since);
            self.backup_due = Timestamp(0);
        }
        for kind in &schedule.targets {
            history.expected_since.entry(*kind).or_insert(now);
        }
    }

    /// Returns the earliest deadline for a backup, or 0 if none is expected.
    pub(super) fn next_backup_due(&self, schedule: &BackupSchedule, now: Timestamp) -> Timestamp {
        let deadline = |since: Timestamp, interval_ms: u64| {
            let is_from_future = since.0 > now.0.saturating_add(millis(MAX_CLOCK_LEAD));
            if is_from_future { OVERDUE } else { Timestamp(since.0.saturating_add(interval_ms)) }
        };
        let scheduled = self.backups.expected_since.values().map(|since| deadline(*since, millis(schedule.interval)));
        let requested = (self.backup_due.0 > 0).then(|| match self.backups.next_within_ms {
            0 => self.backup_due,
            interval_ms => deadline(Timestamp(self.backup_due.0.saturating_sub(interval_ms)), interval_ms),
        });
        scheduled.chain(requested).min().unwrap_or_default()
    }

    /// Expects backups at the interval that a user requested, or no longer if that is zero. An earlier deadline stays
    /// until a backup succeeds.
    pub(crate) fn request_backups(&mut self, interval: Duration, now: Timestamp) {
        self.backups.next_within_ms = millis(interval);
        if interval.is_zero() {
            self.backup_due = Timestamp(0);
        } else if self.backup_due.0 == 0 {
            self.backup_due = Timestamp(now.0.saturating_add(millis(interval)));
        }
    }

    /// Records a successful backup to a `configured` target, or to another directory.
    pub(crate) fn record_backup(&mut self, configured: Option<TargetKind>, at: Timestamp) {
        let interval_ms = match self.backups.next_within_ms {
            // An older release recorded only the deadline.
            0 if self.backed_up.0 > 0 => self.backup_due.0.saturating_sub(self.backed_up.0),
            interval_ms => interval_ms,
        };
        self.backups.next_within_ms = interval_ms;
        self.backup_due = Timestamp(if interval_ms == 0 { 0 } else { at.0.saturating_add(interval_ms) });
        self.backed_up = at;
        if let Some(kind) = configured {
            self.backups.expected_since.insert(kind, at);
            self.backups.unfinished.remove(&kind);
        }
    }
}

impl VolumeDir {
    /// Counts no backup in the repository at `location` as good until it has been read back, except those of `finder`.
    ///
    /// # Errors
    /// `Read`, `Note`.
    pub fn distrust_backups(&self, location: &str, finder: Option<&InstanceId>) -> Result<(), VolumesError> {
        let instances = self.names().into_iter().filter_map(|name| name.parse::<InstanceId>().ok());
        let names = instances.filter(|instance| Some(instance) != finder).map(|instance| instance.to_string());
        for name in names.filter(|name| self.read_note(name).is_some()) {
            let distrust =
                |note: &mut Note| note.backups.read_since_damage.entry(location.to_owned()).or_default().clear();
            self.update_note(&name, distrust)?;
        }
        self.lock_notes()?.write_json(&self.notes_path(DAMAGED_REPOSITORY), &location)
    }

    /// Returns whether damage was once found at `location`, and an instance's note cannot tell whether that is over. That
    /// is so until its first backup there, for example after its restore on this host.
    pub fn may_inherit_damage(&self, instance: &InstanceId, location: &str) -> bool {
        let history = self.read_note(&instance.to_string()).unwrap_or_default().backups;
        let stored = std::fs::read(self.notes_path(DAMAGED_REPOSITORY)).unwrap_or_default();
        !history.made_in.contains_key(&TargetKind::Restic)
            && serde_json::from_slice::<String>(&stored).is_ok_and(|damaged| damaged == location)
    }

    /// Returns why this host's last prune of its restic repository failed, if it did.
    pub fn prune_failure(&self) -> Option<BackupFailure> {
        serde_json::from_slice(&std::fs::read(self.notes_path(PRUNE_FAILURE)).ok()?).ok()?
    }

    /// Sets [`Self::prune_failure`].
    ///
    /// # Errors
    /// `Note`.
    pub fn record_prune_failure(&self, failure: Option<&BackupFailure>) -> Result<(), VolumesError> {
        if self.prune_failure().as_ref() == failure {
            return Ok(());
        }
        self.lock_notes()?.write_json(&self.notes_path(PRUNE_FAILURE), &failure)
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_hours(24);

    fn day(number: u64) -> Timestamp {
        Timestamp(number * millis(DAY))
    }

    fn schedule(targets: &[TargetKind]) -> BackupSchedule {
        BackupSchedule { targets: targets.iter().copied().collect(), interval: 2 * DAY }
    }

    fn due(note: &mut Note, schedule: &BackupSchedule, today: u64) -> Timestamp {
        note.expect_backups(schedule, day(today));
        note.next_backup_due(schedule, day(today))
    }

    #[test]
    fn each_configured_target_needs_its_own_backups() {
        let mut note = Note::default();
        let both = schedule(&TargetKind::ALL);
        assert_eq!(due(&mut note, &schedule(&[]), 9), Timestamp(0));
        assert_eq!([10, 20].map(|today| due(&mut note, &both, today)), [day(12); 2], "no backup ever started");
        note.record_backup(None, day(20));
        note.record_backup(Some(TargetKind::Directory), day(20));
        assert_eq!(due(&mut note, &both, 20), day(12));
        note.record_backup(Some(TargetKind::Restic), day(21));
        assert_eq!(due(&mut note, &both, 21), day(22));
        assert_eq!(due(&mut note, &schedule(&[]), 30), Timestamp(0));
    }

    #[test]
    fn a_backup_under_a_clock_that_was_ahead_does_not_postpone_the_deadline() {
        let nightly = schedule(&[TargetKind::Directory]);
        let [mut configured, mut requested] = [Note::default(), Note::default()];
        configured.record_backup(Some(TargetKind::Directory), day(375));
        requested.request_backups(DAY, day(375));
        assert_eq!([due(&mut configured, &nightly, 10), due(&mut requested, &schedule(&[]), 10)], [OVERDUE; 2]);
        configured.record_backup(Some(TargetKind::Directory), day(11));
        assert_eq!(due(&mut configured, &nightly, 11), day(13));
    }

    #[test]
    fn a_requested_interval_applies_until_it_is_set_to_zero() {
        let mut note = Note::default();
        let unconfigured = schedule(&[]);
        for today in [10, 11] {
            note.request_backups(DAY, day(today));
        }
        assert_eq!(due(&mut note, &unconfigured, 11), day(11), "failed attempts do not postpone the deadline");
        note.record_backup(None, day(12));
        assert_eq!(due(&mut note, &unconfigured, 12), day(13));
        note.request_backups(Duration::ZERO, day(13));
        note.record_backup(None, day(13));
        assert_eq!(due(&mut note, &unconfigured, 13), Timestamp(0));
    }

    #[test]
    fn a_boot_test_of_an_older_backup_does_not_hide_a_failure() {
        let mut history = BackupHistory::default();
        let mut has_failed_after = |sequence, failure: Option<&str>| {
            let test = BootTest { backup: String::new(), sequence, at: day(1), failure: failure.map(str::to_owned) };
            history.record_boot_test(TargetKind::Restic, test);
            history.boot_tests[&TargetKind::Restic].failure.is_some()
        };
        assert!(has_failed_after(5, Some("it exited")) && has_failed_after(4, None));
        assert!(!has_failed_after(5, None));
    }

    /// Backs up to each of `disks` in turn, and returns whether each listing has raised the alarm. `None` is the disk
    /// of a target that loses every new backup.
    fn alarms(disks: &[Option<usize>]) -> Vec<bool> {
        let mut contents = BTreeMap::<_, Vec<(String, u64)>>::from([(Some(0), vec![("0".to_owned(), 0)])]);
        let mut latest = LatestBackup { name: "0".to_owned(), sequence: 0, vanished: None, absent: Vec::new() };
        let mut alarms = Vec::new();
        for (sequence, disk) in (1..).zip(disks) {
            let backups = contents.entry(disk.or(Some(0))).or_default();
            let listed: Vec<_> = backups.iter().map(|(name, sequence)| (name, *sequence)).collect();
            // A verification lists the target once more.
            (0..2).for_each(|_| latest.record_listing(&listed));
            alarms.push(latest.vanished.is_some());
            latest.record_backup(&sequence.to_string(), sequence, |name| listed.iter().any(|(own, _)| *own == name));
            backups.extend(disk.map(|_| (latest.name.clone(), sequence)));
        }
        alarms
    }

    #[test]
    fn disks_that_take_turns_raise_no_alarm_once_each_has_been_used() {
        assert_eq!(alarms(&[1, 0, 1, 0, 1].map(Some)), [true, false, false, false, false]);
        assert_eq!(alarms(&[1, 2, 0, 0, 1, 1, 2].map(Some)), [true, true, false, false, false, false, false]);
    }

    #[test]
    fn a_disk_that_was_only_verified_is_recognised_when_it_returns() {
        let [on_first, on_second] = ["2", "1"].map(str::to_owned);
        let absent = vec![on_second.clone()];
        let mut latest = LatestBackup { name: on_first.clone(), sequence: 2, vanished: None, absent };
        for listed in [(&on_second, 1), (&on_first, 2), (&on_second, 1)] {
            latest.record_listing(&[listed]);
            assert_eq!(latest.vanished, None);
        }
    }

    #[test]
    fn a_target_that_loses_every_new_backup_keeps_the_alarm_raised() {
        assert_eq!(alarms(&[Some(1), Some(0), None, None, None]), [true, false, false, true, true]);
    }

    #[test]
    fn the_deadline_of_an_older_release_is_kept() {
        let old = || Note { backed_up: day(10), backup_due: day(12), ..Note::default() };
        assert_eq!(due(&mut old(), &schedule(&[TargetKind::Directory]), 20), day(12));
        let mut note = old();
        note.record_backup(None, day(11));
        assert_eq!(due(&mut note, &schedule(&[]), 11), day(13));
    }
}
