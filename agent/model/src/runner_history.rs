//! The rule that keeps an old system from meeting newer data.
//!
//! Store paths have no order, so the cluster numbers each [`RunnerChoice`], and the data keeps a [`RunnerHistory`].
//! The history is stored with the data and not in the cluster's state, because a restore takes that state back too.
//! [`RunnerHistory::admits`] is the only place that decides.

use serde::{Deserialize, Serialize};

use crate::types::{Generation, Hash, InstanceId, Level, StorePath};
use crate::unit::VmUnit;

/// The feature level from which runners are chosen in order, and hosts hold updates.
pub const RUNNER_HISTORY_SINCE: Level = Level(12);

/// Maximum number of earlier runners in a history. An older one is still refused if its choice is older.
pub const MAX_EARLIER_RUNNERS: usize = 100;

/// The position of a choice among all choices of a cluster, also across restores. It is 0 for a runner that was chosen
/// below feature level 12.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ChoiceNumber(pub u64);

/// A manifest, and the number of the choice that made it current.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NumberedManifest {
    pub hash: Hash,
    pub number: ChoiceNumber,
}

/// How a runner came to be the one that an instance should run.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RunnerChoice {
    pub number: ChoiceNumber,
    /// Whether someone has asked for the runner. Nobody has if a host merely booted a system that declares it.
    pub is_asked: bool,
    /// Whether the runner may leave data directories behind: a user has started its update or its rollback by
    /// hand, or it has run already.
    pub is_confirmed: bool,
}

/// Where an instance's data is, and so where its history is stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum DataPlace {
    /// The local volumes that this generation has created.
    Volumes(Generation),
    /// Shared storage.
    Shared,
    /// Only directories or devices of the host.
    Host,
}

/// An instance with data, and the runner that is to use that data next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NextUse {
    pub instance: InstanceId,
    pub runner: StorePath,
    pub place: DataPlace,
}

/// The runners that have been started on an instance's data.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RunnerHistory {
    /// The runner that may have written the data last.
    pub runner: StorePath,
    /// The newest choice that has reached the data.
    pub choice: RunnerChoice,
    /// The runners that the data has left, in the order of their first use. It may have returned to one of them.
    pub earlier: Vec<StorePath>,
}

impl RunnerHistory {
    /// Returns the history of data that only `runner` is known to have used.
    pub const fn new(runner: StorePath, choice: RunnerChoice) -> Self {
        Self { runner, choice, earlier: Vec::new() }
    }

    /// Returns whether `runner` may start on the data.
    pub fn admits(&self, runner: &StorePath, choice: RunnerChoice) -> bool {
        if *runner == self.runner {
            return true;
        }
        if self.earlier.contains(runner) {
            return choice.is_asked && choice.number > self.choice.number;
        }
        // The data may have skipped a release, which is then recognised by the age of its choice.
        choice.number >= self.choice.number
    }

    /// Returns whether the data has used `runner` before it first used its present one.
    pub fn is_return_to(&self, runner: &StorePath) -> bool {
        self.earlier.iter().take_while(|earlier| **earlier != self.runner).any(|earlier| earlier == runner)
    }

    /// Like [`Self::after`], for data that may have no history yet.
    pub fn following(before: Option<&Self>, runner: &StorePath, choice: RunnerChoice) -> Self {
        before.map_or_else(|| Self::new(runner.clone(), choice), |before| before.after(runner, choice))
    }

    /// Returns the history once `runner` has started on the data.
    #[must_use]
    pub fn after(&self, runner: &StorePath, choice: RunnerChoice) -> Self {
        let mut earlier = self.earlier.clone();
        if *runner != self.runner && !earlier.contains(&self.runner) {
            earlier.push(self.runner.clone());
        }
        earlier.drain(..earlier.len().saturating_sub(MAX_EARLIER_RUNNERS));

        let choice = if choice.number > self.choice.number { choice } else { self.choice };
        Self { runner: runner.clone(), choice, earlier }
    }
}

/// Why a host does not start a runner on an instance's data.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum HoldCause {
    /// The data has left the runner or has skipped it, and nobody has asked to go back.
    EarlierRunner,
    /// The runner would no longer use this data directory of the guest.
    UnusedDirectory(String),
}

/// A host's report that it does not start the runner of a placement.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HoldReport {
    pub cause: HoldCause,
    /// See [`RunnerHistory::runner`].
    pub data_runner: StorePath,
    /// The number that a choice must exceed in order to take the data back.
    pub data_number: ChoiceNumber,
    /// The unit that keeps running instead, unless the instance is down.
    pub running: Option<VmUnit>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn runner(release: usize) -> StorePath {
        format!("/nix/store/{}-db-{release}", "a".repeat(32)).parse().unwrap()
    }

    fn asked(number: u64) -> RunnerChoice {
        RunnerChoice { is_asked: true, ..booted(number) }
    }

    fn booted(number: u64) -> RunnerChoice {
        RunnerChoice { number: ChoiceNumber(number), ..RunnerChoice::default() }
    }

    /// Returns data that has gone from release 1 to release 3.
    fn upgraded() -> RunnerHistory {
        RunnerHistory::new(runner(1), asked(10)).after(&runner(3), asked(30))
    }

    #[test]
    fn data_returns_to_an_earlier_runner_only_after_a_later_request() {
        let admitted = [asked(10), asked(30), booted(40), asked(40)].map(|how| upgraded().admits(&runner(1), how));
        assert_eq!(admitted, [false, false, false, true]);
    }

    #[test]
    fn a_skipped_release_is_refused_and_a_new_one_needs_no_request() {
        assert!(!upgraded().admits(&runner(2), asked(20)));
        assert!(upgraded().admits(&runner(4), booted(40)));
    }

    #[test]
    fn the_last_runner_always_starts_and_its_old_choice_does_not_lower_the_number() {
        assert!(upgraded().admits(&runner(3), RunnerChoice::default()));
        assert_eq!(upgraded().after(&runner(3), RunnerChoice::default()), upgraded());
    }

    #[test]
    fn the_runner_that_a_rollback_has_left_is_an_earlier_one_too() {
        let back = upgraded().after(&runner(1), asked(40));
        assert!(upgraded().is_return_to(&runner(1)) && !back.is_return_to(&runner(3)));
        assert!(!back.admits(&runner(3), asked(30)));
    }

    #[test]
    fn a_full_history_forgets_its_oldest_runners() {
        let history = (4..200).fold(upgraded(), |history, release| history.after(&runner(release), asked(40)));
        assert_eq!((history.earlier.len(), &history.earlier[0]), (MAX_EARLIER_RUNNERS, &runner(99)));
        assert!(!history.admits(&runner(1), asked(10)));
    }
}
