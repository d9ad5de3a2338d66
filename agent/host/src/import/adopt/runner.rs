//! Reads a guest's identity and its host resources from a runner that microvm.nix built.
//!
//! A runner lists its taps, virtiofs shares and devices in `share/microvm`. Its volumes and 9p shares appear only on
//! the hypervisor's command line.

use std::fs;
use std::path::{Path, PathBuf};

use blixard_core::limits;
use blixard_core::types::Hash;
use blixard_sys::input;
use serde_json::Value;

use super::shares::{WritableShare, writable_shares};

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
pub struct Runner {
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

impl Runner {
    /// Reads the runner `current` in a VM's directory.
    pub fn read(directory: &Path) -> Self {
        let about = directory.join("current/share/microvm");
        let arguments = arguments(&text(&directory.join("current/bin/microvm-run")));
        let mut runner = Self::default();
        for (option, value) in &arguments {
            runner
                .images
                .extend(images(option, value).into_iter().filter(|image| !Path::new(image).starts_with(STORE)));
            runner.shares.extend(share(option, value).map(str::to_owned));
        }
        let virtiofs = fs::read_dir(about.join("virtiofs")).into_iter().flatten().flatten();
        runner.shares.extend(virtiofs.flat_map(|share| lines(&share.path().join("source"))));
        runner.shares.retain(|source| Path::new(source) != Path::new(STORE));
        runner.shares.sort();
        runner.devices = [lines(&about.join("pci-devices")), lines(&about.join("usb-devices"))].concat();
        runner.taps = lines(&about.join("tap-interfaces"));

        let systems = systems(directory, &arguments);
        runner.writable_shares = writable_shares(&directory.join("current"), &arguments, &systems);
        let etc = |name| systems.iter().flat_map(|system| lines(&system.join("etc").join(name))).next();
        runner.host_name = etc("hostname").or_else(|| host_name(directory));
        let mut smbios = arguments.iter().filter(|(option, _)| option == "-smbios");
        let uuid = smbios.find_map(|(_, value)| field(value, "uuid=")).map(|uuid| uuid.replace('-', ""));
        let is_id = |id: &String| id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit());
        runner.machine_id = match etc("machine-id").filter(is_id).or(uuid.filter(is_id)) {
            Some(id) => Some(GuestMachineId::Found(id)),
            None if !systems.is_empty() => None,
            None => runner.host_name.as_deref().map(|name| GuestMachineId::Assumed(default_machine_id(name))),
        };
        runner
    }
}

/// Returns the paths at which this host has the guest's NixOS system. Only a VM with an inline `config` has `toplevel`.
fn systems(directory: &Path, arguments: &[(String, String)]) -> Vec<PathBuf> {
    let parameters = arguments.iter().flat_map(|(_, value)| value.split(' '));
    let booted = parameters.filter_map(|parameter| parameter.strip_prefix("init=")?.strip_suffix("/init"));
    let linked = ["current/share/microvm/system", "toplevel"].map(|link| directory.join(link));
    linked.into_iter().chain(booted.map(PathBuf::from)).filter(|system| system.is_dir()).collect()
}

/// Returns the host name in the runner's store path, `HASH-microvm-HYPERVISOR-NAME`.
fn host_name(directory: &Path) -> Option<String> {
    let runner = directory.join("current").canonicalize().ok()?;
    let hypervisor = lines(&runner.join("share/microvm/hypervisor")).pop()?;
    let (_, name) = runner.file_name()?.to_str()?.split_once(&format!("-microvm-{hypervisor}-"))?;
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
            let config: Value = serde_json::from_str(&text(Path::new(value))).unwrap_or_default();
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

pub(super) fn field<'a>(value: &'a str, key: &str) -> Option<&'a str> {
    value.split(',').find_map(|field| field.strip_prefix(key))
}

/// Returns the values on the script's last `exec` line, each with the option that precedes it.
///
/// microvm.nix puts values in single quotes where the shell needs quotes.
fn arguments(script: &str) -> Vec<(String, String)> {
    let command = script.rsplit_once("\nexec ").map_or("", |(_, command)| command);
    let mut is_quoted = false;
    let words = command.split(|letter: char| {
        is_quoted ^= letter == '\'';
        letter.is_whitespace() && !is_quoted
    });
    let mut option = "";
    let mut arguments = Vec::new();
    for word in words.filter(|word| !word.is_empty() && !word.starts_with('$')) {
        if word.starts_with('-') {
            option = word;
        } else {
            arguments.push((option.to_owned(), word.replace('\'', "")));
        }
    }
    arguments
}

/// Returns a file's text. A runner has only the files that its guest needs.
pub(super) fn text(path: &Path) -> String {
    String::from_utf8_lossy(&input::read_file(path, limits::RUNNER_FILE).unwrap_or_default()).into_owned()
}

pub(super) fn lines(path: &Path) -> Vec<String> {
    text(path).lines().map(str::trim).filter(|line| !line.is_empty()).map(str::to_owned).collect()
}
