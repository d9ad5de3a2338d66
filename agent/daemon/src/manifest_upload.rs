//! Submits a manifest by its hash, and uploads the parts that the cluster lacks. The core's
//! `state/workload/manifest_contents` describes the protocol.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use blixard_cluster::server::{Handle, ProposeError};
use blixard_model::author::{AUTHORS_SINCE, Author};
use blixard_model::command::{Command, ManifestOrigin, ManifestReply, Reply};
use blixard_model::manifest::Manifest;
use blixard_model::types::{Hash, Level};
use blixard_model::{format, limits};
use fastcdc::v2020::FastCDC;

const MIN_PART_BYTES: usize = limits::MANIFEST_FILE.max / limits::MANIFEST_PARTS.max;
const AVERAGE_PART_BYTES: usize = 2 * MIN_PART_BYTES;
/// Delay between offers while another host uploads.
const BUSY_DELAY: Duration = Duration::from_millis(500);
/// The number of uploads after which a submission fails. Only a sender that stalls needs more than one.
const MAX_UPLOADS: u32 = 3;

/// A manifest in the cluster's encoding. Cloning is cheap.
#[derive(Clone)]
pub struct EncodedManifest {
    bytes: Arc<[u8]>,
    pub hash: Hash,
}

impl EncodedManifest {
    pub fn new(manifest: &Manifest) -> Self {
        let bytes = format::encode_row(manifest);
        Self { hash: Hash::of(&bytes), bytes: bytes.into() }
    }

    /// Returns the feature level that the cluster needs for this manifest.
    pub fn level(&self) -> Level {
        format::level_of_row(&self.bytes)
    }

    /// Splits the manifest at boundaries that depend on the content, so that an edit changes only the parts near it.
    fn parts(&self) -> Vec<(Hash, Range<usize>)> {
        let chunks = FastCDC::new(&self.bytes, MIN_PART_BYTES, AVERAGE_PART_BYTES, limits::MANIFEST_PART.max);
        let ranges = chunks.map(|chunk| chunk.offset..chunk.offset + chunk.length);
        ranges.map(|range| (Hash::of(&self.bytes[range.clone()]), range)).collect()
    }
}

/// Why an upload failed. The manifest has not been applied.
#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    #[error("cannot upload the manifest, so nothing was changed")]
    Propose(#[from] ProposeError),
    #[error("cannot upload the manifest, so nothing was changed: {0}")]
    Refused(String),
    #[error(
        "the cluster still lacks the manifest after {MAX_UPLOADS} uploads, so nothing was changed; hint: try again"
    )]
    Incomplete,
}

/// One submission of a manifest. The caller proposes [`Self::offer`] until [`Self::is_final`] accepts the reply.
pub struct Submission<'a> {
    handle: &'a Handle,
    manifest: &'a EncodedManifest,
    uploads: u32,
}

impl<'a> Submission<'a> {
    pub const fn new(handle: &'a Handle, manifest: &'a EncodedManifest) -> Self {
        Self { handle, manifest, uploads: 0 }
    }

    /// Returns the offer. An author alone must not raise the feature level, which would prevent downgrades.
    pub fn offer(&self, from: ManifestOrigin, author: &Author) -> Command {
        let is_recorded = self.handle.read(|state, _| state.level() >= Some(AUTHORS_SINCE)).unwrap_or(false);
        let author = if is_recorded { author.clone() } else { Author::default() };
        Command::OfferManifestHash { hash: self.manifest.hash, from, author }
    }

    /// Returns whether `reply` is the result of the submission. Otherwise uploads the manifest, or waits.
    pub async fn is_final(&mut self, reply: &Reply) -> Result<bool, UploadError> {
        match reply {
            Reply::Manifest { result: ManifestReply::Unknown, .. } => self.upload().await?,
            Reply::Manifest { result: ManifestReply::Busy, .. } => tokio::time::sleep(BUSY_DELAY).await,
            _ => return Ok(true),
        }
        Ok(false)
    }

    /// Uploads the missing parts, one at a time so that other entries are not delayed.
    async fn upload(&mut self) -> Result<(), UploadError> {
        if self.uploads == MAX_UPLOADS {
            return Err(UploadError::Incomplete);
        }
        self.uploads += 1;
        let hash = self.manifest.hash;
        let manifest = self.manifest.clone();
        let parts = tokio::task::spawn_blocking(move || manifest.parts()).await.expect("splitting does not panic");
        let listed = parts.iter().map(|(part, _)| *part).collect();
        let list = Command::ListManifestParts { hash, parts: listed, level: self.manifest.level() };
        let Reply::MissingParts(missing) = self.propose(list).await? else { return Ok(()) };
        tracing::info!(manifest = hash.short(), parts = parts.len(), missing = missing.len(), "uploading the manifest");
        for (_, range) in missing.into_iter().filter_map(|position| parts.get(position)) {
            let bytes = self.manifest.bytes[range.clone()].to_vec();
            if self.propose(Command::PutManifestPart { hash, bytes }).await? != Reply::Done {
                // Another host has completed the upload, or it was evicted.
                break;
            }
        }
        Ok(())
    }

    async fn propose(&self, command: Command) -> Result<Reply, UploadError> {
        let reply = self.handle.propose(command).await?.reply;
        match reply.refusal() {
            Some(reason) => Err(UploadError::Refused(reason.one_line())),
            None => Ok(reply),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use blixard_testkit::vm::spec;

    use super::*;

    #[test]
    fn adding_a_vm_to_a_large_manifest_changes_few_parts() {
        let encode = |numbers: &mut dyn Iterator<Item = u32>| {
            let vms = numbers.map(|number| (format!("vm{number}").parse().unwrap(), spec(&number.to_string())));
            EncodedManifest::new(&Manifest::new(vms.collect()).unwrap())
        };
        let before = encode(&mut (0..8000).filter(|number| *number != 2000));
        let after = encode(&mut (0..8000));
        let known: BTreeSet<_> = before.parts().into_iter().map(|(part, _)| part).collect();
        let parts = after.parts();
        let joined: Vec<u8> = parts.iter().flat_map(|(_, range)| after.bytes[range.clone()].to_vec()).collect();
        assert!(joined == *after.bytes && parts.iter().all(|(_, range)| range.len() <= limits::MANIFEST_PART.max));
        let changed = parts.iter().filter(|(part, _)| !known.contains(part)).count();
        assert!(parts.len() >= 16 && changed <= 4, "{changed} of {} parts have changed", parts.len());
    }
}
