//! Copies files out of a guest with tar, which keeps their owners, modes, times and links.

use std::ffi::OsStr;
use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use blixard_host::shell::quoted;
use blixard_model::untrusted::escape;
use blixard_sys::error_chain;

use super::extract::{ExtractError, Top, extract};
use crate::client::Client;
use crate::commands::ssh::session::SshSession;
use crate::error::{CliError, CliResult};

/// The exit status of the script in a guest without tar.
pub const NO_TAR: u8 = 127;
const SCRIPT: &str = include_str!("archives.sh");
/// `NAME_MAX`, and the NUL byte.
const MAX_NAME_BYTES: u64 = 256;
const WILDCARDS: [char; 3] = ['*', '?', '['];

/// A recursive copy of the guest's path `source`, which may have wildcards, to a local path.
#[derive(Clone)]
pub struct Download {
    source: String,
    destination: PathBuf,
}

impl Download {
    /// Returns `None` for what only scp can do: a source without a name of its own or with scp's escapes, and a destination to
    /// write through, such as `/dev/stdout`.
    pub fn new(source: &str, destination: &Path) -> Option<Self> {
        let last = source.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
        let is_nameless = last == ".." || last.is_empty() && !source.is_empty();
        let has_escape = source.contains('\\') || source.starts_with('~') && source.split('/').next() != Some("~");
        let is_special = !destination.is_dir() && destination.symlink_metadata().is_ok_and(|file| !file.is_file());

        let download = Self { source: source.to_owned(), destination: destination.to_owned() };
        (!is_nameless && !has_escape && !is_special).then_some(download)
    }

    /// Copies the files, and returns the exit status of the guest's command.
    pub async fn run(&self, session: &SshSession<'_>, client: Client) -> CliResult {
        let (output, input) = io::pipe().map_err(|source| CliError::Ssh { program: "ssh", source })?;
        let download = self.clone();
        let receiving = tokio::task::spawn_blocking(move || download.receive(output));

        let arguments = ["-n", "-T", "-l", session.user, "--", session.instance, &self.command()].map(str::to_owned);
        let status = session.run_into(client, "ssh", &arguments, input.into()).await?;
        let received = receiving.await.expect("a panic aborts the process");
        for warning in received.map_err(|error| CliError::Aborted(error_chain(&error)))? {
            eprintln!("warning: {}", escape(&warning));
        }
        Ok(status)
    }

    /// Returns the command for the guest's shell.
    fn command(&self) -> String {
        // The command starts in the user's home directory.
        let path = match self.source.trim_prefix("~/") {
            "" | "~" => ".",
            path => path,
        };
        let follows = !self.has_wildcard();
        format!("sh -c {}", quoted(&format!("follows={follows}; set -- {}\n{SCRIPT}", pattern(path))))
    }

    fn has_wildcard(&self) -> bool {
        self.source.contains(WILDCARDS)
    }

    /// Extracts the output of that command, and returns warnings.
    fn receive(&self, output: impl Read) -> Result<Vec<String>, ExtractError> {
        let mut output = BufReader::new(output);
        let is_into_directory = self.destination.is_dir();
        let mut warnings = Vec::new();
        let mut is_first = true;

        while let Some(name) = next_name(&mut output).map_err(ExtractError::Read)? {
            let name = Path::new(OsStr::from_bytes(&name));
            if !self.may_have(name) {
                return Err(ExtractError::Unexpected(name.to_owned()));
            }
            if !is_first && !is_into_directory {
                return Err(ExtractError::NoDirectory(self.destination.clone()));
            }
            is_first = false;

            let target = if is_into_directory { self.destination.join(name) } else { self.destination.clone() };
            let top = if is_into_directory && name == Path::new(".") {
                Top::Contents
            } else if self.has_wildcard() {
                Top::Match
            } else {
                Top::Named
            };
            warnings.extend(extract(&mut output, &target, top)?);
        }
        Ok(warnings)
    }

    /// Returns whether the source can have this name. The guest must not choose any other in the destination.
    fn may_have(&self, name: &Path) -> bool {
        let requested = self.source.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
        if matches!(requested, "" | "~" | ".") {
            return name.as_os_str() == ".";
        }
        let name = name.as_os_str().as_bytes();
        let is_plain = !name.contains(&b'/') && name != b"." && name != b"..";
        let Some((prefix, _)) = requested.split_once(WILDCARDS) else {
            return is_plain && name == requested.as_bytes();
        };

        // As in a shell, no wildcard matches a leading dot.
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
fn next_name(output: &mut impl BufRead) -> io::Result<Option<Vec<u8>>> {
    loop {
        let mut name = Vec::new();
        output.take(MAX_NAME_BYTES).read_until(0, &mut name)?;
        match name.pop() {
            None => return Ok(None),
            Some(0) if name.is_empty() => {}
            Some(0) => return Ok(Some(name)),
            Some(_) => return Err(io::Error::other("the guest has sent no archive")),
        }
    }
}

#[cfg(test)]
mod tests;
