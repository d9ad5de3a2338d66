//! Keeps the dirty chunks of a stopped instance across an orderly exit of the relay, as at a shutdown of its host.
//!
//! The record only shortens a resync, and never supports a guarantee: the standby must first confirm that its copy is still
//! as their last connection has left it. See [`closed_lineage`](crate::wire::closed_lineage).

use blixard_host::volumes::VolumesError;
use blixard_host::volumes::orderly_stop::OrderlyStop;
use blixard_host::volumes::watch::fingerprints;
use blixard_sys::error_chain;

use super::Primary;
use super::source::SourceImages;
use crate::chunks::ChunkSet;
use crate::qemu::Activity;

impl Primary<'_> {
    /// Records an orderly stop if every change of the volumes is accounted for. This is the role's last step.
    pub(super) fn record_orderly_stop(&mut self) {
        if self.worker.activity() != Activity::Idle {
            return;
        }
        // The hypervisor may have exited since the last tick.
        self.follow_order();
        self.watch_guest();
        self.disconnect();
        self.store();
        let volumes = &self.worker.settings().volumes;
        if let Some(stop) = self.close_volumes()
            && let Err(error) = volumes.record_orderly_stop(&self.worker.instance, self.state.since, stop)
        {
            let error = error_chain(&error);
            tracing::warn!(instance = %self.worker.instance, error, "cannot record an orderly stop");
        }
    }

    /// Syncs the images and returns their record, unless anything is in doubt.
    fn close_volumes(&self) -> Option<OrderlyStop> {
        if self.state.mirrors.is_some() || self.state.differs || self.damage.is_some() || self.has_disk_fault() {
            return None;
        }
        let replica = self.replicas.first()?;
        let source = self.source.as_ref()?;
        let stop = OrderlyStop {
            standby: replica.order.standby,
            lineage: replica.closed_lineage?,
            // A change after this step voids the record, and one before it is noticed below.
            images: fingerprints(&self.directory(), &self.note().ok()?.images),
            dirty: replica.dirty.ranges().collect(),
        };
        source.sync().ok()?;
        (self.is_accounted_for() && source.stamp() == self.state.stamp).then_some(stop)
    }

    /// Withdraws the record. This must precede any write, whose change of the file's times a power loss could undo.
    pub(super) fn withdraw_orderly_stop(&self) -> Result<Option<OrderlyStop>, VolumesError> {
        self.worker.settings().volumes.withdraw_orderly_stop(&self.worker.instance, self.state.since)
    }

    /// Withdraws the record, and continues from it if neither the standby nor the images have changed.
    pub(super) fn continue_after_orderly_stop(&mut self) {
        // An error can be ignored here, because a start repeats the withdrawal and fails with that error.
        let Ok(Some(stop)) = self.withdraw_orderly_stop() else { return };
        let is_current = self.order().is_some_and(|order| order.standby == stop.standby);
        if !is_current || self.state.mirrors.is_some() || self.source.is_some() {
            return;
        }

        let Ok(note) = self.note() else { return };
        let Ok(source) = SourceImages::open(&self.directory(), &note) else { return };
        let stamp = source.stamp();
        if fingerprints(&self.directory(), &note.images) != stop.images
            || stop.dirty.iter().any(|chunks| chunks.end > source.chunks())
        {
            return;
        }

        self.source = Some(source);
        self.state.stamp = self.state.stamp.take().or(stamp);

        // Nothing is recorded about a successor, so all of its chunks are dirty. The standby's come from the record.
        self.mark_all_dirty();
        let replica = &mut self.replicas[0];
        replica.lineage = stop.lineage;
        replica.closed_lineage = Some(stop.lineage);
        replica.dirty = ChunkSet::default();
        for chunks in stop.dirty {
            replica.dirty.insert(chunks);
        }
        tracing::info!(instance = %self.worker.instance, "continuing after an orderly stop");
    }
}
