//! Checks that this server may continue: it supports the cluster's feature level and its state has not diverged.

use std::sync::Arc;

use blixard_core::driver::LogPosition;
use blixard_core::state::State;
use blixard_model::command::Command;

use super::snapshot::blocking;
use super::{NodeError, Server};
use crate::store::CheckpointReader;

impl Server {
    /// # Errors
    /// Fails if the feature level is unsupported or this server's state has diverged.
    pub(super) fn validate_state(&self, state: &State) -> Result<(), NodeError> {
        let understands = self.handle.supported_level();
        if let Some(level) = state.level().filter(|level| *level > understands) {
            return Err(NodeError::TooOld { level, understands });
        }
        state.divergence(self.node_id).map_or(Ok(()), |diverged| Err(NodeError::Diverged(diverged)))
    }

    /// Cuts a checkpoint at exactly `position`. Its rows are hashed once they are in the store.
    ///
    /// If an earlier checkpoint is still waiting for the store, this server skips the consistency check.
    pub(super) fn checkpoint_for_hash(&mut self, state: &State, position: LogPosition) {
        self.set_applied(position);
        if !self.checkpointer.has_cut() {
            self.cut_checkpoint(state);
            self.hash_index = position.index;
        }
    }

    pub(super) fn hash_if_marked(&self, reader: &Arc<CheckpointReader>) {
        let at = reader.checkpoint().position.index;
        if at != self.hash_index {
            return;
        }
        let reader = reader.clone();
        let handle = self.handle.clone();
        let node = self.node_id;
        tokio::spawn(async move {
            let result = match blocking(move || reader.hash()).await {
                Ok(hash) => {
                    tracing::debug!(at, %hash, "computed the state hash");
                    handle
                        .propose(Command::StateHash { node, at, hash })
                        .await
                        .map_err(|error| blixard_sys::error_chain(&error))
                }
                Err(error) => Err(blixard_sys::error_chain(&error)),
            };
            if let Err(error) = result {
                tracing::warn!(at, error, "this server is skipping a consistency check");
            }
        });
    }
}
