//! Audit records: user actions as they appear in the event log.

use std::time::{Duration, Instant};

use blixard_cluster::server::{Handle, ProposeError};
use blixard_core::state::State;
use blixard_model::command::{AuditAction, Command, CommandResponse};
use blixard_model::limits;
use blixard_model::types::{Availability, InstanceId, NodeId, VmName};
use blixard_model::untrusted::abbreviate;
use tokio::sync::Semaphore;
use tonic::Status;

use super::caller::ApiCaller;
use super::permissions;
use crate::api::{ApiService, refusal_status_in, to_status};
use crate::telemetry::traces::Span;

/// Maximum length of a list of names in a record.
const MAX_LIST_BYTES: usize = 200;
const RETRY_DELAY: Duration = Duration::from_secs(2);
const RETRY_TIMEOUT: Duration = Duration::from_secs(3600);
/// Limits the records that wait for a quorum. Any further one is tried once.
static RETRIES: Semaphore = Semaphore::const_new(2000);

impl ApiService {
    /// Proposes `command` on behalf of the current caller.
    pub(crate) async fn propose(&self, command: Command) -> Result<CommandResponse, Status> {
        // The leader checks this too, unless it runs an earlier release.
        limits::check_command(&command).map_err(|excess| to_status(&ProposeError::Limit(excess)))?;
        let handle = self.handle()?;

        let mut record = None;
        let mut trace = None;
        if let Some(caller) = ApiCaller::current() {
            authorise_command(&caller, &command)?;
            if let Some(action) = self.read(|state, _| command_action(state, &command))? {
                record = Some(AuditAction { user: caller.person, ..action });
                trace = caller.trace;
            }
        }

        let _span = if trace.is_some() { Span::begin("commit", trace) } else { None };
        let response = handle.propose_for(command, record, trace).await.map_err(|error| to_status(&error))?;
        match response.reply.refusal() {
            Some(reason) => Err(self.read(|state, _| refusal_status_in(state, reason))?),
            None => Ok(response),
        }
    }

    /// Records a caller's action that has no command. Runs in the background, because a console must open even without
    /// a quorum.
    pub(crate) fn record_action(&self, action: AuditAction) {
        let Some(ApiCaller { person, .. }) = ApiCaller::current() else { return };
        let Ok(handle) = self.handle() else { return };
        self.runtime.spawn(record(handle, AuditAction { user: person, ..action }));
    }
}

/// Records an action in the events, or else in this host's journal. Outlasts an election or a short loss of the quorum.
pub async fn record(handle: Handle, action: AuditAction) {
    let began = Instant::now();
    let may_retry = RETRIES.try_acquire();
    let mut is_logged = false;
    loop {
        let result = try_record(&handle, action.clone()).await;
        if result.is_err() && !std::mem::replace(&mut is_logged, true) {
            let AuditAction { user, description, .. } = &action;
            tracing::info!(person = user, order = description, "a user's action may be missing from the audit events");
        }
        if matches!(result, Ok(()) | Err(ProposeError::Stopped))
            || may_retry.is_err()
            || began.elapsed() > RETRY_TIMEOUT
        {
            return;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Records an action in the events.
///
/// # Errors
/// The action may or may not have been recorded.
pub async fn try_record(handle: &Handle, action: AuditAction) -> Result<(), ProposeError> {
    handle.propose_for(Command::RecordAction, Some(action), None).await.map(drop)
}

/// Returns an audit record about the whole cluster.
pub fn cluster_action(words: impl Into<String>) -> AuditAction {
    AuditAction { description: words.into(), ..AuditAction::default() }
}

/// Returns an audit record whose description ends with the name of `instance`.
pub fn instance_action(operation: &str, instance: &InstanceId) -> AuditAction {
    AuditAction { instance: Some(instance.clone()), ..cluster_action(format!("{operation} {instance}")) }
}

/// Rejects a command that requires a higher role than its RPC, unless the caller has that role.
pub(crate) fn authorise_command(caller: &ApiCaller, command: &Command) -> Result<(), Status> {
    if abandons_volumes(command) {
        caller.require_role(Some(permissions::ABANDON_VOLUMES), "abandoning volumes")?;
    }
    Ok(())
}

fn abandons_volumes(command: &Command) -> bool {
    matches!(
        command,
        Command::SetAvailability { abandon_volumes: true, .. }
            | Command::Move { abandon_volumes: true, .. }
            | Command::ConfirmDead { abandon_volumes: true, .. }
            | Command::RemoveNode { abandon_volumes: true, .. }
    )
}

/// A move to the host that the instance is leaving cancels the move in progress.
fn move_action(state: &State, command: &Command, instance: &InstanceId, to: NodeId) -> AuditAction {
    let leaves = match command {
        Command::MoveVolumes { .. } => state.volumes_on(instance),
        Command::Migrate { .. } => state.running_placement(instance).map(|placement| placement.node),
        _ => None,
    };
    if leaves == Some(to) {
        return instance_action("cancel the move of", instance);
    }
    AuditAction {
        instance: Some(instance.clone()),
        ..cluster_action(format!("move {instance} to {}", state.name_of(to)))
    }
}

/// Returns the audit record for `command`, without the user. Returns `None` for commands that users do not issue.
#[deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
fn command_action(state: &State, command: &Command) -> Option<AuditAction> {
    let of_vm = |operation: &str, vm: &VmName| AuditAction {
        vm: Some(vm.clone()),
        ..cluster_action(format!("{operation} {vm}"))
    };
    let of_node = |operation: &str, node: &NodeId| AuditAction {
        node: state.nodes().get(node).map(|member| member.name.clone()),
        ..cluster_action(format!("{operation} {}", state.name_of(*node)))
    };
    let mut record = match command {
        Command::OfferManifest { .. } | Command::OfferManifestHash { .. } => cluster_action("apply a manifest"),
        Command::AcceptManifest { node } => of_node("accept the manifest of", node),
        Command::RollBackManifest { .. } => cluster_action("roll back the manifest"),
        Command::PutVm { name, .. } => of_vm("declare", name),
        Command::SetVmRunning { name, running } => of_vm(if *running { "start" } else { "stop" }, name),
        Command::RemoveVm { name } => of_vm("remove", name),
        Command::ControlRollout { vm, back } => of_vm(if *back { "roll back" } else { "update" }, vm),
        Command::RollBackToRelease { vm, .. } => of_vm("roll back", vm),
        Command::DeleteSavedFiles { instance } => instance_action("delete the saved files of", instance),
        Command::Restart { instance, .. } => instance_action("restart", instance),
        Command::Move { instance, to, .. }
        | Command::MoveVolumes { instance, to, .. }
        | Command::Migrate { instance, to, .. } => move_action(state, command, instance, *to),
        Command::AcceptCopy { instance, .. } => instance_action("accept an older copy of", instance),
        Command::SetAvailability { node, availability: Availability::Active, .. } => of_node("uncordon", node),
        Command::SetAvailability { node, availability: Availability::Cordoned, .. } => of_node("cordon", node),
        Command::SetAvailability { node, availability: Availability::Draining | Availability::Rebooting, .. } => {
            of_node("drain", node)
        }
        Command::RemoveNode { node, dead, .. } => of_node(if *dead { "remove the dead host" } else { "remove" }, node),
        Command::ConfirmDead { node, .. } => of_node("confirm the death of", node),
        Command::ResumeFailover => cluster_action("resume failover"),
        Command::BeginShutdown { .. } => cluster_action("shut down the cluster"),
        Command::CancelShutdown => cluster_action("cancel the shutdown of the cluster"),
        Command::BeginReboots { nodes } if nodes.is_empty() => cluster_action("reboot all hosts"),
        Command::BeginReboots { nodes } => {
            cluster_action(format!("reboot {}", state.names_of(&Vec::from_iter(nodes.clone()))))
        }
        Command::HaltReboots { .. } => cluster_action("cancel the rolling reboot"),
        Command::CreateToken { token, .. } => cluster_action(format!("create the token {token}")),
        Command::RevokeToken { token } => cluster_action(format!("revoke the token {token}")),
        Command::RotateAuthority { .. } => cluster_action("rotate the certificate authority"),
        Command::Reseal { .. } => cluster_action("rotate the cluster secret"),
        // Scheduled tasks are not user actions. Arguments may be long and are omitted; `blixard task ls` shows them.
        Command::RunTask(task) if task.terms.due.is_none() => {
            let program: String = task.command.first()?.rsplit('/').next()?.chars().take(64).collect();
            cluster_action(format!("run {program:?} as a task"))
        }
        Command::CancelTask { task } => cluster_action(format!("cancel {task}")),
        Command::RemoveTask { task } => cluster_action(format!("remove {task}")),
        Command::AddUser { name, user } if user.vms.is_empty() => {
            cluster_action(format!("add the user {name} as {}", user.role))
        }
        Command::AddUser { name, user } => {
            let vms = user.vms.iter().map(VmName::as_str).collect::<Vec<_>>().join(", ");
            let vms = abbreviate(&vms, MAX_LIST_BYTES);
            cluster_action(format!("add the user {name} as {} of {vms}", user.role))
        }
        Command::RemoveUser { name } => cluster_action(format!("remove the user {name}")),
        Command::Bootstrap { .. }
        | Command::ListManifestParts { .. }
        | Command::PutManifestPart { .. }
        | Command::Admit(_)
        | Command::RegisterNode { .. }
        | Command::Report { .. }
        | Command::SetNodeAlive { .. }
        | Command::Place { .. }
        | Command::Unplace { .. }
        | Command::PlaceTask { .. }
        | Command::RaiseLevel { .. }
        | Command::CheckState
        | Command::StateHash { .. }
        | Command::ForgetNode { .. }
        | Command::Rejoin { .. }
        | Command::ReturnNode { .. }
        | Command::RedeemToken { .. }
        | Command::AddServer { .. }
        | Command::AdmitDeclared { .. }
        | Command::ReportRotation { .. }
        | Command::Arm { .. }
        | Command::Fence { .. }
        | Command::SetFailoverFrozen { .. }
        | Command::ReportVolumes { .. }
        | Command::StepRollout { .. }
        | Command::RebootNode { .. }
        | Command::ExpireTask { .. }
        | Command::SaveFiles { .. }
        | Command::RecordAction
        | Command::AcceptDowntime { .. }
        | Command::DecideStandby { .. }
        | Command::ReportCopy { .. }
        | Command::DrainVolumes { .. }
        | Command::DecideMigration { .. }
        | Command::ReportMigration { .. }
        | Command::DrainLive { .. }
        | Command::ForgetChosenNode { .. }
        | Command::ReportSuspension { .. }
        | Command::ReportHold { .. }
        | Command::ReportDisk { .. }
        | Command::StepShutdown { .. }
        | Command::DecideFloating { .. }
        | Command::DecideScheduling { .. }
        | Command::RunTask(_) => return None,
        #[cfg(feature = "next-level")]
        Command::UpgradeProbe { .. } => return None,
    };
    if abandons_volumes(command) {
        record.description.push_str(", and abandon its volumes");
    }
    if is_forced(command) {
        record.description.push_str(", regardless of minAvailable");
    }
    Some(record)
}

fn is_forced(command: &Command) -> bool {
    matches!(
        command,
        Command::Move { force: true, .. }
            | Command::MoveVolumes { force: true, .. }
            | Command::Restart { force: true, .. }
    )
}
