//! The state recovered from the WAL and the store at startup, and its consistency checks.

use blixard_model::types::RaftId;
use raft::eraftpb::{Entry, EntryType, HardState};
use serde::{Deserialize, Serialize};

use super::membership::{self, Membership, UnreadableEntry};
use super::{Checkpoint, DriverSettings, message};
use crate::REPLACE_NODE_HINT;

/// The index and term of a log entry. Entries with equal positions are identical.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct LogPosition {
    pub index: u64,
    pub term: u64,
}

impl LogPosition {
    pub fn of(entry: &Entry) -> Self {
        Self { index: entry.index, term: entry.term }
    }
}

/// The data that a driver starts from: the WAL's entries and hard state, and the store's applied index and membership.
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    /// The position before the first of `entries`, or zero if the log was never compacted.
    pub base: LogPosition,
    pub entries: Vec<Entry>,
    pub hard_state: HardState,
    /// The membership as of `applied`.
    pub membership: Membership,
    pub applied: u64,
}

/// Returns the hard state with which to reset the WAL after a crash between installing a snapshot in the store and
/// resetting the WAL. Returns `None` if the WAL already matches the store. `wal_term` is the term of the WAL's entry at
/// the snapshot's index, if there is one.
#[must_use]
pub fn hard_state_after_snapshot(
    installed: LogPosition,
    wal_term: Option<u64>,
    hard_state: &HardState,
) -> Option<HardState> {
    if wal_term == Some(installed.term) && hard_state.commit >= installed.index {
        return None;
    }
    let HardState { term, vote, .. } = *hard_state;
    // If the WAL has not reached the snapshot's term, this server has not voted in that term.
    let vote = if term < installed.term { 0 } else { vote };
    Some(HardState { term: term.max(installed.term), vote, commit: installed.index })
}

/// Why a server cannot start from its recovered state.
#[derive(Debug, thiserror::Error)]
pub enum RecoveredStateError {
    #[error("cannot start server {id}: no membership is stored")]
    NoMembership { id: RaftId },
    #[error(
        "cannot start server {id}: the store has applied entries up to {applied}, but the log is committed only up to \
         {commit}; the store and the log are from different points in time: put back whichever was moved, or {hint}",
        hint = REPLACE_NODE_HINT
    )]
    AppliedAheadOfLog { id: RaftId, applied: u64, commit: u64 },
    #[error(
        "cannot start server {id}: the log starts after entry {base}, but the store has applied entries only up to \
         {applied}; the store and the log are from different points in time: put back whichever was moved, or {hint}",
        hint = REPLACE_NODE_HINT
    )]
    LogStartsAfterApplied { id: RaftId, base: u64, applied: u64 },
    #[error("cannot start server {id}: the log is corrupt: it ends at {last}, before the commit index {commit}")]
    CommitBeyondLog { id: RaftId, commit: u64, last: u64 },
    #[error("cannot start server {id}: the log is corrupt: index {index}, term {term} is out of sequence")]
    BrokenSequence { id: RaftId, index: u64, term: u64 },
    #[error("cannot start server {id}: the log is corrupt: {number} is not a valid term or index")]
    ImpossibleNumber { id: RaftId, number: u64 },
    #[error("cannot start server {id}: the log contains an unreadable entry")]
    ReadEntry {
        id: RaftId,
        #[source]
        source: UnreadableEntry,
    },
    #[error("cannot start raft on server {id}")]
    StartRaft {
        id: RaftId,
        #[source]
        source: raft::Error,
    },
}

impl Recovered {
    /// Returns the state of an uninitialised server in a group that `founder` bootstrapped.
    pub fn uninitialised(founder: RaftId) -> Self {
        Self { membership: Membership::bootstrapped_by(founder), ..Self::default() }
    }

    /// Returns the commands after the last applied entry, in order. The last of them may not have reached a quorum.
    pub fn unapplied(&self) -> impl Iterator<Item = (LogPosition, &[u8])> {
        let behind = self.entries.iter().filter(|entry| entry.index > self.applied);
        let commands =
            behind.filter(|entry| entry.entry_type == EntryType::EntryNormal as i32 && !entry.data.is_empty());
        commands.map(|entry| (LogPosition::of(entry), entry.data.as_slice()))
    }

    /// Returns the number of entries that are not known to be committed.
    pub fn uncommitted(&self) -> u64 {
        self.last().index.saturating_sub(self.hard_state.commit)
    }

    /// Returns the state of a new group with `server` as its only member. Its log continues after all local entries, in
    /// a term higher than any known locally.
    #[must_use]
    pub fn force_new_group(&self, server: RaftId) -> Self {
        let last = self.last();
        let position = LogPosition { index: last.index + 1, term: self.hard_state.term.max(last.term) + 1 };
        let hard_state = HardState { term: position.term, vote: 0, commit: position.index };
        Self { base: position, hard_state, applied: position.index, ..Self::uninitialised(server) }
    }

    /// Returns the store checkpoint that corresponds to `base`.
    pub fn checkpoint(&self) -> Checkpoint {
        Checkpoint { position: self.base, membership: self.membership.clone() }
    }

    fn last(&self) -> LogPosition {
        self.entries.last().map_or(self.base, LogPosition::of)
    }

    pub(super) fn check(&self, settings: &DriverSettings) -> Result<(), RecoveredStateError> {
        let id = settings.id;
        let base = self.base.index;
        let commit = self.hard_state.commit;
        let applied = self.applied;

        if self.membership.voters.is_empty() {
            return Err(RecoveredStateError::NoMembership { id });
        }
        let numbers = [base, self.base.term, self.hard_state.term, commit];
        if let Some(&number) = numbers.iter().find(|number| **number > message::MAX_NUMBER) {
            return Err(RecoveredStateError::ImpossibleNumber { id, number });
        }

        let mut last = self.base;
        for entry in &self.entries {
            let next = LogPosition::of(entry);
            if next.index != last.index + 1 || next.term < last.term || next.term > self.hard_state.term {
                return Err(RecoveredStateError::BrokenSequence { id, index: next.index, term: next.term });
            }
            membership::decode_change(entry).map_err(|source| RecoveredStateError::ReadEntry { id, source })?;
            last = next;
        }

        if applied > commit {
            return Err(RecoveredStateError::AppliedAheadOfLog { id, applied, commit });
        }
        if applied < base {
            return Err(RecoveredStateError::LogStartsAfterApplied { id, base, applied });
        }
        if commit > last.index {
            return Err(RecoveredStateError::CommitBeyondLog { id, commit, last: last.index });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::Driver;

    fn entry(index: u64, term: u64) -> Entry {
        Entry { index, term, ..Entry::default() }
    }

    fn recovered(applied: u64, commit: u64, base: u64, entries: Vec<Entry>) -> Recovered {
        let hard_state = HardState { term: 3, vote: 0, commit };
        let base = LogPosition { index: base, term: u64::from(base > 0) };
        Recovered { base, entries, hard_state, applied, ..Recovered::uninitialised(RaftId(1)) }
    }

    fn start(recovered: Recovered) -> Result<Driver, RecoveredStateError> {
        Driver::new(DriverSettings::new(RaftId(1), 0), recovered)
    }

    #[test]
    fn a_store_ahead_of_its_log_is_refused_with_both_indexes() {
        let error = start(recovered(2, 1, 0, vec![entry(1, 1), entry(2, 1)])).err().unwrap();
        assert!(matches!(error, RecoveredStateError::AppliedAheadOfLog { applied: 2, commit: 1, .. }), "{error}");
    }

    #[test]
    fn log_with_missing_entries_is_refused() {
        let error = start(recovered(3, 5, 4, vec![entry(5, 1)])).err().unwrap();
        assert!(matches!(error, RecoveredStateError::LogStartsAfterApplied { base: 4, applied: 3, .. }), "{error}");
        let error = start(recovered(1, 3, 0, vec![entry(1, 1)])).err().unwrap();
        assert!(matches!(error, RecoveredStateError::CommitBeyondLog { commit: 3, last: 1, .. }), "{error}");
    }

    #[test]
    fn gaps_and_terms_out_of_order_are_refused() {
        for entries in
            [vec![entry(2, 1)], vec![entry(1, 2), entry(2, 1)], vec![entry(1, 1), entry(1, 1)], vec![entry(1, 4)]]
        {
            let error = start(recovered(0, 0, 0, entries)).err().unwrap();
            assert!(matches!(error, RecoveredStateError::BrokenSequence { .. }), "{error}");
        }
    }

    #[test]
    fn numbers_that_would_overflow_are_refused() {
        let base = LogPosition { index: u64::MAX, term: 1 };
        let far = Recovered { base, applied: u64::MAX, ..recovered(0, 0, 0, vec![]) };
        let late =
            Recovered { hard_state: HardState { term: u64::MAX, vote: 0, commit: 0 }, ..recovered(0, 0, 0, vec![]) };
        for recovered in [far, late] {
            let error = start(recovered).err().unwrap();
            assert!(matches!(error, RecoveredStateError::ImpossibleNumber { number: u64::MAX, .. }), "{error}");
        }
    }

    #[test]
    fn new_group_continues_after_all_existing_entries() {
        let command = |index, term| Entry { data: vec![7], ..entry(index, term) };
        let change = Entry { entry_type: EntryType::EntryConfChange.into(), ..command(6, 2) };
        let before = recovered(4, 5, 4, vec![entry(5, 1), change, command(7, 2), command(8, 2)]);
        let unapplied: Vec<_> = before.unapplied().collect();
        assert_eq!(unapplied, [7, 8].map(|index| (LogPosition { index, term: 2 }, [7].as_slice())));
        assert_eq!(before.uncommitted(), 3);
        let new_group = before.force_new_group(RaftId(9));
        let checkpoint = new_group.checkpoint();
        assert_eq!(checkpoint.position, LogPosition { index: 9, term: 4 });
        assert_eq!(checkpoint.membership, Membership::bootstrapped_by(RaftId(9)));
        assert_eq!((new_group.commit().index(), new_group.unapplied().count(), new_group.uncommitted()), (9, 0, 0));
        let mut driver = Driver::new(DriverSettings::new(RaftId(9), 0), new_group).unwrap();
        driver.campaign_if_sole_voter();
        while driver.next_batch().is_some() {}
        assert_eq!(driver.status().term, 5, "the term was previously unknown");
    }

    #[test]
    fn server_starts_from_a_compacted_log() {
        let driver = start(recovered(5, 6, 4, vec![entry(5, 1), entry(6, 2)])).unwrap();
        let status = driver.status();
        assert_eq!((status.applied, status.commit, status.last_index, status.term), (5, 6, 6, 3));
    }
}
