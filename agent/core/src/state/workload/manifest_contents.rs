//! Manifests that are uploaded and stored in parts, so that one can be larger than a log entry.
//!
//! A part is a slice of the encoded manifest, identified by its hash. Manifests share equal parts, so a small change to
//! a large manifest costs little traffic and memory. The sender chooses the boundaries.
//!
//! ```text
//!   OfferManifestHash ─ Unknown ─▶ ListManifestParts ─▶ PutManifestPart for each missing part ─▶ OfferManifestHash
//!           └─ Busy: another sender is uploading; offer again later
//! ```
//!
//! 1. An upload changes no VM. Only an offer does, atomically, after it has verified the hash of the whole manifest.
//! 2. A second sender starts only if the first has stalled, and keeps the parts so far. Both send the same parts.
//! 3. The content of a manifest that is pending, or stored for rollback, is complete and never changes.
//! 4. Every part belongs to such a manifest, or to one of at most [`MAX_UPLOADS`] uploads.

use std::collections::{BTreeMap, BTreeSet};

use blixard_model::command::{ManifestReply, Reply};
use blixard_model::format;
use blixard_model::manifest::Manifest;
use blixard_model::types::{Hash, Timestamp};
use serde::{Deserialize, Serialize};

use crate::state::State;
use crate::state::packed::Packed;

const MAX_UPLOADS: usize = 4;
/// How long an upload may make no progress before another sender can take it over, or use its slot.
const STALL_TIMEOUT_MS: u64 = 10_000;
/// How long an abandoned upload can be resumed. After that, the next manifest removes it.
const UPLOAD_TTL_MS: u64 = 3_600_000;

/// The content of one manifest.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(in crate::state) struct ManifestContent {
    /// The parts in order. Empty until the sender has listed them.
    parts: Vec<Hash>,
    /// The time of the upload's last progress; `None` once the content is verified.
    upload: Option<Timestamp>,
}

/// Manifest contents by the manifest's hash, and their parts.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in crate::state) struct ManifestContents {
    pub by_manifest: BTreeMap<Hash, ManifestContent>,
    pub parts: BTreeMap<Hash, Packed<Vec<u8>>>,
}

impl ManifestContent {
    /// Returns whether this is an upload without progress for `timeout_ms`. The clock may have jumped either way.
    fn is_idle(&self, at: Timestamp, timeout_ms: u64) -> bool {
        self.upload.is_some_and(|progress| progress.0.abs_diff(at.0) >= timeout_ms)
    }
}

impl ManifestContents {
    pub fn is_verified(&self, manifest: Hash) -> bool {
        self.by_manifest.get(&manifest).is_some_and(|content| content.upload.is_none())
    }

    /// Returns the slices of an encoded manifest, if all are stored.
    fn slices(&self, manifest: Hash) -> Option<Vec<&[u8]>> {
        let listed = self.by_manifest.get(&manifest).filter(|content| !content.parts.is_empty())?;
        listed.parts.iter().map(|part| self.parts.get(part).map(Packed::header)).collect()
    }

    /// Returns the size of an encoded manifest, if all its parts are stored.
    pub fn size(&self, manifest: Hash) -> Option<usize> {
        self.slices(manifest).map(|slices| slices.iter().map(|slice| slice.len()).sum())
    }
}

impl State {
    /// Returns the manifest with this hash, if the stored parts add up to it.
    pub(in crate::state) fn assemble_manifest(&self, hash: Hash) -> Option<Manifest> {
        let encoded = self.manifest_contents.slices(hash)?.concat();
        // Only some servers may be able to decode a later level.
        if Some(format::level_of_row(&encoded)) > self.level() {
            return None;
        }
        let manifest: Manifest = format::decode_row(&encoded).ok()?;
        (self.manifest_contents.is_verified(hash) || manifest.hash() == hash).then_some(manifest)
    }

    /// Handles an offer of a manifest whose content is missing: makes the caller its sender, or lets it wait.
    pub(in crate::state) fn request_manifest_content(&mut self, hash: Hash, at: Timestamp) -> Reply {
        let contents = &self.manifest_contents.by_manifest;
        let uploads = || contents.iter().filter(|(_, content)| content.upload.is_some());
        let stalled = |content: &ManifestContent| content.is_idle(at, STALL_TIMEOUT_MS);
        let busy = Reply::Manifest { result: ManifestReply::Busy, hash };
        match contents.get(&hash) {
            Some(content) if !stalled(content) => return busy,
            None if uploads().count() >= MAX_UPLOADS => {
                let Some((&evicted, _)) = uploads().find(|(_, content)| stalled(content)) else { return busy };
                self.remove_manifest_contents(vec![evicted]);
            }
            _ => {}
        }
        let empty = ManifestContent { parts: Vec::new(), upload: None };
        self.manifest_contents.by_manifest.entry(hash).or_insert(empty).upload = Some(at);
        self.dirty.manifest_contents.insert(hash);
        Reply::Manifest { result: ManifestReply::Unknown, hash }
    }

    pub(in crate::state) fn list_manifest_parts(&mut self, hash: Hash, parts: &[Hash], at: Timestamp) -> Reply {
        let Some(content) = self.upload_of(hash) else { return not_expected(hash) };
        let replaced = std::mem::replace(content, ManifestContent { parts: parts.to_vec(), upload: Some(at) });
        self.dirty.manifest_contents.insert(hash);
        self.known_conflict.forget(hash);
        self.release_manifest_parts(replaced.parts.into_iter().collect());
        let mut listed = BTreeSet::new();
        let is_missing = |part| !self.manifest_contents.parts.contains_key(part) && listed.insert(part);
        let missing = parts.iter().map(is_missing).enumerate().filter(|(_, is_missing)| *is_missing);
        Reply::MissingParts(missing.map(|(position, _)| position).collect())
    }

    pub(in crate::state) fn put_manifest_part(&mut self, hash: Hash, bytes: &Vec<u8>, at: Timestamp) -> Reply {
        let part = Hash::of(bytes);
        let Some(content) = self.upload_of(hash).filter(|content| content.parts.contains(&part)) else {
            return not_expected(hash);
        };
        // The row has the whole list, so it is not rewritten for every part.
        if content.is_idle(at, STALL_TIMEOUT_MS / 10) {
            content.upload = Some(at);
            self.dirty.manifest_contents.insert(hash);
        }
        self.manifest_contents.parts.insert(part, Packed::of(bytes));
        self.dirty.manifest_parts.insert(part);
        Reply::Done
    }

    fn upload_of(&mut self, hash: Hash) -> Option<&mut ManifestContent> {
        self.manifest_contents.by_manifest.get_mut(&hash).filter(|content| content.upload.is_some())
    }

    /// Marks the contents that the history or a pending manifest refers to as verified, and removes the other verified
    /// ones. Must be called whenever these references have changed.
    pub(in crate::state) fn update_manifest_references(&mut self) {
        let recorded = self.manifests.values().filter_map(|record| record.manifest.as_ref());
        let stored = recorded.chain(self.pending_manifests.values().map(|pending| &pending.manifest));
        let referenced: BTreeSet<Hash> = stored.filter_map(|manifest| manifest.content).collect();
        let mut unused = Vec::new();
        for (hash, content) in &mut self.manifest_contents.by_manifest {
            if !referenced.contains(hash) {
                unused.extend(content.upload.is_none().then_some(*hash));
            } else if content.upload.take().is_some() {
                self.dirty.manifest_contents.insert(*hash);
            }
        }
        self.remove_manifest_contents(unused);
    }

    pub(in crate::state) fn expire_manifest_uploads(&mut self, at: Timestamp) {
        let contents = self.manifest_contents.by_manifest.iter();
        let expired = contents.filter(|(_, content)| content.is_idle(at, UPLOAD_TTL_MS));
        self.remove_manifest_contents(expired.map(|(hash, _)| *hash).collect());
    }

    fn remove_manifest_contents(&mut self, manifests: Vec<Hash>) {
        let mut parts = BTreeSet::new();
        for hash in manifests {
            parts
                .extend(self.manifest_contents.by_manifest.remove(&hash).into_iter().flat_map(|content| content.parts));
            self.dirty.manifest_contents.insert(hash);
            self.known_conflict.forget(hash);
        }
        self.release_manifest_parts(parts);
    }

    /// Removes those of `parts` that no manifest lists any more.
    fn release_manifest_parts(&mut self, mut parts: BTreeSet<Hash>) {
        for listed in self.manifest_contents.by_manifest.values().flat_map(|content| &content.parts) {
            if parts.is_empty() {
                return;
            }
            parts.remove(listed);
        }
        parts.retain(|part| self.manifest_contents.parts.remove(part).is_some());
        self.dirty.manifest_parts.extend(parts);
    }
}

/// Returns the reply to a sender whose upload has been completed, replaced or removed. It must offer the hash again.
fn not_expected(hash: Hash) -> Reply {
    Reply::Manifest { result: ManifestReply::Busy, hash }
}

#[cfg(test)]
mod tests;
