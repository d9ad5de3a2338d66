//! The [`RunnerHistory`] in an instance's note. It follows the volumes wherever their note goes.
//!
//! An instance whose only data is in directories of this host has a note without images for it.

use blixard_model::runner_history::{DataPlace, RunnerChoice, RunnerHistory};
use blixard_model::types::{InstanceId, StorePath};
use serde::{Deserialize, Serialize};

use super::note::Note;
use super::{VolumeDir, VolumesError};

/// A history as the note stores it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NotedHistory {
    #[serde(flatten)]
    history: RunnerHistory,
    /// Whether no runner has been recorded since a restore. A restore counts as asking, so any runner may follow.
    is_restored: bool,
}

impl Note {
    /// Returns the history that decides which runners may start.
    pub fn history(&self) -> Option<RunnerHistory> {
        let mut history = self.full_history()?;
        if self.is_restored() {
            history.earlier.clear();
        }
        Some(history)
    }

    /// Returns whether no runner has been recorded since the volumes were restored.
    pub fn is_restored(&self) -> bool {
        self.runner_history.as_ref().is_some_and(|noted| noted.is_restored)
    }

    /// Returns the stored history. Below feature level 12, a note has only the last runner.
    fn full_history(&self) -> Option<RunnerHistory> {
        match &self.runner_history {
            Some(noted) => Some(noted.history.clone()),
            None => Some(RunnerHistory::new(self.runner.clone()?, RunnerChoice::default())),
        }
    }

    /// Takes the history back to the time at which [`Self::runner`] wrote the restored data.
    pub(super) fn rewind_history(&mut self) {
        let Some(NotedHistory { history, is_restored }) = &mut self.runner_history else { return };
        if let Some(writer) = self.runner.as_ref().filter(|writer| **writer != history.runner) {
            // A runner that the history lacks is older than all that it has, or is of other data.
            let position = history.earlier.iter().position(|earlier| earlier == writer);
            history.earlier.truncate(position.unwrap_or(0));
            history.runner = writer.clone();
        }
        history.choice = RunnerChoice::default();
        *is_restored = true;
    }
}

impl VolumeDir {
    /// Returns the note of an instance's data, unless it is that of abandoned or superseded volumes.
    pub fn note_of_data(&self, instance: &InstanceId, place: DataPlace) -> Option<Note> {
        let note = self.read_note(&instance.to_string());
        match place {
            DataPlace::Volumes(since) => note.filter(|note| !note.predates(since)),
            DataPlace::Host => Some(note.unwrap_or_default()),
            DataPlace::Shared => None,
        }
    }

    /// Durably records that `runner` is about to use an instance's data. Does nothing if the data has no note yet.
    ///
    /// # Errors
    /// `EarlierRunner`; `Note`, unless the data has this runner already: a full disk must not prevent its start.
    pub fn record_runner(
        &self,
        instance: &InstanceId,
        place: DataPlace,
        runner: &StorePath,
        choice: RunnerChoice,
    ) -> Result<(), VolumesError> {
        let notes = self.lock_notes();
        let Some(note) = self.note_of_data(instance, place) else { return Ok(()) };
        if note.history().is_some_and(|history| !history.admits(runner, choice)) {
            return Err(VolumesError::EarlierRunner { instance: instance.clone(), runner: runner.clone() });
        }

        let before = note.full_history();
        let is_change =
            before.as_ref().is_some_and(|before| before.runner != *runner) && note.runner.as_ref() != Some(runner);
        let history = RunnerHistory::following(before.as_ref(), runner, choice);
        let note = Note { runner_history: Some(NotedHistory { history, is_restored: false }), ..note };
        match notes.and_then(|notes| notes.write(&instance.to_string(), &note)) {
            Err(error) if !is_change => {
                tracing::warn!(%instance, error = blixard_sys::error_chain(&error), "cannot record the runner history");
                Ok(())
            }
            written => written,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
