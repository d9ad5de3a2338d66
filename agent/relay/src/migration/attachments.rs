//! The files that belong to one run of a guest, and follow it to the target.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use blixard_host::files::open_file;
use blixard_host::guest::saved_files;
use blixard_host::run_dir::{self, RunDir};
use blixard_host::runner::LOGIN_KEY_FILE;
use blixard_model::limits;
use blixard_model::types::InstanceId;
use blixard_sys::{if_exists, input};
use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};

/// The small disks that the launcher creates in the working directory. A disk is identified by its position.
const DISKS: [&str; 2] = [saved_files::DISK, LOGIN_KEY_FILE];

/// The content of each file that exists.
#[derive(Serialize, Deserialize)]
pub struct AttachedFiles {
    run_files: Vec<Option<Vec<u8>>>,
    disks: Vec<Option<Vec<u8>>>,
}

impl AttachedFiles {
    /// Reads the files of a paused guest.
    pub fn read(run_dir: &RunDir, instance: &InstanceId, directory: &Path) -> io::Result<Self> {
        let read_disk =
            |name: &str| input::read_bounded(open_file(&directory.join(name), OFlags::RDONLY)?, limits::RUNNER_FILE);
        Ok(Self {
            run_files: run_dir
                .migrating_files(instance)
                .iter()
                .map(|path| if_exists(fs::read(path)))
                .collect::<Result<_, _>>()?,
            disks: DISKS.iter().map(|name| if_exists(read_disk(name))).collect::<Result<_, _>>()?,
        })
    }

    /// Replaces the files that the target's launcher has created.
    pub fn write(&self, run_dir: &RunDir, instance: &InstanceId, directory: &Path) -> io::Result<()> {
        for (path, content) in run_dir.migrating_files(instance).into_iter().zip(&self.run_files) {
            let written =
                content.as_ref().map_or_else(|| run_dir::remove(&path), |content| run_dir::write_bytes(&path, content));
            written.map_err(io::Error::other)?;
        }
        for (name, content) in DISKS.iter().zip(&self.disks) {
            content.iter().try_for_each(|content| overwrite(&directory.join(name), content))?;
        }
        Ok(())
    }
}

/// Changes a disk that QEMU has open. The VM user may have replaced it with a link to any other file.
fn overwrite(path: &Path, content: &[u8]) -> io::Result<()> {
    let Some(mut file) = if_exists(open_file(path, OFlags::WRONLY))? else {
        // An earlier run has left the file on the source.
        return Ok(());
    };
    if file.metadata()?.nlink() > 1 {
        return Err(io::ErrorKind::InvalidData.into());
    }
    file.write_all(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_keep_the_positions_that_a_released_relay_expects() {
        let directory = tempfile::tempdir().unwrap();
        let run_files = ["login", "switch", "alive", "addresses", "paused", "clock-behind"];
        let paths = run_files.map(|suffix| format!("vms/db-0.{suffix}"));
        let disks = [".saved-files", "login.pub"].map(str::to_owned);
        for (content, path) in (b'a'..).zip(paths.iter().chain(&disks)) {
            run_dir::write_bytes(&directory.path().join(path), &[content]).unwrap();
        }
        let files = AttachedFiles::read(&RunDir::new(directory.path()), &"db-0".parse().unwrap(), directory.path());
        // A released relay ignores the seventh file, which is missing here.
        let released = b"\x07\x01\x01a\x01\x01b\x01\x01c\x01\x01d\x01\x01e\x01\x01f\x00\x02\x01\x01g\x01\x01h";
        assert_eq!(postcard::to_vec(&files.unwrap()).unwrap(), released);
    }
}
