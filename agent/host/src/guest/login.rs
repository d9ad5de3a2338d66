//! The key by which the cluster's hosts log in to a guest that lets them: see `modules/guest/guest.nix`.
//!
//! The runner gives its guest the public half, a file in the working directory, as a disk. The private half is root's. A runner
//! that doesn't name the file has a guest of another kind, for which there is no key.

use std::path::Path;
use std::{fs, io};

use blixard_core::types::InstanceId;

use crate::guest::login_key::LoginKey;
use crate::run_dir::{self, RunDir};

/// The file for the runner, and its size: some hypervisors take no disk that isn't made of whole sectors.
const PUBLIC: &str = "login.pub";
const SIZE: usize = 4096;

/// Makes a key for the next run of a VM, and keeps the private half. Returns the other one, if `program` wants it.
pub fn make(run_dir: &RunDir, instance: &InstanceId, program: &Path) -> io::Result<Option<String>> {
    let path = run_dir.vm_login(instance);
    if !String::from_utf8_lossy(&fs::read(program)?).contains(PUBLIC) {
        return run_dir::remove(&path).map(|()| None).map_err(io::Error::other);
    }
    let key = LoginKey::generate().map_err(|_| io::Error::other("there are no random numbers"))?;
    run_dir::write_bytes(&path, key.private.as_bytes()).map_err(io::Error::other)?;
    Ok(Some(key.public))
}

/// Puts the public half where the runner finds it; as the VM's user.
pub fn hand_over(work_dir: &Path, public: io::Result<Option<String>>) -> io::Result<()> {
    let Some(public) = public? else { return Ok(()) };
    // Empty lines are nothing to SSH.
    let mut disk = public.into_bytes();
    disk.resize(SIZE, b'\n');
    fs::write(work_dir.join(PUBLIC), disk)
}
