//! Offers this host's declared manifest to the cluster when the agent starts or reloads.

use std::path::{Path, PathBuf};

use blixard_cluster::server::{Handle, ProposeError};
use blixard_core::command::{Command, CommandResponse, ManifestOrigin, ManifestReply, Reply};
use blixard_core::format;
use blixard_core::manifest::{Manifest, ManifestError};
use blixard_core::types::{Hash, Level};
use blixard_host::fence;

use crate::config::ManifestFile;

/// Why a host's manifest could not be offered.
#[derive(Debug, thiserror::Error)]
pub enum OfferError {
    #[error("cannot read the manifest {path}")]
    Read { path: PathBuf, source: std::io::Error },
    #[error("cannot use the manifest {path}")]
    Parse { path: PathBuf, source: ManifestError },
    #[error("cannot note in {path} which manifest this boot has offered")]
    Mark { path: PathBuf, source: std::io::Error },
}

/// The event that triggers an offer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Occasion {
    /// The agent started: at boot, after a crash, or because a NixOS switch restarted it.
    Start,
    /// The agent was reloaded.
    Reload,
}

/// The manifest that this host declares.
struct Carried {
    manifest: Manifest,
    hash: Hash,
    /// Whether the system was just activated with this manifest, as opposed to booted.
    activated: bool,
    /// The hash of the last manifest offered since boot.
    before: Option<String>,
    /// The log index at which that earlier manifest was current; 0 if it never was.
    headed: u64,
}

/// Offers the manifest, retrying until the cluster responds. An invalid manifest is logged and skipped.
pub async fn offer(handle: &Handle, file: &ManifestFile, marker: &Path, occasion: Occasion) {
    // An earlier offer may have been aborted while it waited for a feature level.
    handle.set_awaited_level(None);
    let carried = match read(file, marker, occasion) {
        Ok(read) => read,
        Err(error) => return tracing::error!(error = blixard_sys::error_chain(&error), "the manifest is not offered"),
    };
    let hash = carried.hash;
    handle.await_level(format::level_of(&carried.manifest)).await;
    let headed = loop {
        match propose(handle, file, &carried).await {
            Ok(CommandResponse { reply: Reply::Manifest { result: ManifestReply::Held, .. }, .. }) => {
                tracing::warn!(manifest = hash.short(), "the manifest is held: see `blixard manifest ls`");
                break 0;
            }
            Ok(CommandResponse { reply: Reply::Refused(why), .. }) => {
                tracing::error!(manifest = hash.short(), error = why, "the manifest was refused");
                break 0;
            }
            Ok(CommandResponse { index, reply }) => {
                tracing::info!(manifest = hash.short(), ?reply, "the manifest was offered");
                break index;
            }
            Err(error) => {
                tracing::warn!(error = blixard_sys::error_chain(&error), "the manifest has not been offered yet");
                tokio::time::sleep(super::PAUSE).await;
            }
        }
    };
    let noted = std::fs::write(headed_beside(marker), headed.to_string());
    if let Err(source) = noted.and_then(|()| std::fs::write(marker, hash.to_string())) {
        let error = OfferError::Mark { path: marker.to_owned(), source };
        tracing::warn!(error = blixard_sys::error_chain(&error), "the next start looks like a boot");
    }
}

/// Returns the path of the file that holds the log index at which the marker's manifest was current.
fn headed_beside(marker: &Path) -> PathBuf {
    marker.with_extension("entry")
}

/// Proposes the manifest once. Switching a host from the current manifest to an earlier one is a deliberate rollback;
/// a host that declared some other manifest has merely missed an update.
async fn propose(handle: &Handle, file: &ManifestFile, carried: &Carried) -> Result<CommandResponse, ProposeError> {
    let Carried { manifest, activated, before, headed, .. } = carried;
    let (mut authority, mut headed) = (file.authority.unwrap_or_default(), *headed);
    let known = before.as_deref().filter(|_| file.authority.is_none() && *activated && !upgrades_itself());
    match known {
        None => headed = 0,
        // A cluster at the oldest level must be told explicitly to make the manifest current. If another manifest
        // becomes current between this read and the offer, the offer replaces it.
        Some(before) if handle.read(|state, _| state.level())? <= Some(Level::OLDEST) => {
            handle.barrier().await?;
            (authority, headed) = (head_entry(handle, before)?.is_some(), 0);
        }
        // An operator may have made it current again since the last offer. Only servers know that.
        Some(before) => headed = head_entry(handle, before)?.unwrap_or(headed),
    }
    let from = ManifestOrigin::Host { node: handle.node(), activated: *activated, authority, carried: headed };
    handle.propose(Command::OfferManifest { manifest: manifest.clone(), from }).await
}

/// Returns the log index that made the manifest `hash` current, if this host knows it to be current.
fn head_entry(handle: &Handle, hash: &str) -> Result<Option<u64>, ProposeError> {
    handle.read(|state, _| {
        let head = state.manifests().last_key_value();
        head.filter(|(_, head)| head.hash.to_string() == hash).map(|(entry, _)| *entry)
    })
}

/// Returns whether `system.autoUpgrade` is running. Its switches are never deliberate rollbacks.
fn upgrades_itself() -> bool {
    !fence::is_empty(&fence::cgroup_root().join("system.slice/nixos-upgrade.service"))
}

/// Reads the manifest and determines whether the system was just activated with it.
///
/// The marker holds the hash of the last manifest offered since boot. A start with a different manifest therefore means
/// that a NixOS switch restarted the agent, and a start with the same manifest is a plain restart.
fn read(file: &ManifestFile, marker: &Path, occasion: Occasion) -> Result<Carried, OfferError> {
    let path = || file.path.clone();
    let json = std::fs::read(&file.path).map_err(|source| OfferError::Read { path: path(), source })?;
    let manifest = Manifest::parse(&json).map_err(|source| OfferError::Parse { path: path(), source })?;
    let hash = manifest.hash();
    let before = std::fs::read_to_string(marker).ok().map(|before| before.trim().to_owned());
    let headed = std::fs::read_to_string(headed_beside(marker)).ok().and_then(|entry| entry.trim().parse().ok());
    let another = before.as_ref().is_some_and(|before| *before != hash.to_string());
    Ok(Carried {
        manifest,
        hash,
        activated: occasion == Occasion::Reload || another,
        before,
        headed: headed.unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_reload_or_another_manifest_since_boot_is_an_activation() {
        let dir = tempfile::tempdir().unwrap();
        let file = ManifestFile { path: dir.path().join("manifest.json"), authority: None, store_paths: None };
        let marker = dir.path().join("offered");
        std::fs::write(&file.path, r#"{ "version": 1, "vms": {} }"#).unwrap();
        let activated = |occasion| read(&file, &marker, occasion).unwrap().activated;
        assert!(!activated(Occasion::Start), "a boot");
        assert!(activated(Occasion::Reload));
        std::fs::write(&marker, read(&file, &marker, Occasion::Start).unwrap().manifest.hash().to_string()).unwrap();
        assert!(!activated(Occasion::Start), "a crash and restart");
        std::fs::write(&marker, "another").unwrap();
        assert!(activated(Occasion::Start), "a switch that restarted the agent");
    }

    #[test]
    fn a_read_error_names_the_manifest_path() {
        let file = ManifestFile { path: "/nowhere/manifest.json".into(), authority: None, store_paths: None };
        let error = read(&file, Path::new("/nowhere/offered"), Occasion::Start).err().unwrap();
        assert!(error.to_string().contains("/nowhere/manifest.json"));
    }
}
