//! Remembers the numbers that the cluster has given this host's manifests.
//!
//! A restored cluster has forgotten the manifests since its backup, and would apply them in whatever order their hosts
//! return. With their numbers, it applies only newer ones.

use std::fs;
use std::path::PathBuf;

use blixard_cluster::server::{Handle, ProposeError};
use blixard_core::state::State;
use blixard_model::runner_history::{ChoiceNumber, NumberedManifest};
use blixard_model::types::{ClusterId, Hash};
use blixard_sys::durable;
use serde::{Deserialize, Serialize};

use crate::config::Config;

/// How many manifests a host remembers, for switches back to its earlier generations.
const MAX_MANIFESTS: usize = 100;

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct StoredNumber {
    cluster: ClusterId,
    manifest: NumberedManifest,
}

/// The file with the numbers, oldest first. It is outside the cluster's data, which a host discards when it rejoins.
pub struct ManifestNumberFile(PathBuf);

impl ManifestNumberFile {
    pub fn of(config: &Config) -> Self {
        Self(config.node.data_dir.join("manifest-numbers.json"))
    }

    /// Returns the number under which the manifest `hash` was last current in this cluster, or 0.
    pub async fn number_of(&self, handle: &Handle, hash: Hash) -> Result<ChoiceNumber, ProposeError> {
        let Some(stored) = self.read().await.into_iter().find(|stored| stored.manifest.hash == hash) else {
            return Ok(ChoiceNumber::default());
        };

        // A host that has just rejoined has no state yet.
        handle.barrier().await?;
        let is_valid =
            |state: &State| state.orders_runners() && state.cluster().map(|it| it.id) == Some(stored.cluster);
        handle.read(|state, _| if is_valid(state) { stored.manifest.number } else { ChoiceNumber::default() })
    }

    /// Stores the number of the manifest `hash` whenever that becomes current, until the node stops.
    pub async fn follow(&self, handle: &Handle, hash: Hash) {
        let mut changes = handle.assignments();
        let mut known = self.read().await;
        loop {
            changes.mark_unchanged();
            let Ok(current) = handle.read(|state, _| current_number(state)) else { return };
            if let Some(current) = current
                && current.manifest.hash == hash
                && !known.iter().any(|known| known.covers(current))
            {
                known.retain(|known| known.manifest.hash != hash);
                known.push(current);
                known.drain(..known.len().saturating_sub(MAX_MANIFESTS));
                self.write(known.clone()).await;
            }
            if changes.changed().await.is_err() {
                return;
            }
        }
    }

    /// An unreadable file counts as empty.
    async fn read(&self) -> Vec<StoredNumber> {
        let path = self.0.clone();
        let reading = tokio::task::spawn_blocking(move || serde_json::from_slice(&fs::read(path).ok()?).ok());
        reading.await.ok().flatten().unwrap_or_default()
    }

    async fn write(&self, numbers: Vec<StoredNumber>) {
        let path = self.0.clone();
        let writing = tokio::task::spawn_blocking(move || durable::replace(&path, &serde_json::to_vec(&numbers)?));
        if let Ok(Err(error)) = writing.await {
            tracing::warn!(error = blixard_sys::error_chain(&error), "cannot record the number of the manifest");
        }
    }
}

impl StoredNumber {
    /// Returns whether `other` adds nothing. A restored cluster may have an older number for the same manifest.
    fn covers(self, other: Self) -> bool {
        self.cluster == other.cluster
            && self.manifest.hash == other.manifest.hash
            && self.manifest.number >= other.manifest.number
    }
}

fn current_number(state: &State) -> Option<StoredNumber> {
    Some(StoredNumber { cluster: state.cluster()?.id, manifest: state.numbered_manifest()? })
}
