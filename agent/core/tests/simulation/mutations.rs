//! Mutation tests: the simulation must detect each injected bug.

use blixard_testkit::sim::seeds::assert_panics;

use super::faults::simulate;

/// An injected bug.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Mutation {
    #[default]
    None,
    /// A server sends a message before the write on which it depends is done.
    SendsBeforeWriting,
    ForgetsSyncs,
    ForgetsVotes,
    /// The store is made durable before the WAL holds its commit index.
    CheckpointsBeforeCommitIsDurable,
    /// The log is compacted up to the last applied entry instead of the store's checkpoint.
    CompactsTooFar,
    ForgetsRestarts,
    /// An installed snapshot is not durable before the next checkpoint.
    ForgetsSnapshots,
    /// An installed snapshot is offered to others before the next checkpoint.
    OffersUnreadableSnapshot,
    /// A server starts with the bootstrap membership instead of the current one.
    ForgetsChanges,
    /// A failed checkpoint is treated as successful.
    IgnoresCheckpointFailure,
    /// A proposal is acknowledged once it is appended.
    AcknowledgesAtAppend,
    /// Any entry at a proposal's index is treated as that proposal.
    IgnoresProposalTerm,
    /// A server continues although a leader's message reveals that its log has lost entries.
    IgnoresLostLog,
    /// A leader removes voters regardless of which voters are reachable.
    RemovesWithoutQuorum,
    /// A server is notified of its removal before the notifying server has the removal on disk.
    NotifiesRemovalEarly,
    /// A server accepts messages from a process although a newer incarnation of the same server has appeared.
    AcceptsStaleIncarnation,
    /// A leader answers reads without a quorum.
    ReadsWithoutQuorum,
}

#[track_caller]
fn assert_caught(mutation: Mutation, expected: &str) {
    assert_panics(simulate, 60, mutation, &[expected]);
}

#[test]
fn sending_before_writing_is_caught() {
    assert_caught(Mutation::SendsBeforeWriting, "on the disks of no quorum");
}

#[test]
fn skipped_sync_is_caught() {
    assert_caught(Mutation::ForgetsSyncs, "on the disks of no quorum");
}

#[test]
fn lost_vote_is_caught() {
    assert_caught(Mutation::ForgetsVotes, "is sent before it is on disk");
}

#[test]
fn a_store_that_is_ahead_of_its_log_is_caught() {
    assert_caught(Mutation::CheckpointsBeforeCommitIsDurable, "the store of server");
}

#[test]
fn early_compaction_is_caught() {
    assert_caught(Mutation::CompactsTooFar, "lacks the entries between");
}

#[test]
fn skipped_log_reset_after_snapshot_is_caught() {
    assert_caught(Mutation::ForgetsRestarts, "is sent before it is on disk");
}

#[test]
fn log_reset_before_snapshot_is_durable_is_caught() {
    assert_caught(Mutation::ForgetsSnapshots, "lacks the entries between");
}

#[test]
fn a_snapshot_that_is_offered_before_it_can_be_read_is_caught() {
    // Detected in 13 of 400 runs. During the 400 ms in which a server loads a snapshot into its tables, it must be the
    // leader, and another server must need that same snapshot.
    assert_panics(simulate, 240, Mutation::OffersUnreadableSnapshot, &["offers what it cannot read yet"]);
}

#[test]
fn ignored_checkpoint_failure_is_caught() {
    assert_caught(Mutation::IgnoresCheckpointFailure, "lacks");
}

#[test]
fn lost_membership_changes_are_caught() {
    assert_caught(Mutation::ForgetsChanges, "the servers as of");
}

#[test]
fn ignoring_the_term_of_a_proposal_is_caught() {
    assert_caught(Mutation::IgnoresProposalTerm, "acknowledged at");
}

#[test]
fn acknowledging_before_commit_is_caught() {
    assert_caught(Mutation::AcknowledgesAtAppend, "acknowledged at");
}

#[test]
fn continuing_with_a_lost_log_is_caught() {
    assert_caught(Mutation::IgnoresLostLog, "exit of a server that has lost its log");
}

#[test]
fn a_leader_that_removes_a_voter_and_loses_the_quorum_is_caught() {
    assert_caught(Mutation::RemovesWithoutQuorum, "of which it can reach only");
}

#[test]
fn notifying_a_removed_server_too_early_is_caught() {
    assert_caught(Mutation::NotifiesRemovalEarly, "is told to leave, but would be needed again");
}

#[test]
fn accepting_two_incarnations_of_one_server_is_caught() {
    assert_caught(Mutation::AcceptsStaleIncarnation, "exit of one of two servers that share a disk");
}

#[test]
fn a_read_without_a_quorum_is_caught() {
    assert_caught(Mutation::ReadsWithoutQuorum, "read at");
}
