//! Provisions the SSH key that the cluster's hosts use to log in to a guest: see `modules/guest/guest.nix`.
//!
//! The public key is a file in the working directory, which the runner passes to the guest as a disk. Only root can
//! read the private key. A runner that does not mention the file has a guest without login support, and gets no key.

use std::io;
use std::path::Path;

use blixard_model::types::InstanceId;
use blixard_sys::atomic_file::{self, Readers};

use crate::guest::login_key::LoginKey;
use crate::run_dir::{self, RunDir};
use crate::runner::{LOGIN_KEY_FILE, Runner};

/// Some hypervisors require a disk to consist of whole sectors.
const DISK_BYTES: usize = 4096;

/// Generates a key pair for a VM's next run if its runner uses one. Stores the private key and returns the public key.
///
/// # Errors
/// The key cannot be stored.
pub fn generate_key(run_dir: &RunDir, instance: &InstanceId, runner: &Runner) -> io::Result<Option<String>> {
    let path = run_dir.vm_login(instance);
    if !runner.expects_login_key() {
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
    atomic_file::replace(&work_dir.join(LOGIN_KEY_FILE), &disk, Readers::Owner)
}
