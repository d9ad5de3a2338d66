//! Servers that do one thing wrong: the simulation has to see it.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::faults::live;

/// A mistake that the world makes on purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Mutation {
    #[default]
    None,
    /// A server sends a message before the write on which it depends is done.
    SpeaksBeforeItWrites,
    ForgetsSyncs,
    ForgetsVotes,
    /// The store is made durable before the log holds its commit index.
    StoresBeforeItLogs,
    /// The log is cut up to the last applied entry, and not only up to the store's checkpoint.
    CutsTooMuch,
    ForgetsRestarts,
    /// An installed snapshot isn't on disk before the next checkpoint.
    ForgetsSnapshots,
    /// An installed snapshot is offered to others before the next checkpoint.
    OffersBeforeItCanRead,
    /// A server starts with the group's first servers instead of the present ones.
    ForgetsChanges,
    /// A failed checkpoint is taken for done.
    PassesOverFailures,
    /// A proposal is acknowledged once it is appended.
    AcknowledgesAtAppend,
    /// Any entry at the index of a proposal is taken for that proposal.
    SkipsTheTerm,
    /// A server goes on although a leader says that its log has lost entries.
    GoesOnWithoutItsLog,
    /// A leader removes voters without regard to who answers.
    RemovesWithoutQuorum,
    /// A server is told that it isn't one any more before the teller has that on disk.
    DismissesEarly,
    /// A server listens to a process although another one has spoken for the same server since.
    HearsBoth,
    /// A leader answers reads without a quorum.
    ReadsWithoutQuorum,
}

/// The first failure in histories with this mutation, and the seed of that history.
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
fn who_speaks_before_it_writes_is_caught() {
    is_caught(Mutation::SpeaksBeforeItWrites, "on the disks of no quorum");
}

#[test]
fn who_forgets_a_sync_is_caught() {
    is_caught(Mutation::ForgetsSyncs, "on the disks of no quorum");
}

#[test]
fn who_forgets_a_vote_is_caught() {
    is_caught(Mutation::ForgetsVotes, "leaves before it is on disk");
}

#[test]
fn a_store_that_is_ahead_of_its_log_is_caught() {
    is_caught(Mutation::StoresBeforeItLogs, "the store of server");
}

#[test]
fn a_log_that_is_cut_too_early_is_caught() {
    is_caught(Mutation::CutsTooMuch, "lacks what is between");
}

#[test]
fn a_log_that_does_not_begin_anew_behind_a_snapshot_is_caught() {
    is_caught(Mutation::ForgetsRestarts, "leaves before it is on disk");
}

#[test]
fn a_snapshot_that_is_not_on_disk_when_the_log_begins_anew_is_caught() {
    is_caught(Mutation::ForgetsSnapshots, "lacks what is between");
}

#[test]
fn a_snapshot_that_is_offered_before_it_can_be_read_is_caught() {
    // This was seen in 13 of 400 histories. Within the 400 ms that the tables of one snapshot take, its server has to
    // lead, and another one has to need that very snapshot.
    is_caught_within(240, Mutation::OffersBeforeItCanRead, "offers what it cannot read yet");
}

#[test]
fn a_checkpoint_that_failed_and_is_taken_for_done_is_caught() {
    is_caught(Mutation::PassesOverFailures, "lacks");
}

#[test]
fn who_forgets_the_changes_of_the_servers_is_caught() {
    is_caught(Mutation::ForgetsChanges, "the servers as of");
}

#[test]
fn who_takes_another_terms_entry_for_its_own_is_caught() {
    is_caught(Mutation::SkipsTheTerm, "acknowledged at");
}

#[test]
fn who_acknowledges_what_is_only_appended_is_caught() {
    is_caught(Mutation::AcknowledgesAtAppend, "acknowledged at");
}

#[test]
fn who_goes_on_without_the_log_that_it_lost_is_caught() {
    is_caught(Mutation::GoesOnWithoutItsLog, "end of a server that has lost its log");
}

#[test]
fn a_leader_that_removes_a_voter_and_loses_the_quorum_is_caught() {
    is_caught(Mutation::RemovesWithoutQuorum, "of which it hears only");
}

#[test]
fn who_lets_a_server_go_before_that_is_on_disk_is_caught() {
    is_caught(Mutation::DismissesEarly, "is told to go, and would be needed once more");
}

#[test]
fn who_hears_two_processes_of_one_server_is_caught() {
    is_caught(Mutation::HearsBoth, "end of one of two that run from one disk");
}

#[test]
fn a_read_without_a_quorum_is_caught() {
    is_caught(Mutation::ReadsWithoutQuorum, "read at");
}
