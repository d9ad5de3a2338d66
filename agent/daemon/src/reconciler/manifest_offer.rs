//! Offers this host's declared manifest to the cluster when the agent starts or reloads.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_cluster::server::{Handle, ProposeError};
use blixard_core::command::{CommandResponse, MANIFEST_PARTS_SINCE, ManifestOrigin, ManifestReply, Reply};
use blixard_core::manifest::{Manifest, ManifestError};
use blixard_core::types::Level;
use blixard_core::{limits, untrusted};
use blixard_host::fence;
use blixard_proto::api::{ListManifestsReply, ListManifestsRequest, Problem};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_proto::rpc::Rpc;
use blixard_sys::{input, memory};
use tokio::sync::watch;

use crate::api::handlers::instance::call_server;
use crate::config::{Config, ManifestFile};
use crate::manifest_upload::{EncodedManifest, Submission};

/// How often a host checks whether its refused manifest has become current.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A parse error may quote the file.
const MAX_REASON_BYTES: usize = 1024;

/// Why a host's manifest could not be offered.
#[derive(Debug, thiserror::Error)]
pub enum OfferError {
    #[error("cannot read the manifest {path}")]
    Read { path: PathBuf, source: std::io::Error },
    #[error("cannot use the manifest {path}")]
    Parse { path: PathBuf, source: ManifestError },
    #[error("cannot record the manifest submitted during this boot in {path}")]
    Mark { path: PathBuf, source: std::io::Error },
}

/// The event that triggers an offer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OfferTrigger {
    /// The agent started: at boot, after a crash, or because a NixOS switch restarted it.
    Start,
    /// The agent was reloaded.
    Reload,
}

/// The manifest that this host declares.
struct DeclaredManifest {
    manifest: EncodedManifest,
    /// Whether the system was just activated with this manifest, as opposed to booted.
    activated: bool,
    /// The hash of the last manifest offered since boot.
    previous_hash: Option<String>,
    /// The log index at which that earlier manifest was current; 0 if it never was.
    current_index: u64,
}

/// Offers the host's manifest. A refusal stays in `problems` until the next offer, or until this host sees that the
/// manifest has become current.
pub async fn run(handle: Handle, config: Config, trigger: OfferTrigger, problems: watch::Sender<Vec<Problem>>) {
    let Some(file) = &config.manifest else { return };
    problems.send_replace(Vec::new());
    let Some(Refused { hash, reason }) = offer(&handle, file, &config.last_offer(), trigger).await else { return };
    let host = config.name();
    problems.send_replace(vec![Problem::new(
        ProblemCode::ManifestRefused,
        Subject::Host(host.as_str()),
        format!("the manifest of {host} was refused: {reason}"),
        format!("correct its configuration, or remove the cause and run `systemctl reload blixard` on {host}"),
    )]);
    let Some(hash) = hash else { return };
    while current_hash(&handle).await.as_ref() != Some(&hash) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    problems.send_replace(Vec::new());
}

struct Refused {
    /// `None` if the file is unreadable or invalid.
    hash: Option<String>,
    reason: String,
}

/// Returns the hash of the current manifest. A worker's state has no manifests, so it asks a server.
async fn current_hash(handle: &Handle) -> Option<String> {
    if let Some(hash) = handle.read(|state, _| Some(state.manifests().last_key_value()?.1.hash)).ok()? {
        return Some(hash.to_string());
    }
    for server in handle.servers() {
        let reply =
            call_server(handle, server, Rpc::ListManifests, &ListManifestsRequest::default(), POLL_INTERVAL).await;
        if let Ok(ListManifestsReply { mut heads, .. }) = reply {
            return heads.pop().map(|head| head.hash);
        }
    }
    None
}

/// Offers the manifest, retrying until the cluster responds.
async fn offer(handle: &Handle, file: &ManifestFile, marker: &Path, trigger: OfferTrigger) -> Option<Refused> {
    // An earlier offer may have been aborted while it waited for a feature level.
    handle.set_awaited_level(None);
    let reading = (file.clone(), marker.to_owned());
    let reading = tokio::task::spawn_blocking(move || {
        let declared = read(&reading.0, &reading.1, trigger);
        // The parsed manifest has been freed.
        memory::trim();
        declared
    });
    let declared = match reading.await.expect("reading a manifest does not panic") {
        Ok(read) => read,
        Err(error) => {
            let error = blixard_sys::error_chain(&error);
            tracing::error!(error, "cannot submit the manifest");
            return Some(Refused { hash: None, reason: untrusted::abbreviate(&error, MAX_REASON_BYTES) });
        }
    };
    let hash = declared.manifest.hash;
    handle.await_level(declared.manifest.level()).await;
    let mut refused = None;
    let current_index = loop {
        match propose(handle, file, &declared).await {
            Ok(CommandResponse { reply: Reply::Manifest { result: ManifestReply::Held, .. }, .. }) => {
                tracing::warn!(manifest = hash.short(), "the manifest is pending; see `blixard manifest ls`");
                break 0;
            }
            Ok(CommandResponse { index, reply }) => {
                if let Some(reason) = reply.refusal() {
                    tracing::error!(manifest = hash.short(), error = reason.one_line(), "the manifest was refused");
                    refused = Some(Refused { hash: Some(hash.to_string()), reason: reason.one_line() });
                    break 0;
                }
                tracing::info!(manifest = hash.short(), ?reply, "submitted the manifest");
                break index;
            }
            Err(error) => {
                tracing::warn!(error = blixard_sys::error_chain(&*error), "cannot submit the manifest; retrying");
                tokio::time::sleep(super::RETRY_DELAY).await;
            }
        }
    };
    let noted = std::fs::write(index_file(marker), current_index.to_string());
    if let Err(source) = noted.and_then(|()| std::fs::write(marker, hash.to_string())) {
        let error = OfferError::Mark { path: marker.to_owned(), source };
        tracing::warn!(error = blixard_sys::error_chain(&error), "the next agent start will be treated as a boot");
    }
    refused
}

/// Returns the path of the file that holds the log index at which the marker's manifest was current.
fn index_file(marker: &Path) -> PathBuf {
    marker.with_extension("entry")
}

/// Proposes the manifest once. Switching a host from the current manifest to an earlier one is a deliberate rollback;
/// a host that declared some other manifest has merely missed an update.
async fn propose(
    handle: &Handle,
    file: &ManifestFile,
    declared: &DeclaredManifest,
) -> Result<CommandResponse, Box<dyn Error + Send + Sync>> {
    let DeclaredManifest { manifest, activated, previous_hash: before, current_index } = declared;
    let mut authority = file.authority.unwrap_or_default();
    let mut current_index = *current_index;
    let known = before.as_deref().filter(|_| file.authority.is_none() && *activated && !is_auto_upgrading());
    match known {
        None => current_index = 0,
        // A cluster at the oldest level must be told explicitly to make the manifest current. If another manifest
        // becomes current between this read and the offer, the offer replaces it.
        Some(before) if handle.read(|state, _| state.level())? <= Some(Level::OLDEST) => {
            handle.barrier().await?;
            authority = current_manifest_index(handle, before)?.is_some();
            current_index = 0;
        }
        // An operator may have made it current again since the last offer. Only servers know that.
        Some(before) => current_index = current_manifest_index(handle, before)?.unwrap_or(current_index),
    }
    let from = ManifestOrigin::Host { node: handle.node(), activated: *activated, authority, carried: current_index };
    if handle.read(|state, _| state.level())? < Some(MANIFEST_PARTS_SINCE) {
        return Ok(handle.propose(manifest.inline_offer(from)).await?);
    }
    let mut submission = Submission::new(handle, manifest);
    loop {
        let response = handle.propose(submission.offer(from.clone())).await?;
        if submission.is_final(&response.reply).await? {
            return Ok(response);
        }
    }
}

/// Returns the log index that made the manifest `hash` current, if this host knows it to be current.
fn current_manifest_index(handle: &Handle, hash: &str) -> Result<Option<u64>, ProposeError> {
    handle.read(|state, _| {
        let head = state.manifests().last_key_value();
        head.filter(|(_, head)| head.hash.to_string() == hash).map(|(entry, _)| *entry)
    })
}

/// Returns whether `system.autoUpgrade` is running. Its switches are never deliberate rollbacks.
fn is_auto_upgrading() -> bool {
    !fence::is_empty(&fence::cgroup_root().join("system.slice/nixos-upgrade.service"))
}

/// Reads the manifest and determines whether the system was just activated with it.
///
/// The marker holds the hash of the last manifest offered since boot. A start with a different manifest therefore means
/// that a NixOS switch restarted the agent, and a start with the same manifest is a plain restart.
fn read(file: &ManifestFile, marker: &Path, trigger: OfferTrigger) -> Result<DeclaredManifest, OfferError> {
    let path = || file.path.clone();
    let json = input::read_file(&file.path, limits::MANIFEST_FILE)
        .map_err(|source| OfferError::Read { path: path(), source })?;
    let manifest = Manifest::parse(&json).map_err(|source| OfferError::Parse { path: path(), source })?;
    let manifest = EncodedManifest::new(&manifest);
    let before = std::fs::read_to_string(marker).ok().map(|before| before.trim().to_owned());
    let current_index = std::fs::read_to_string(index_file(marker)).ok().and_then(|entry| entry.trim().parse().ok());
    let another = before.as_ref().is_some_and(|before| *before != manifest.hash.to_string());
    Ok(DeclaredManifest {
        manifest,
        activated: trigger == OfferTrigger::Reload || another,
        previous_hash: before,
        current_index: current_index.unwrap_or_default(),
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
        let activated = |trigger| read(&file, &marker, trigger).unwrap().activated;
        assert!(!activated(OfferTrigger::Start), "a boot");
        assert!(activated(OfferTrigger::Reload));
        std::fs::write(&marker, read(&file, &marker, OfferTrigger::Start).unwrap().manifest.hash.to_string()).unwrap();
        assert!(!activated(OfferTrigger::Start), "a crash and restart");
        std::fs::write(&marker, "another").unwrap();
        assert!(activated(OfferTrigger::Start), "a switch that restarted the agent");
    }

    #[test]
    fn a_read_error_names_the_manifest_path() {
        let file = ManifestFile { path: "/nowhere/manifest.json".into(), authority: None, store_paths: None };
        let error = read(&file, Path::new("/nowhere/offered"), OfferTrigger::Start).err().unwrap();
        assert!(error.to_string().contains("/nowhere/manifest.json"));
    }
}
