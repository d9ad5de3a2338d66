//! Mutations: bugs injected into each step of a migration, each of which the simulation must detect.

use blixard_core::reconcile::{ChangeReason, UnitAction};
use blixard_core::state::State;
use blixard_model::command::Command;
use blixard_model::migration::{AttemptPhase, MigrationOrder, MigrationReport, MigrationStep};
use blixard_model::types::NodeId;
use blixard_model::unit::UnitChange;
use blixard_testkit::sim::seeds::assert_violates;

use super::history::simulate;
use crate::host::Host;
use crate::invariants::Invariant;
use crate::mutations::SEEDS;
use crate::world::DB;

/// An injected bug, in the order of the protocol's steps.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Mutation {
    #[default]
    None,
    /// The source's check reports another runner than the one that the guest booted from.
    ReportsOtherRunner,
    /// The target's hypervisor boots the guest instead of waiting for it.
    BootsOnTarget,
    /// The source confirms the pause without a hold.
    SkipsHold,
    /// The source confirms the pause although its hypervisor has exited or has resumed the guest.
    ConfirmsWithoutCheck,
    /// The target takes the complete stream for the source's confirmation.
    SkipsConfirmation,
    /// The source resumes a guest on hold when the target or the cluster does not respond.
    ResumesOnHold,
    /// The end of a suspension also resumes a guest that the migration has paused.
    ResumesAfterSuspension,
    /// A relay that has restarted takes the migration for failed, although the guest is on hold.
    RelayIgnoresHold,
    /// The launcher restarts a hypervisor that has exited on hold.
    LauncherIgnoresHold,
    /// A source that has lost its hold in a reboot starts the instance.
    StartsAfterReboot,
    SkipsSeal,
    SealsWithoutSync,
    /// The target requests a swap of the roles, although its guest's writes are not mirrored.
    SwapsWithoutMirror,
    ResumesBeforeHandover,
    /// The cluster applies a delayed request for the handover to whichever attempt is current.
    IgnoresAttempt,
    /// The source takes the handover for an abort.
    ReleasesAfterHandover,
    /// The target reports the activation instead of resuming the guest.
    ReportsActivationFirst,
    ReleasesWithoutResuming,
    KeepsHoldAfterAbort,
    /// The agent never removes a hypervisor that has lost its migration.
    SkipsDiscard,
}

impl Mutation {
    /// Injects a bug into the effect of a command.
    pub fn change_command(self, state: &State, mut command: Command) -> Command {
        if self == Self::IgnoresAttempt
            && let Command::ReportMigration {
                attempt,
                report: MigrationReport::Received | MigrationReport::ReceivedMirrored,
                ..
            } = &mut command
            && let Some(migration) = state.migration(&DB)
        {
            *attempt = migration.attempt;
        }
        command
    }

    /// Injects a bug into the order of a host with this `view`.
    pub fn change_order(self, node: NodeId, view: &State, order: Option<MigrationOrder>) -> Option<MigrationOrder> {
        let lost = view.migration(&DB).filter(|one| (one.from, one.phase) == (node, AttemptPhase::Activating));
        let release =
            lost.map(|one| MigrationOrder { attempt: one.attempt, copy: one.copy, step: MigrationStep::Release });
        if self == Self::ReleasesAfterHandover { order.or(release) } else { order }
    }

    /// Injects a bug into the actions of a host with this `view`.
    pub fn change_actions(self, host: &Host, view: &State, actions: &mut Vec<UnitAction>) {
        match self {
            Self::SkipsDiscard => actions.retain(|action| {
                // A later migration to this host still replaces the hypervisor.
                action.reason != ChangeReason::MigrationOver
                    || view.migration(&DB).is_some_and(|one| one.to == host.id)
                    || view.running_placement(&DB).is_some_and(|placement| placement.node == host.id)
            }),
            Self::StartsAfterReboot if host.process.is_none() && host.run.hold.is_none() => {
                let is_copying =
                    view.migration(&DB).is_some_and(|one| (one.from, one.phase) == (host.id, AttemptPhase::Copying));
                if is_copying && let Some(placement) = view.running_placement(&DB) {
                    actions.push(UnitAction {
                        change: UnitChange::StartVm(placement.unit.clone(), placement.epoch, view.volumes_of(&DB)),
                        reason: ChangeReason::PlacedHere,
                    });
                }
            }
            _ => {}
        }
    }
}

/// Asserts that under each mutation some history violates `invariant`.
fn assert_detected(mutations: &[Mutation], invariant: Invariant) {
    for &mutation in mutations {
        assert_violates(simulate, SEEDS, mutation, invariant);
    }
}

#[test]
fn a_check_that_reports_another_runner_is_detected() {
    assert_detected(&[Mutation::ReportsOtherRunner], Invariant::Progress);
}

#[test]
fn a_target_that_runs_the_guest_before_the_handover_is_detected() {
    assert_detected(&[Mutation::BootsOnTarget, Mutation::ResumesBeforeHandover], Invariant::OneGuest);
}

#[test]
fn a_handover_without_a_confirmed_pause_is_detected() {
    assert_detected(&[Mutation::ConfirmsWithoutCheck, Mutation::SkipsConfirmation], Invariant::OneGuest);
    assert_detected(&[Mutation::SkipsHold], Invariant::SameBoot);
}

#[test]
fn a_source_that_resumes_the_guest_without_an_abort_is_detected() {
    let mutations = [Mutation::ResumesOnHold, Mutation::RelayIgnoresHold, Mutation::ReleasesAfterHandover];
    assert_detected(&mutations, Invariant::OneGuest);
}

#[test]
fn a_suspension_that_ends_the_pause_of_a_migration_is_detected() {
    assert_detected(&[Mutation::ResumesAfterSuspension], Invariant::OneGuest);
}

#[test]
fn a_source_that_boots_the_guest_without_an_abort_is_detected() {
    assert_detected(&[Mutation::LauncherIgnoresHold], Invariant::OneGuest);
    // The handover places the instance on a host without the new boot, before the target can execute the old one.
    assert_detected(&[Mutation::StartsAfterReboot], Invariant::SameBoot);
}

#[test]
fn a_handover_without_a_sealed_copy_is_detected() {
    assert_detected(&[Mutation::SkipsSeal], Invariant::NothingLost);
}

#[test]
fn a_copy_that_lacks_writes_is_detected() {
    assert_detected(&[Mutation::SealsWithoutSync, Mutation::SwapsWithoutMirror], Invariant::CopyIsCurrent);
}

#[test]
fn a_delayed_request_that_hands_over_another_attempt_is_detected() {
    assert_detected(&[Mutation::IgnoresAttempt], Invariant::OneGuest);
}

#[test]
fn a_hold_that_outlasts_its_migration_is_detected() {
    assert_detected(&[Mutation::ReportsActivationFirst, Mutation::KeepsHoldAfterAbort], Invariant::SameBoot);
}

#[test]
fn a_guest_that_stays_paused_after_an_abort_is_detected() {
    assert_detected(&[Mutation::ReleasesWithoutResuming], Invariant::Progress);
}

#[test]
fn a_paused_hypervisor_that_is_left_behind_is_detected() {
    assert_detected(&[Mutation::SkipsDiscard], Invariant::NothingLeft);
}
