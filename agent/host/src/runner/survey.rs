//! Reads a guest's identity and its host resources from a runner that microvm.nix built, for `vm adopt`.
//!
//! A runner lists its taps, virtiofs shares and devices in `share/microvm`. Its volumes and 9p shares appear only on
//! the hypervisor's command line.

mod shares;

use std::path::{Path, PathBuf};

use blixard_model::types::Hash;
use serde_json::Value;

use super::metadata::SYSTEM;
use super::{Runner, read_lines, read_text};
pub use shares::WritableShare;
use shares::writable_shares;

const STORE: &str = "/nix/store";

/// A guest's machine id as 32 hexadecimal digits.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum GuestMachineId {
    /// Read from the guest's system or from the runner.
    Found(String),
    /// The default of microvm.nix for the host name: the guest's system is only on its store disk.
    Assumed(String),
}

#[derive(Default, PartialEq, Eq, Debug)]
pub struct RunnerSurvey {
    pub host_name: Option<String>,
    pub machine_id: Option<GuestMachineId>,
    /// Volume images as declared: relative to the VM's directory, or absolute.
    pub images: Vec<String>,
    /// Sources of shares, except the Nix store.
    pub shares: Vec<String>,
    pub writable_shares: Vec<WritableShare>,
    /// PCI and USB devices.
    pub devices: Vec<String>,
    pub taps: Vec<String>,
}

impl RunnerSurvey {
    /// Reads a runner. `toplevel` is where the host may have a link to the guest's system.
    pub fn of(runner: &Runner, toplevel: &Path) -> Self {
        let arguments = runner.script().option_values();
        let mut survey = Self::default();

        for (option, value) in &arguments {
            let outside_store = images(option, value).into_iter().filter(|image| !Path::new(image).starts_with(STORE));
            survey.images.extend(outside_store);
            survey.shares.extend(share(option, value).map(str::to_owned));
        }
        survey.shares.extend(runner.virtiofs_shares().iter().map(|share| share.source.display().to_string()));
        survey.shares.retain(|source| !source.is_empty() && Path::new(source) != Path::new(STORE));
        survey.shares.sort();

        survey.devices = runner.devices();
        survey.taps = runner.tap_names().unwrap_or_default().split_whitespace().map(str::to_owned).collect();

        let systems = systems(runner, toplevel, &arguments);
        survey.writable_shares = writable_shares(runner, &arguments, &systems);
        survey.host_name = etc_line(&systems, "hostname").or_else(|| host_name(runner));
        survey.machine_id = machine_id(&systems, &arguments, survey.host_name.as_deref());
        survey
    }
}

/// Returns the paths at which this host has the guest's NixOS system. Only a VM with an inline `config` has `toplevel`.
fn systems(runner: &Runner, toplevel: &Path, arguments: &[(String, String)]) -> Vec<PathBuf> {
    let parameters = arguments.iter().flat_map(|(_, value)| value.split(' '));
    let booted = parameters.filter_map(|parameter| parameter.strip_circumfix("init=", "/init"));
    let linked = [runner.path().join(SYSTEM), toplevel.to_owned()];
    linked.into_iter().chain(booted.map(PathBuf::from)).filter(|system| system.is_dir()).collect()
}

/// Returns the first line of the guest's `/etc/NAME`, from the first of `systems` that has one.
fn etc_line(systems: &[PathBuf], name: &str) -> Option<String> {
    systems.iter().flat_map(|system| read_lines(&system.join("etc").join(name))).next()
}

/// Returns the machine id in the guest's system, or else the SMBIOS UUID among the hypervisor's arguments.
fn machine_id(systems: &[PathBuf], arguments: &[(String, String)], host_name: Option<&str>) -> Option<GuestMachineId> {
    let mut smbios = arguments.iter().filter(|(option, _)| option == "-smbios");
    let uuid = smbios.find_map(|(_, value)| field(value, "uuid=")).map(|uuid| uuid.replace('-', ""));
    for id in [etc_line(systems, "machine-id"), uuid].into_iter().flatten() {
        if id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Some(GuestMachineId::Found(id));
        }
    }

    // A readable system would have shown its id, so the default is assumed only if this host can read no system.
    if !systems.is_empty() {
        return None;
    }
    Some(GuestMachineId::Assumed(default_machine_id(host_name?)))
}

/// Returns the host name in the runner's store path, `HASH-microvm-HYPERVISOR-NAME`.
fn host_name(runner: &Runner) -> Option<String> {
    let path = runner.path().canonicalize().ok()?;
    let hypervisor = runner.hypervisor()?;
    let (_, name) = path.file_name()?.to_str()?.split_once(&format!("-microvm-{hypervisor}-"))?;
    Some(name.to_owned())
}

/// Returns the default of the option `microvm.machineId`.
fn default_machine_id(host_name: &str) -> String {
    Hash::of(format!("microvm.nix:{host_name}").as_bytes()).to_string()[..32].to_owned()
}

/// Returns the images that an argument of any hypervisor attaches.
fn images(option: &str, value: &str) -> Vec<String> {
    let image = match option {
        // QEMU and StratoVirt.
        "-drive" => field(value, "file="),
        // Cloud Hypervisor and Alioth.
        "--disk" | "--blk" => field(value, "path="),
        // crosvm and kvmtool.
        "--block" | "-d" => value.split(',').next(),
        // Firecracker.
        "--config-file" => {
            let config: Value =
                serde_json::from_str(&read_text(Path::new(value)).unwrap_or_default()).unwrap_or_default();
            let drives = config["drives"].as_array().into_iter().flatten();
            return drives.filter_map(|drive| Some(drive["path_on_host"].as_str()?.to_owned())).collect();
        }
        _ => None,
    };
    image.map(str::to_owned).into_iter().collect()
}

/// Returns the source of the 9p share that an argument of QEMU, crosvm or kvmtool attaches.
fn share<'a>(option: &str, value: &'a str) -> Option<&'a str> {
    match option {
        "-fsdev" => field(value, "path="),
        "--shared-dir" => value.split(':').next(),
        "--9p" => value.split(',').next(),
        _ => None,
    }
}

fn field<'a>(value: &'a str, key: &str) -> Option<&'a str> {
    value.split(',').find_map(|field| field.strip_prefix(key))
}
