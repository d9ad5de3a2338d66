use blixard_model::types::{Hypervisor, InstanceId};

use super::choice::{self, ChoiceError, When};
use super::*;

const MINUTE_MS: u64 = 60_000;

fn release(version: u64, revision: &str) -> KnownRelease {
    let runner = |replica| format!("/nix/store/{}-db{version}-{replica}", "a".repeat(32)).parse().unwrap();
    let spec = VmSpec::new(vec![runner(0), runner(1)], "x86_64-linux", Hypervisor::Qemu, 1, 128);
    let origin = proto::Release {
        revision: revision.to_owned(),
        short_revision: revision[..7].to_owned(),
        at: version * 100 * MINUTE_MS,
        ..<_>::default()
    };
    KnownRelease { origin: Some(origin), spec: serde_json::to_string(&spec).unwrap() }
}

fn old() -> KnownRelease {
    release(1, "9be03d7000")
}

fn new() -> KnownRelease {
    release(2, "9be0a91000")
}

fn snapshot(replica: u16, minute: u64, release: KnownRelease) -> proto::VolumeBackup {
    proto::VolumeBackup {
        instance: format!("db-{replica}"),
        name: format!("at{minute}"),
        created_at: minute * MINUTE_MS,
        release: Some(release),
        ..<_>::default()
    }
}

/// The update has reached the first replica at minute 201, and the second at minute 205.
fn snapshots() -> Vec<proto::VolumeBackup> {
    let of_first =
        [(120, old()), (180, old()), (201, old()), (240, new())].map(|(at, release)| snapshot(0, at, release));
    let of_second =
        [(122, old()), (182, old()), (205, old()), (241, new())].map(|(at, release)| snapshot(1, at, release));
    [of_first, of_second].concat()
}

fn named(text: &str) -> When {
    When { text: text.to_owned(), until: None }
}

fn until(minute: u64) -> When {
    When { text: "a time".to_owned(), until: Some(minute * MINUTE_MS) }
}

fn chosen(snapshots: &[proto::VolumeBackup], when: &When) -> Result<Vec<String>, ChoiceError> {
    let instances: [InstanceId; 2] = ["db-0", "db-1"].map(|name| name.parse().unwrap());
    Ok(choice::snapshots(&instances, snapshots, when)?.1.into_iter().map(|snapshot| snapshot.name.clone()).collect())
}

#[test]
fn all_replicas_return_to_one_release_and_none_to_a_time_after_the_given_one() {
    for (when, expected) in [
        (named("at120"), ["at120", "at122"]),
        (named("at205"), ["at201", "at205"]),
        (named("9be03"), ["at201", "at205"]),
        (until(190), ["at180", "at182"]),
        (until(181), ["at180", "at122"]),
        (until(300), ["at240", "at241"]),
    ] {
        assert_eq!(chosen(&snapshots(), &when).unwrap(), expected, "{when:?}");
    }
    assert_eq!(chosen(&snapshots(), &until(240)), Err(ChoiceError::NoPeer("db-1".to_owned())));
}

#[test]
fn nothing_is_guessed() {
    assert!(matches!(chosen(&snapshots(), &named("at12")), Err(ChoiceError::NotFound { .. })));
    assert!(matches!(chosen(&snapshots(), &named("9be")), Err(ChoiceError::NotFound { .. })));
    assert!(matches!(chosen(&snapshots(), &named("9be0")), Err(ChoiceError::Ambiguous(_))));
    assert!(matches!(chosen(&snapshots(), &until(119)), Err(ChoiceError::TooEarly { .. })));
}

#[test]
fn a_snapshot_that_cannot_be_used_is_not_passed_over_for_an_older_one() {
    let with = |change: fn(&mut proto::VolumeBackup)| {
        let mut snapshots = snapshots();
        change(&mut snapshots[1]);
        chosen(&snapshots, &until(190)).unwrap_err()
    };
    assert!(matches!(with(|snapshot| snapshot.unreachable = true), ChoiceError::Unreachable { .. }));
    assert!(matches!(with(|snapshot| snapshot.damage = "a piece".to_owned()), ChoiceError::Damaged { .. }));
    assert!(matches!(with(|snapshot| snapshot.release = None), ChoiceError::NoRelease(_)));
}

#[test]
fn without_its_data_a_vm_returns_to_the_release_that_it_had_at_that_time() {
    let releases = [old(), new()];
    let snapshots = &snapshots()[..4];
    let found = [100, 202, 250].map(|minute| choice::release(&releases, snapshots, &until(minute)).unwrap().clone());
    assert_eq!(found, [old(), old(), new()]);

    let forgotten = [KnownRelease { spec: String::new(), ..old() }];
    assert_eq!(choice::release(&forgotten, &[], &named("9be03d7")), Err(ChoiceError::Forgotten));
}

#[test]
fn a_release_that_the_cluster_has_forgotten_is_known_from_its_snapshots() {
    let backup = snapshot(0, 110, KnownRelease { spec: String::new(), ..old() });
    assert_eq!(merge(vec![new()], &[vec![backup], snapshots()].concat()), [old(), new()]);
}

#[test]
fn a_release_is_recorded_as_the_cluster_shows_it() {
    let release = release(1, "abcdef0");
    let again = recorded(&to_record(&release));
    assert_eq!((spec_of(&again).unwrap(), again.origin), (spec_of(&release).unwrap(), release.origin));
}
