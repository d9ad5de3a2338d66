//! Provisions the SSH key that the cluster's hosts use to log in to a guest: see `modules/guest/guest.nix`.
//!
//! The public key is a file in the working directory, which the runner passes to the guest as a disk. Only root can
//! read the private key. A runner that does not mention the file has a guest without login support, and gets no key.

use std::path::Path;
use std::{fs, io};

use blixard_core::limits;
use blixard_core::types::InstanceId;
use blixard_sys::input;

use crate::guest::login_key::LoginKey;
use crate::run_dir::{self, RunDir};

/// The public key file and its size. Some hypervisors require a disk to consist of whole sectors.
pub const PUBLIC_KEY_FILE: &str = "login.pub";
const DISK_BYTES: usize = 4096;

/// Generates a key pair for a VM's next run if `program` uses one. Stores the private key and returns the public key.
///
/// # Errors
/// The program cannot be read, or the key cannot be stored.
pub fn generate_key(run_dir: &RunDir, instance: &InstanceId, program: &Path) -> io::Result<Option<String>> {
    let path = run_dir.vm_login(instance);
    if !String::from_utf8_lossy(&input::read_file(program, limits::RUNNER_FILE)?).contains(PUBLIC_KEY_FILE) {
        return run_dir::remove(&path).map(|()| None).map_err(io::Error::other);
    }
    let key = LoginKey::generate().map_err(|_| io::Error::other("the random number generator failed"))?;
    run_dir::write_bytes(&path, key.private.as_bytes()).map_err(io::Error::other)?;
    Ok(Some(key.public))
}

/// Writes the public key to the working directory, for the runner. Runs as the VM user.
///
/// # Errors
/// `public` is an error, or the file cannot be written.
pub fn install(work_dir: &Path, public: io::Result<Option<String>>) -> io::Result<()> {
    let Some(public) = public? else { return Ok(()) };
    // Pad with empty lines, which SSH ignores.
    let mut disk = public.into_bytes();
    disk.resize(DISK_BYTES, b'\n');
    fs::write(work_dir.join(PUBLIC_KEY_FILE), disk)
}
