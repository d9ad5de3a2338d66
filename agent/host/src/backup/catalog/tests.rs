use proptest::prelude::*;

use super::*;

/// Returns a backup of volumes written as `IMAGE=ID`. Without a sequence number it has no ids, as in an older release.
fn backup(name: &str, sequence: u64, volumes: &str) -> CatalogEntry {
    let pairs = || volumes.split(' ').map(|volume| volume.split_once('=').unwrap());
    let images: BTreeMap<_, _> = pairs().map(|(image, _)| (image, 1)).collect();
    let ids: BTreeMap<_, _> = if sequence > 0 { pairs().collect() } else { BTreeMap::new() };
    let json =
        serde_json::json!({ "instance": "db-0", "node": "alpha", "images": images, "sequence": sequence, "ids": ids });
    CatalogEntry::new(name.to_owned(), BackupMetadata::parse(json.to_string().as_bytes()).unwrap())
}

fn unreadable(name: &str, sequence: u64) -> CatalogEntry {
    CatalogEntry { name: name.to_owned(), sequence, metadata: Err("unreadable".to_owned()) }
}

fn catalog(entries: &[CatalogEntry]) -> Catalog {
    Catalog::new("/backups".to_owned(), "backup of db-0".to_owned(), entries.to_vec())
}

fn latest(entries: &[CatalogEntry], replaced: &[&str]) -> Result<String, ChoiceError> {
    let replaced = replaced.iter().map(|id| VolumeId((*id).to_owned())).collect();
    catalog(entries).choose(None, &replaced, None).map(|backup| backup.name.to_owned())
}

/// Returns what retention removes after the last entry. The backups in `rotten` fail verification.
fn surplus(entries: &[CatalogEntry], keep: usize, damaged: &[&str], rotten: &[&str]) -> Vec<String> {
    let damaged = damaged.iter().map(|name| (*name).to_owned()).collect();
    let made = entries.last().unwrap().readable().unwrap();
    catalog(entries).surplus(made, keep, &damaged, |backup, _| !rotten.contains(&backup.name))
}

#[test]
fn order_follows_the_sequence_and_not_the_name() {
    let entries = [backup("2099", 1, "data=A"), backup("2026", 2, "data=A"), backup("1970", 3, "data=A")];
    assert_eq!(latest(&entries, &[]).unwrap(), "1970");
    assert_eq!(surplus(&entries, 2, &[], &[]), ["2099"]);
}

#[test]
fn a_restore_asks_when_a_volume_has_started_empty_until_the_operator_has_chosen() {
    for (old, new) in [("data=A", "data=B"), ("data=A", "other=B"), ("data=A logs=C", "data=B logs=C")] {
        let entries = [backup("a1", 1, old), backup("a2", 2, old), backup("b", 3, new)];
        let Err(ChoiceError::Ambiguous { latest: listed, .. }) = latest(&entries, &[]) else { panic!("{old}, {new}") };
        assert_eq!(listed, ["b (alpha)", "a2 (alpha)"]);
        assert_eq!(latest(&entries, &["B"]).unwrap(), "a2");
        assert_eq!(surplus(&entries, 1, &[], &[]).iter().filter(|name| *name == "a2").count(), 0);
    }
}

#[test]
fn a_newer_backup_of_replaced_volumes_is_named() {
    let catalog = catalog(&[backup("old", 1, "root=A data=C"), backup("new", 2, "root=B data=C")]);
    for (replaced, expected) in [("B", Some("new")), ("A", None)] {
        let chosen = catalog.choose(None, &[VolumeId(replaced.to_owned())].into(), None).unwrap();
        assert_eq!(catalog.passed_over(chosen, None).map(|backup| backup.name), expected);
    }
}

#[test]
fn an_added_removed_or_renamed_volume_raises_no_question() {
    for (old, new) in [("data=A", "data=A logs=B"), ("data=A logs=B", "data=A"), ("data=A", "db=A")] {
        assert_eq!(latest(&[backup("old", 1, old), backup("new", 2, new)], &[]).unwrap(), "new");
    }
}

#[test]
fn unreadable_metadata_matters_only_if_it_may_be_the_latest() {
    let good = backup("m", 5, "data=A");
    for older in [unreadable("z", 4), unreadable("a", 0)] {
        assert_eq!(latest(&[older.clone(), good.clone()], &[]).unwrap(), "m");
        assert_eq!(surplus(&[older, good.clone()], 1, &[], &[]), [""; 0]);
    }
    for newer in [unreadable("a", 6), unreadable("z", 0)] {
        let error = latest(&[good.clone(), newer.clone()], &[]).unwrap_err().to_string();
        assert!(error.contains("damaged") && error.contains("--at; available: m"), "{error}");
        assert_eq!(catalog(&[good.clone(), newer]).choose(Some("m"), &BTreeSet::new(), None).unwrap().name, "m");
    }
}

#[test]
fn backups_of_an_older_release_continue_under_their_legacy_id() {
    let modern = backup("3", 1, "data=legacy:alpha:data");
    let entries = [backup("1", 0, "data="), backup("2", 0, "data="), modern.clone()];
    assert_eq!(
        (latest(&entries, &[]).unwrap(), surplus(&entries, 2, &[], &[])),
        ("3".to_owned(), vec!["1".to_owned()])
    );
    let downgraded = latest(&[modern, backup("4", 0, "data=")], &[]);
    assert!(matches!(downgraded, Err(ChoiceError::Ambiguous { .. })), "{downgraded:?}");
}

#[test]
fn damaged_backups_do_not_count_towards_keep() {
    let entries: Vec<_> = (1..=4).map(|number| backup(&number.to_string(), number, "data=A")).collect();
    assert_eq!(surplus(&entries, 2, &["3"], &[]), ["1"]);
    assert_eq!(surplus(&entries, 2, &["1"], &[]), ["1", "2"]);
}

#[test]
fn the_last_intact_copy_of_a_removed_volume_stays() {
    let both = "data=A logs=B";
    let entries = [backup("1", 1, both), backup("2", 2, both), backup("3", 3, both), backup("4", 4, "data=A")];
    assert_eq!(surplus(&entries, 1, &[], &[]), ["1", "2"]);
    assert_eq!(surplus(&entries, 1, &[], &["3"]), ["1"]);
}

#[test]
fn a_name_is_never_reused_whatever_the_clock_says() {
    let taken = catalog(&[backup("2024-10-04T00-00-00Z", 1, "data=A")]);
    assert_eq!(taken.free_name(Timestamp(20_000 * 86_400_000), ""), "2024-10-04T00-00-01Z");
    assert!([0, 1 << 62].into_iter().all(|at| is_timestamp(&taken.free_name(Timestamp(at), ""))));
}

#[test]
fn metadata_cannot_name_a_file_outside_its_backup() {
    for images in [r#"{"../x":1}"#, r#"{"/etc/passwd":1}"#, r#"{"":1}"#, r#"{".saved-files":1}"#, "{}"] {
        BackupMetadata::parse(format!(r#"{{"instance":"db-0","node":"a","images":{images}}}"#).as_bytes()).unwrap_err();
    }
}

proptest! {
    #[test]
    fn retention_leaves_an_intact_copy_of_every_volume_that_had_one(
        history in prop::collection::vec((0..3_u8, prop::option::of(0..3_u8), any::<bool>()), 1..12),
        keep in 1..4_usize,
    ) {
        let entries: Vec<_> = (1..).zip(&history).map(|(number, (data, logs, _))| {
            let logs = logs.map_or_default(|id| format!(" logs=L{id}"));
            backup(&number.to_string(), number, &format!("data=D{data}{logs}"))
        }).collect();
        let earlier = entries.iter().zip(&history).take(history.len() - 1);
        let rotten: Vec<_> = earlier.filter(|(_, made)| made.2).map(|(entry, _)| entry.name.as_str()).collect();
        let intact = |removed: &[String]| -> BTreeSet<_> {
            let left = entries.iter().filter(|entry| !rotten.contains(&&*entry.name) && !removed.contains(&entry.name));
            left.flat_map(|entry| entry.metadata.as_ref().unwrap().volume_ids()).collect()
        };
        prop_assert_eq!(intact(&surplus(&entries, keep, &[], &rotten)), intact(&[]));
    }

    #[test]
    fn any_change_to_metadata_is_parsed_without_a_panic(at in 0..150_usize, text in ".{0,12}") {
        let mut json = serde_json::to_string(&backup("a", 1, "data=A").metadata.unwrap()).unwrap();
        json.replace_range(at..at + 3, &text);
        if let Ok(metadata) = BackupMetadata::parse(json.as_bytes()) {
            prop_assert_eq!(latest(&[CatalogEntry::new("a".to_owned(), metadata)], &[]).unwrap(), "a");
        }
    }
}
