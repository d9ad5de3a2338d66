//! Measures a directory tree, and detects whether it changes.

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{OFlags, SeekFrom, lgetxattr, llistxattr, llistxattr_query, seek};
use rustix::io::Errno;

use super::ext4::BLOCK_BYTES;
use crate::files::open_file;
use crate::import::error::ImportSourceError;
use crate::import::workspace::Workspace;
use crate::shell::word;
use crate::volumes::BLOCK;

/// An upper bound for an inode, a spare inode and a directory entry.
const ENTRY_BYTES: u64 = 1024;
/// Extended attributes up to this size fit in one block, with room to spare.
const MAX_SMALL_ATTRIBUTES_BYTES: usize = 3500;
/// The number of paths that a warning lists.
const MAX_LISTED: usize = 20;

const SOCKETS: &str = "sockets were left out, except for their names; programs create them again";
const TIMES: &str = "modification times outside the years 1902 to 2037 may not be kept";
const MAPPED: &str = "9p stored the guest's owners and modes in user.virtfs attributes, which a volume does not apply";
const MOUNTS: &str = "the contents of other mounted file systems were included";

/// Extended attributes by name.
pub type Attributes = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Default)]
pub struct DirectorySurvey {
    pub entries: u64,
    /// The space that the tree needs in ext4.
    pub bytes: u64,
    /// The total length of the regular files.
    pub file_bytes: u64,
    pub has_large_attributes: bool,
    /// A hash that differs after any change to the tree.
    pub version: [u8; 32],
    /// For each remark, the number of entries that it applies to, and the first of them.
    remarks: BTreeMap<&'static str, (usize, Vec<String>)>,
}

impl DirectorySurvey {
    /// Walks the tree at the canonical path `root`, without following symbolic links.
    pub fn of(root: &Path, workspace: &Workspace<'_>) -> Result<Self, ImportSourceError> {
        if workspace.directory.canonicalize().is_ok_and(|volumes| volumes.starts_with(root)) {
            let hint = "import only the directory with the VM's data".to_owned();
            return Err(ImportSourceError::Unsupported { what: "a directory that contains this host's volumes", hint });
        }

        let mut walk = Walk { pending: vec![(root.to_owned(), None)], ..Walk::default() };
        while let Some((path, parent_device)) = walk.pending.pop() {
            workspace.progress.check()?;
            match walk.visit(&path, parent_device) {
                Ok(()) => {}
                // A running program has removed the entry. That changes its directory, so the version still shows it.
                Err(error) if error.kind() == io::ErrorKind::NotFound && parent_device.is_some() => {}
                Err(source) => return Err(ImportSourceError::ReadEntry { path, source }),
            }
        }
        Ok(Self { version: walk.version.finalize().into(), ..walk.survey })
    }

    pub fn warnings(&self) -> Vec<String> {
        let warning = |(remark, (count, paths)): (&&str, &(usize, Vec<String>))| {
            let more = if *count > paths.len() { format!(" and {} more", count - paths.len()) } else { String::new() };
            format!("{remark}: {}{more}", paths.join(", "))
        };
        self.remarks.iter().map(warning).collect()
    }

    fn add(&mut self, path: &Path, entry: &Metadata) -> io::Result<()> {
        let attributes = attributes(path)?;
        let attribute_bytes: usize = attributes.iter().map(|(name, value)| 20 + name.len() + value.len()).sum();
        self.has_large_attributes |= attribute_bytes > MAX_SMALL_ATTRIBUTES_BYTES;
        let data_bytes = if entry.is_file() {
            self.file_bytes = self.file_bytes.saturating_add(entry.len());
            data_bytes(path, entry)?
        } else {
            u64::from(entry.is_dir() || entry.len() >= 60)
        };
        self.entries += 1;
        self.bytes += ENTRY_BYTES + data_bytes.next_multiple_of(BLOCK_BYTES);
        self.bytes += (attribute_bytes as u64).next_multiple_of(BLOCK_BYTES);
        for (remark, applies) in [
            (SOCKETS, entry.file_type().is_socket()),
            (TIMES, i32::try_from(entry.mtime()).is_err()),
            (MAPPED, attributes.keys().any(|name| name.starts_with(b"user.virtfs."))),
        ] {
            if applies {
                self.remark(remark, path);
            }
        }
        Ok(())
    }

    fn remark(&mut self, remark: &'static str, path: &Path) {
        let (count, paths) = self.remarks.entry(remark).or_default();
        *count += 1;
        if paths.len() < MAX_LISTED {
            paths.push(word(path));
        }
    }
}

/// A survey in progress.
#[derive(Default)]
struct Walk {
    survey: DirectorySurvey,
    version: blake3::Hasher,
    /// The device and inode of each visited file that has several links.
    linked: HashSet<(u64, u64)>,
    /// The entries left to visit, each with the device of its directory. The root has none.
    pending: Vec<(PathBuf, Option<u64>)>,
}

impl Walk {
    /// Adds an entry to the survey, and queues its children.
    fn visit(&mut self, path: &Path, parent_device: Option<u64>) -> io::Result<()> {
        let entry = fs::symlink_metadata(path)?;
        let stamp = (entry.ino(), entry.len(), entry.ctime(), entry.ctime_nsec());
        self.version.update(path.as_os_str().as_bytes()).update(format!("\0{stamp:?}").as_bytes());

        if entry.is_dir() {
            for name in names(path)? {
                self.pending.push((path.join(name), Some(entry.dev())));
            }
            if parent_device.is_some_and(|device| device != entry.dev()) {
                self.survey.remark(MOUNTS, path);
            }
        }

        // A further link to a file needs no space for its data.
        if entry.is_file() && entry.nlink() > 1 && !self.linked.insert((entry.dev(), entry.ino())) {
            self.survey.bytes += ENTRY_BYTES;
            return Ok(());
        }
        self.survey.add(path, &entry)
    }
}

/// Returns the sorted names in a directory.
pub fn names(directory: &Path) -> io::Result<Vec<OsString>> {
    let mut names = fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name())).collect::<io::Result<Vec<_>>>()?;
    names.sort();
    Ok(names)
}

/// Returns the extended attributes of an entry, including its ACLs.
pub fn attributes(path: &Path) -> io::Result<Attributes> {
    /// The kernel's limit for a value and for the list of names.
    const MAX_BYTES: usize = 64 << 10;
    if matches!(llistxattr_query(path), Ok(0) | Err(Errno::NOTSUP)) {
        return Ok(Attributes::new());
    }
    let mut list = vec![0_u8; MAX_BYTES];
    let mut value = vec![0_u8; MAX_BYTES];
    let mut all = Attributes::new();
    let length = llistxattr(path, &mut list[..])?;
    for name in list[..length].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        let length = lgetxattr(path, name, &mut value[..])?;
        all.insert(name.to_vec(), value[..length].to_vec());
    }
    Ok(all)
}

/// Returns the size of a file without its holes. Its block count is too low on a file system that compresses.
fn data_bytes(path: &Path, entry: &Metadata) -> io::Result<u64> {
    if entry.blocks() * BLOCK >= entry.len() {
        return Ok(entry.len());
    }
    let file = open_file(path, OFlags::RDONLY)?;
    let mut at = 0;
    let mut bytes = 0;
    loop {
        let start = match seek(&file, SeekFrom::Data(at)) {
            Ok(start) => start,
            Err(Errno::NXIO) => return Ok(bytes),
            Err(_) => return Ok(entry.len()),
        };
        at = seek(&file, SeekFrom::Hole(start))?.max(start + 1);
        bytes += (at - start).next_multiple_of(BLOCK_BYTES);
    }
}
