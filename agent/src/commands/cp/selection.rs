//! The files that a source path selects, as a stream of tar archives with a name before each.

use std::ffi::OsString;
use std::io::{self, BufRead, Read as _};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};

use blixard_host::shell::quoted;

use super::extract::ExtractError;

/// The exit status of the script on a machine without tar.
pub const NO_TAR: u8 = 127;
const SCRIPT: &str = include_str!("archives.sh");
/// `NAME_MAX`, and the NUL byte.
const MAX_NAME_BYTES: u64 = 256;
const WILDCARDS: [char; 3] = ['*', '?', '['];

#[derive(Clone)]
pub struct Selection {
    path: String,
    has_wildcard: bool,
}

impl Selection {
    /// Selects a guest's path, which may have wildcards. Returns `None` for what only scp can do: a path without a name of
    /// its own, or with scp's escapes.
    pub fn in_guest(path: &str) -> Option<Self> {
        let has_escape = path.contains('\\') || path.starts_with('~') && path.split('/').next() != Some("~");
        // The command starts in the user's home directory.
        let relative = match path.trim_prefix("~/") {
            "" | "~" => ".",
            path => path,
        };
        let selection = Self::local(relative).filter(|_| !has_escape)?;
        Some(Self { has_wildcard: path.contains(WILDCARDS), ..selection })
    }

    /// Like [`Self::in_guest`] for a path on this machine, which the user's shell has expanded.
    pub fn local(path: &str) -> Option<Self> {
        let selection = Self { path: path.to_owned(), has_wildcard: false };
        (!matches!(selection.last_name(), "" | "..")).then_some(selection)
    }

    pub const fn has_wildcard(&self) -> bool {
        self.has_wildcard
    }

    fn last_name(&self) -> &str {
        self.path.trim_end_matches('/').rsplit('/').next().unwrap_or_default()
    }

    /// Returns the shell command that writes the archives.
    pub fn command(&self) -> String {
        let word = if self.has_wildcard { pattern(&self.path) } else { quoted(&self.path) };
        format!("sh -c {}", quoted(&format!("follows={}; set -- {word}\n{SCRIPT}", !self.has_wildcard)))
    }

    /// Reads the name before the next archive, which is `.` for the contents of a directory.
    pub fn next_name(&self, output: &mut impl BufRead) -> Result<Option<PathBuf>, ExtractError> {
        match read_name(output).map_err(ExtractError::Read)? {
            Some(name) if !self.may_have(&name) => Err(ExtractError::Unexpected(name)),
            name => Ok(name),
        }
    }

    /// Returns whether a selected file can have this name. The guest must not choose any other in the destination.
    pub(super) fn may_have(&self, name: &Path) -> bool {
        let requested = self.last_name();
        let name = name.as_os_str().as_bytes();
        let wildcard = if self.has_wildcard { requested.split_once(WILDCARDS) } else { None };
        let Some((prefix, _)) = wildcard else { return name == requested.as_bytes() };

        // As in a shell, no wildcard matches a leading dot.
        let is_plain = !name.contains(&b'/') && name != b"." && name != b"..";
        let suffix =
            requested.rsplit(['*', '?', ']']).next().filter(|suffix| !suffix.contains('[')).unwrap_or_default();
        is_plain
            && name.starts_with(prefix.as_bytes())
            && name.ends_with(suffix.as_bytes())
            && name.starts_with(b".") == prefix.starts_with('.')
    }
}

/// Returns a path as a shell word in which only wildcards have a meaning.
fn pattern(path: &str) -> String {
    let is_bare = |letter: char| letter.is_ascii_alphanumeric() || "/.-_*?[]!".contains(letter);
    path.chars().map(|letter| if is_bare(letter) { letter.to_string() } else { quoted(&letter.to_string()) }).collect()
}

/// Reads the name before an archive. The previous one ends with any number of zeros.
fn read_name(output: &mut impl BufRead) -> io::Result<Option<PathBuf>> {
    loop {
        let mut name = Vec::new();
        output.take(MAX_NAME_BYTES).read_until(0, &mut name)?;
        match name.pop() {
            None => return Ok(None),
            Some(0) if name.is_empty() => {}
            Some(0) => return Ok(Some(OsString::from_vec(name).into())),
            Some(_) => return Err(io::Error::other("the guest has sent no archive")),
        }
    }
}
