//! The properties of each command: its feature level, and who may propose it.

use super::{Command, ManifestOrigin};
use crate::command::{DISK_REPORTS_SINCE, KEPT_FILES_SINCE, MANIFEST_PARTS_SINCE, RULES_SINCE};
use crate::manifest::RESTORE_POINTS_SINCE;
use crate::runner_history::RUNNER_HISTORY_SINCE;
use crate::types::{Level, NodeId};
use crate::{migration, network, replication};

impl Command {
    /// Returns the feature level that introduced this command. Individual fields may require a later level.
    pub fn since(&self) -> Level {
        match self {
            Self::Bootstrap { .. }
            | Self::Admit(_)
            | Self::RegisterNode { .. }
            | Self::OfferManifest { .. }
            | Self::AcceptManifest { .. }
            | Self::RollBackManifest { .. }
            | Self::Report { .. }
            | Self::RunTask(_)
            | Self::SetNodeAlive { .. }
            | Self::Place { .. }
            | Self::Unplace { .. }
            | Self::PlaceTask { .. }
            | Self::PutVm { .. }
            | Self::SetVmRunning { .. }
            | Self::RemoveVm { .. }
            | Self::CheckState
            | Self::StateHash { .. }
            | Self::RemoveNode { .. }
            | Self::ForgetNode { .. }
            | Self::Rejoin { .. }
            | Self::ReturnNode { .. }
            | Self::CreateToken { .. }
            | Self::RevokeToken { .. }
            | Self::RedeemToken { .. }
            | Self::AddServer { .. }
            | Self::AdmitDeclared { .. }
            | Self::RotateAuthority { .. }
            | Self::ReportRotation { .. }
            | Self::Reseal { .. }
            | Self::SetAvailability { .. }
            | Self::Move { .. }
            | Self::Arm { .. }
            | Self::Fence { .. }
            | Self::ConfirmDead { .. }
            | Self::SetFailoverFrozen { .. }
            | Self::ResumeFailover => Level::OLDEST,
            Self::ReportVolumes { .. } => Level(2),
            Self::BeginReboots { .. }
            | Self::HaltReboots { .. }
            | Self::RebootNode { .. }
            | Self::StepRollout { .. }
            | Self::ControlRollout { .. }
            | Self::CancelTask { .. }
            | Self::RemoveTask { .. }
            | Self::Restart { .. } => Level(3),
            Self::ExpireTask { .. } => Level(4),
            Self::SaveFiles { .. } => Level(5),
            Self::AddUser { .. } | Self::RemoveUser { .. } | Self::RecordAction => Level(6),
            Self::AcceptDowntime { .. } => Level(7),
            Self::OfferManifestHash { .. } | Self::PutManifestPart { .. } => MANIFEST_PARTS_SINCE,
            Self::ListManifestParts { level, .. } => MANIFEST_PARTS_SINCE.max(*level),
            Self::ReportCopy { report: replication::CopyReport::Reopen, .. }
            | Self::ReportMigration { report: migration::MigrationReport::ReceivedMirrored, .. } => {
                replication::CONTINUITY_SINCE
            }
            Self::DecideStandby { .. }
            | Self::ReportCopy { .. }
            | Self::MoveVolumes { .. }
            | Self::AcceptCopy { .. }
            | Self::DrainVolumes { .. } => replication::SINCE,
            Self::Migrate { .. }
            | Self::DecideMigration { .. }
            | Self::ReportMigration { .. }
            | Self::DrainLive { .. } => migration::SINCE,
            Self::DecideScheduling { .. } => RULES_SINCE,
            Self::ForgetChosenNode { .. }
            | Self::ReportSuspension { .. }
            | Self::BeginShutdown { .. }
            | Self::CancelShutdown
            | Self::StepShutdown { .. } => Level(8),
            Self::DecideFloating { .. } => network::SINCE,
            Self::DeleteSavedFiles { .. } => KEPT_FILES_SINCE,
            Self::ReportHold { .. } => RUNNER_HISTORY_SINCE,
            Self::ReportDisk { .. } => DISK_REPORTS_SINCE,
            Self::RollBackToRelease { .. } => RESTORE_POINTS_SINCE,
            // An older agent must stop at this entry.
            Self::RaiseLevel { level } => *level,
            #[cfg(feature = "next-level")]
            Self::UpgradeProbe { .. } => Level(13),
        }
    }

    /// Returns the only node that may send this command, if the command is a node's report about itself.
    pub fn required_sender(&self) -> Option<NodeId> {
        match self {
            #[cfg(feature = "next-level")]
            Self::UpgradeProbe { node, .. } => Some(*node),
            Self::RegisterNode { node, .. }
            | Self::Report { node, .. }
            | Self::ReportVolumes { node, .. }
            | Self::ReportCopy { node, .. }
            | Self::ReportMigration { node, .. }
            | Self::ReportSuspension { node, .. }
            | Self::ReportHold { node, .. }
            | Self::ReportDisk { node, .. }
            | Self::SaveFiles { node, .. }
            | Self::StateHash { node, .. }
            | Self::ReturnNode { node }
            | Self::ReportRotation { node, .. }
            | Self::Arm { node, .. }
            | Self::OfferManifestHash { from: ManifestOrigin::Host { node, .. }, .. }
            | Self::OfferManifest { from: ManifestOrigin::Host { node, .. }, .. } => Some(*node),
            _ => None,
        }
    }

    /// Returns whether the command can activate a manifest of any size, which takes seconds for the largest.
    pub fn activates_stored_manifest(&self) -> bool {
        matches!(self, Self::OfferManifestHash { .. } | Self::AcceptManifest { .. } | Self::RollBackManifest { .. })
    }

    /// Returns whether the command asserts that nothing of a node's epoch still runs. The leader accepts such a command
    /// only once the node can no longer act on its lease.
    pub fn ends_epoch(&self) -> bool {
        matches!(self, Self::Arm { .. } | Self::ConfirmDead { .. } | Self::RemoveNode { dead: true, .. })
    }

    /// Returns whether only the leader may propose the command, and only in the term in which it made the decision.
    pub fn is_decision(&self) -> bool {
        matches!(
            self,
            Self::SetNodeAlive { .. }
                | Self::Place { .. }
                | Self::Unplace { .. }
                | Self::PlaceTask { .. }
                | Self::RaiseLevel { .. }
                | Self::CheckState
                | Self::ForgetNode { .. }
                | Self::AddServer { .. }
                | Self::Fence { .. }
                | Self::SetFailoverFrozen { .. }
                | Self::StepRollout { .. }
                | Self::RebootNode { .. }
                | Self::ExpireTask { .. }
                | Self::DecideStandby { .. }
                | Self::DecideMigration { .. }
                | Self::DecideScheduling { .. }
                | Self::StepShutdown { .. }
                | Self::DecideFloating { .. }
                | Self::Bootstrap { .. }
        )
    }
}
