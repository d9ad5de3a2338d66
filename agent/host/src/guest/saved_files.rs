//! Small files that a guest saves. The guest writes them to a dedicated disk in the VM's working directory, and the
//! agent uploads them to the cluster. `modules/guest/saved-files.sh` describes the disk format.

use std::fs::{File, Permissions};
use std::io::{self, Read as _};
use std::os::unix::fs::{PermissionsExt as _, fchown};
use std::path::Path;

use blixard_model::command::{MAX_SAVED_BYTES, SavedFiles};
use blixard_model::types::{Generation, Hash};
use blixard_sys::atomic_file::{self, Readers};
use blixard_sys::ignore_missing;
use rustix::fs::OFlags;

use crate::files::open_file;
use crate::run_dir::FileError;
use crate::runner::Runner;

/// The disk's file name. It cannot collide with a volume, because volume names do not start with a dot.
pub const DISK: &str = ".saved-files";
/// The file next to the disk that holds the generation of the placement that the disk was created for.
const GENERATION_FILE: &str = ".saved-files.generation";
const MAX_GENERATION_BYTES: u64 = 20;
const MAGIC: &str = "blixard-files";
const HEADER_BYTES: usize = 4096;

/// Parses the disk's header: the sequence number, and the archive's length and hash.
fn read_header(disk: &mut File) -> Option<(u64, u64, String)> {
    let mut head = [0; HEADER_BYTES];
    disk.read_exact(&mut head).ok()?;
    let mut words = std::str::from_utf8(&head).ok()?.lines().next()?.strip_prefix(MAGIC)?.split(' ').skip(1);
    Some((words.next()?.parse().ok()?, words.next()?.parse().ok()?, words.next()?.to_owned()))
}

/// Returns the sequence number of the files on a disk.
pub fn sequence_number(disk: &Path) -> Option<u64> {
    read_header(&mut open_file(disk, OFlags::RDONLY).ok()?).map(|(number, ..)| number)
}

/// Returns the files on a disk if their sequence number exceeds `after`. Ignores a corrupt or partly written archive.
pub fn read(disk: &Path, after: u64) -> Option<SavedFiles> {
    let mut disk = open_file(disk, OFlags::RDONLY).ok()?;
    let (number, bytes, hash) = read_header(&mut disk).filter(|(number, ..)| *number > after)?;
    let Some(bytes) = usize::try_from(bytes).ok().filter(|bytes| *bytes <= MAX_SAVED_BYTES) else {
        return Some(SavedFiles { number, archive: Vec::new(), refused_bytes: bytes });
    };
    let mut archive = vec![0; bytes];
    disk.read_exact(&mut archive).ok()?;
    (Hash::of(&archive).to_string() == hash).then_some(SavedFiles { number, archive, refused_bytes: 0 })
}

/// Returns a disk image that contains `saved`.
pub fn image(saved: &SavedFiles) -> Vec<u8> {
    let head = format!("{MAGIC} {} {} {}", saved.number, saved.archive.len(), Hash::of(&saved.archive));
    let mut image = format!("{head:<width$}\n", width = HEADER_BYTES - 1).into_bytes();
    image.extend(&saved.archive);
    image.resize(HEADER_BYTES + MAX_SAVED_BYTES, 0);
    image
}

/// Creates the disk for a starting VM from the cluster's copy of the files. Runs as the VM user. Newer files on an
/// existing disk are kept if the VM has not run on another host in the meantime. That is certain for the next generation,
/// and for the `successor` of a guest that was running here.
///
/// # Errors
/// [`FileError::Write`].
pub fn install(
    runner: &Runner,
    work_dir: &Path,
    current_generation: Generation,
    successor: Option<Generation>,
    cluster_copy: Option<SavedFiles>,
) -> Result<(), FileError> {
    if !runner.saves_files() {
        return Ok(());
    }
    let disk = work_dir.join(DISK);
    let generation = work_dir.join(GENERATION_FILE);
    let before = read_generation(&generation);
    // A deleted and recreated VM may also have the next generation, but the cluster has no files for it.
    let is_next = |before: Generation| before.0 + 1 == current_generation.0 || successor == Some(current_generation);
    let follows = before.is_some_and(is_next) && cluster_copy.is_some();
    let saved = cluster_copy.unwrap_or_default();
    let is_newer = || read(&disk, saved.number).is_some_and(|newer| newer.refused_bytes == 0);
    if !((before == Some(current_generation) || follows) && is_newer()) {
        write(&disk, &image(&saved))?;
    }
    write(&generation, current_generation.to_string().as_bytes())
}

/// Lets the group `reader` read the disk, if there is one. Runs as the VM user, who must be in that group.
///
/// The VM's own group will not do: it is `kvm` by default, which has other members.
///
/// # Errors
/// [`FileError::Write`].
pub fn share_with(work_dir: &Path, reader: u32) -> Result<(), FileError> {
    let path = work_dir.join(DISK);
    let share = || {
        let disk = open_file(&path, OFlags::RDONLY)?;
        fchown(&disk, None, Some(reader))?;
        disk.set_permissions(Permissions::from_mode(0o640))
    };
    ignore_missing(share()).map_err(|source| FileError::Write { path, source })
}

fn read_generation(path: &Path) -> Option<Generation> {
    let file = open_file(path, OFlags::RDONLY).ok()?;
    io::read_to_string(file.take(MAX_GENERATION_BYTES)).ok()?.parse().ok().map(Generation)
}

fn write(path: &Path, contents: &[u8]) -> Result<(), FileError> {
    atomic_file::replace(path, contents, Readers::Owner)
        .map_err(|source| FileError::Write { path: path.to_owned(), source })
}

#[cfg(test)]
mod script_tests;

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn saved(number: u64, text: &str) -> SavedFiles {
        SavedFiles { number, archive: text.into(), refused_bytes: 0 }
    }

    /// Returns the files that a guest sees after a start with `generation`, if the cluster's copy is `given`.
    fn started(dir: &Path, generation: u64, given: Option<SavedFiles>) -> Option<SavedFiles> {
        install(&Runner::new(dir), dir, Generation(generation), None, given).unwrap();
        read(&dir.join(DISK), 0)
    }

    #[test]
    fn a_vm_starts_with_the_newest_intact_files() {
        let dir = tempfile::tempdir().unwrap();
        let disk = dir.path().join(DISK);
        let dir = dir.path();
        assert!(started(dir, 1, None).is_none() && !disk.exists(), "its guest saves nothing");
        fs::create_dir(dir.join("bin")).unwrap();
        fs::write(dir.join("bin/blixard-saved-files"), "").unwrap();
        assert_eq!(started(dir, 1, None), None, "there is nothing yet");
        fs::write(&disk, image(&saved(2, "two"))).unwrap();
        assert_eq!(started(dir, 1, Some(saved(1, "one"))), Some(saved(2, "two")), "its host lost power");
        assert_eq!(started(dir, 2, Some(saved(1, "one"))), Some(saved(2, "two")), "the VM has another runner");
        assert_eq!((sequence_number(&disk), read(&disk, 2)), (Some(2), None));
        // The guest was writing when its host lost power.
        let mut half = image(&saved(3, "three"));
        half[HEADER_BYTES] ^= 1;
        fs::write(&disk, half).unwrap();
        assert_eq!(started(dir, 2, Some(saved(2, "two"))), Some(saved(2, "two")));
        let head = format!("{:<4095}\n", format!("{MAGIC} 4 300000 -"));
        fs::write(&disk, head).unwrap();
        assert_eq!(read(&disk, 2), Some(SavedFiles { number: 4, archive: Vec::new(), refused_bytes: 300_000 }));
        assert_eq!(started(dir, 2, Some(saved(2, "two"))), Some(saved(2, "two")));
    }

    #[test]
    fn local_files_are_discarded_after_a_vm_ran_elsewhere_or_was_removed() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        fs::create_dir(dir.join("bin")).unwrap();
        fs::write(dir.join("bin/blixard-saved-files"), "").unwrap();
        started(dir, 5, None);
        fs::write(dir.join(DISK), image(&saved(8, "cut off"))).unwrap();
        assert_eq!(started(dir, 7, Some(saved(6, "since then"))), Some(saved(6, "since then")));
        assert_eq!(started(dir, 8, None), None, "another VM of that name");
    }

    #[test]
    fn the_successor_of_a_running_guest_keeps_its_last_save_although_generations_were_skipped() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        fs::create_dir(dir.join("bin")).unwrap();
        fs::write(dir.join("bin/blixard-saved-files"), "").unwrap();
        for (generation, expected) in [(7, saved(2, "last")), (9, saved(1, "uploaded"))] {
            started(dir, 5, None);
            fs::write(dir.join(DISK), image(&saved(2, "last"))).unwrap();
            install(&Runner::new(dir), dir, Generation(generation), Some(Generation(7)), Some(saved(1, "uploaded")))
                .unwrap();
            assert_eq!(read(&dir.join(DISK), 0), Some(expected));
        }
    }

    #[test]
    fn no_file_is_written_through_a_link() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::create_dir(at("bin")).and_then(|()| fs::write(at("bin/blixard-saved-files"), "")).unwrap();
        fs::write(at("volume"), "rows").unwrap();
        for name in [DISK, GENERATION_FILE] {
            std::os::unix::fs::symlink("volume", at(name)).unwrap();
            std::os::unix::fs::symlink("volume", at(&format!("{name}.tmp"))).unwrap();
        }
        assert_eq!(started(dir.path(), 1, Some(saved(1, "one"))), Some(saved(1, "one")));
        assert_eq!(fs::read_to_string(at("volume")).unwrap(), "rows");
    }

    #[test]
    fn a_symlink_or_fifo_is_ignored_without_blocking() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::write(at("disk"), image(&saved(1, "one"))).unwrap();
        std::os::unix::fs::symlink(at("disk"), at("link")).unwrap();
        rustix::fs::mknodat(rustix::fs::CWD, at("pipe"), rustix::fs::FileType::Fifo, 0o600.into(), 0).unwrap();
        assert_eq!(["disk", "link", "pipe"].map(|name| read(&at(name), 0).is_some()), [true, false, false]);
    }
}
