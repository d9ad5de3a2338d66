//! Sets a standby's copy aside where it would otherwise be deleted or overwritten, and takes an earlier one back.

use std::fs;

use blixard_host::volumes::note::Note;
use blixard_host::volumes::set_aside::{SetAside, SetAsideReason};
use blixard_model::replication::{CopyMode, CopyRecord};
use blixard_model::types::Attempt;

use super::copy::{Copy, StandbyCopyError, Stored, identities};
use crate::wire::{HelloPayload, ImageSpec};
use crate::worker::Worker;

impl Copy {
    /// Removes a copy that the cluster no longer knows. A replica may be the only one left, so it is set aside.
    pub fn discard(worker: &Worker) -> Result<(), StandbyCopyError> {
        if !worker.settings().volumes.standby_path(&worker.instance).exists() {
            return Ok(());
        }
        let mut copy = Self::load(worker)?;
        if copy.is_worth_keeping() {
            let reason =
                if copy.stored().has_remains { SetAsideReason::DamagedStandby } else { SetAsideReason::FormerStandby };
            copy.set_aside(worker, reason)?;
        }
        copy.remove()
    }

    /// Gives up a copy that someone has written to. A replica is kept as the other side of a conflict.
    pub fn set_aside_edited(&mut self, worker: &Worker) -> Result<(), StandbyCopyError> {
        if self.is_worth_keeping() {
            return self.set_aside(worker, SetAsideReason::StandbyEdited);
        }
        self.forget(worker);
        Ok(())
    }

    /// Sets aside images whose record is garbage. They may be intact, and an operator can restore them from there.
    pub fn set_aside_if_unrecorded(&mut self, worker: &Worker) -> Result<(), StandbyCopyError> {
        let is_due = self.is_unrecorded && self.is_worth_keeping();
        if is_due { self.set_aside(worker, SetAsideReason::DamagedStandby) } else { Ok(()) }
    }

    /// Chooses the images that a resync from the volumes of `primary` overwrites.
    pub fn choose_base(
        &mut self,
        worker: &Worker,
        primary: &HelloPayload,
        mode: CopyMode,
    ) -> Result<(), StandbyCopyError> {
        let is_rolled_back = primary.watermark.zip(self.watermark()?).is_some_and(|(now, last)| now.is_behind(last));
        let reason = self.stored().note.reason_to_keep(&primary.note);
        if let Some(reason) = reason.or(is_rolled_back.then_some(SetAsideReason::PrimaryOlder))
            && self.is_worth_keeping()
        {
            self.set_aside(worker, reason)?;
        }
        if is_rolled_back {
            // The next copy continues the primary's version, so the same rollback must not set it aside too.
            self.open_position().and_then(|mut position| position.store_watermark(None)).map_err(self.error())?;
        }

        // A move's copy is deleted if the move ends, so it must not consume a copy that was set aside.
        if mode != CopyMode::Move && self.is_empty() { self.reuse(worker, &primary.note) } else { Ok(()) }
    }

    /// Returns whether the images are an earlier state of the volumes, or what damage has left of one.
    pub fn is_worth_keeping(&self) -> bool {
        let stored = self.stored();
        (stored.record.held_at().is_some() || stored.has_remains) && !stored.is_temporary && !self.is_empty()
    }

    pub fn is_empty(&self) -> bool {
        !fs::read_dir(self.images()).is_ok_and(|mut entries| entries.next().is_some())
    }

    fn set_aside(&mut self, worker: &Worker, reason: SetAsideReason) -> Result<(), StandbyCopyError> {
        let record = self.record();
        let at = record.held_at().unwrap_or_else(|| self.modified_at());
        if record.held_at().is_some() {
            self.seal(Attempt(0))?;
        }
        let set_aside = SetAside { reason, at, is_unclean: record.complete_at.is_none() };
        let note = Note { set_aside: Some(set_aside), ..self.stored().note.clone() };
        let settings = worker.settings();
        settings.volumes.set_copy_aside(&worker.instance, &self.images(), &note, &settings.owner)?;
        tracing::info!(instance = %worker.instance, reason = reason.as_str(), "set a copy aside");
        self.overwrite(Stored::default());
        Ok(())
    }

    /// Makes the copy that this host has set aside as a former standby its last complete copy again, if there is one.
    fn reuse(&mut self, worker: &Worker, primary: &Note) -> Result<(), StandbyCopyError> {
        let volumes = &worker.settings().volumes;
        volumes.mark_conflicts(&worker.instance, primary)?;
        let Some(earlier) = volumes.reusable_copy(&worker.instance, primary) else { return Ok(()) };

        let images: Vec<_> =
            earlier.images.iter().map(|(name, bytes)| ImageSpec { name: name.clone(), bytes: *bytes }).collect();
        let mut record = CopyRecord::default();
        if earlier.set_aside.is_unclean {
            record.unclean_at = Some(earlier.set_aside.at);
        } else {
            record.complete(None, earlier.set_aside.at);
        }
        let files = identities(&earlier.path, &images);

        self.create().map_err(self.error())?;
        self.remove_undo()?;

        // The record is written before the images are moved. After a crash in between, a record without its images is
        // forgotten, whereas images without a record would lose their date.
        self.update(|stored| {
            *stored = Stored { record, images, files, note: earlier.note.clone(), ..Stored::default() }
        })?;
        volumes.reuse_copy(&earlier, &self.images()).map_err(self.error())?;
        tracing::info!(instance = %worker.instance, "reusing a copy that was set aside");
        Ok(())
    }
}
