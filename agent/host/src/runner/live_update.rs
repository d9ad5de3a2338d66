//! Decides whether a guest can switch to another runner's system without a restart, for updates and `blixard plan`.
//!
//! A live update requires that the guest uses the host's store, that the runners differ only in their system paths, and
//! that the systems agree on everything that is applied only at boot.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::extensions::DATA_DIRECTORIES;
use super::metadata::SYSTEM;
use super::{Runner, read_text};

pub(super) const RUNNER_DIRS: [&str; 2] = ["bin", "share"];
/// The kernel parameters that contain system-specific paths: the init program and the store registration.
const SYSTEM_PARAMETERS: [&str; 2] = ["init=/nix/store/", "regInfo=/nix/store/"];
/// The parts of a NixOS system that `switch-to-configuration` does not apply, and their names for users.
const BOOT_ONLY: [(&str, &str); 7] = [
    // See modules/guest/addresses.nix.
    ("etc/blixard", "the gateway or DNS servers"),
    ("etc/machine-id", "the machine ID"),
    ("etc/modprobe.d", "the kernel module options"),
    ("kernel-modules", "the kernel modules"),
    ("kernel-params", "the kernel parameters"),
    ("init-interface-version", "the systemd interface version"),
    ("switch-inhibitors", "a component in `system.switch.inhibitors`"),
];

/// The reason why an update requires a restart.
#[derive(Debug, thiserror::Error)]
pub enum NeedsRestart {
    #[error("cannot read the runner: {0}")]
    Read(#[from] io::Error),
    #[error("the guest does not share the host's Nix store")]
    OwnStore,
    #[error("`system.switch.enable` is disabled in the guest")]
    NoSwitch,
    #[error("the hypervisor, the kernel or their settings have changed")]
    MachineChanged,
    #[error("a change of {0} takes effect only at boot")]
    BootOnly(&'static str),
}

/// The system to which a guest can switch.
#[derive(Debug)]
pub struct Switch {
    pub system: PathBuf,
    /// The path of the system's store registration, for the guest's Nix database.
    pub registration: Option<String>,
}

/// Compares the runner that a guest booted with to the next runner. Both must be in the store.
///
/// # Errors
/// The first difference that a running guest cannot apply.
pub fn compare(booted: &Runner, next: &Runner) -> Result<Switch, NeedsRestart> {
    let system_of = |runner: &Runner| fs::read_link(runner.path().join(SYSTEM)).map_err(|_| NeedsRestart::OwnStore);
    let before = system_of(booted)?;
    let system = system_of(next)?;
    if !system.join("bin/switch-to-configuration").exists() {
        return Err(NeedsRestart::NoSwitch);
    }
    let (machine_before, _) = machine_config(booted)?;
    let (machine_after, registration) = machine_config(next)?;
    if machine_before != machine_after {
        return Err(NeedsRestart::MachineChanged);
    }
    for (part, name) in BOOT_ONLY {
        if contents(&before, &[part])? != contents(&system, &[part])? {
            return Err(NeedsRestart::BootOnly(name));
        }
    }
    Ok(Switch { system, registration })
}

/// Returns whether the runner indicates that the host can log in to the guest: see `modules/guest/guest.nix`.
pub fn allows_host_login(runner: &Runner) -> bool {
    runner.expects_login_key() && runner.tap_names().is_ok_and(|names| !names.is_empty())
}

type Contents = BTreeMap<PathBuf, String>;

/// Returns the runner's files with the system paths removed, and the path of the system's store registration.
fn machine_config(runner: &Runner) -> io::Result<(Contents, Option<String>)> {
    let mut files = contents(runner.path(), &RUNNER_DIRS)?;
    let mut paths = None;
    files.remove(Path::new(SYSTEM));
    files.remove(Path::new(DATA_DIRECTORIES));
    for text in files.values_mut() {
        let (stripped, found) = strip_system_paths(text);
        *text = stripped;
        paths = paths.or(found);
    }
    Ok((files, paths))
}

/// Returns the files at or below these paths in `root`. A symlink to a directory yields its target and is not followed.
pub(super) fn contents(root: &Path, parts: &[&str]) -> io::Result<Contents> {
    let mut files = Contents::new();
    let mut pending: Vec<PathBuf> = parts.iter().map(PathBuf::from).collect();
    while let Some(name) = pending.pop() {
        let path = root.join(&name);
        if path.is_file() {
            files.insert(name, read_text(&path)?);
        } else if path.is_symlink() {
            files.insert(name, fs::read_link(&path)?.display().to_string());
        } else if path.is_dir() {
            for entry in fs::read_dir(&path)? {
                pending.push(name.join(entry?.file_name()));
            }
        }
    }
    Ok(files)
}

/// Returns `script` without the values of the system-specific parameters, and the path of the store registration.
fn strip_system_paths(script: &str) -> (String, Option<String>) {
    let mut text = script.to_owned();
    let mut paths = None;
    for parameter in SYSTEM_PARAMETERS {
        let mut from = 0;
        while let Some(found) = text[from..].find(parameter) {
            let start = from + found + parameter.find('/').expect("the parameter contains a slash");
            let is_end = |letter: char| letter.is_whitespace() || matches!(letter, '\'' | '"' | '\\');
            let end = text[start..].find(is_end).map_or(text.len(), |length| start + length);
            let value = text[start..end].to_owned();
            text.replace_range(start..end, "");
            from = start;
            if parameter.starts_with("regInfo") {
                paths = Some(value);
            }
        }
    }
    (text, paths)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    /// Compares a runner with a second one that has a different system and the additional files in `changes`.
    fn verdict(changes: &[(&str, &str)]) -> String {
        let dir = tempfile::tempdir().unwrap();
        let [booted, next] = [("a", &[][..]), ("b", changes)].map(|(name, changes)| {
            let root = dir.path().join(name);
            let run = format!("exec qemu init=/nix/store/{name}/init");
            let files = [
                ("runner/bin/microvm-run", run.as_str()),
                ("runner/bin/blixard-credentials", "#: token /run/token"),
                ("runner/share/microvm/virtiofs/store/source", "/nix/store"),
                ("system/bin/switch-to-configuration", name),
                ("system/etc/blixard/network-0", "DNS=10.0.0.254"),
                ("system/etc/caddy/config", name),
            ];
            for (file, text) in files.iter().chain(changes) {
                fs::create_dir_all(root.join(file).parent().unwrap()).unwrap();
                fs::write(root.join(file), text).unwrap();
            }
            symlink(root.join("system"), root.join("runner").join(SYSTEM)).unwrap();
            Runner::new(root.join("runner"))
        });
        compare(&booted, &next).map_or_else(|why| why.to_string(), |_| "live".to_owned())
    }

    #[test]
    fn a_change_that_a_switch_would_not_apply_requires_a_restart() {
        assert_eq!(verdict(&[]), "live");
        for (file, expected) in [
            ("system/etc/blixard/network-0", "the gateway or DNS servers"),
            ("system/etc/modprobe.d/nixos.conf", "the kernel module options"),
            ("system/kernel-modules/extra.ko", "the kernel modules"),
            ("system/switch-inhibitors", "inhibitors"),
            ("runner/bin/blixard-credentials", "their settings"),
            ("runner/bin/blixard-saved-files", "their settings"),
            ("runner/bin/blixard-volumes", "their settings"),
            ("runner/share/microvm/virtiofs/store/source", "their settings"),
        ] {
            let verdict = verdict(&[(file, "changed")]);
            assert!(verdict.contains(expected), "{file}: {verdict}");
        }
    }

    #[test]
    fn runners_are_compared_without_their_system_paths() {
        let script = |kernel: &str, system: &str| {
            let of = format!("init=/nix/store/{system}/init regInfo=/nix/store/{system}-info/registration");
            format!("exec qemu -kernel /nix/store/{kernel}/bzImage -append 'console=ttyS0 {of}' -nographic\n")
        };
        let (one, paths) = strip_system_paths(&script("linux", "a"));
        assert_eq!(paths.as_deref(), Some("/nix/store/a-info/registration"));
        assert_eq!(one, strip_system_paths(&script("linux", "b")).0);
        assert_ne!(one, strip_system_paths(&script("other", "a")).0);
        assert_eq!(strip_system_paths("init=/nix/store/a"), ("init=".to_owned(), None));
    }
}
