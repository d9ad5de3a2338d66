//! The access check, which reports which files and directories the VM user can read.
//!
//! The agent has no capabilities, so it can neither switch to that user nor enter the user's directories. The check
//! runs in `blixard-access.service`, which has the same sandbox as a VM's unit, and opens each file as the VM user. The
//! kernel therefore treats directories, symlinks, ACLs and hidden paths exactly as it does when a VM starts. No file
//! content is read.

use std::collections::BTreeSet;
use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::os::fd::AsFd as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, thread};

use blixard_model::types::Need;
use rustix::fs::{Mode, OFlags};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::directory_checks::DirectoryChecks;
use crate::account::{AccountIds, KVM_GROUP};
use crate::guest::directory_shares;
use crate::run_dir::Account;

/// The socket in the run directory. Only root can connect to it.
const SOCKET: &str = "access.sock";
const IO_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_MESSAGE_BYTES: u64 = 64 << 20;

#[derive(Serialize, Deserialize)]
struct Request {
    account: Account,
    /// A path with a trailing slash must be a directory, and any other a regular file.
    paths: BTreeSet<String>,
}

/// Returns the path that is checked for a need, if any.
pub fn path_of(need: &Need) -> Option<String> {
    match need {
        Need::File(path) if !path.ends_with('/') => Some(path.clone()),
        Need::Directory(path) => Some(format!("{path}/")),
        _ => None,
    }
}

/// Returns the files and directories among `needs` that `account` can read from a VM's unit. Blocks.
///
/// # Errors
/// The service is missing, or does not respond in time.
pub fn readable(run_dir: &Path, account: Account, needs: &BTreeSet<Need>) -> io::Result<BTreeSet<Need>> {
    // A blocking connect would wait forever on the full backlog of a service that hangs on a network file system.
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    rustix::net::connect(&socket, &SocketAddrUnix::new(run_dir.join(SOCKET))?)?;
    let stream = UnixStream::from(socket);
    stream.set_nonblocking(false)?;
    send(&stream, &Request { account, paths: needs.iter().filter_map(path_of).collect() })?;
    let readable: BTreeSet<String> = receive(&stream)?;
    Ok(needs.iter().filter(|need| path_of(need).is_some_and(|path| readable.contains(&path))).cloned().collect())
}

/// Serves requests on the listening socket that systemd passes as standard input.
///
/// # Errors
/// Standard input is not a listening socket.
pub fn serve() -> io::Result<()> {
    let listener = UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut directories = DirectoryChecks::default();
    loop {
        let (stream, _) = listener.accept()?;
        if let Err(error) = receive(&stream).and_then(|request| send(&stream, &check(&request, &mut directories)?)) {
            eprintln!("blixard access check: cannot check access to secrets: {}", blixard_sys::error_chain(&error));
        }
    }
}

/// Runs the check in a separate thread, because Linux keeps credentials per thread and the switch cannot be undone.
fn check(request: &Request, directories: &mut DirectoryChecks) -> io::Result<BTreeSet<String>> {
    let as_user = || {
        AccountIds::lookup(&request.account, Some(KVM_GROUP))
            .and_then(|ids| ids.drop_privileges())
            .map_err(io::Error::other)?;
        Ok(readable_paths(&request.paths, directories))
    };
    thread::scope(|scope| scope.spawn(as_user).join().expect("the check does not panic"))
}

fn readable_paths(paths: &BTreeSet<String>, checks: &mut DirectoryChecks) -> BTreeSet<String> {
    let (directories, files): (BTreeSet<_>, BTreeSet<_>) = paths.iter().cloned().partition(|path| path.ends_with('/'));
    let mut readable = checks.run(directories, Instant::now(), |path| directory_shares::list(Path::new(path)).is_ok());
    readable.extend(files.into_iter().filter(|path| can_open(Path::new(path))));
    readable
}

fn can_open(path: &Path) -> bool {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    fs::metadata(path).is_ok_and(|file| file.is_file()) && rustix::fs::open(path, flags, Mode::empty()).is_ok()
}

fn send(mut stream: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    stream.write_all(&serde_json::to_vec(message)?)?;
    stream.shutdown(Shutdown::Write)
}

fn receive<T: DeserializeOwned>(stream: &UnixStream) -> io::Result<T> {
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    let mut bytes = Vec::new();
    stream.take(MAX_MESSAGE_BYTES).read_to_end(&mut bytes)?;
    Ok(serde_json::from_slice(&bytes)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_regular_files_count() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        fs::write(at("file"), "hunter2").unwrap();
        std::os::unix::fs::symlink("file", at("link")).unwrap();
        std::os::unix::fs::symlink("missing", at("dangling")).unwrap();
        rustix::fs::mknodat(rustix::fs::CWD, at("fifo"), rustix::fs::FileType::Fifo, 0o600.into(), 0).unwrap();
        let opened = ["file", "link", "dangling", "fifo", "."].map(|name| can_open(&at(name)));
        assert_eq!(opened, [true, true, false, false, false]);
    }

    #[test]
    fn a_directory_and_a_file_do_not_meet_each_others_needs() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), "").unwrap();
        let is_met = |(kind, name): (&str, &str)| {
            let need = format!("{kind}:{}{name}", dir.path().display()).parse().unwrap();
            !readable_paths(&path_of(&need).into_iter().collect(), &mut DirectoryChecks::default()).is_empty()
        };
        assert_eq!([("directory", ""), ("directory", "/"), ("file", "/file")].map(is_met), [true; 3]);
        assert_eq!(
            [("directory", "/file"), ("directory", "/none"), ("file", ""), ("file", "/")].map(is_met),
            [false; 4]
        );
    }
}
