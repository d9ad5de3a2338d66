//! The small files that a guest saves. It writes them to a disk of its own in the VM's working directory, from where the agent
//! takes them to the cluster. `modules/guest/saved-files.sh` says how the disk looks.

use std::fs::{self, File, Permissions};
use std::io::{self, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use blixard_core::command::{MAX_SAVED_BYTES, SavedFiles};
use blixard_core::types::{Generation, Hash};
use rustix::fs::{Mode, OFlags};

use crate::run_dir::{self, FileError};

/// The disk's name. No volume's begins with a dot.
pub const DISK: &str = ".saved-files";
/// The generation of the placement for which the disk was made, beside it.
const OF: &str = ".saved-files.generation";
/// The script by which a runner says that its guest saves files.
const MARK: &str = "bin/blixard-saved-files";
const KIND: &str = "blixard-files";
const HEAD: usize = 4096;

/// Opens a file that belongs to a VM's user, who may have put something else there.
///
/// # Errors
/// Those of the file system, or `InvalidData` for anything but a regular file.
pub fn open(disk: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(disk, flags, Mode::empty())?);
    if file.metadata()?.is_file() { Ok(file) } else { Err(io::ErrorKind::InvalidData.into()) }
}

/// The first line of a disk: the number of its files, the length of their archive, and its hash.
fn head(disk: &mut File) -> Option<(u64, u64, String)> {
    let mut head = [0; HEAD];
    disk.read_exact(&mut head).ok()?;
    let mut words = std::str::from_utf8(&head).ok()?.lines().next()?.strip_prefix(KIND)?.split(' ').skip(1);
    Some((words.next()?.parse().ok()?, words.next()?.parse().ok()?, words.next()?.to_owned()))
}

/// The number of the files on a disk.
pub fn number(disk: &Path) -> Option<u64> {
    head(&mut open(disk).ok()?).map(|(number, ..)| number)
}

/// The files on a disk, if they are newer than this number. An archive that is damaged, or half written, is none.
pub fn read(disk: &Path, after: u64) -> Option<SavedFiles> {
    let mut disk = open(disk).ok()?;
    let (number, bytes, hash) = head(&mut disk).filter(|(number, ..)| *number > after)?;
    let Some(bytes) = usize::try_from(bytes).ok().filter(|bytes| *bytes <= MAX_SAVED_BYTES) else {
        return Some(SavedFiles { number, archive: Vec::new(), refused_bytes: bytes });
    };
    let mut archive = vec![0; bytes];
    disk.read_exact(&mut archive).ok()?;
    (Hash::of(&archive).to_string() == hash).then_some(SavedFiles { number, archive, refused_bytes: 0 })
}

/// The disk with these files on it.
pub fn image(saved: &SavedFiles) -> Vec<u8> {
    let head = format!("{KIND} {} {} {}", saved.number, saved.archive.len(), Hash::of(&saved.archive));
    let mut image = format!("{head:<width$}\n", width = HEAD - 1).into_bytes();
    image.extend(&saved.archive);
    image.resize(HEAD + MAX_SAVED_BYTES, 0);
    image
}

/// Makes the disk of a VM that starts, as its user, with the files that the cluster has. Newer ones on it stay if the VM was
/// nowhere else since.
///
/// # Errors
/// [`FileError::Write`].
pub fn hand_over(
    runner: &Path,
    work_dir: &Path,
    now: Generation,
    of_cluster: Option<SavedFiles>,
) -> Result<(), FileError> {
    if !runner.join(MARK).exists() {
        return Ok(());
    }
    let (disk, generation) = (work_dir.join(DISK), work_dir.join(OF));
    let before = fs::read_to_string(&generation).ok().and_then(|text| text.parse().ok()).map(Generation);
    // One that was removed and is declared anew may follow the old one by number, and the cluster has nothing of it.
    let follows = before.is_some_and(|before| before.0 + 1 == now.0) && of_cluster.is_some();
    let saved = of_cluster.unwrap_or_default();
    let is_newer = || read(&disk, saved.number).is_some_and(|newer| newer.refused_bytes == 0);
    if !((before == Some(now) || follows) && is_newer()) {
        run_dir::write_bytes(&disk, &image(&saved))?;
        // The agent is in the group of the VMs.
        let opened = fs::set_permissions(&disk, Permissions::from_mode(0o640));
        opened.map_err(|source| FileError::Write { path: disk, source })?;
    }
    run_dir::write_bytes(&generation, now.to_string().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn saved(number: u64, text: &str) -> SavedFiles {
        SavedFiles { number, archive: text.into(), refused_bytes: 0 }
    }

    /// The files that a guest finds after a start with this generation, where the cluster has `given`.
    fn started(dir: &Path, generation: u64, given: Option<SavedFiles>) -> Option<SavedFiles> {
        hand_over(dir, dir, Generation(generation), given).unwrap();
        read(&dir.join(DISK), 0)
    }

    #[test]
    fn a_vm_starts_with_the_newest_files_that_are_whole() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, disk) = (dir.path(), dir.path().join(DISK));
        assert!(started(dir, 1, None).is_none() && !disk.exists(), "its guest saves nothing");
        fs::create_dir(dir.join("bin")).unwrap();
        fs::write(dir.join(MARK), "").unwrap();
        assert_eq!(started(dir, 1, None), None, "there is nothing yet");
        fs::write(&disk, image(&saved(2, "two"))).unwrap();
        assert_eq!(started(dir, 1, Some(saved(1, "one"))), Some(saved(2, "two")), "its host lost power");
        assert_eq!(started(dir, 2, Some(saved(1, "one"))), Some(saved(2, "two")), "it has another runner");
        assert_eq!((number(&disk), read(&disk, 2)), (Some(2), None));
        // The guest was writing when its host lost power.
        let mut half = image(&saved(3, "three"));
        half[HEAD] ^= 1;
        fs::write(&disk, half).unwrap();
        assert_eq!(started(dir, 2, Some(saved(2, "two"))), Some(saved(2, "two")));
        let head = format!("{:<4095}\n", format!("{KIND} 4 300000 -"));
        fs::write(&disk, head).unwrap();
        assert_eq!(read(&disk, 2), Some(SavedFiles { number: 4, archive: Vec::new(), refused_bytes: 300_000 }));
        assert_eq!(started(dir, 2, Some(saved(2, "two"))), Some(saved(2, "two")));
    }

    #[test]
    fn files_from_before_a_vm_was_elsewhere_or_removed_are_void() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        fs::create_dir(dir.join("bin")).unwrap();
        fs::write(dir.join(MARK), "").unwrap();
        started(dir, 5, None);
        fs::write(dir.join(DISK), image(&saved(8, "cut off"))).unwrap();
        assert_eq!(started(dir, 7, Some(saved(6, "since then"))), Some(saved(6, "since then")));
        assert_eq!(started(dir, 8, None), None, "another VM of that name");
    }

    #[test]
    fn something_else_than_a_file_stops_nobody() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::write(at("disk"), image(&saved(1, "one"))).unwrap();
        std::os::unix::fs::symlink(at("disk"), at("link")).unwrap();
        rustix::fs::mknodat(rustix::fs::CWD, at("pipe"), rustix::fs::FileType::Fifo, 0o600.into(), 0).unwrap();
        assert_eq!(["disk", "link", "pipe"].map(|name| read(&at(name), 0).is_some()), [true, false, false]);
    }
}
