//! Mutation tests: the simulation must detect each injected bug.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::faults::live;

/// An injected bug.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Mutation {
    #[default]
    None,
    /// A server sends a message before the write on which it depends is done.
    SpeaksBeforeItWrites,
    ForgetsSyncs,
    ForgetsVotes,
    /// The store is made durable before the WAL holds its commit index.
    StoresBeforeItLogs,
    /// The log is compacted up to the last applied entry instead of the store's checkpoint.
    CutsTooMuch,
    ForgetsRestarts,
    /// An installed snapshot is not durable before the next checkpoint.
    ForgetsSnapshots,
    /// An installed snapshot is offered to others before the next checkpoint.
    OffersBeforeItCanRead,
    /// A server starts with the bootstrap membership instead of the current one.
    ForgetsChanges,
    /// A failed checkpoint is treated as successful.
    PassesOverFailures,
    /// A proposal is acknowledged once it is appended.
    AcknowledgesAtAppend,
    /// Any entry at a proposal's index is treated as that proposal.
    SkipsTheTerm,
    /// A server continues although a leader's message reveals that its log has lost entries.
    GoesOnWithoutItsLog,
    /// A leader removes voters regardless of which voters are reachable.
    RemovesWithoutQuorum,
    /// A server is notified of its removal before the notifying server has the removal on disk.
    DismissesEarly,
    /// A server accepts messages from a process although a newer incarnation of the same server has appeared.
    HearsBoth,
    /// A leader answers reads without a quorum.
    ReadsWithoutQuorum,
}

/// Returns the first seed that fails with `mutation`, and its panic message.
fn caught(mutation: Mutation, seeds: u64) -> (u64, String) {
    for seed in 0..seeds {
        if let Err(cause) = catch_unwind(AssertUnwindSafe(|| live(seed, mutation))) {
            let text = cause.downcast_ref::<String>().cloned();
            return (seed, text.or_else(|| cause.downcast_ref::<&str>().map(ToString::to_string)).unwrap_or_default());
        }
    }
    panic!("{mutation:?} was not seen in {seeds} histories");
}

#[track_caller]
fn is_caught(mutation: Mutation, expected: &str) {
    is_caught_within(60, mutation, expected);
}

#[track_caller]
fn is_caught_within(seeds: u64, mutation: Mutation, expected: &str) {
    let (seed, text) = caught(mutation, seeds);
    assert!(text.contains(expected), "{mutation:?} was seen in seed {seed}, but as: {text}");
}

#[test]
fn sending_before_writing_is_caught() {
    is_caught(Mutation::SpeaksBeforeItWrites, "on the disks of no quorum");
}

#[test]
fn skipped_sync_is_caught() {
    is_caught(Mutation::ForgetsSyncs, "on the disks of no quorum");
}

#[test]
fn lost_vote_is_caught() {
    is_caught(Mutation::ForgetsVotes, "leaves before it is on disk");
}

#[test]
fn a_store_that_is_ahead_of_its_log_is_caught() {
    is_caught(Mutation::StoresBeforeItLogs, "the store of server");
}

#[test]
fn early_compaction_is_caught() {
    is_caught(Mutation::CutsTooMuch, "lacks what is between");
}

#[test]
fn skipped_log_reset_after_snapshot_is_caught() {
    is_caught(Mutation::ForgetsRestarts, "leaves before it is on disk");
}

#[test]
fn log_reset_before_snapshot_is_durable_is_caught() {
    is_caught(Mutation::ForgetsSnapshots, "lacks what is between");
}

#[test]
fn a_snapshot_that_is_offered_before_it_can_be_read_is_caught() {
    // Detected in 13 of 400 runs. During the 400 ms in which a server loads a snapshot into its tables, it must be the
    // leader, and another server must need that same snapshot.
    is_caught_within(240, Mutation::OffersBeforeItCanRead, "offers what it cannot read yet");
}

#[test]
fn ignored_checkpoint_failure_is_caught() {
    is_caught(Mutation::PassesOverFailures, "lacks");
}

#[test]
fn lost_membership_changes_are_caught() {
    is_caught(Mutation::ForgetsChanges, "the servers as of");
}

#[test]
fn ignoring_the_term_of_a_proposal_is_caught() {
    is_caught(Mutation::SkipsTheTerm, "acknowledged at");
}

#[test]
fn acknowledging_before_commit_is_caught() {
    is_caught(Mutation::AcknowledgesAtAppend, "acknowledged at");
}

#[test]
fn continuing_with_a_lost_log_is_caught() {
    is_caught(Mutation::GoesOnWithoutItsLog, "end of a server that has lost its log");
}

#[test]
fn a_leader_that_removes_a_voter_and_loses_the_quorum_is_caught() {
    is_caught(Mutation::RemovesWithoutQuorum, "of which it hears only");
}

#[test]
fn notifying_a_removed_server_too_early_is_caught() {
    is_caught(Mutation::DismissesEarly, "is told to go, and would be needed once more");
}

#[test]
fn accepting_two_incarnations_of_one_server_is_caught() {
    is_caught(Mutation::HearsBoth, "end of one of two that run from one disk");
}

#[test]
fn a_read_without_a_quorum_is_caught() {
    is_caught(Mutation::ReadsWithoutQuorum, "read at");
}
