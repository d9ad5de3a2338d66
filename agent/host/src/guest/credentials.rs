//! Guest credentials: host files that are passed to the guest on a small disk.
//!
//! The runner lists them. Cluster-assigned addresses are passed on the same disk. Credentials are read as the VM user, because
//! anyone who may create VMs chooses the runner and must not gain access to root's files. The disk is a memfd that
//! disappears with the hypervisor. The working directory holds only a symlink to it, so no credential is persisted.

use std::fmt::Write as _;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use blixard_model::limits;
use blixard_model::unit::VmUnit;
use blixard_sys::input;
use data_encoding::BASE64;

use crate::files::fd_link;
use crate::runner::{Interface, Runner};

/// The symlink in the working directory, and the disk's first line: see `modules/guest/credentials.nix`.
const LINK: &str = "credentials.disk";
const HEADER: &str = "blixard-credentials";
/// The disk's size is a multiple of this, and always larger than that of the login key's disk.
const PAGE_BYTES: usize = 4096;
/// Maximum total size of a guest's credentials. systemd allows 1 MiB per service.
const MAX_BYTES: usize = limits::GUEST_SECRETS.max;

/// An error providing credentials, which prevents the VM from starting.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    #[error(
        "cannot read the credential {name} from {path}\n\
         hint: check that the file exists on this host and that the VM user can read it",
        path = path.display()
    )]
    Read { name: String, path: PathBuf, source: io::Error },
    #[error("the total size of the credentials exceeds 700 KiB")]
    TooLarge,
    #[error("cannot pass the credentials to the guest")]
    Install(#[source] io::Error),
}

/// Builds the disk with a VM's credentials and addresses, or returns `None` if it needs no disk. Runs as the VM user.
pub fn read(runner: &Runner, unit: &VmUnit) -> Result<Option<Vec<u8>>, CredentialsError> {
    let list = runner.credentials();
    let interfaces = runner.addressed_interfaces();
    if list.is_none() && interfaces.is_empty() {
        return Ok(None);
    }

    let mut disk = format!("{HEADER}\n");
    let addresses = unit.addresses.iter().flat_map(|addresses| &addresses.own);
    for (index, (Interface { mac, .. }, addresses)) in interfaces.iter().zip(addresses).enumerate() {
        let _ = writeln!(disk, "network-{index} {}", BASE64.encode(format!("{mac} {addresses}\n").as_bytes()));
    }

    let mut total_bytes = 0;
    for (name, path) in list.iter().flatten() {
        let secret = File::open(path)
            .and_then(|file| input::read_bounded(file, limits::GUEST_SECRETS))
            .map_err(|source| CredentialsError::Read { name: name.clone(), path: path.into(), source })?;
        let _ = writeln!(disk, "{name} {}", BASE64.encode(&secret));
        total_bytes += secret.len();
        if total_bytes > MAX_BYTES {
            return Err(CredentialsError::TooLarge);
        }
    }

    let size = disk.len().next_multiple_of(PAGE_BYTES).max(2 * PAGE_BYTES);
    let mut disk = disk.into_bytes();
    disk.resize(size, b'\n');
    Ok(Some(disk))
}

/// Makes the disk available to the runner, which this process then execs.
pub fn install(work_dir: &Path, disk: Option<Vec<u8>>) -> Result<(), CredentialsError> {
    let Some(disk) = disk else { return Ok(()) };
    fd_link::create_in_memory(&work_dir.join(LINK), &disk).map_err(CredentialsError::Install)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use blixard_model::unit::UnitAddresses;

    use super::*;
    use crate::launcher::tests::unit;
    use crate::runner::tests::TestRunner;

    #[test]
    fn a_runner_gets_its_listed_credentials_on_an_in_memory_disk() {
        let own = vec!["10.0.0.100/24 fd00::100/64".to_owned()];
        let addresses = Some(Box::new(UnitAddresses { own, guarded: Vec::new() }));
        let web = VmUnit { addresses, ..unit("web-0") };
        let dir = tempfile::tempdir().unwrap();
        let runner = TestRunner::with(&[]);
        assert_eq!(read(&runner, &web).unwrap(), None);
        let secret = dir.path().join("a secret");
        fs::write(&secret, b"\0hunter2\n").unwrap();
        let list = format!("#!/bin/sh\n#: db-password {}\n", secret.display());
        runner.write("bin/blixard-credentials", &list);
        let disk = read(&runner, &web).unwrap().unwrap();
        assert!(disk.len() == 2 * PAGE_BYTES && disk.starts_with(b"blixard-credentials\ndb-password AGh1bnRlcjIK\n\n"));
        for _ in 0..2 {
            install(dir.path(), Some(disk.clone())).unwrap();
            assert_eq!(fs::read(dir.path().join(LINK)).unwrap(), disk);
        }
        let link = fs::read_link(dir.path().join(LINK)).unwrap();
        assert!(link.starts_with("/proc/self/fd"), "{link:?}");
        fs::remove_file(&secret).unwrap();
        let error = read(&runner, &web).unwrap_err().to_string();
        assert!(error.contains("db-password") && error.contains("a secret"), "{error}");
        fs::remove_file(runner.path().join("bin/blixard-credentials")).unwrap();
        runner.write("bin/blixard-addresses", "#!/bin/sh\n#: 02:00:00:00:00:10 vm-web-0\n");
        let disk = read(&runner, &web).unwrap().unwrap();
        let network = format!("network-0 {}\n", BASE64.encode(b"02:00:00:00:00:10 10.0.0.100/24 fd00::100/64\n"));
        assert!(String::from_utf8(disk).unwrap().contains(&network));
    }
}
