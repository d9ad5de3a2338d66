//! Tracks pending proposals, their waiters and their outcomes.

use std::collections::BTreeMap;

use blixard_model::types::RaftId;

use super::{Committed, EntryContent, LogPosition};

/// Proposals appended on this server whose outcome is not known yet. `T` identifies the waiter.
///
/// A new leader may overwrite or commit a proposal, so losing leadership decides nothing. The entry that is applied at
/// the proposal's index decides. If that never happens, the proposal expires at its deadline with an unknown outcome.
#[derive(Debug)]
pub struct Proposals<T> {
    waiting: BTreeMap<LogPosition, T>,
}

/// Why a proposal was refused. Nothing was appended.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RefusedProposal {
    #[error(
        "cannot propose on this server: the leader is {}",
        match leader { Some(id) => format!("server {id}"), None => "not known yet".to_owned() }
    )]
    NotLeader { leader: Option<RaftId> },
    #[error("cannot propose: a leadership transfer is in progress, or too many entries are uncommitted; try again")]
    Busy,
    #[error("cannot propose an empty command")]
    Empty,
    #[error("cannot propose a command of {bytes} bytes: the limit for a log entry is {max} bytes")]
    TooLong { bytes: usize, max: usize },
    #[error("cannot change the membership: another change is in progress; try again")]
    ChangePending,
    #[error("cannot remove server {id}: it is the leader; transfer leadership first")]
    RemovesLeader { id: RaftId },
    #[error("cannot promote server {id}: it is not an up-to-date learner; try again when it has caught up")]
    NotCaughtUp { id: RaftId },
}

/// The outcome of a proposal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProposalOutcome {
    /// The proposal is the entry that is being applied.
    Applied,
    /// Another leader's entry overwrote the proposal. It did not take effect and never will.
    Superseded,
    /// Raft replaced the proposal with an empty entry, as it does with an ill-timed membership change. It had no
    /// effect.
    Emptied,
}

impl<T> Default for Proposals<T> {
    fn default() -> Self {
        Self { waiting: BTreeMap::new() }
    }
}

impl<T> Proposals<T> {
    /// Registers the waiter for the proposal appended at `position`.
    pub fn track(&mut self, position: LogPosition, waiting: T) {
        self.waiting.insert(position, waiting);
    }

    /// Removes the proposals that applying `committed` decides, and returns their outcomes. Call for each index in
    /// order.
    pub fn resolve(&mut self, committed: &Committed) -> Vec<(T, ProposalOutcome)> {
        let next = LogPosition { index: committed.position.index + 1, term: 0 };
        let rest = self.waiting.split_off(&next);
        let resolved = std::mem::replace(&mut self.waiting, rest);
        let outcome = |position| match (position == committed.position, &committed.content) {
            (false, _) => ProposalOutcome::Superseded,
            (true, EntryContent::Empty) => ProposalOutcome::Emptied,
            (true, _) => ProposalOutcome::Applied,
        };
        resolved.into_iter().map(|(position, waiting)| (waiting, outcome(position))).collect()
    }

    /// Removes and returns the waiters for entries up to `index`, which a snapshot has replaced. Their outcome is
    /// unknown.
    pub fn abandon_up_to(&mut self, index: u64) -> Vec<T> {
        let rest = self.waiting.split_off(&LogPosition { index: index + 1, term: 0 });
        std::mem::replace(&mut self.waiting, rest).into_values().collect()
    }

    /// Removes and returns the waiters for which `expired` is true. Their outcome is unknown.
    pub fn expire(&mut self, expired: impl Fn(&T) -> bool) -> Vec<T> {
        let waiting = std::mem::take(&mut self.waiting);
        let (gone, kept): (BTreeMap<_, _>, _) = waiting.into_iter().partition(|(_, waiting)| expired(waiting));
        self.waiting = kept;
        gone.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64, term: u64) -> LogPosition {
        LogPosition { index, term }
    }

    fn command(index: u64, term: u64) -> Committed {
        Committed { position: at(index, term), content: EntryContent::Command(vec![1]) }
    }

    #[test]
    fn a_proposal_is_applied_only_by_an_entry_of_its_own_term() {
        let mut proposals = Proposals::default();
        proposals.track(at(5, 2), "first");
        proposals.track(at(6, 2), "second");
        proposals.track(at(5, 4), "third");
        assert_eq!(proposals.resolve(&command(4, 2)), []);
        assert_eq!(
            proposals.resolve(&command(5, 4)),
            [("first", ProposalOutcome::Superseded), ("third", ProposalOutcome::Applied)]
        );
        assert_eq!(proposals.resolve(&command(6, 3)), [("second", ProposalOutcome::Superseded)]);
        assert!(proposals.waiting.is_empty());
    }

    #[test]
    fn membership_change_replaced_by_an_empty_entry_has_no_effect() {
        let mut proposals = Proposals::default();
        proposals.track(at(5, 2), ());
        let emptied = Committed { position: at(5, 2), content: EntryContent::Empty };
        assert_eq!(proposals.resolve(&emptied), [((), ProposalOutcome::Emptied)]);
    }

    #[test]
    fn expired_proposal_is_not_resolved_later() {
        let mut proposals = Proposals::default();
        proposals.track(at(5, 2), 10);
        proposals.track(at(6, 2), 20);
        assert_eq!(proposals.expire(|deadline| *deadline <= 10), [10]);
        assert_eq!(proposals.resolve(&command(5, 2)), []);
        assert_eq!(proposals.waiting.len(), 1);
    }
}
