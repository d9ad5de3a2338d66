//! Tracks the versions of the data that must survive, and where they are.

use crate::disk::{BLOCKS, Blocks, Expected, GARBAGE, StandbyCopy};
use crate::host::Host;
use crate::invariants::Invariant;
use crate::world::World;

#[derive(Clone, Copy, Debug)]
struct Version {
    data: Expected,
    /// Whether some disk had it after the last step.
    exists: bool,
}

#[derive(Default, Debug)]
pub struct Survival {
    /// What the last writer has been promised.
    newest: Option<Version>,
    /// The newest data at each time at which a guest or a restore continued from other data.
    forsaken: Vec<Version>,
    /// Whether an operator has chosen other data than the newest since the last start, or has been told of a conflict.
    is_loss_announced: bool,
    /// Whether a hint has led to that choice although the newest data was usable.
    pub has_bad_advice: bool,
}

impl Survival {
    pub fn announce_loss(&mut self) {
        self.is_loss_announced = true;
    }
}

impl Host {
    /// Returns every state of the volumes that an operator could get from this host.
    fn states(&self) -> impl Iterator<Item = Blocks> {
        let directory = self.directory.filter(|directory| !directory.is_missing).map(|directory| directory.image.cache);
        let copy = self.copy.filter(StandbyCopy::is_worth_keeping).map(|copy| copy.last_complete());
        self.set_aside.iter().copied().chain(directory).chain(copy)
    }
}

impl World {
    fn exists(&self, data: Expected) -> bool {
        self.hosts.iter().flat_map(Host::states).any(|blocks| data.admits(blocks))
    }

    /// Records a write of the guest, or its acknowledgement.
    pub fn advance_version(&mut self, data: Expected) {
        self.checker.survival.newest = Some(Version { data, exists: self.exists(data) });
    }

    /// Records that a guest or a restore continues from `blocks`.
    pub fn begin_version(&mut self, blocks: Blocks) {
        self.forget_writes_over_damage(blocks);
        let survival = &mut self.checker.survival;
        let is_continued = survival.newest.is_none_or(|newest| newest.data.admits(blocks));
        let is_known = is_continued || survival.is_loss_announced && !survival.has_bad_advice;
        survival.forsaken.extend(survival.newest);
        survival.forsaken.retain(|version| !version.data.admits(blocks));
        self.require(is_known, Invariant::NoSilentLoss, |world| format!("{blocks:?}\n{}", world.describe()));
        self.advance_version(Expected::exactly(blocks));
    }

    /// Forgets the writes in flight to the damaged ones of `blocks`. Such a write makes a copy of the damage look
    /// intact, but was never acknowledged and need not survive.
    fn forget_writes_over_damage(&mut self, blocks: Blocks) {
        let Some(Version { mut data, .. }) = self.checker.survival.newest else { return };
        for block in (0..BLOCKS).filter(|block| blocks[*block] == GARBAGE) {
            data.issued[block] = data.acknowledged[block];
        }
        self.advance_version(data);
    }

    /// Like [`Self::begin_version`], for a guest, after which earlier announcements no longer count.
    pub fn boot_version(&mut self, blocks: Blocks) {
        let is_other = self.checker.survival.newest.is_some_and(|newest| !newest.data.admits(blocks));
        self.begin_version(blocks);
        self.checker.survival.is_loss_announced &= !is_other;
    }

    /// Updates where the versions exist. Returns one that has just ceased to.
    pub fn survey_disks(&mut self) -> Option<Expected> {
        let mut survival = std::mem::take(&mut self.checker.survival);
        let mut lost = None;
        for version in survival.forsaken.iter_mut().chain(&mut survival.newest) {
            let exists = self.exists(version.data);
            lost = lost.or((version.exists && !exists).then_some(version.data));
            version.exists = exists;
        }
        survival.forsaken.retain(|version| version.exists);
        self.checker.survival = survival;
        lost
    }

    /// Checks a step of Blixard.
    pub fn check_survival(&mut self) {
        let lost = self.survey_disks();
        self.require(lost.is_none(), Invariant::DataSurvives, |world| format!("{lost:?}\n{}", world.describe()));
    }
}
