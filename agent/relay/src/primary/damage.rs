//! Reports changes of the images that the guest has not made, and records them before they can reach the standby.

use blixard_host::shell::word;
use blixard_host::volumes::VolumesError;
use blixard_host::volumes::set_aside::SetAsideReason;
use blixard_host::volumes::watch::{Damage, WatchEvent};

use super::Primary;
use super::guest::ChangeTracking;
use super::source::{SourceImageError, SourceImages};
use crate::qemu::Activity;

impl Primary<'_> {
    pub(super) fn record_event(&self, event: WatchEvent) -> Result<Option<Damage>, VolumesError> {
        self.worker.settings().volumes.watch_images(&self.worker.instance, self.state.since, event)
    }

    /// Looks for images that are missing, shortened or replaced. An edit is not reported, because a resync follows it.
    pub(super) fn watch_images(&mut self, activity: Activity) {
        let Some(order) = self.order() else { return };
        let event = match activity {
            Activity::Qemu(_) if self.is_mirrored() => WatchEvent::Running,
            Activity::Qemu(_) => WatchEvent::Unwatched,
            Activity::Idle if !order.is_placed => WatchEvent::Stopped,
            // A launcher may be waiting for the check, or a runner may have passed it.
            Activity::Idle | Activity::Other => WatchEvent::Inspection,
        };
        let mut damage = self.record_event(event).ok().flatten();
        if damage.take_if(|damage| damage.reason == SetAsideReason::ImageEdited).is_some() {
            // The stamp misses an edit that was made while this host was down.
            self.invalidate();
        }
        self.damage = match self.note() {
            Err(SourceImageError::Missing(path)) => Some(format!("{} is missing", word(path))),
            _ => damage.as_ref().map(Damage::to_string),
        };
        // A resync repeats this, and fails with the error.
        _ = self.record_difference();
    }

    /// Records the result of a comparison that has found a difference.
    pub(super) fn record_difference(&mut self) -> Result<(), VolumesError> {
        if self.state.differs {
            self.record_event(WatchEvent::Difference)?;
            self.state.differs = false;
        }
        Ok(())
    }

    /// Makes sure that the note tells the standby to keep its version, if a resync would copy an unexplained change.
    pub(super) fn prepare_resync(&mut self, tracking: ChangeTracking) -> Result<(), SourceImageError> {
        self.source.iter_mut().try_for_each(SourceImages::open_all)?;
        self.record_difference()?;
        match self.record_event(if tracking == ChangeTracking::Stopped {
            WatchEvent::Resync
        } else {
            WatchEvent::LiveResync
        })? {
            // The image was opened after its replacement, so it is not the file that the guest writes.
            Some(Damage { image, .. }) if self.source.as_ref().is_some_and(|source| source.is_in_directory(&image)) => {
                Err(SourceImageError::Replaced(image))
            }
            _ => Ok(()),
        }
    }

    /// Returns whether an image was shortened after the resync began. The resync has taken its end for a hole.
    pub(super) fn is_shortened(&self) -> bool {
        matches!(
            self.record_event(WatchEvent::Inspection),
            Ok(Some(Damage { reason: SetAsideReason::ImageShortened, .. }))
        )
    }
}
