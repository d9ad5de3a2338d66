//! Offers this host's declared manifest to the cluster when the agent starts or reloads.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;

use blixard_cluster::server::{Handle, ProposeError};
use blixard_core::state::MAX_LISTED_MANIFESTS;
use blixard_host::fence;
use blixard_model::author::Author;
use blixard_model::command::{CommandResponse, ManifestOrigin, ManifestReply, Reply};
use blixard_model::manifest::{Manifest, ManifestError};
use blixard_model::runner_history::ChoiceNumber;
use blixard_model::types::Hash;
use blixard_model::{limits, untrusted};
use blixard_proto::api::{Freshness, ListManifestsReply, ListManifestsRequest, Problem, RollbackQuery};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_sys::{input, memory};
use tokio::sync::watch;

use super::manifest_number::ManifestNumberFile;
use crate::amendment::Amendments;
use crate::api::ApiService;
use crate::author_note::AuthorNote;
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
    author: Author,
    /// Whether the system was just activated with this manifest, as opposed to booted.
    activated: bool,
    /// The hash of the last manifest offered since boot.
    previous_hash: Option<String>,
    /// The log index at which that earlier manifest was current; 0 if it never was.
    current_index: u64,
}

/// The reason for a retry.
type Failure = Box<dyn Error + Send + Sync>;

/// What a host offers its manifest with.
pub struct Offer {
    pub handle: Handle,
    pub api: ApiService,
    pub config: Config,
}

impl Offer {
    /// Offers the host's manifest. A refusal stays in `problems` until the next offer, or until this host sees that the
    /// manifest has become current. Returns only when the node stops, because it then follows the manifest's number.
    pub async fn run(self, trigger: OfferTrigger, problems: watch::Sender<Vec<Problem>>) {
        let Some(file) = &self.config.manifest else { return };
        problems.send_replace(Vec::new());
        // An earlier offer may have been aborted while it waited for a feature level.
        self.handle.set_awaited_level(None);

        let declared = match read_in_background(file.clone(), self.config.last_offer(), trigger).await {
            Ok(declared) => declared,
            Err(reason) => return self.report_refusal(&reason, &problems),
        };
        let hash = declared.manifest.hash;

        if let Err(reason) = self.offer(file, declared).await {
            self.report_refusal(&reason, &problems);
            while self.current_hash().await != Some(hash.to_string()) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            problems.send_replace(Vec::new());
        }

        ManifestNumberFile::of(&self.config).follow(&self.handle, hash).await;
    }

    fn report_refusal(&self, reason: &str, problems: &watch::Sender<Vec<Problem>>) {
        let host = self.config.name();
        problems.send_replace(vec![Problem::new(
            ProblemCode::ManifestRefused,
            Subject::Host(host.as_str()),
            format!("the manifest of {host} was refused: {reason}"),
            format!("correct its configuration, or remove the cause and run `systemctl reload blixard` on {host}"),
        )]);
    }

    /// Offers the manifest, retrying until the cluster responds. Fails with the reason for a refusal.
    async fn offer(&self, file: &ManifestFile, declared: DeclaredManifest) -> Result<(), String> {
        let marker = self.config.last_offer();
        let hash = declared.manifest.hash;
        self.handle.await_level(declared.manifest.level()).await;

        let response = loop {
            match self.submit(file, &declared).await {
                Ok(Some(response)) => break response,
                Ok(None) => return Ok(()),
                Err(error) => {
                    tracing::warn!(error = blixard_sys::error_chain(&*error), "cannot submit the manifest; retrying");
                    tokio::time::sleep(super::RETRY_DELAY).await;
                }
            }
        };

        let CommandResponse { index, reply } = response;
        if let Some(reason) = reply.refusal() {
            tracing::error!(manifest = hash.short(), error = reason.one_line(), "the manifest was refused");
            write_marker(&marker, hash, 0);
            return Err(reason.one_line());
        }
        if is_pending(&reply) {
            tracing::warn!(manifest = hash.short(), "the manifest is pending; see `blixard manifest ls`");
            write_marker(&marker, hash, 0);
        } else {
            tracing::info!(manifest = hash.short(), ?reply, "submitted the manifest");
            write_marker(&marker, hash, index);
        }
        Ok(())
    }

    /// Submits the manifest, unless the cluster would take it for a new one although it is not.
    async fn submit(
        &self,
        file: &ManifestFile,
        declared: &DeclaredManifest,
    ) -> Result<Option<CommandResponse>, Failure> {
        let DeclaredManifest { manifest, activated, .. } = declared;
        if self.is_forgotten(declared).await? {
            tracing::warn!(manifest = manifest.hash.short(), "not submitting a manifest that has long been replaced");
            return Ok(None);
        }

        let authority = file.authority.unwrap_or_default();
        let number = ManifestNumberFile::of(&self.config).number_of(&self.handle, manifest.hash).await?;
        let node = self.handle.node();
        let ordinary = ManifestOrigin::Host { node, activated: *activated, authority, carried: 0, number };
        let Some(deliberate) = self.deliberate_origin(file, declared, number)? else {
            return self.propose(declared, ordinary).await.map(Some);
        };

        if self.must_wait(manifest.hash, number).await? {
            let response = self.propose(declared, ordinary).await?;
            // Hosts that are switched at the same time see each other only once their offers are recorded.
            if !is_pending(&response.reply) || self.must_wait(manifest.hash, number).await? {
                return Ok(Some(response));
            }
        }
        self.propose(declared, deliberate).await.map(Some)
    }

    /// Returns whether the agent has merely restarted, and its manifest was current but is no longer in the history.
    /// A history that an early release has stored has only the listed manifests.
    async fn is_forgotten(&self, declared: &DeclaredManifest) -> Result<bool, Failure> {
        if declared.activated || declared.current_index == 0 {
            return Ok(false);
        }
        let hash = declared.manifest.hash;
        let ListManifestsReply { heads, rollback, .. } = self.list_manifests(hash).await?;
        let is_known =
            heads.iter().any(|head| head.hash == hash.to_string()) || rollback.is_some_and(|it| it.is_earlier);
        Ok(heads.len() >= MAX_LISTED_MANIFESTS && !is_known)
    }

    /// Returns the origin with which an earlier manifest replaces the current one, if this switch may be a deliberate
    /// rollback. It is one if the host declared the current manifest until now; otherwise it has merely missed an update.
    fn deliberate_origin(
        &self,
        file: &ManifestFile,
        declared: &DeclaredManifest,
        number: ChoiceNumber,
    ) -> Result<Option<ManifestOrigin>, ProposeError> {
        let Some(before) = &declared.previous_hash else { return Ok(None) };
        if file.authority.is_some() || !declared.activated || is_auto_upgrading() {
            return Ok(None);
        }
        let node = self.handle.node();

        // An operator may have made it current again since the last offer. Only servers know that.
        let carried = self.current_manifest_index(before)?.unwrap_or(declared.current_index);
        Ok(Some(ManifestOrigin::Host { node, activated: true, authority: false, carried, number }))
    }

    /// Returns whether the manifest must not roll the cluster back yet. A server that cannot tell counts as a reason.
    /// So does one that has lost this manifest in a restore, until it has been offered with its `number`.
    async fn must_wait(&self, hash: Hash, number: ChoiceNumber) -> Result<bool, Failure> {
        let plan = self.list_manifests(hash).await?.rollback;
        Ok(plan.is_none_or(|plan| plan.wait_reason.is_some() || (!plan.is_earlier && number > ChoiceNumber::default())))
    }

    async fn propose(&self, declared: &DeclaredManifest, from: ManifestOrigin) -> Result<CommandResponse, Failure> {
        let DeclaredManifest { manifest, author, .. } = declared;
        let mut submission = Submission::new(&self.handle, manifest);
        loop {
            let response = self.handle.propose(submission.offer(from.clone(), author)).await?;
            if submission.is_final(&response.reply).await? {
                return Ok(response);
            }
        }
    }

    /// Returns the history, and the plan of a switch to the manifest `hash`.
    async fn list_manifests(&self, hash: Hash) -> Result<ListManifestsReply, Failure> {
        let query = RollbackQuery { host: self.config.name().to_string(), hash: hash.to_string() };
        let request = ListManifestsRequest {
            freshness: Freshness::Linearizable.into(),
            rollback: Some(query),
            with_releases: false,
        };
        Ok(self.api.client().list_manifests(request).await?.into_inner())
    }

    /// Returns the hash of the current manifest. A worker's state has no manifests, so it asks a server.
    async fn current_hash(&self) -> Option<String> {
        if let Some(hash) = self.handle.read(|state, _| Some(state.manifests().last_key_value()?.1.hash)).ok()? {
            return Some(hash.to_string());
        }
        let reply = self.api.client().list_manifests(ListManifestsRequest::default()).await.ok()?;
        reply.into_inner().heads.pop().map(|head| head.hash)
    }

    /// Returns the log index that made the manifest `hash` current, if this host knows it to be current.
    fn current_manifest_index(&self, hash: &str) -> Result<Option<u64>, ProposeError> {
        self.handle.read(|state, _| {
            let head = state.manifests().last_key_value();
            head.filter(|(_, head)| head.hash.to_string() == hash).map(|(entry, _)| *entry)
        })
    }
}

fn is_pending(reply: &Reply) -> bool {
    matches!(reply, Reply::Manifest { result: ManifestReply::Held, .. })
}

/// Records the manifest that was offered, and the log index at which it was current, or 0.
fn write_marker(marker: &Path, hash: Hash, current_index: u64) {
    let noted = std::fs::write(index_file(marker), current_index.to_string());
    if let Err(source) = noted.and_then(|()| std::fs::write(marker, hash.to_string())) {
        let error = OfferError::Mark { path: marker.to_owned(), source };
        tracing::warn!(error = blixard_sys::error_chain(&error), "the next agent start will be treated as a boot");
    }
}

/// Returns the path of the file that holds the log index at which the marker's manifest was current.
fn index_file(marker: &Path) -> PathBuf {
    marker.with_extension("entry")
}

async fn read_in_background(
    file: ManifestFile,
    marker: PathBuf,
    trigger: OfferTrigger,
) -> Result<DeclaredManifest, String> {
    let reading = tokio::task::spawn_blocking(move || {
        let declared = read(&file, &marker, trigger);
        // The parsed manifest has been freed.
        memory::trim();
        declared
    });
    reading.await.expect("reading a manifest does not panic").map_err(|error| {
        let error = blixard_sys::error_chain(&error);
        tracing::error!(error, "cannot submit the manifest");
        untrusted::abbreviate(&error, MAX_REASON_BYTES)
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
    let path = Amendments::of_host().declared(&file.path);
    let json = input::read_text(&path, limits::MANIFEST_FILE)
        .map_err(|source| OfferError::Read { path: path.clone(), source })?
        .into_bytes();
    let author = AuthorNote::of_host().author(&json, (path == file.path).then_some(&path));
    let manifest = Manifest::parse(&json).map_err(|source| OfferError::Parse { path, source })?;
    let manifest = EncodedManifest::new(&manifest);
    let before = std::fs::read_to_string(marker).ok().map(|before| before.trim().to_owned());
    let current_index = std::fs::read_to_string(index_file(marker)).ok().and_then(|entry| entry.trim().parse().ok());
    let another = before.as_ref().is_some_and(|before| *before != manifest.hash.to_string());
    Ok(DeclaredManifest {
        manifest,
        author,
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

    /// Otherwise the first start after an upgrade would undo a `deploy --vm`, or count as a switch.
    #[test]
    fn a_released_amendment_is_found_and_was_already_offered() {
        let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/released/11/amendment");
        let path = Amendments(&released.join("blixard-amended")).find(&released.join("manifest.json")).unwrap();
        let file = ManifestFile { path, authority: None, store_paths: None };

        let declared = read(&file, &released.join("offered"), OfferTrigger::Start).unwrap();
        assert_eq!(declared.previous_hash, Some(declared.manifest.hash.to_string()));
        assert!(!declared.activated);
        assert_eq!(declared.current_index, 473);
    }

    #[test]
    fn a_read_error_names_the_manifest_path() {
        let file = ManifestFile { path: "/nowhere/manifest.json".into(), authority: None, store_paths: None };
        let error = read(&file, Path::new("/nowhere/offered"), OfferTrigger::Start).err().unwrap();
        assert!(error.to_string().contains("/nowhere/manifest.json"));
    }
}
