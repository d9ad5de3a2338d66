//! Extracts a tar archive from a guest, which may be hostile.
//!
//! Every path is opened one name at a time, and never through a link, so nothing outside the target can change.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Component, Path, PathBuf};

use blixard_host::shell::word;
use rustix::fs::{self, AtFlags, CWD, Gid, Mode, OFlags, Timespec, Timestamps, Uid};
use rustix::io::Errno;
use tar::{Archive, Entry, EntryType, Header};

const SET_ID_BITS: u32 = 0o6000;
const OPEN_DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::RDONLY).union(OFlags::CLOEXEC);

#[derive(Debug, thiserror::Error)]
pub enum ExtractError {
    #[error("cannot read the files of the source")]
    Read(#[source] io::Error),
    #[error("the guest has sent {}, which was not requested", word(.0))]
    Unexpected(PathBuf),
    #[error("several files match, but {} was not a directory", word(.0))]
    NoDirectory(PathBuf),
    #[error("{} is a directory\nhint: add -r", word(.0))]
    NotRecursive(PathBuf),
    #[error("cannot write {}", word(path))]
    Write { path: PathBuf, source: io::Error },
}

/// What the first entry of an archive is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Top {
    /// What the user has named. The guest has followed any link, and the user's next command might follow one here.
    Named,
    /// A match of a wildcard, which may be a link.
    Match,
    /// A directory of which only the contents are wanted, and not its owner and mode.
    Contents,
}

/// Extracts an archive of one file or directory, which becomes `target`. An existing directory keeps its other files. Returns
/// warnings.
pub fn extract(archive: impl Read, target: &Path, top: Top) -> Result<Vec<String>, ExtractError> {
    let mut extraction =
        Extraction::new(target).map_err(|source| ExtractError::Write { path: target.to_owned(), source })?;
    for entry in Archive::new(archive).entries().map_err(ExtractError::Read)? {
        extraction.add(&mut entry.map_err(ExtractError::Read)?, top)?;
    }

    // A directory gets its attributes last, because its entries change its time, and its mode may keep them out.
    for (names, attributes) in
        extraction.directories.iter().rev().filter(|(names, _)| top != Top::Contents || names.len() > 1)
    {
        let applied = extraction.open_directory(names).and_then(|directory| attributes.apply(&directory));
        applied.map_err(|source| extraction.write_error(names, source))?;
    }
    Ok(extraction.warnings)
}

/// A path in the target's parent directory. The first name is the target's.
type Names = Vec<OsString>;

struct Extraction {
    parent_path: PathBuf,
    parent: OwnedFd,
    target_name: OsString,
    /// The name that all paths in the archive start with.
    top_name: Option<OsString>,
    directories: Vec<(Names, Attributes)>,
    warnings: Vec<String>,
}

impl Extraction {
    fn new(target: &Path) -> io::Result<Self> {
        // The user's own path may lead through links, or end with `.`.
        let target = if target.ends_with("..") || target.as_os_str().as_encoded_bytes().ends_with(b"/.") {
            target.canonicalize()?
        } else {
            std::path::absolute(target)?
        };
        let (parent_path, target_name) = match (target.parent(), target.file_name()) {
            (Some(parent), Some(name)) => (parent.to_owned(), name.to_owned()),
            _ => (target, ".".into()),
        };
        let parent = fs::openat(CWD, &parent_path, OFlags::DIRECTORY | OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        Ok(Self { parent_path, parent, target_name, top_name: None, directories: Vec::new(), warnings: Vec::new() })
    }

    fn add(&mut self, entry: &mut Entry<'_, impl Read>, top: Top) -> Result<(), ExtractError> {
        let names = self.resolve(&entry.path().map_err(ExtractError::Read)?)?;
        let link = entry.link_name().map_err(ExtractError::Read)?.unwrap_or_default().into_owned();
        let mut attributes = Attributes::of(entry.header()).map_err(ExtractError::Read)?;

        let written = match entry.header().entry_type() {
            EntryType::Directory => {
                self.directories.push((names.clone(), attributes));
                self.create_directory(&names)
            }
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                // Anyone on this machine could otherwise run the guest's program as root.
                if attributes.mode & SET_ID_BITS != 0 {
                    attributes.mode &= !SET_ID_BITS;
                    self.warn(&names, "was copied without its setuid and setgid bits");
                }
                self.create_file(&names, entry, &attributes)
            }
            EntryType::Symlink if names.len() > 1 || top == Top::Match => {
                self.create_symlink(&names, &link, &attributes)
            }
            EntryType::Link => {
                let original = self.resolve(&link)?;
                self.create_hard_link(&names, &original)
            }
            _ => {
                self.warn(&names, "was left out, because it is a special file");
                Ok(())
            }
        };
        written.map_err(|source| self.write_error(&names, source))
    }

    /// Returns where a path of the archive belongs.
    fn resolve(&mut self, path: &Path) -> Result<Names, ExtractError> {
        let mut names = Names::new();
        for part in path.components() {
            match part {
                Component::CurDir => {}
                Component::Normal(name) => names.push(name.to_owned()),
                _ => return Err(ExtractError::Unexpected(path.to_owned())),
            }
        }

        match names.first_mut() {
            Some(top) if top == self.top_name.get_or_insert_with(|| top.clone()) => top.clone_from(&self.target_name),
            _ => return Err(ExtractError::Unexpected(path.to_owned())),
        }
        Ok(names)
    }

    fn open_directory(&self, names: &[OsString]) -> io::Result<OwnedFd> {
        let mut directory = self.parent.try_clone()?;
        for name in names {
            directory = fs::openat(&directory, name, OPEN_DIRECTORY | OFlags::NOFOLLOW, Mode::empty())?;
        }
        Ok(directory)
    }

    /// Returns the directory that contains a path, and the path's name in it.
    fn open_parent<'a>(&self, names: &'a [OsString]) -> io::Result<(OwnedFd, &'a OsStr)> {
        let (name, parents) = names.split_last().expect("a resolved path has a name");
        Ok((self.open_directory(parents)?, name))
    }

    /// Like [`Self::open_parent`], and removes any file with that name. It may have a hard link outside the target.
    fn make_way<'a>(&self, names: &'a [OsString]) -> io::Result<(OwnedFd, &'a OsStr)> {
        let (parent, name) = self.open_parent(names)?;
        match fs::unlinkat(&parent, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok((parent, name)),
            Err(error) => Err(error.into()),
        }
    }

    fn create_directory(&self, names: &[OsString]) -> io::Result<()> {
        let (parent, name) = self.open_parent(names)?;
        match fs::mkdirat(&parent, name, Mode::RWXU) {
            Err(Errno::EXIST) => self.open_directory(names).map(drop),
            created => Ok(created?),
        }
    }

    fn create_file(
        &self,
        names: &[OsString],
        entry: &mut Entry<'_, impl Read>,
        attributes: &Attributes,
    ) -> io::Result<()> {
        let (parent, name) = self.make_way(names)?;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let mut file = File::from(fs::openat(&parent, name, flags, Mode::RUSR | Mode::WUSR)?);
        if io::copy(entry, &mut file)? < entry.size() {
            return Err(io::Error::other("the guest has sent only a part of it"));
        }
        attributes.apply(&file.into())
    }

    fn create_symlink(&self, names: &[OsString], link: &Path, attributes: &Attributes) -> io::Result<()> {
        let (parent, name) = self.make_way(names)?;
        fs::symlinkat(link, &parent, name)?;
        let (user, group) = attributes.owner();
        fs::chownat(&parent, name, user, group, AtFlags::SYMLINK_NOFOLLOW).or_else(ignore_unsupported)?;
        Ok(fs::utimensat(&parent, name, &attributes.times(), AtFlags::SYMLINK_NOFOLLOW)?)
    }

    fn create_hard_link(&self, names: &[OsString], original: &[OsString]) -> io::Result<()> {
        let (original_parent, original_name) = self.open_parent(original)?;
        let (parent, name) = self.make_way(names)?;
        Ok(fs::linkat(&original_parent, original_name, &parent, name, AtFlags::empty())?)
    }

    fn warn(&mut self, names: &[OsString], what: &str) {
        self.warnings.push(format!("{} {what}", word(self.path(names))));
    }

    fn write_error(&self, names: &[OsString], source: io::Error) -> ExtractError {
        ExtractError::Write { path: self.path(names), source }
    }

    fn path(&self, names: &[OsString]) -> PathBuf {
        self.parent_path.join(PathBuf::from_iter(names))
    }
}

#[derive(Clone, Copy)]
struct Attributes {
    user: u32,
    group: u32,
    mode: u32,
    modified_seconds: i64,
}

impl Attributes {
    fn of(header: &Header) -> io::Result<Self> {
        // The highest id means "unchanged" to the kernel.
        let id = |number: u64| u32::try_from(number).ok().filter(|id| *id < u32::MAX).unwrap_or(0);
        Ok(Self {
            user: id(header.uid()?),
            group: id(header.gid()?),
            mode: header.mode()? & 0o7777,
            modified_seconds: header.mtime()?.cast_signed(),
        })
    }

    /// Only root can give files away.
    fn owner(&self) -> (Option<Uid>, Option<Gid>) {
        if rustix::process::geteuid().is_root() {
            (Some(Uid::from_raw(self.user)), Some(Gid::from_raw(self.group)))
        } else {
            (None, None)
        }
    }

    const fn times(&self) -> Timestamps {
        let time = Timespec { tv_sec: self.modified_seconds, tv_nsec: 0 };
        Timestamps { last_access: time, last_modification: time }
    }

    fn apply(&self, file: &OwnedFd) -> io::Result<()> {
        let (user, group) = self.owner();
        fs::fchown(file.as_fd(), user, group).or_else(ignore_unsupported)?;
        fs::fchmod(file.as_fd(), Mode::from_raw_mode(self.mode)).or_else(ignore_unsupported)?;
        Ok(fs::futimens(file.as_fd(), &self.times())?)
    }
}

/// FAT has neither owners nor modes, NFS may squash root, and a user namespace lacks most ids. The data matters more.
fn ignore_unsupported(error: Errno) -> Result<(), Errno> {
    if matches!(error, Errno::PERM | Errno::INVAL | Errno::OPNOTSUPP) { Ok(()) } else { Err(error) }
}
