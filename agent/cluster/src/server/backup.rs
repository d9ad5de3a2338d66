//! Online backups. A backup's checkpoint contains everything that was applied when the backup was requested.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use blixard_core::driver::LogPosition;
use blixard_core::state::State;
use blixard_model::types::NodeId;
use blixard_sys::background;
use tokio::sync::{mpsc, oneshot};

use super::{Handle, Input, ProposeError, Server, now};
use crate::pki::ClusterSecret;
use crate::store::{BackupHeader, CheckpointReader, SEALED_FILES_SINCE, write_backup};

/// Maximum number of chunks read ahead of the consumer.
const READ_AHEAD_CHUNKS: usize = 2;

/// Timeout for the checkpoint. The first checkpoint after a snapshot rebuilds all tables.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(120);

/// A caller waiting for a checkpoint at or after `index`.
pub(super) struct CheckpointWaiter {
    index: u64,
    answer: oneshot::Sender<Arc<CheckpointReader>>,
}

/// The backup file as a stream of chunks. The last item may be an error.
pub type BackupChunks = mpsc::Receiver<Result<Vec<u8>, String>>;

impl Handle {
    /// Streams a backup of everything this node has applied. The store is read only as fast as the caller consumes.
    /// The backup has the saved files only if there is a `secret` to seal them with.
    ///
    /// # Errors
    /// `Stopped`, also if the cluster is not bootstrapped yet; `Busy`.
    pub async fn backup(&self, secret: Option<ClusterSecret>) -> Result<BackupChunks, ProposeError> {
        let checkpoint = tokio::time::timeout(CHECKPOINT_TIMEOUT, self.request(Input::Checkpoint));
        let reader = checkpoint.await.map_err(|_| ProposeError::Busy)??;

        let position = reader.checkpoint().position;
        let head = self.read(|state, status| header(state, status.node, position))?.ok_or(ProposeError::Stopped)?;

        let (sender, chunks) = mpsc::channel(READ_AHEAD_CHUNKS);
        background::spawn("backup", move || send_backup(&reader, &head, secret.as_ref(), &sender))
            .map_err(|_| ProposeError::Busy)?;
        Ok(chunks)
    }
}

/// Returns the header of a backup that `node` makes now, or `None` if it is not a member of a cluster yet.
fn header(state: &State, node: NodeId, position: LogPosition) -> Option<BackupHeader> {
    let by = state.nodes().get(&node)?.name.clone();

    // An earlier release would take the sealed rows of saved files for their content, so it must refuse the backup.
    let mut level = state.level()?;
    if !state.saved_files().is_empty() {
        level = level.max(SEALED_FILES_SINCE);
    }
    Some(BackupHeader { level, position, taken_at: now(), by })
}

/// Sends the chunks of a backup, and then any error. Blocks until the consumer has taken them or has disconnected.
fn send_backup(
    reader: &CheckpointReader,
    head: &BackupHeader,
    secret: Option<&ClusterSecret>,
    sender: &mpsc::Sender<Result<Vec<u8>, String>>,
) {
    let written = write_backup(reader, head, secret, |chunk| match sender.blocking_send(Ok(chunk)) {
        Ok(()) => ControlFlow::Continue(()),
        Err(_) => ControlFlow::Break(()),
    });
    if let Err(error) = written {
        // The consumer may have disconnected.
        let _ = sender.blocking_send(Err(blixard_sys::error_chain(&error)));
    }
}

impl Server {
    /// Requests a checkpoint of everything applied, unless the store already has one.
    pub(super) fn await_checkpoint(&mut self, answer: oneshot::Sender<Arc<CheckpointReader>>) {
        self.checkpoint_waiters.push(CheckpointWaiter { index: self.applied, answer });
        self.serve_checkpoints();
        self.checkpoint_if_due();
    }

    pub(super) fn serve_checkpoints(&mut self) {
        let Some(latest) = &self.snapshots.latest else { return };
        let checkpoint_index = latest.checkpoint().position.index;
        for CheckpointWaiter { answer, .. } in
            self.checkpoint_waiters.extract_if(.., |awaited| awaited.index <= checkpoint_index)
        {
            // The caller may have dropped the receiver.
            let _ = answer.send(latest.clone());
        }
    }
}
