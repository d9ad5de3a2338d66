//! Finds the volumes of an instance that a backup or snapshot does not contain.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use crate::runner::{RUNTIME_DISKS, Runner, declared_volumes};
use crate::volumes::dedicated::is_reserved;
use crate::volumes::is_image;
use crate::volumes::note::Note;

/// Limits on the search for images that no runner lists. A subdirectory may hold any number of other files.
const MAX_DEPTH: usize = 3;
const MAX_ENTRIES: usize = 1000;

const ELSEWHERE: &str = "it is hidden, or not directly in the instance's directory";

/// What a copy of an instance's images does not contain, apart from the excluded volumes.
#[derive(Debug, Default)]
pub struct LeftOut {
    /// The volumes that have or had data of the guest, each with the reason.
    pub volumes: BTreeMap<String, &'static str>,
    /// The files that may be volumes or have not been created yet, and the exclusions that match nothing.
    pub warnings: Vec<String>,
}

impl LeftOut {
    /// Finds the volumes in or beyond `directory` that are neither among `images` nor `excluded`.
    pub fn find(directory: &Path, note: &Note, images: &BTreeSet<String>, excluded: &[String]) -> Self {
        let mut reasons = reasons_to_leave_out(directory, note);
        let mut found = Self::default();
        for image in excluded {
            let is_known = reasons.remove(image).is_some() || note.volumes.contains_key(image);
            if !is_known && !directory.join(image).exists() {
                found.warnings.push(format!("backups.exclude lists {image:?}, but the VM has no such volume"));
            }
        }
        reasons.retain(|image, _| !images.contains(image));

        let lost = note.lost_images(|image| !images.contains(image) && !excluded.iter().any(|other| other == image));
        let truncated = note.truncated_images(directory);
        for image in lost {
            reasons.remove(&image);
            let reason = if truncated.contains_key(&image) { "it is truncated" } else { "it is missing" };
            found.volumes.insert(image, reason);
        }

        for (image, reason) in reasons {
            if is_out_of_reach(directory, &image) && is_used(note, &image) {
                found.volumes.insert(image, reason);
            } else {
                found.warnings.push(warning(&image, reason));
            }
        }
        found
    }
}

pub fn warning(image: &str, reason: &str) -> String {
    format!("{image:?} was left out, because {reason}")
}

fn is_top_level_and_visible(image: &str) -> bool {
    !image.contains('/') && !image.starts_with('.')
}

/// Returns whether a backup cannot contain `image`, whatever the guest has written to it.
fn is_out_of_reach(directory: &Path, image: &str) -> bool {
    let path = directory.join(image);
    !is_top_level_and_visible(image) || path.symlink_metadata().is_ok() && !path.is_file()
}

/// Returns whether the runner of the last start gives `image` to its guest.
fn is_used(note: &Note, image: &str) -> bool {
    match &note.declared {
        Some(declared) => declared_volumes::find(declared, image).is_some_and(|volume| !volume.read_only),
        None => note.runner.as_ref().is_some_and(|runner| Runner::of(runner).script().mentions(image)),
    }
}

/// Returns the instance's possible volumes, each with the reason that applies if a backup does not contain it.
fn reasons_to_leave_out(directory: &Path, note: &Note) -> BTreeMap<String, &'static str> {
    let mut reasons = BTreeMap::new();
    match &note.declared {
        Some(declared) => {
            // A read-only volume holds no data of the guest.
            for volume in declared.iter().filter(|volume| !volume.read_only) {
                reasons.insert(volume.image.clone(), ELSEWHERE);
            }
        }
        None => reasons.extend(nested_images(directory).into_iter().map(|image| (image, ELSEWHERE))),
    }

    // Earlier volumes and symlinks may be volumes too.
    let earlier = note.volumes.keys().filter(|image| directory.join(image).symlink_metadata().is_ok());
    let mut candidates: Vec<_> = reasons.keys().chain(earlier).cloned().collect();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.path().is_symlink()
            && let Ok(name) = entry.file_name().into_string()
            && !RUNTIME_DISKS.contains(&name.as_str())
        {
            candidates.push(name);
        }
    }

    // The file itself may show a more specific reason.
    for image in candidates {
        if !is_top_level_and_visible(&image) {
            reasons.entry(image).or_insert(ELSEWHERE);
            continue;
        }
        let reason = match fs::metadata(directory.join(&image)) {
            Ok(file) if file.file_type().is_block_device() => "it is a block device",
            Ok(file) if file.is_file() => "it holds no volume yet",
            Ok(_) => continue,
            // A job cannot see devices.
            Err(_) if directory.join(&image).is_symlink() => "it is a link to a device, or to a missing file",
            Err(_) => "it does not exist",
        };
        reasons.insert(image, reason);
    }
    reasons
}

/// Returns the relative paths of the files below `directory` that look like images.
fn nested_images(directory: &Path) -> Vec<String> {
    let mut found = Vec::new();
    let mut pending = vec![(String::new(), MAX_DEPTH)];
    let mut budget = MAX_ENTRIES;
    while let Some((prefix, depth)) = pending.pop() {
        for entry in fs::read_dir(directory.join(&prefix)).into_iter().flatten().flatten().take(budget) {
            budget -= 1;
            let path = format!("{prefix}{}", entry.file_name().to_string_lossy());
            if RUNTIME_DISKS.contains(&path.as_str()) || is_reserved(&path) {
                continue;
            }
            match entry.metadata() {
                Ok(file) if file.is_dir() && depth > 0 => pending.push((format!("{path}/"), depth - 1)),
                Ok(file) if file.is_file() && is_image(&path, file.len()) => found.push(path),
                _ => {}
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::runner::tests::volume;

    #[test]
    fn only_a_volume_in_use_is_lacking_and_any_other_is_a_warning() {
        let dir = tempfile::tempdir().unwrap();
        for file in ["data.img", "disks/a.img", "disks/notes.txt", ".scratch/0.img"] {
            crate::run_dir::write_bytes(&dir.path().join(file), b"data").unwrap();
        }
        symlink("/unmounted/big.img", dir.path().join("big.img")).unwrap();
        symlink("/proc/self/fd/100", dir.path().join("credentials.disk")).unwrap();
        let named = |declared| {
            let note = Note { declared, ..Note::default() };
            let LeftOut { volumes, warnings } = LeftOut::find(dir.path(), &note, &["data.img".to_owned()].into(), &[]);
            let warned: Vec<_> = warnings.iter().map(|warning| warning.split('"').nth(1).unwrap()).collect();
            [Vec::from_iter(volumes.into_keys()).join(" "), warned.join(" ")]
        };
        assert_eq!(named(None), ["", "big.img disks/a.img"]);
        let declared =
            ["data.img", "/dev/sdz", "big.img", "disks/a.img", "new.img"].map(|image| volume(image, 1, "/var"));
        assert_eq!(named(Some(declared.into())), ["/dev/sdz big.img disks/a.img", "new.img"]);
    }
}
