//! Describes how a new declaration changes an instance's volumes, for `blixard plan`.

use std::cmp::Ordering;

use blixard_sys::amounts::size;

use crate::runner::Runner;
use crate::runner::declared_volumes::{DeclaredVolume, find, locate};
use crate::shell::word;

/// A runner, and the `diskMiB` of its VM.
pub struct Declaration {
    pub runner: Runner,
    pub disk_mib: u64,
}

/// Returns one phrase for each change. Without both runners in this host's store, only `diskMiB` is known.
pub fn describe(current: &Declaration, next: &Declaration) -> Vec<String> {
    if let Some(missing) = [current.runner.path(), next.runner.path()].into_iter().find(|runner| !runner.exists()) {
        let effect = match next.disk_mib.cmp(&current.disk_mib) {
            Ordering::Greater => "volumes are added or grow, unless the runner is prebuilt",
            Ordering::Less => "no image is shrunk or deleted",
            Ordering::Equal => "volumes may be renamed",
        };
        return vec![format!("{effect}: copy {} to this host for details", missing.display())];
    }

    let listed = current.runner.declared_volumes();
    let next_listed = next.runner.declared_volumes();
    let was_listed = listed.is_some();
    let is_listed = next_listed.is_some();
    let script = current.runner.script();
    let next_script = next.runner.script();
    let mut before = listed.unwrap_or_else(|| script.created());
    let mut after = next_listed.unwrap_or_else(|| next_script.created());

    // A script shows only the images that it creates. Others that it mentions are neither added nor removed.
    let all_before = before.clone();
    let all_after = after.clone();
    before.retain(|old| is_listed || find(&all_after, &old.image).is_some() || !next_script.mentions(&old.image));
    after.retain(|new| was_listed || find(&all_before, &new.image).is_some() || !script.mentions(&new.image));

    let mut changes = compare(&before, &after, is_listed);
    if changes.is_empty() && !is_listed && current.disk_mib != next.disk_mib && current.disk_mib.min(next.disk_mib) > 0
    {
        changes.push("only the reservation changes: the images of a prebuilt runner are not resized".to_owned());
    }
    changes
}

/// Returns the cost of the snapshot that precedes the change, if this host has the next runner and it requests one.
pub fn describe_snapshot(current: &Declaration, next: &Declaration) -> Option<String> {
    let is_taken =
        current.disk_mib > 0 && current.runner.path() != next.runner.path() && next.runner.snapshots_before_update();
    is_taken.then(|| {
        format!(
            "snapshotBeforeUpdate first copies and verifies up to {}, and the guest is down or out of its service \
             meanwhile, unless its volumes are on a file system with reflinks (Btrfs, XFS, ZFS with block cloning)",
            size(current.disk_mib.saturating_mul(1 << 20))
        )
    })
}

/// Returns one phrase for each difference. `is_listed` is whether the next runner has a list of its volumes.
fn compare(before: &[DeclaredVolume], after: &[DeclaredVolume], is_listed: bool) -> Vec<String> {
    let mut removed: Vec<_> = before.iter().filter(|old| find(after, &old.image).is_none()).collect();
    let added = after.iter().filter(|new| find(before, &new.image).is_none()).count();
    let has_removed = !removed.is_empty();
    let has_removed_unmounted = removed.iter().any(|old| old.mount_point.is_none());
    let exchanged = if removed.len() == 1 && added == 1 { Some(removed[0]) } else { None };

    let mut changes = Vec::new();
    for new in after {
        if let Some(old) = find(before, &new.image) {
            changes.extend(compare_volume(old, new, is_listed));
            continue;
        }

        let name = word(&new.image);
        let is_checked = is_listed && new.is_local() && !new.read_only;
        let may_be_renamed = if new.is_root() { has_removed_unmounted } else { has_removed };
        if let Some(old) = renamed_from(new, before, exchanged) {
            removed.retain(|other| other.image != old.image);
            let effect = if is_checked && old.is_local() { "the VM does not start" } else { "the VM lacks its data" };
            changes.push(format!("volume {} is renamed to {name}: {effect} until you move the file", word(&old.image)));
            changes.extend(resized(old, new, is_listed));
        } else if is_checked && may_be_renamed {
            changes.push(format!("volume {name} is added: the VM does not start until you confirm it with `touch`"));
        } else if let Some((old, path)) = hidden_by(new, before) {
            changes.push(format!("volume {name} is added, and hides what {} has in {}", word(&old.image), word(path)));
        } else {
            changes.push(format!("volume {name} is added"));
        }
    }

    changes.extend(removed.iter().map(|old| format!("volume {} is removed, and its file is kept", word(&old.image))));
    changes
}

/// Returns one phrase for each change of a volume that keeps its name.
fn compare_volume(old: &DeclaredVolume, new: &DeclaredVolume, is_listed: bool) -> Vec<String> {
    let name = word(&new.image);
    let mut changes = Vec::from_iter(resized(old, new, is_listed));

    // Firmware variables, which have no size, are not reported: their source changes with nixpkgs, to no effect.
    let has_new_source = new.source().is_some() && new.source() != old.source();
    if has_new_source && new.size_mib.is_some() {
        changes
            .push(format!("volume {name} has a new source, but keeps its data until you run `blixard volume reseed`"));
    }

    if let (Some(from), Some(to)) = (&old.mount_point, &new.mount_point)
        && from != to
    {
        changes.push(format!("the data in {name} moves from {} to {}", word(from), word(to)));
    }
    changes
}

/// Returns the earlier volume of which `new` is probably a new name. `exchanged` is the removed volume, if exactly one
/// is removed and one is added.
fn renamed_from<'a>(
    new: &DeclaredVolume,
    before: &'a [DeclaredVolume],
    exchanged: Option<&'a DeclaredVolume>,
) -> Option<&'a DeclaredVolume> {
    if let Some(old) = before.iter().find(|old| old.shares_mount_point(new)) {
        return Some(old);
    }
    // Two different mount points show that the volumes are unrelated.
    exchanged.filter(|old| old.mount_point.is_none() || new.mount_point.is_none())
}

/// Returns the earlier volume that has the directory at which `new` is mounted, and that directory.
fn hidden_by<'a>(new: &'a DeclaredVolume, before: &'a [DeclaredVolume]) -> Option<(&'a DeclaredVolume, &'a str)> {
    let path = new.mount_point.as_deref()?;
    Some((locate(before, path)?.0, path))
}

fn resized(old: &DeclaredVolume, new: &DeclaredVolume, is_listed: bool) -> Option<String> {
    let name = word(&new.image);
    let from = old.size_mib?;
    let to = new.size_mib?;
    let unchanged = |why| format!("volume {name} is declared with {to} instead of {from} MiB, but {why}");
    Some(match to.cmp(&from) {
        Ordering::Equal => return None,
        Ordering::Less => unchanged("an image is never shrunk"),
        Ordering::Greater if !is_listed => unchanged("the images of a prebuilt runner are not resized"),
        Ordering::Greater if !new.is_growable() || new.image.starts_with("/dev/") => {
            unchanged("only writable raw files with autoCreate are resized")
        }
        Ordering::Greater if new.auto_resize || new.seed.is_some() => {
            format!("volume {name} grows from {from} to {to} MiB")
        }
        Ordering::Greater => format!("volume {name} grows from {from} to {to} MiB, but its file system does not"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runner::declared_volumes::Seed;
    use crate::runner::tests::{listing, runner_with, volume};

    fn sized(runner: &Runner, disk_mib: u64) -> Declaration {
        Declaration { runner: runner.clone(), disk_mib }
    }

    fn described(before: &Runner, after: &Runner) -> String {
        describe(&sized(before, 8), &sized(after, 8)).join("; ")
    }

    #[test]
    fn a_new_source_is_named_unless_it_is_only_that_of_the_firmware_variables() {
        let seeded = |source: Option<&str>, size_mib| {
            let seed = Some(Seed { source: source.map(Into::into), imported: false });
            listing(&[DeclaredVolume { image: "root.img".to_owned(), size_mib, seed, ..DeclaredVolume::default() }])
        };
        let before = seeded(Some("/old"), Some(8));
        assert!(described(&before, &seeded(Some("/new"), Some(8))).contains("keeps its data until you run"));
        assert_eq!(described(&before, &seeded(Some("/old"), Some(9))), "volume root.img grows from 8 to 9 MiB");
        assert_eq!(described(&before, &seeded(None, Some(8))), "");
        assert_eq!(described(&seeded(Some("/old"), None), &seeded(Some("/new"), None)), "");
    }

    #[test]
    fn a_snapshot_of_existing_volumes_is_announced_with_its_size() {
        let plain = listing(&[]);
        let marked = runner_with("bin/blixard-snapshot-before-update", "");
        let text = describe_snapshot(&sized(&plain, 512_000), &sized(&marked, 600_000)).unwrap();
        assert!(text.contains("up to 500.0 GiB") && text.contains("reflinks"), "{text}");
        assert_eq!(describe_snapshot(&sized(&plain, 0), &sized(&marked, 8)), None);
        assert_eq!(describe_snapshot(&sized(&marked, 8), &sized(&marked, 9)), None);
        assert_eq!(describe_snapshot(&sized(&marked, 8), &sized(&plain, 8)), None);
    }

    #[test]
    fn each_change_of_a_list_is_named() {
        let data = volume("data.img", 8, "/var");
        let logs = volume("logs.img", 8, "/log");
        let before = listing(&[data.clone(), logs.clone()]);
        for (after, expected) in [
            (vec![logs.clone(), data.clone()], ""),
            (vec![volume("data.img", 16, "/var"), logs.clone()], "volume data.img grows from 8 to 16 MiB"),
            (
                vec![volume("data.img", 4, "/var"), logs.clone()],
                "volume data.img is declared with 4 instead of 8 MiB, but an image is never shrunk",
            ),
            (
                vec![volume("pg.img", 8, "/var"), logs.clone()],
                "volume data.img is renamed to pg.img: the VM does not start until you move the file",
            ),
            (
                vec![volume("data.img", 8, "/log"), volume("logs.img", 8, "/var")],
                "the data in data.img moves from /var to /log; the data in logs.img moves from /log to /var",
            ),
            (
                vec![data.clone(), logs.clone(), volume("db.img", 8, "/var/db")],
                "volume db.img is added, and hides what data.img has in /var/db",
            ),
            (
                vec![data.clone(), volume("root.img", 8, "/")],
                "volume root.img is added; volume logs.img is removed, and its file is kept",
            ),
            (vec![data.clone(), logs, volume("new.img", 8, "/new")], "volume new.img is added"),
            (
                vec![data, volume("new.img", 8, "/new")],
                "volume new.img is added: the VM does not start until you confirm it with `touch`; \
                 volume logs.img is removed, and its file is kept",
            ),
        ] {
            assert_eq!(described(&before, &listing(&after)), expected);
        }
    }

    #[test]
    fn prebuilt_and_absent_runners_are_described_as_far_as_they_are_known() {
        let prebuilt = |size, image| runner_with("bin/microvm-run", &format!("truncate -s {size}M '{image}'; run own"));
        let before = prebuilt(8, "data.img");
        assert!(described(&before, &prebuilt(16, "data.img")).ends_with("prebuilt runner are not resized"));
        assert!(described(&before, &prebuilt(8, "pg.img")).contains("renamed to pg.img: the VM lacks its data"));
        let own = DeclaredVolume { auto_create: false, ..volume("own", 8, "/own") };
        assert_eq!(described(&before, &listing(&[volume("data.img", 8, "/var"), own])), "", "the upgrade adds a list");
        assert!(describe(&sized(&before, 8), &sized(&before, 9))[0].starts_with("only the reservation changes"));
        let absent = describe(&sized(&before, 8), &sized(&Runner::new("/absent"), 4));
        assert_eq!(absent, ["no image is shrunk or deleted: copy /absent to this host for details"]);
    }
}
