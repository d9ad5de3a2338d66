//! Finds the volumes of an instance that a backup or snapshot does not contain, so that it can name them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use crate::volumes::cleanup::RUNTIME_DISKS;
use crate::volumes::dedicated::is_reserved;
use crate::volumes::is_image;
use crate::volumes::note::Note;

/// Limits on the search for images that no runner lists. A subdirectory may hold any number of other files.
const MAX_DEPTH: usize = 3;
const MAX_ENTRIES: usize = 1000;

/// Returns a warning for each volume in or beyond `directory` that is neither among `images` nor `excluded`, and
/// for each exclusion that matches nothing.
pub fn warnings(directory: &Path, note: &Note, images: &BTreeSet<String>, excluded: &[String]) -> Vec<String> {
    let mut reasons = reasons_to_leave_out(directory, note);

    let mut warnings = Vec::new();
    for image in excluded {
        if reasons.remove(image).is_none() && !directory.join(image).exists() {
            warnings.push(format!("backups.exclude lists {image:?}, but the VM has no such volume"));
        }
    }

    reasons.retain(|image, _| !images.contains(image));
    warnings.extend(reasons.into_iter().map(|(image, reason)| format!("{image:?} was left out, because {reason}")));
    warnings
}

/// Returns the instance's possible volumes, each with the reason that applies if a backup does not contain it.
fn reasons_to_leave_out(directory: &Path, note: &Note) -> BTreeMap<String, &'static str> {
    let mut reasons = BTreeMap::new();
    let elsewhere = "it is hidden, or not directly in the instance's directory";
    match &note.declared {
        Some(declared) => {
            // A read-only volume holds no data of the guest.
            for volume in declared.iter().filter(|volume| !volume.read_only) {
                reasons.insert(volume.image.clone(), elsewhere);
            }
        }
        None => reasons.extend(nested_images(directory).into_iter().map(|image| (image, elsewhere))),
    }

    // Earlier volumes and symlinks may be volumes too.
    let mut candidates: Vec<_> = reasons.keys().chain(note.volumes.keys()).cloned().collect();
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
        let is_top_level_and_visible = !image.contains('/') && !image.starts_with('.');
        let reason = match fs::metadata(directory.join(&image)) {
            Ok(file) if file.file_type().is_block_device() => "it is a block device",
            Ok(file) if file.is_file() && (file.len() == 0 || is_top_level_and_visible) => "it holds no volume yet",
            Ok(_) => continue,
            Err(_) => "it is missing",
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
    fn volumes_outside_the_backup_are_named_with_or_without_a_list() {
        let dir = tempfile::tempdir().unwrap();
        for file in ["data.img", "disks/a.img", "disks/notes.txt", ".scratch/0.img"] {
            crate::run_dir::write_bytes(&dir.path().join(file), b"data").unwrap();
        }
        symlink("/unmounted/big.img", dir.path().join("big.img")).unwrap();
        symlink("/proc/self/fd/100", dir.path().join("credentials.disk")).unwrap();
        let named = |declared| {
            let warnings =
                warnings(dir.path(), &Note { declared, ..Note::default() }, &["data.img".to_owned()].into(), &[]);
            warnings.iter().map(|warning| warning.split('"').nth(1).unwrap().to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(named(None), ["big.img", "disks/a.img"]);
        let declared = ["data.img", "/dev/null"].map(|image| volume(image, 1, "/var"));
        assert_eq!(named(Some(declared.into())), ["/dev/null", "big.img"]);
    }
}
