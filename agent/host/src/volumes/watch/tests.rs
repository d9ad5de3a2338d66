use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use super::*;
use crate::runner::Runner;

type Change = fn(&Host);

struct Host {
    _directory: tempfile::TempDir,
    volumes: VolumeDir,
    image: PathBuf,
}

impl Host {
    fn after(event: WatchEvent) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let volumes = VolumeDir::new(directory.path());
        let image = volumes.path("db-0").join("data.img");
        fs::create_dir_all(volumes.path("db-0")).unwrap();
        fs::write(&image, "customers").unwrap();
        volumes.update_note("db-0", |_| {}).unwrap();
        let host = Self { _directory: directory, volumes, image };
        assert_eq!(host.record(event), None);
        host
    }

    fn try_record(&self, event: WatchEvent) -> Result<Option<Damage>, VolumesError> {
        self.volumes.watch_images(&"db-0".parse().unwrap(), Generation(0), event)
    }

    fn record(&self, event: WatchEvent) -> Option<SetAsideReason> {
        self.try_record(event).unwrap().map(|damage| damage.reason)
    }

    fn fork(&self) -> Option<Fork> {
        self.volumes.read_note("db-0").unwrap().fork
    }

    /// Writes until the file system's clock has advanced.
    fn write(&self) {
        let changed = || Fingerprint::of(&fs::metadata(&self.image).unwrap()).times;
        let before = changed();
        while changed() == before {
            fs::write(&self.image, "suppliers").unwrap();
        }
    }

    fn shorten(&self) {
        File::options().write(true).open(&self.image).unwrap().set_len(4).unwrap();
    }

    fn replace(&self) {
        let other = self.image.with_extension("new");
        fs::write(&other, "customers").unwrap();
        fs::rename(other, &self.image).unwrap();
    }
}

#[test]
fn a_change_that_no_guest_has_made_forks_the_volumes_before_they_are_used() {
    let cases: [(WatchEvent, Change, SetAsideReason); 5] = [
        (WatchEvent::Running, Host::shorten, SetAsideReason::ImageShortened),
        (WatchEvent::Running, Host::replace, SetAsideReason::ImageReplaced),
        (WatchEvent::Stopped, Host::shorten, SetAsideReason::ImageShortened),
        (WatchEvent::Stopped, Host::replace, SetAsideReason::ImageEdited),
        (WatchEvent::Stopped, Host::write, SetAsideReason::ImageEdited),
    ];
    for (state, change, reason) in cases {
        for usage in [WatchEvent::Start, WatchEvent::Resync] {
            let host = Host::after(state);
            change(&host);
            assert_eq!(host.record(usage), None);
            assert_eq!(host.fork().map(|fork| fork.reason), Some(reason), "{state:?}, {usage:?}");
        }
        let host = Host::after(state);
        change(&host);
        assert_eq!(host.record(state), Some(reason));
        assert_eq!(host.fork(), None);
    }
}

#[test]
fn runners_guests_links_and_a_missing_image_that_returns_cause_no_fork() {
    let host = Host::after(WatchEvent::Running);
    host.write();
    host.record(WatchEvent::Stopped);
    let away = host.volumes.path("away");
    fs::hard_link(&host.image, &away).unwrap();
    fs::remove_file(&host.image).unwrap();
    host.record(WatchEvent::Stopped);
    fs::rename(away, &host.image).unwrap();
    host.record(WatchEvent::Start);
    host.replace();
    for event in [WatchEvent::Running, WatchEvent::Stopped, WatchEvent::Unwatched] {
        assert_eq!(host.record(event), None);
    }
    host.write();
    host.record(WatchEvent::Resync);
    assert_eq!(host.fork(), None);
}

#[test]
fn a_rollback_of_the_images_alone_is_an_edit_and_a_power_loss_is_not() {
    let cases = [(WatchEvent::Stopped, 1, true), (WatchEvent::Running, 3600, true), (WatchEvent::Running, 30, false)];
    for (event, seconds, is_edit) in cases {
        let host = Host::after(event);
        host.volumes.record_checkpoint(&"db-0".parse().unwrap(), Generation(0)).unwrap();
        File::open(&host.image).unwrap().set_modified(SystemTime::now() - Duration::from_secs(seconds)).unwrap();
        host.record(WatchEvent::Start);
        assert_eq!(
            host.fork().map(|fork| fork.reason),
            is_edit.then_some(SetAsideReason::ImageEdited),
            "{event:?} {seconds}"
        );
    }
}

#[test]
fn a_long_edit_forks_once_and_the_watch_resumes_with_the_guest() {
    let host = Host::after(WatchEvent::Stopped);
    let edit = || {
        host.record(WatchEvent::Stopped);
        host.write();
        host.record(WatchEvent::Resync);
        host.fork().unwrap()
    };
    let first = edit();
    assert_eq!(edit(), first);
    host.record(WatchEvent::Running);
    assert_ne!(edit(), first);
}

#[test]
fn an_image_that_is_replaced_under_its_guest_forks_only_when_the_new_file_is_used() {
    let host = Host::after(WatchEvent::Running);
    host.replace();
    host.record(WatchEvent::Running);
    assert_eq!(host.record(WatchEvent::LiveResync), Some(SetAsideReason::ImageReplaced));
    assert_eq!(host.fork(), None);
    host.record(WatchEvent::Start);
    assert!(host.fork().is_some());
}

#[test]
fn a_note_that_cannot_be_written_prevents_only_the_use_of_damaged_images() {
    let host = Host::after(WatchEvent::Stopped);
    fs::create_dir(host.volumes.notes_path("db-0.tmp")).unwrap();
    host.try_record(WatchEvent::Start).unwrap();
    host.shorten();
    assert_eq!(host.record(WatchEvent::Stopped), Some(SetAsideReason::ImageShortened));
    for event in [WatchEvent::Start, WatchEvent::Resync, WatchEvent::Difference] {
        host.try_record(event).unwrap_err();
    }
}

#[test]
fn an_image_that_is_shortened_after_an_edit_forks_again() {
    let host = Host::after(WatchEvent::Stopped);
    host.write();
    host.record(WatchEvent::Resync);
    host.shorten();
    assert_eq!(host.record(WatchEvent::Stopped), Some(SetAsideReason::ImageShortened));
    host.record(WatchEvent::Start);
    assert_eq!(host.fork().unwrap().reason, SetAsideReason::ImageShortened);
}

#[test]
fn an_image_that_regains_its_size_was_edited_unless_its_guest_was_running() {
    for (state, reason) in
        [(WatchEvent::Stopped, SetAsideReason::ImageEdited), (WatchEvent::Running, SetAsideReason::ImageShortened)]
    {
        let host = Host::after(state);
        host.shorten();
        assert_eq!(host.record(state), Some(SetAsideReason::ImageShortened));
        host.write();
        assert_eq!(host.record(WatchEvent::Stopped), Some(reason));
    }
}

#[test]
fn a_runner_may_replace_an_image_at_a_start_without_a_standby() {
    let host = Host::after(WatchEvent::Running);
    host.volumes
        .prepare(&"db-0".parse().unwrap(), Generation(0), true, &Runner::new(host.volumes.path("runner")))
        .unwrap();
    host.replace();
    assert_eq!(host.record(WatchEvent::Running), None);
    assert_eq!(host.fork(), None);
}
