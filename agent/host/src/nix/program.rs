//! A wrapper for the `nix-store` commands that the agent uses.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use blixard_sys::program::{self, HANG_TIMEOUT, Keep};

use super::NixError;
use super::contents::PathInfo;

/// Maximum number of characters of standard error to include in an error.
pub const MAX_STDERR_CHARS: usize = 1000;

#[derive(Debug, Clone)]
pub struct NixProgram(pub PathBuf);

/// The standard output of a successful command, or the error message of a failed one.
pub type CommandResult = Result<String, String>;

impl NixProgram {
    /// # Errors
    /// As [`program::run`].
    pub async fn run(&self, arguments: &[&str], timeout: Duration) -> io::Result<CommandResult> {
        let mut command = Command::new(&self.0);
        command.args(arguments);
        // Ignore root's own Nix configuration. Disable colour, because error messages end up in a status line.
        command.env("HOME", "/nonexistent").env("NO_COLOR", "1").env("TERM", "dumb");
        let output = program::run(command, "", Keep::All, timeout).await?;
        let is_done = output.status.success();
        Ok(if is_done { Ok(String::from_utf8_lossy_owned(output.stdout)) } else { Err(failure_message(&output)) })
    }

    /// Like [`Self::run`], but reports both kinds of failure as a message.
    async fn output(&self, arguments: &[&str], timeout: Duration) -> CommandResult {
        self.run(arguments, timeout).await.map_err(|source| match source.kind() {
            io::ErrorKind::TimedOut => format!("nix-store timed out after {} s", timeout.as_secs()),
            _ => blixard_sys::error_chain(&NixError::Start { source }),
        })?
    }

    /// Returns the closure of a path, one path per line.
    pub async fn requisites(&self, path: &str) -> CommandResult {
        self.output(&["--query", "--requisites", path], HANG_TIMEOUT).await
    }

    /// Returns the hashes and references of a path's closure.
    pub async fn dump_closure(&self, path: &str) -> CommandResult {
        let closure = self.requisites(path).await?;
        self.output(&std::iter::once("--dump-db").chain(closure.lines()).collect::<Vec<_>>(), HANG_TIMEOUT).await
    }

    /// Returns the subset of `paths` that is not in the store.
    pub async fn missing<'a>(&self, paths: &[&'a PathInfo]) -> Result<Vec<&'a PathInfo>, String> {
        let mut arguments = vec!["--check-validity", "--print-invalid"];
        arguments.extend(paths.iter().map(|listed| listed.path.as_str()));
        let printed = self.output(&arguments, HANG_TIMEOUT).await?;
        let printed: BTreeSet<_> = printed.lines().collect();
        Ok(paths.iter().copied().filter(|listed| printed.contains(listed.path.as_str())).collect())
    }

    /// Imports `paths` into the store, using the binary cache in `cache` as the only substituter.
    pub async fn substitute(&self, paths: &[String], cache: &Path) -> Result<(), String> {
        let cache = format!("file://{}?trusted=true", cache.display());
        // `--quiet` makes standard error start with the error.
        let mut arguments =
            vec!["--realise", "--quiet", "--option", "substitute", "true", "--option", "substituters", &cache];
        arguments.extend(paths.iter().map(String::as_str));
        // The caller limits the whole download.
        self.output(&arguments, Duration::MAX).await.map(drop)
    }
}

/// Returns the tail of a command's standard error, or its exit status if that is empty.
fn failure_message(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stderr);
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let text = lines.join("; ").replace(":; ", ": ");
    if text.is_empty() {
        return output.status.to_string();
    }
    let start = text.char_indices().rev().nth(MAX_STDERR_CHARS - 1).map_or(0, |(at, _)| at);
    text[start..].to_owned()
}
