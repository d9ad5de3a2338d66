use super::*;
use crate::account::AccountIds;
use crate::volumes::staging::Staged;
use crate::volumes::watch::{Fork, WatchEvent};

const ASIDE: &str = "db-0.given-up-1";

fn db() -> InstanceId {
    "db-0".parse().unwrap()
}

fn owner() -> AccountIds {
    AccountIds { uid: rustix::process::getuid().as_raw(), gid: rustix::process::getgid().as_raw(), groups: Vec::new() }
}

struct Host {
    directory: tempfile::TempDir,
    volumes: VolumeDir,
    /// The note of the instance's current volumes.
    note: Note,
}

impl Host {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let volumes = VolumeDir::new(directory.path());
        fs::create_dir_all(volumes.path("db-0")).unwrap();
        fs::write(volumes.path("db-0/data.img"), "current").unwrap();
        let note = volumes.update_note("db-0", |note| note.since = Generation(2)).unwrap();
        Self { directory, volumes, note }
    }

    fn with_copy(reason: SetAsideReason) -> Self {
        let host = Self::new();
        let images = host.directory.path().join("images");
        fs::create_dir(&images).unwrap();
        fs::write(images.join("data.img"), "earlier").unwrap();
        let set_aside = Some(SetAside { reason, at: Timestamp(7), is_unclean: false });
        host.volumes.set_copy_aside(&db(), &images, &Note { set_aside, ..host.note.clone() }, &owner()).unwrap();
        host
    }

    fn reasons(&self) -> Vec<SetAsideReason> {
        self.volumes.set_aside_directories().into_values().map(|found| found.reason).collect()
    }

    /// Restores an earlier state of the same volume, and returns the reason of its fork.
    fn restore(&self) -> Option<SetAsideReason> {
        let staged = Staged::create(&self.volumes, &db(), &owner()).unwrap();
        let image = staged.path().join("data.img");
        fs::write(&image, "restored").unwrap();
        staged.seal(|note| note.set_id("data.img", &image, self.note.volumes["data.img"].id.clone())).unwrap();
        self.volumes.replace_with_staged(&db()).unwrap().unwrap();
        self.volumes.read_note("db-0").unwrap().fork.map(|fork| fork.reason)
    }
}

#[test]
fn each_way_of_setting_volumes_aside_records_its_reason() {
    let host = Host::with_copy(SetAsideReason::CopiesDiffered);
    host.restore();
    host.volumes.set_aside(&db(), Generation(2)).unwrap();
    fs::create_dir(host.volumes.path("db-0.given-up-4")).unwrap();
    assert_eq!(
        host.reasons(),
        [SetAsideReason::CopiesDiffered, SetAsideReason::Replaced, SetAsideReason::Abandoned, SetAsideReason::Unknown]
    );
    assert!(host.volumes.set_aside_directories().values().all(|found| found.at > Timestamp(0)));
    assert_eq!(serde_json::from_str::<SetAsideReason>(r#""of-a-newer-release""#).unwrap(), SetAsideReason::Unknown);
}

#[test]
fn a_restore_is_not_taken_for_a_storage_rollback_if_the_guest_ran_after_the_seal() {
    let host = Host::new();
    let staged = Staged::create(&host.volumes, &db(), &owner()).unwrap();
    let image = staged.path().join("data.img");
    fs::write(&image, "restored").unwrap();
    staged.seal(|note| note.set_id("data.img", &image, host.note.volumes["data.img"].id.clone())).unwrap();
    host.volumes.record_checkpoint(&db(), Generation(2)).unwrap();
    let on_standby = host.volumes.read_note("db-0").unwrap();
    host.volumes.replace_with_staged(&db()).unwrap().unwrap();
    assert_eq!(on_standby.reason_to_keep(&host.volumes.read_note("db-0").unwrap()), None);
    assert_eq!(on_standby.reason_to_keep(&host.note), Some(SetAsideReason::PrimaryOlder));
}

#[test]
fn only_a_set_aside_directory_of_the_instance_can_be_deleted() {
    let host = Host::with_copy(SetAsideReason::FormerStandby);
    std::os::unix::fs::symlink("db-0", host.volumes.path("db-0.given-up-2")).unwrap();
    for name in ["db-0", "", "db-0.given-up-1/../db-0", "db-0.given-up-2", "db-0.given-up-3", ".volumes"] {
        let refusal = host.volumes.delete_set_aside(&db(), name);
        assert!(matches!(refusal, Err(VolumesError::NotSetAside(_))), "{name}");
    }
    host.volumes.delete_set_aside(&"web-0".parse().unwrap(), ASIDE).unwrap_err();
    host.volumes.delete_set_aside(&db(), ASIDE).unwrap();
    assert_eq!(host.reasons(), []);
    assert_eq!(host.volumes.read_note(ASIDE), None);
    assert!(host.volumes.path("db-0/data.img").exists());
}

#[test]
fn only_an_untouched_earlier_copy_of_the_same_volumes_is_reused() {
    let is_reusable = |change: fn(&mut Host)| {
        let mut host = Host::with_copy(SetAsideReason::FormerStandby);
        change(&mut host);
        host.volumes.reusable_copy(&db(), &host.note).is_some()
    };
    assert!(is_reusable(|_| {}));
    assert!(is_reusable(|host| host.note.since = Generation(3)));
    assert!(!is_reusable(|host| host.note.since = Generation(1)));
    assert!(!is_reusable(|host| host.note = Host::new().note));
    assert!(!is_reusable(|host| host.note.fork = Some(Fork::new(SetAsideReason::PrimaryRestored))));
    assert!(!is_reusable(|host| fs::write(host.volumes.path(ASIDE).join("data.img"), "cut").unwrap()));
    assert!(!is_reusable(|host| fs::write(host.volumes.path(ASIDE).join("notes.txt"), "keep this").unwrap()));
    assert!(!is_reusable(|host| {
        fs::hard_link(host.volumes.path(ASIDE).join("data.img"), host.volumes.path("db-0/other.img")).unwrap();
    }));
    let host = Host::with_copy(SetAsideReason::CopiesDiffered);
    assert!(host.volumes.reusable_copy(&db(), &host.note).is_none());
}

#[test]
fn a_restore_forks_the_volumes_unless_it_sets_intact_ones_aside() {
    assert_eq!(Host::new().restore(), None);

    let host = Host::new();
    host.volumes.watch_images(&db(), Generation(2), WatchEvent::Running).unwrap();
    fs::write(host.volumes.path("db-0/data.img"), "cut").unwrap();
    assert_eq!(host.restore(), Some(SetAsideReason::ImageShortened));

    let host = Host::new();
    fs::remove_file(host.volumes.path("db-0/data.img")).unwrap();
    assert_eq!(host.restore(), Some(SetAsideReason::ImageMissing));

    let host = Host::new();
    fs::remove_dir_all(host.volumes.root()).unwrap();
    assert_eq!(host.restore(), Some(SetAsideReason::PrimaryRestored));
}
