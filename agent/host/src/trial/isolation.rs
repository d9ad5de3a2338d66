//! Rewrites the QEMU command of a copy, and names what a copy cannot have.
//!
//! The unit and the view are what keep a copy from the network and from the host's files. This gives it disks that it can
//! write, and disconnects it from the host's Unix sockets that its runner names.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Component, Path, PathBuf};
use std::process::{Command, ExitCode};

use rustix::fs::Access;
use serde::{Deserialize, Serialize};

use super::directory::DISK_SOCKET_OF_RUNNER;
use crate::files::FileIdentity;
use crate::net::macvtap;
use crate::runner::{Runner, SCRATCH, VirtiofsShare};
use crate::shared_storage::SharedStorage;
use crate::shell::word;

/// The environment variable with the [`Substitutes`], in JSON.
pub(super) const VARIABLE: &str = "BLIXARD_TRIAL";
/// The exit status of [`execute`] after a refusal, which is the last line of its standard error.
pub(super) const REFUSED: u8 = 79;
/// The same, if QEMU needs a file of the host that it cannot read.
pub(super) const MISSING_FILE: u8 = 80;
const STORE: &str = "/nix/store";

/// What a VM has that a copy cannot.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Obstacle {
    #[error("its runner does not end by executing QEMU")]
    Runner,
    #[error("it uses the host device {}", word(.0))]
    Device(String),
    #[error("it has the macvtap {}", word(.0))]
    Macvtap(String),
    #[error("it can write to the share {}", word(.0))]
    WritableShare(String),
    #[error("its share {} is served only to the original", word(.0))]
    Share(String),
    #[error("its disk {} is not a volume in its directory", word(.0))]
    Disk(String),
    #[error("its volumes are on shared storage")]
    SharedStorage,
    #[error("it uses huge pages, which are reserved for the instances")]
    HugePages,
    #[error("it has the QEMU option -{0} {value}", value = word(.1))]
    Option(String, String),
}

/// What a copy gets in place of the original's disks and shares.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Substitutes {
    /// The stand-in of each export of the disk server. A runner may rename or replace one.
    pub stand_ins: Vec<FileIdentity>,
    /// The socket of each share in the runner, with that of the copy's own daemon.
    pub shares: Vec<(PathBuf, String)>,
}

/// Returns the obstacles that can be known without running the runner.
pub fn obstacles(runner: &Runner) -> Vec<Obstacle> {
    let Some(script) = runner.qemu_script().filter(|script| script.through("").is_some()) else {
        return vec![Obstacle::Runner];
    };

    let usb = runner.usb_devices().iter().map(ToString::to_string).collect();
    let mut obstacles: Vec<_> = [runner.devices(), usb].concat().into_iter().map(Obstacle::Device).collect();
    let macvtaps = macvtap::from_runner(runner).unwrap_or_default();
    obstacles.extend(macvtaps.into_iter().map(|macvtap| Obstacle::Macvtap(macvtap.name)));
    if !matches!(SharedStorage::of_runner(runner), Ok(None)) {
        obstacles.push(Obstacle::SharedStorage);
    }
    if runner.script().uses_huge_pages() {
        obstacles.push(Obstacle::HugePages);
    }

    // Each of those also shows in QEMU's options, which would only repeat it.
    if obstacles.is_empty() {
        let arguments = script.literal_arguments();
        let options = arguments.windows(2).filter(|pair| !pair[1].contains('$'));
        obstacles.extend(options.filter_map(|pair| rewrite(&pair[0], &pair[1], &Substitutes::default()).err()));
    }
    for share in runner.virtiofs_shares() {
        if share_daemon(runner, &share).is_none() && !is_in_store(&share.source) {
            obstacles.push(Obstacle::Share(share.source.display().to_string()));
        }
    }
    obstacles
}

/// Returns the runner's command that serves a share read-only, if it has one.
pub(super) fn share_daemon(runner: &Runner, share: &VirtiofsShare) -> Option<PathBuf> {
    match runner.directory_share_daemon(share) {
        None if share.source == Path::new(STORE) => runner.store_share_daemon(),
        daemon => daemon,
    }
}

/// Returns whether a share is of the Nix store, which every user can read, and no guest can write.
fn is_in_store(source: &Path) -> bool {
    source.starts_with(STORE) && !source.components().any(|part| part == Component::ParentDir)
}

/// Executes QEMU, which is the first word of `command`. Returns only on failure.
pub fn execute(command: &[OsString]) -> ExitCode {
    let substitutes = std::env::var(VARIABLE).ok().and_then(|json| serde_json::from_str(&json).ok());
    let arguments: Option<Vec<_>> = command[1..].iter().map(|word| word.to_str().map(str::to_owned)).collect();
    let isolated = match arguments.zip(substitutes) {
        Some((arguments, substitutes)) => isolate(&arguments, &substitutes),
        None => Err(Obstacle::Runner),
    };
    let arguments = match isolated {
        Ok(arguments) => arguments,
        Err(obstacle) => {
            eprintln!("{obstacle}");
            return ExitCode::from(REFUSED);
        }
    };

    for path in host_files(&arguments) {
        if let Err(error) = rustix::fs::access(&path, Access::READ_OK) {
            eprintln!("cannot read {}: {}", word(&path), io::Error::from(error));
            return ExitCode::from(MISSING_FILE);
        }
    }

    eprintln!("cannot execute {}: {}", word(&command[0]), Command::new(&command[0]).args(arguments).exec());
    ExitCode::FAILURE
}

/// Returns the credentials, disks and shares that QEMU opens outside the copy's directory and the store.
fn host_files(arguments: &[String]) -> Vec<PathBuf> {
    let named = arguments.windows(2).filter_map(|pair| match pair[0].trim_start_matches('-') {
        "fw_cfg" | "drive" => Fields::parse(&pair[1]).get("file"),
        "fsdev" | "virtfs" => Fields::parse(&pair[1]).get("path"),
        _ => None,
    });
    named.map(PathBuf::from).filter(|path| path.is_absolute() && !is_in_store(path)).collect()
}

fn isolate(arguments: &[String], substitutes: &Substitutes) -> Result<Vec<String>, Obstacle> {
    let mut isolated = Vec::new();
    let mut rest = arguments.iter().peekable();
    while let Some(option) = rest.next() {
        // No value that matters here starts with a dash.
        match rest.next_if(|value| option.starts_with('-') && !value.starts_with('-')) {
            Some(value) => {
                isolated.extend(rewrite(option, value, substitutes)?.into_iter().flat_map(|new| [option.clone(), new]));
            }
            None => isolated.push(option.clone()),
        }
    }
    Ok(isolated)
}

/// Returns the value of an option for the copy, or `None` if the copy goes without that option.
fn rewrite(option: &str, value: &str, substitutes: &Substitutes) -> Result<Option<String>, Obstacle> {
    let name = if option.starts_with('-') { option.trim_start_matches('-') } else { "" };
    let fields = Fields::parse(value);
    let kind = fields.kind();
    let is_allowed = match name {
        "drive" => return rewrite_drive(fields, substitutes).map(Some),
        "chardev" => return Ok(Some(rewrite_chardev(fields, substitutes))),
        // Its CID is the original's, and it leads to the host.
        "device" if kind.starts_with("vhost-vsock") => return Ok(None),
        "device" if ["vfio-", "usb-host", "vhost-scsi"].iter().any(|prefix| kind.starts_with(prefix)) => {
            return Err(Obstacle::Device(value.to_owned()));
        }
        "fsdev" | "virtfs" => return rewrite_share(fields).map(Some),
        "netdev" | "nic" | "net" => {
            let is_opened_by_qemu = ["fd", "fds", "helper"].iter().all(|key| fields.get(key).is_none());
            is_opened_by_qemu && ["tap", "user", "hubport", "nic", "none"].contains(&kind.as_str())
        }
        "tpmdev" | "blockdev" | "hda" | "hdb" | "hdc" | "hdd" | "fda" | "fdb" | "pflash" | "mtdblock" | "sd" => false,
        "serial" | "parallel" | "monitor" | "qmp" => !value.starts_with("/dev/") && !value.contains("unix:/"),
        "object" => fields.get("mem-path").is_none() && fields.get("evdev").is_none(),
        _ => true,
    };
    if is_allowed { Ok(Some(value.to_owned())) } else { Err(Obstacle::Option(name.to_owned(), value.to_owned())) }
}

fn rewrite_share(mut share: Fields) -> Result<String, Obstacle> {
    let source = share.get("path").unwrap_or_default();
    if !share.is_read_only() {
        if !is_in_store(Path::new(&source)) {
            return Err(Obstacle::WritableShare(source));
        }
        share.set("readonly", "on");
    }
    if source.starts_with('/') { Ok(share.to_string()) } else { Err(Obstacle::Share(source)) }
}

fn rewrite_drive(mut drive: Fields, substitutes: &Substitutes) -> Result<String, Obstacle> {
    if drive.0.iter().any(|field| field.starts_with("file.")) {
        return Err(Obstacle::Option("drive".to_owned(), drive.to_string()));
    }
    let Some(file) = drive.get("file") else { return Ok(drive.to_string()) };
    let identity = FileIdentity::of(Path::new(&file));
    if let Some(index) = substitutes.stand_ins.iter().position(|stand_in| Some(*stand_in) == identity) {
        drive.set("file", &format!("nbd+unix:///{index}?socket={DISK_SOCKET_OF_RUNNER}"));
        return Ok(drive.to_string());
    }
    let is_protocol = file.split('/').next().is_some_and(|start| start.contains(':'));
    // The runner has created such a file for the copy. One in another directory would be empty instead of a volume.
    let parts: Vec<_> = Path::new(&file).components().filter(|part| *part != Component::CurDir).collect();
    let is_own = match parts[..] {
        [Component::Normal(_)] => true,
        [Component::Normal(directory), Component::Normal(_)] => directory == SCRATCH,
        _ => false,
    };
    if !is_protocol && (is_own || drive.is_read_only()) { Ok(drive.to_string()) } else { Err(Obstacle::Disk(file)) }
}

/// Replaces a backend that leads out of the copy's directory with one that discards everything.
fn rewrite_chardev(mut chardev: Fields, substitutes: &Substitutes) -> String {
    let Some(path) = chardev.get("path").map(PathBuf::from) else { return chardev.to_string() };
    if let Some((_, own)) = substitutes.shares.iter().find(|(socket, _)| *socket == path) {
        chardev.set("path", own);
    } else if !path.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir)) {
        let kept = chardev.0.into_iter().filter(|field| field.starts_with("id=") || field.starts_with("mux="));
        chardev = Fields(std::iter::once("null".to_owned()).chain(kept).collect());
    }
    chardev.to_string()
}

/// The comma-separated fields of an option's value. A comma within a field is written twice.
struct Fields(Vec<String>);

impl Fields {
    fn parse(value: &str) -> Self {
        // An argument cannot contain NUL.
        Self(value.replace(",,", "\0").split(',').map(|field| field.replace('\0', ",")).collect())
    }

    /// Returns the driver or backend, which may be given without its key.
    fn kind(&self) -> String {
        let unnamed = || self.0.first().filter(|first| !first.contains('=')).cloned();
        ["driver", "type"].iter().find_map(|key| self.get(key)).or_else(unnamed).unwrap_or_default()
    }

    /// Returns the last value of `key`, which is the one that QEMU uses.
    fn get(&self, key: &str) -> Option<String> {
        self.0.iter().rev().find_map(|field| field.strip_prefix(key)?.strip_prefix('=')).map(str::to_owned)
    }

    fn set(&mut self, key: &str, value: &str) {
        self.0.retain(|field| field.split('=').next() != Some(key));
        self.0.push(format!("{key}={value}"));
    }

    fn is_read_only(&self) -> bool {
        let is_on = |key: &str| {
            self.0.iter().any(|field| field == key)
                || self.get(key).is_some_and(|value| ["on", "true", "yes"].contains(&value.as_str()))
        };
        is_on("readonly") || is_on("read-only") || self.get("media").as_deref() == Some("cdrom")
    }
}

impl std::fmt::Display for Fields {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let fields: Vec<_> = self.0.iter().map(|field| field.replace(',', ",,")).collect();
        formatter.write_str(&fields.join(","))
    }
}

#[cfg(test)]
mod tests;
