//! The `NoCloud` disk of a guest with cloud-init: the files that its runner lists, and the addresses that the cluster assigns.
//!
//! The user data may be a secret. As with [credentials](super::credentials), the files are read as the VM user, and the
//! disk exists only in memory.

use std::fs::File;
use std::io::{self, Cursor, Write as _};
use std::path::{Path, PathBuf};

use blixard_model::limits;
use blixard_model::unit::VmUnit;
use blixard_sys::input;
use fatfs::{FileSystem, FormatVolumeOptions, FsOptions};
use serde_json::{Value, json};

use super::user_data;
use crate::files::fd_link;
use crate::runner::{CLOUD_INIT_DISK, Runner};
use crate::shell::word;

/// cloud-init finds the disk by this label.
const LABEL: [u8; 11] = *b"CIDATA     ";
/// The size is fixed, because the target of a live migration must have a disk of the same size.
const DISK_BYTES: usize = 2 << 20;
const NETWORK_CONFIG: &str = "network-config";

#[derive(Debug, thiserror::Error)]
pub enum CloudInitError {
    #[error(
        "cannot read its cloud-init file {}\nhint: check that the file exists on this host and that the VM user can read it",
        word(path)
    )]
    Read { path: PathBuf, source: io::Error },
    #[error("its cloud-init files exceed {} KiB in total", limits::CLOUD_INIT.max >> 10)]
    TooLarge,
    #[error("cannot add its addresses to {}, which is not JSON", word(path))]
    NetworkConfig { path: PathBuf, source: serde_json::Error },
    #[error("cannot create its cloud-init disk")]
    Install(#[source] io::Error),
}

/// Provides the disk in the working directory, if the runner lists files for it. Runs as the VM user.
pub fn install(runner: &Runner, unit: &VmUnit, work_dir: &Path) -> Result<(), CloudInitError> {
    let Some(disk) = build(runner, unit)? else { return Ok(()) };
    fd_link::create_in_memory(&work_dir.join(CLOUD_INIT_DISK), &disk).map_err(CloudInitError::Install)
}

fn build(runner: &Runner, unit: &VmUnit) -> Result<Option<Vec<u8>>, CloudInitError> {
    let Some(listed) = runner.cloud_init_files() else { return Ok(None) };

    let mut files = Vec::new();
    let mut total_bytes = 0;
    for (name, path) in listed {
        let read = File::open(&path).and_then(|file| input::read_bounded(file, limits::CLOUD_INIT));
        let mut contents = read.map_err(|source| CloudInitError::Read { path: path.clone(), source })?;
        total_bytes += contents.len();
        if total_bytes > limits::CLOUD_INIT.max {
            return Err(CloudInitError::TooLarge);
        }

        if name == "user-data"
            && let Some(defect) = user_data::defect(&contents)
        {
            eprintln!("blixard launcher: cloud-init will ignore the user data in {}: {defect}", word(&path));
        }

        if name == NETWORK_CONFIG && unit.addresses.is_some() {
            contents = with_addresses(&contents, runner, unit)
                .map_err(|source| CloudInitError::NetworkConfig { path, source })?;
        }
        if name == NETWORK_CONFIG
            && let Some(repaired) = without_empty_nameservers(&contents)
        {
            contents = repaired;
        }

        files.push((name, contents));
    }

    format(&files).map(Some).map_err(CloudInitError::Install)
}

/// Sets the `addresses` of each entry in `ethernets` that matches the MAC address of an addressed interface.
fn with_addresses(config: &[u8], runner: &Runner, unit: &VmUnit) -> serde_json::Result<Vec<u8>> {
    let mut config: Value = serde_json::from_slice(config)?;
    let assigned = unit.addresses.iter().flat_map(|addresses| &addresses.own);
    for (interface, addresses) in runner.addressed_interfaces().iter().zip(assigned) {
        let ethernets = config.get_mut("ethernets").and_then(Value::as_object_mut);
        let mut entries = ethernets.into_iter().flat_map(|ethernets| ethernets.values_mut());
        if let Some(entry) = entries.find(|entry| entry["match"]["macaddress"] == *interface.mac) {
            entry["addresses"] = addresses.split_whitespace().collect();
        }
    }
    serde_json::to_vec(&config)
}

/// Removes each `nameservers` without a server, for which cloud-init logs a traceback. Returns `None` for other formats.
///
/// The module cannot omit them, because a changed runner restarts its VM.
fn without_empty_nameservers(config: &[u8]) -> Option<Vec<u8>> {
    let mut config: Value = serde_json::from_slice(config).ok()?;
    let empty = json!({ "addresses": [] });
    for entry in config.get_mut("ethernets")?.as_object_mut()?.values_mut().filter_map(Value::as_object_mut) {
        if entry.get("nameservers") == Some(&empty) {
            entry.remove("nameservers");
        }
    }
    serde_json::to_vec(&config).ok()
}

/// Returns a FAT file system with these files.
fn format(files: &[(String, Vec<u8>)]) -> io::Result<Vec<u8>> {
    let mut disk = Cursor::new(vec![0; DISK_BYTES]);
    fatfs::format_volume(&mut disk, FormatVolumeOptions::new().volume_label(LABEL))?;
    disk.set_position(0);
    let file_system = FileSystem::new(&mut disk, FsOptions::new())?;
    for (name, contents) in files {
        file_system.root_dir().create_file(name)?.write_all(contents)?;
    }
    file_system.unmount()?;
    Ok(disk.into_inner())
}

#[cfg(test)]
mod tests {
    use blixard_model::unit::UnitAddresses;
    use blixard_sys::error_chain;

    use super::*;
    use crate::launcher::tests::unit;
    use crate::runner::tests::TestRunner;

    fn read(disk: Vec<u8>, name: &str) -> String {
        let file_system = FileSystem::new(Cursor::new(disk), FsOptions::new()).unwrap();
        assert_eq!(file_system.read_volume_label_from_root_dir().unwrap().as_deref(), Some("CIDATA"));
        io::read_to_string(file_system.root_dir().open_file(name).unwrap()).unwrap()
    }

    #[test]
    fn each_addressed_interface_gets_its_addresses() {
        let entry = |last: u8| json!({ "match": { "macaddress": format!("02:00:00:00:00:0{last}") } });
        let config = json!({ "ethernets": { "eth0": entry(1), "eth1": entry(2), "odd": 5 } }).to_string();
        let runner = TestRunner::with(&[
            ("bin/blixard-cloud-init", "#: network-config network\n"),
            ("bin/blixard-addresses", "#: 02:00:00:00:00:02 tap\n"),
            ("network", &config),
        ]);
        let addresses = UnitAddresses { own: vec!["10.0.0.5/24 fd00::5/64".to_owned()], guarded: Vec::new() };
        let unit = VmUnit { addresses: Some(addresses.into()), ..unit("web-0") };
        let config: Value = read(build(&runner, &unit).unwrap().unwrap(), NETWORK_CONFIG).parse().unwrap();
        assert_eq!(config["ethernets"]["eth0"], entry(1));
        assert_eq!(config["ethernets"]["eth1"]["addresses"], json!(["10.0.0.5/24", "fd00::5/64"]));
    }

    #[test]
    fn only_an_empty_list_of_nameservers_is_removed() {
        let on_disk = |config: &str| {
            let runner =
                TestRunner::with(&[("bin/blixard-cloud-init", "#: network-config network\n"), ("network", config)]);
            read(build(&runner, &unit("web-0")).unwrap().unwrap(), NETWORK_CONFIG)
        };
        let kept = json!({ "nameservers": { "addresses": ["10.0.0.1"] } });
        let config = json!({ "ethernets": { "eth0": { "nameservers": { "addresses": [] } }, "eth1": kept } });
        let repaired: Value = on_disk(&config.to_string()).parse().unwrap();
        assert_eq!(repaired, json!({ "ethernets": { "eth0": {}, "eth1": kept } }));
        assert_eq!(on_disk("version: 2\n"), "version: 2\n");
    }

    #[test]
    fn files_up_to_the_limit_fit_and_others_are_refused() {
        let largest = "x".repeat(limits::CLOUD_INIT.max);
        let runner = TestRunner::with(&[("large", &largest), ("small", "x")]);
        let disk = |list: &str| {
            runner.write("bin/blixard-cloud-init", list);
            build(&runner, &unit("web-0")).map_err(|error| error_chain(&error))
        };
        assert_eq!(read(disk("#: user-data large\n").unwrap().unwrap(), "user-data"), largest);
        assert!(disk("#: user-data large\n#: meta-data small\n").unwrap_err().contains("exceed 1024 KiB"));
        assert!(disk("#: user-data /run/absent\n").unwrap_err().contains("cloud-init file /run/absent"));
        assert!(disk("#: ../user-data small\n").unwrap_err().contains("cannot create"));
    }
}
