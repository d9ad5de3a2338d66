//! Mutations: bugs injected into single components, each of which the simulation must detect.

use blixard_core::state::State;
use blixard_model::command::Command;
use blixard_model::replication::{CopyReport, CopyState, Fate, Guard, ReplicationOrder};
use blixard_testkit::sim::seeds::{assert_violates, check};

use super::history::{simulate, simulate_guarantees};
use super::invariants::Invariant;
use super::world::DB;

/// The number of histories within which each mutation must be detected.
pub const SEEDS: u64 = 5_000;

/// An injected bug.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Mutation {
    #[default]
    None,
    /// The primary acknowledges writes alone whenever it has no connection.
    IgnoresGuard,
    /// The primary diverges as soon as it has requested the end of its guarantee.
    DivergesWhenBroken,
    /// A host that has booted assumes that it has made no guarantee.
    ForgetsGuaranteeAtBoot,
    /// A relay that was killed while it prepared a guarantee holds that guarantee.
    TrustsPreparedGuarantee,
    /// The primary holds a guarantee although another process has started.
    SkipsProcessCheck,
    /// The launcher does not ask the relay.
    SkipsStartGate,
    /// The primary sends writes on a connection that the standby has not admitted yet.
    WritesBeforeAdmission,
    /// The cluster applies a report to whichever attempt is current.
    IgnoresAttempt,
    /// The standby seals a copy that is not on disk.
    SealsWithoutSync,
    /// The cluster takes a copy that is in sync for sealed.
    PromotesWithoutSeal,
    /// The standby trusts unsynced writes after a power loss.
    IgnoresBoot,
    /// A resync overwrites the last complete copy.
    SkipsUndoLog,
    /// The previous primary removes its volumes at the promotion.
    RemovesBeforeInstall,
    /// A standby deletes a copy that the cluster no longer knows.
    DeletesFormerCopy,
    /// A resync from a shortened image overwrites the copy.
    CopiesShortenedImage,
    /// A difference that a comparison has found is repaired from the primary.
    RepairsDifference,
    /// A standby does not look at the files of its copy.
    TrustsCopyRecord,
    /// A host returns to a restored cluster before it has reported its volumes.
    IgnoresNewerVolumes,
    /// A hint suggests abandoning the volumes although a copy is in sync.
    HintAbandonsFirst,
    /// An agent ignores the errors of its disk.
    StaysOnFailedDisk,
    /// The relay resumes a guest that has started paused before it has attached the mirror.
    ResumesBeforeMirror,
    /// The relay keeps its guarantee for a start after a hypervisor has exited with writes in flight.
    ResumesAfterCrash,
    /// A former primary continues as a copy in sync, although its hypervisor has exited with writes in flight.
    VouchesAfterCrash,
    /// The primary takes an attempt that continues its guarantee for the end of that guarantee.
    DropsGuaranteeWhenContinued,
    /// During a replacement, writes wait only for the new standby.
    NeglectsPreviousStandby,
    /// The primary continues its guarantee with a copy at an earlier position, as in version 0.4.0.
    IgnoresPosition,
    /// The primary continues its guarantee with a copy that may lack the unsynced writes, as in version 0.4.0.
    TrustsUnclosedCopy,
    /// A relay that has restarted assumes that the standby had synced all writes.
    ForgetsUnsyncedWrites,
}

impl Mutation {
    pub fn may_diverge(self, guard: Guard) -> bool {
        guard.may_diverge() || (self == Self::DivergesWhenBroken && matches!(guard, Guard::Broken(_)))
    }

    pub fn change_stored_guard(self, stored: Option<Guard>) -> Option<Guard> {
        match (self, stored) {
            (Self::ForgetsGuaranteeAtBoot, None) => Some(Guard::Free),
            (Self::TrustsPreparedGuarantee, Some(Guard::Prepared(attempt))) => Some(Guard::Held(attempt)),
            _ => stored,
        }
    }

    /// Injects a bug into the effect of a command.
    pub fn change_command(self, state: &State, mut command: Command) -> Command {
        if let (Command::ReportCopy { node, attempt, report, .. }, Some(standby)) = (&mut command, state.standby(&DB)) {
            match self {
                Self::IgnoresAttempt if *report == CopyReport::InSync => *attempt = standby.attempt,
                Self::PromotesWithoutSeal if standby.copy == CopyState::InSync && *report == CopyReport::InSync => {
                    *node = standby.node;
                    *report = CopyReport::Sealed;
                }
                _ => {}
            }
        }
        command
    }

    /// Injects a bug into the order of a host with this `view`.
    pub fn change_order(self, view: &State, order: Option<ReplicationOrder>) -> Option<ReplicationOrder> {
        let superseded = view.directories().find(|(_, directory)| directory.fate == Fate::Superseded);
        let removal = superseded.map(|(_, directory)| ReplicationOrder::Remove { since: directory.since });
        if self == Self::RemovesBeforeInstall { order.or(removal) } else { order }
    }
}

/// Asserts that under `mutation` some history violates `invariant`.
fn assert_detected(mutation: Mutation, invariant: Invariant) {
    assert_violates(simulate, SEEDS, mutation, invariant);
}

#[test]
fn a_primary_that_writes_alone_during_its_guarantee_is_detected() {
    for mutation in [Mutation::IgnoresGuard, Mutation::DivergesWhenBroken, Mutation::ForgetsGuaranteeAtBoot] {
        assert_detected(mutation, Invariant::CopyIsCurrent);
    }
}

#[test]
fn a_guarantee_that_misses_a_start_is_detected() {
    for mutation in [Mutation::SkipsProcessCheck, Mutation::SkipsStartGate] {
        assert_detected(mutation, Invariant::CopyIsCurrent);
    }
    assert_violates(simulate_guarantees, SEEDS, Mutation::TrustsPreparedGuarantee, Invariant::CopyIsCurrent);
    for seed in 0..100 {
        check(simulate_guarantees, seed);
    }
}

#[test]
fn a_delayed_report_that_revives_a_copy_is_detected() {
    assert_detected(Mutation::IgnoresAttempt, Invariant::CopyIsCurrent);
}

#[test]
fn a_delayed_connection_that_overwrites_newer_data_is_detected() {
    assert_detected(Mutation::WritesBeforeAdmission, Invariant::CopyIsCurrent);
}

#[test]
fn a_copy_that_is_not_on_disk_is_detected() {
    for mutation in [Mutation::SealsWithoutSync, Mutation::PromotesWithoutSeal, Mutation::IgnoresBoot] {
        assert_detected(mutation, Invariant::CopyIsCurrent);
    }
}

#[test]
fn an_older_copy_that_is_partial_is_detected() {
    assert_detected(Mutation::SkipsUndoLog, Invariant::OlderCopyIsConsistent);
}

#[test]
fn a_removal_before_the_installation_is_detected() {
    assert_detected(Mutation::RemovesBeforeInstall, Invariant::InstallBeforeRemove);
}

#[test]
fn a_copy_that_stays_in_sync_without_reason_is_detected() {
    use Mutation::{DropsGuaranteeWhenContinued, ResumesAfterCrash, ResumesBeforeMirror, VouchesAfterCrash};
    for mutation in [ResumesBeforeMirror, ResumesAfterCrash, VouchesAfterCrash, DropsGuaranteeWhenContinued] {
        assert_detected(mutation, Invariant::CopyIsCurrent);
    }
}

#[test]
fn a_previous_standby_that_misses_writes_is_detected() {
    assert_detected(Mutation::NeglectsPreviousStandby, Invariant::CopyIsCurrent);
}
