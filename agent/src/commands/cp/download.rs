//! Copies files out of a guest with tar, which keeps their owners, modes, times and links.

use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use super::extract::{ExtractError, Top, extract};
use super::selection::Selection;
use super::{aborted, print_warnings};
use crate::client::Client;
use crate::commands::ssh::session::SshSession;
use crate::error::{CliError, CliResult};

/// A recursive copy of a guest's files to a local path.
#[derive(Clone)]
pub struct Download {
    source: Selection,
    destination: PathBuf,
}

impl Download {
    /// Returns `None` for what only scp can do, which includes a destination to write through, such as `/dev/stdout`.
    pub fn new(source: &str, destination: &Path) -> Option<Self> {
        let is_special = !destination.is_dir() && destination.symlink_metadata().is_ok_and(|file| !file.is_file());
        let source = Selection::in_guest(source).filter(|_| !is_special)?;
        Some(Self { source, destination: destination.to_owned() })
    }

    /// Copies the files, and returns the exit status of the guest's command.
    pub async fn run(&self, session: &SshSession<'_>, client: Client) -> CliResult {
        let (output, input) = io::pipe().map_err(|source| CliError::Ssh { program: "ssh", source })?;
        let download = self.clone();
        let receiving = tokio::task::spawn_blocking(move || download.receive(output));

        let status = session.run_command(client, &self.source.command(), Stdio::null(), input.into()).await?;
        let received = receiving.await.expect("a panic aborts the process");
        print_warnings(&received.map_err(|error| aborted(&error))?);
        Ok(status)
    }

    /// Extracts the output of the source's command, and returns warnings.
    fn receive(&self, output: impl Read) -> Result<Vec<String>, ExtractError> {
        let mut output = BufReader::new(output);
        let is_into_directory = self.destination.is_dir();
        let mut warnings = Vec::new();
        let mut is_first = true;

        while let Some(name) = self.source.next_name(&mut output)? {
            if !is_first && !is_into_directory {
                return Err(ExtractError::NoDirectory(self.destination.clone()));
            }
            is_first = false;

            let target = if is_into_directory { self.destination.join(&name) } else { self.destination.clone() };
            let top = if is_into_directory && name == Path::new(".") {
                Top::Contents
            } else if self.source.has_wildcard() {
                Top::Match
            } else {
                Top::Named
            };
            warnings.extend(extract(&mut output, &target, top)?);
        }
        Ok(warnings)
    }
}

#[cfg(test)]
pub(super) mod tests;
