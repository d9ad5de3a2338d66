//! Remembers the state in which a connection has left a complete copy, for a primary that returns after an orderly stop.

use std::collections::BTreeMap;

use blixard_host::volumes::watch::{Fingerprint, fingerprints};
use blixard_model::replication::CopyContent;
use serde::{Deserialize, Serialize};

use super::Copy;
use crate::wire::Lineage;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Closed {
    /// See [`closed_lineage`](crate::wire::closed_lineage).
    name: Lineage,
    /// The copy's own lineage, which ends with any loss of writes.
    lineage: Lineage,
    is_partial: bool,
    images: BTreeMap<String, Fingerprint>,
}

impl Copy {
    /// Gives the current state of the images, which must be synced, this name or none.
    pub fn close_as(&mut self, name: Option<Lineage>) {
        self.closed = name.and_then(|name| self.describe(name));
    }

    /// Returns that name, unless the copy has changed since.
    pub fn closed_as(&self) -> Option<Lineage> {
        let name = self.closed.as_ref()?.name;
        (self.describe(name) == self.closed).then_some(name)
    }

    fn describe(&self, name: Lineage) -> Option<Closed> {
        let stored = self.stored();
        // The hypervisor of a live migration may have written to a lent copy, so its state is unknown.
        if stored.is_lent {
            return None;
        }

        let lineage = stored.lineage?;
        let images = fingerprints(&self.images(), stored.images.iter().map(|image| &image.name));
        Some(Closed { name, lineage, is_partial: stored.record.content == CopyContent::Partial, images })
    }
}
