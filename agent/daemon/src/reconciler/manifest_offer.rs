//! The manifest that this host carries, offered to the cluster when the agent starts and when it is reloaded.

use std::path::{Path, PathBuf};

use blixard_cluster::server::{Handle, ProposeError};
use blixard_core::command::{Answer, Command, ManifestReply, Origin, Reply};
use blixard_core::format;
use blixard_core::manifest::{Manifest, ManifestError};
use blixard_core::types::{Hash, Level};
use blixard_host::fence;

use crate::config::ManifestFile;

/// The reason why a host's manifest could not be offered.
#[derive(Debug, thiserror::Error)]
pub enum OfferError {
    #[error("cannot read the manifest {path}")]
    Read { path: PathBuf, source: std::io::Error },
    #[error("cannot use the manifest {path}")]
    Parse { path: PathBuf, source: ManifestError },
    #[error("cannot note in {path} which manifest this boot has offered")]
    Mark { path: PathBuf, source: std::io::Error },
}

/// The occasion on which the manifest is offered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Occasion {
    /// The agent has started: at boot, after a crash, or because a switch restarted it.
    Start,
    /// The agent was told to reload.
    Reload,
}

/// A manifest as this host carries it.
struct Carried {
    manifest: Manifest,
    hash: Hash,
    /// This host's system was just activated with it, and not merely booted.
    activated: bool,
    /// The hash of the manifest that this boot offered last.
    before: Option<String>,
    /// The log entry as of which that one was the head; 0 if it never was.
    headed: u64,
}

/// Offers the manifest until the cluster has answered. A host whose manifest is wrong goes on without it, and the error
/// is logged.
pub async fn offer(handle: &Handle, file: &ManifestFile, marker: &Path, occasion: Occasion) {
    // An earlier offer may have been ended while it waited for a level.
    handle.set_awaited(None);
    let carried = match read(file, marker, occasion) {
        Ok(read) => read,
        Err(error) => return tracing::error!(error = blixard_sys::error_chain(&error), "the manifest is not offered"),
    };
    let hash = carried.hash;
    handle.await_level(format::level_of(&carried.manifest)).await;
    let headed = loop {
        match propose(handle, file, &carried).await {
            Ok(Answer { reply: Reply::Manifest { result: ManifestReply::Held, .. }, .. }) => {
                tracing::warn!(manifest = hash.short(), "the manifest is held: see `blixard manifest ls`");
                break 0;
            }
            Ok(Answer { reply: Reply::Refused(why), .. }) => {
                tracing::error!(manifest = hash.short(), error = why, "the manifest was refused");
                break 0;
            }
            Ok(Answer { index, reply }) => {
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

/// The file that has the log entry as of which the manifest of this marker was the head.
fn headed_beside(marker: &Path) -> PathBuf {
    marker.with_extension("entry")
}

/// Offers the manifest once. Whoever takes a host from the head to an earlier manifest wants that one back; a host that
/// carried another has missed something.
async fn propose(handle: &Handle, file: &ManifestFile, carried: &Carried) -> Result<Answer, ProposeError> {
    let Carried { manifest, activated, before, headed, .. } = carried;
    let (mut authority, mut headed) = (file.authority.unwrap_or_default(), *headed);
    let known = before.as_deref().filter(|_| file.authority.is_none() && *activated && !upgrades_itself());
    match known {
        None => headed = 0,
        // A cluster of the first level has to be told that the manifest is to be the head. Another head may come
        // between this look and the offer, which then replaces it.
        Some(before) if handle.read(|state, _| state.level())? <= Some(Level::OLDEST) => {
            handle.barrier().await?;
            (authority, headed) = (head_entry(handle, before)?.is_some(), 0);
        }
        // A person may have made it the head again after the last offer. Only servers know that.
        Some(before) => headed = head_entry(handle, before)?.unwrap_or(headed),
    }
    let from = Origin::Host { node: handle.node(), activated: *activated, authority, carried: headed };
    handle.propose(Command::OfferManifest { manifest: manifest.clone(), from }).await
}

/// The log entry that made this manifest the head, if it is that now and this host knows it.
fn head_entry(handle: &Handle, hash: &str) -> Result<Option<u64>, ProposeError> {
    handle.read(|state, _| {
        let head = state.manifests().last_key_value();
        head.filter(|(_, head)| head.hash.to_string() == hash).map(|(entry, _)| *entry)
    })
}

/// Whether `system.autoUpgrade` is at work: a switch of its is nobody's wish to go back.
fn upgrades_itself() -> bool {
    !fence::is_empty(&fence::control_groups().join("system.slice/nixos-upgrade.service"))
}

/// The manifest, and whether this host's system was just activated with it.
///
/// The marker is gone after a reboot, and holds the manifest that this boot offered last. So a start with another
/// manifest means that a switch restarted the agent, and one with the same manifest is only a restart.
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
    fn a_manifest_that_cannot_be_read_is_named() {
        let file = ManifestFile { path: "/nowhere/manifest.json".into(), authority: None, store_paths: None };
        let error = read(&file, Path::new("/nowhere/offered"), Occasion::Start).err().unwrap();
        assert!(error.to_string().contains("/nowhere/manifest.json"));
    }
}
