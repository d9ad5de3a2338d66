//! The dirty bitmaps in which QEMU records what a guest has changed since a backup.
//!
//! Each incremental backup or snapshot starts a bitmap with a random id, and stores that id. A bitmap is never cleared or stopped,
//! and ends with its QEMU. So if it exists, it has every change since its backup, whatever has failed in between.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::net::UnixStream;

use serde_json::{Value, json};

use crate::hypervisor::nbd::dirty_ranges;
use crate::hypervisor::qmp::{Monitor, MonitorError, all};

/// The range of an image that one bit stands for, and one piece of an incremental backup.
pub const PIECE_BYTES: u64 = 2 << 20;
/// A copy of the base's bitmap at the time of the snapshot. QEMU does not export one that is recording.
pub(super) const CHANGES: &str = "blixard-bitmap-changes";

/// The copies that build on each other. A capture leaves the bitmap of the other series alone.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BitmapSeries {
    Backups,
    Snapshots,
}

impl BitmapSeries {
    fn prefix(self) -> &'static str {
        match self {
            Self::Backups => "blixard-bitmap-since-",
            Self::Snapshots => "blixard-bitmap-snapshot-",
        }
    }
}

/// A bitmap in QEMU.
pub(super) struct DirtyBitmap {
    /// The block node whose writes it records.
    pub node: String,
    pub name: String,
    pub is_recording: bool,
}

impl DirtyBitmap {
    /// Returns the bitmap's id, if it belongs to this series.
    pub(super) fn id_in(&self, series: BitmapSeries) -> Option<&str> {
        self.name.strip_prefix(series.prefix())
    }
}

/// Returns the bitmaps of all block nodes.
pub(super) fn list(monitor: &mut Monitor) -> Result<Vec<DirtyBitmap>, MonitorError> {
    let mut bitmaps = Vec::new();
    for node in all(&monitor.execute("query-named-block-nodes", &json!({ "flat": true }))?) {
        bitmaps.extend(all(&node["dirty-bitmaps"]).map(|bitmap| DirtyBitmap {
            node: node["node-name"].as_str().unwrap_or_default().to_owned(),
            name: bitmap["name"].as_str().unwrap_or_default().to_owned(),
            is_recording: bitmap["recording"] == true,
        }));
    }
    Ok(bitmaps)
}

/// Returns the offsets of the pieces that are set in a bitmap of an NBD export.
pub(super) fn dirty_pieces(stream: UnixStream, export: &str, bitmap: &str) -> io::Result<BTreeSet<u64>> {
    let ranges = dirty_ranges(stream, export, bitmap)?;
    let numbers = ranges.into_iter().flat_map(|range| range.start / PIECE_BYTES..range.end.div_ceil(PIECE_BYTES));
    Ok(numbers.map(|number| number * PIECE_BYTES).collect())
}

/// The ids of the bitmaps that a capture uses.
#[derive(Clone, Debug)]
pub struct TrackingBitmaps {
    pub series: BitmapSeries,
    /// The bitmap of the backup that the new one builds on.
    pub base: Option<String>,
    pub next: String,
}

impl TrackingBitmaps {
    /// Removes the bitmaps that the series has left on a block node. Returns the name of the base's, if it is there.
    pub(super) fn keep_only_base(&self, monitor: &mut Monitor, node: &str) -> Result<Option<String>, MonitorError> {
        let mut kept = None;
        for bitmap in list(monitor)?.into_iter().filter(|bitmap| bitmap.node == node) {
            let id = bitmap.id_in(self.series);
            if id.is_some() && id == self.base.as_deref() && bitmap.is_recording {
                kept = Some(bitmap.name);
            } else if id.is_some() || bitmap.name == CHANGES {
                monitor.execute("block-dirty-bitmap-remove", &json!({ "node": node, "name": bitmap.name }))?;
            }
        }
        Ok(kept)
    }

    /// Returns the action of a transaction that starts the next bitmap.
    pub(super) fn start_action(&self, node: &str) -> Value {
        let bitmap = json!({ "node": node, "name": self.name_of(&self.next), "granularity": PIECE_BYTES });
        json!({ "type": "block-dirty-bitmap-add", "data": bitmap })
    }

    fn name_of(&self, id: &str) -> String {
        format!("{}{id}", self.series.prefix())
    }
}

/// Returns the actions of a transaction that copy the bitmap `base` to [`CHANGES`].
pub(super) fn copy_actions(node: &str, base: &str) -> [Value; 2] {
    let bitmap = json!({ "node": node, "name": CHANGES, "granularity": PIECE_BYTES, "disabled": true });
    [
        json!({ "type": "block-dirty-bitmap-add", "data": bitmap }),
        json!({ "type": "block-dirty-bitmap-merge", "data": { "node": node, "target": CHANGES, "bitmaps": [base] } }),
    ]
}
