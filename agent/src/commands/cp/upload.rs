//! Copies files into a guest with tar, which keeps their owners, modes, times and links.
//!
//! The source's archives are rewritten as one, with the names that the files get. The guest only has to extract that.

use std::ffi::OsString;
use std::fmt::Write as _;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Component, Path, PathBuf};
use std::process::{ExitCode, Stdio};

use blixard_host::shell::{quoted, word};
use tar::{Archive, Builder, Entry, EntryType, Header};

use super::extract::ExtractError;
use super::selection::Selection;
use super::{aborted, print_warnings};
use crate::client::Client;
use crate::commands::ssh::session::SshSession;
use crate::error::{CliError, CliResult};

/// The exit status of the probe if the destination is no directory.
const NO_DIRECTORY: u8 = 3;

/// Where the files of an upload are.
#[derive(Clone, Copy)]
pub enum Origin<'a> {
    Local,
    Guest(&'a SshSession<'a>),
}

/// A copy of files to a guest's path.
#[derive(Clone)]
pub struct Upload {
    pub source: Selection,
    pub destination: String,
    pub is_recursive: bool,
}

impl Upload {
    /// Copies the files, and returns the exit status of the first command that has failed.
    pub async fn run(&self, origin: Origin<'_>, session: &SshSession<'_>, client: Client) -> CliResult {
        let probed = session.run_command(client.clone(), &self.probe(), Stdio::null(), Stdio::null()).await?;
        let is_into_directory = probed == ExitCode::SUCCESS;
        if !is_into_directory && probed != ExitCode::from(NO_DIRECTORY) {
            return Ok(probed);
        }

        let failed = |source| CliError::Ssh { program: "ssh", source };
        let (archives, from_source) = io::pipe().map_err(failed)?;
        let (to_guest, archive) = io::pipe().map_err(failed)?;
        let upload = self.clone();
        let repacking = tokio::task::spawn_blocking(move || upload.repack(archives, archive, is_into_directory));

        let extraction = self.extraction(is_into_directory);
        let extracting = session.run_command(client.clone(), &extraction, to_guest.into(), Stdio::inherit());
        let (read, written) = tokio::join!(self.read(origin, client.clone(), from_source.into()), extracting);
        let repacked = repacking.await.expect("a panic aborts the process");

        // A command that has failed has printed why, and has broken the pipe.
        let written = written?;
        if written != ExitCode::SUCCESS && matches!(repacked, Ok(_) | Err(ExtractError::Write { .. })) {
            return Ok(written);
        }
        let Repacked { warnings, link_owners } = repacked.map_err(|error| aborted(&error))?;
        print_warnings(&warnings);

        let owned = self.own_links(link_owners, is_into_directory, session, client).await?;
        if owned == ExitCode::SUCCESS { read } else { Ok(owned) }
    }

    /// Runs the `commands` that give links their owners, which the tar of `busybox` does not do.
    async fn own_links(
        &self,
        commands: String,
        is_into_directory: bool,
        session: &SshSession<'_>,
        client: Client,
    ) -> CliResult {
        if commands.is_empty() || session.user != "root" {
            return Ok(ExitCode::SUCCESS);
        }
        let (input, mut script) = io::pipe().map_err(|source| CliError::Ssh { program: "ssh", source })?;
        let directory = word(self.directory(is_into_directory));
        // If ssh ends early, it has printed why.
        tokio::task::spawn_blocking(move || _ = write!(script, "set -e; cd {directory}\n{commands}"));
        session.run_command(client, "sh", input.into(), Stdio::inherit()).await
    }

    async fn read(&self, origin: Origin<'_>, client: Client, output: Stdio) -> CliResult {
        let command = self.source.command();
        if let Origin::Guest(session) = origin {
            return session.run_command(client, &command, Stdio::null(), output).await;
        }
        let failed = |source| CliError::Ssh { program: "sh", source };
        let child = tokio::process::Command::new("sh").args(["-c", &command]).stdout(output).kill_on_drop(true).spawn();
        let status = child.map_err(failed)?.wait().await.map_err(failed)?;
        Ok(ExitCode::from(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(1)))
    }

    /// Returns the destination as a path for a command that starts in the user's home directory.
    fn path(&self) -> &Path {
        Path::new(match self.destination.trim_prefix("~/") {
            "" | "~" => ".",
            path => path,
        })
    }

    fn probe(&self) -> String {
        let path = quoted(&self.path().to_string_lossy());
        format!("sh -c {}", quoted(&format!("command -v tar || exit 127; [ -d {path} ] || exit {NO_DIRECTORY}")))
    }

    /// Returns the directory that the paths in the archive are relative to.
    fn directory(&self, is_into_directory: bool) -> &Path {
        let directory = if is_into_directory { Some(self.path()) } else { self.path().parent() };
        directory.filter(|path| !path.as_os_str().is_empty()).unwrap_or(Path::new("."))
    }

    fn extraction(&self, is_into_directory: bool) -> String {
        let directory = self.directory(is_into_directory);
        // The directory of a service with DynamicUser is a link, which GNU tar would replace.
        let script = format!(
            "option=; if tar --version 2> /dev/null | grep -q GNU; then option=--keep-directory-symlink; fi; \
             exec tar $option -xpf - -C {}",
            quoted(&directory.to_string_lossy())
        );
        format!("sh -c {}", quoted(&script))
    }

    /// Writes the source's `archives` as one to `output`.
    fn repack(
        &self,
        archives: impl Read,
        output: impl Write,
        is_into_directory: bool,
    ) -> Result<Repacked, ExtractError> {
        let mut archives = BufReader::new(archives);
        let mut repacker =
            Repacker { upload: self, output: Builder::new(BufWriter::new(output)), repacked: Repacked::default() };
        let mut is_first = true;

        while let Some(name) = self.source.next_name(&mut archives)? {
            if !is_first && !is_into_directory {
                return Err(ExtractError::NoDirectory(self.path().to_owned()));
            }
            is_first = false;

            let new_name =
                if is_into_directory { name.as_os_str() } else { self.path().file_name().unwrap_or_default() };
            let mut top = TopName { stored: None, new: new_name.into() };
            for entry in Archive::new(&mut archives).entries().map_err(ExtractError::Read)? {
                repacker.add(entry.map_err(ExtractError::Read)?, &mut top)?;
            }
        }

        let Repacker { output, repacked, .. } = repacker;
        output.into_inner().and_then(|mut output| output.flush()).map_err(|source| self.write_error(source))?;
        Ok(repacked)
    }

    fn write_error(&self, source: io::Error) -> ExtractError {
        ExtractError::Write { path: self.path().to_owned(), source }
    }
}

/// The name that all paths of an archive start with, and the one that replaces it.
struct TopName {
    stored: Option<OsString>,
    new: PathBuf,
}

impl TopName {
    /// Returns where a path of the archive belongs. A guest that is the source must not choose any other place.
    fn rename(&mut self, path: &Path) -> Result<PathBuf, ExtractError> {
        let mut parts = path.components().filter(|part| *part != Component::CurDir);
        let Some(Component::Normal(top)) = parts.next() else { return Err(ExtractError::Unexpected(path.to_owned())) };
        let is_inside = parts.clone().all(|part| matches!(part, Component::Normal(_)));
        if !is_inside || top != self.stored.get_or_insert_with(|| top.to_owned()) {
            return Err(ExtractError::Unexpected(path.to_owned()));
        }
        Ok(self.new.components().chain(parts).collect())
    }
}

struct Repacker<'a, W: Write> {
    upload: &'a Upload,
    output: Builder<W>,
    repacked: Repacked,
}

#[derive(Debug, Default)]
struct Repacked {
    warnings: Vec<String>,
    /// A shell command for each symbolic link that does not belong to root.
    link_owners: String,
}

impl<W: Write> Repacker<'_, W> {
    fn add(&mut self, mut entry: Entry<'_, impl Read>, top: &mut TopName) -> Result<(), ExtractError> {
        let path = top.rename(&entry.path().map_err(ExtractError::Read)?)?;
        let link = entry.link_name().map_err(ExtractError::Read)?.unwrap_or_default().into_owned();
        let mut header = header_of(entry.header()).map_err(ExtractError::Read)?;

        let written = match header.entry_type() {
            EntryType::Directory if !self.upload.is_recursive => return Err(ExtractError::NotRecursive(path)),
            // A directory that only gets the contents of another keeps its own owner and mode.
            EntryType::Directory if path == Path::new(".") => Ok(()),
            EntryType::Directory => self.output.append_data(&mut header, &path, io::empty()),
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => {
                header.set_entry_type(EntryType::Regular);
                header.set_size(entry.size());
                let mut data = CountedReader { left: entry.size(), inner: &mut entry };
                self.output.append_data(&mut header, &path, &mut data)
            }
            EntryType::Symlink => {
                if let (Ok(user), Ok(group)) = (header.uid(), header.gid())
                    && (user, group) != (0, 0)
                {
                    _ = writeln!(self.repacked.link_owners, "chown -h {user}:{group} {}", word(&path));
                }
                self.output.append_link(&mut header, &path, &link)
            }
            EntryType::Link => self.output.append_link(&mut header, &path, top.rename(&link)?),
            _ => {
                self.repacked.warnings.push(format!("{} was left out, because it is a special file", word(&path)));
                Ok(())
            }
        };
        written.map_err(|source| match source.kind() {
            io::ErrorKind::UnexpectedEof => ExtractError::Read(source),
            _ => self.upload.write_error(source),
        })
    }
}

/// Returns a header without the names of the owners, so that the guest uses their numbers.
fn header_of(stored: &Header) -> io::Result<Header> {
    let mut header = Header::new_gnu();
    header.set_entry_type(stored.entry_type());
    header.set_size(0);
    header.set_mtime(stored.mtime()?);
    header.set_uid(stored.uid()?);
    header.set_gid(stored.gid()?);
    header.set_mode(stored.mode()?);
    Ok(header)
}

/// Fails if a file ends early. The archive would otherwise continue after a header that promises more.
struct CountedReader<R> {
    inner: R,
    left: u64,
}

impl<R: Read> Read for CountedReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.inner.read(buffer)?;
        if read == 0 && self.left > 0 && !buffer.is_empty() {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "only a part of a file has arrived"));
        }
        self.left = self.left.saturating_sub(read as u64);
        Ok(read)
    }
}

#[cfg(test)]
mod tests;
