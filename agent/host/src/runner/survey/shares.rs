//! Finds the directory shares that a guest can write to, and where it mounts them.

use std::path::{Path, PathBuf};

use super::field;
use crate::runner::script::Script;
use crate::runner::{Runner, read_lines, read_text};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WritableShare {
    /// As declared: relative to the VM's directory, or absolute.
    pub source: String,
    pub tag: String,
    /// Unknown if the guest's system is not on this host.
    pub mount_point: Option<String>,
}

/// Returns the writable shares of `runner`, given its hypervisor's arguments and the paths of the guest's system.
pub fn writable_shares(runner: &Runner, arguments: &[(String, String)], systems: &[PathBuf]) -> Vec<WritableShare> {
    let mut found: Vec<(String, String)> = Vec::new();
    for (option, value) in arguments {
        let share = match option.as_str() {
            "-fsdev" => qemu_9p(value, arguments),
            // crosvm and kvmtool have no read-only 9p shares.
            "--shared-dir" => value.split(':').next().zip(value.split(':').nth(1)),
            "--9p" => value.split_once(','),
            _ => None,
        };
        found.extend(share.map(|(source, tag)| (source.to_owned(), tag.to_owned())));
    }
    for share in runner.virtiofs_shares() {
        if !share.source.is_empty() && !is_read_only_virtiofs(runner, &share.tag) {
            found.push((share.source.display().to_string(), share.tag));
        }
    }
    found.retain(|(source, _)| !Path::new(source).starts_with("/nix/store"));
    found.sort();
    let fstab: Vec<_> = systems.iter().flat_map(|system| read_lines(&system.join("etc/fstab"))).collect();
    let mount_point = |tag: &str| {
        fstab.iter().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [device, path, "9p" | "virtiofs", ..] if device == tag => Some(path.replace(r"\040", " ")),
            _ => None,
        })
    };
    found.into_iter().map(|(source, tag)| WritableShare { mount_point: mount_point(&tag), source, tag }).collect()
}

/// Returns the source and the tag of a writable `-fsdev`.
fn qemu_9p<'a>(fsdev: &'a str, arguments: &'a [(String, String)]) -> Option<(&'a str, &'a str)> {
    if field(fsdev, "readonly=") == Some("true") {
        return None;
    }

    let source = field(fsdev, "path=")?;
    let id = field(fsdev, "id=");
    let device = arguments.iter().find(|(option, value)| option == "-device" && field(value, "fsdev=") == id);
    let tag = device.and_then(|(_, value)| field(value, "mount_tag=")).or(id).unwrap_or_default();
    Some((source, tag))
}

/// Follows `virtiofsd-run` to supervisord's configuration, and that to the script that starts the share's daemon.
fn is_read_only_virtiofs(runner: &Runner, tag: &str) -> bool {
    let script = || {
        let start = Script::new(runner.text("bin/virtiofsd-run")?);
        let config = read_text(Path::new(&start.values_of("--configuration").next()?)).ok()?;
        let section = config.split_once(&format!("[program:virtiofsd-{tag}]"))?.1;
        read_text(Path::new(section.lines().find_map(|line| line.strip_prefix("command="))?)).ok()
    };
    let daemon = Script::new(script().unwrap_or_default());
    daemon.commands().flat_map(|command| command.words).any(|word| word == "--readonly")
}
