//! Audit records: user actions as they appear in the event log.

use blixard_core::command::{AuditAction, Command, CommandResponse, Reply};
use blixard_core::state::State;
use blixard_core::types::{Availability, InstanceId, NodeId, VmName};
use tonic::Status;

use super::caller::Caller;
use super::{Api, permissions, to_status};
use crate::telemetry::traces::Span;

impl Api {
    /// Proposes `command` on behalf of the current caller.
    pub(super) async fn propose(&self, command: Command) -> Result<CommandResponse, Status> {
        let (handle, caller) = (self.handle()?, Caller::current());
        let (mut deed, mut trace) = (None, None);
        if let Some(caller) = caller {
            if abandons_volumes(&command) {
                caller.needs(Some(permissions::ABANDON_VOLUMES), "giving up volumes")?;
            }
            // An audit record alone must not raise the feature level, which would prevent downgrades.
            let may_record = |state: &State| state.level().max(Some(command.since())) >= Some(AuditAction::SINCE);
            let told = self.read(|state, _| deed_of(state, &command).filter(|_| may_record(state)))?;
            deed = told.map(|deed| AuditAction { user: caller.person, ..deed });
            trace = caller.trace.filter(|_| deed.is_some());
        }
        let _span = trace.and_then(|_| Span::begin("commit", trace));
        match handle.propose_for(command, deed, trace).await {
            Ok(CommandResponse { reply: Reply::Refused(why), .. }) => Err(Status::failed_precondition(why)),
            Ok(answer) => Ok(answer),
            Err(error) => Err(to_status(&error)),
        }
    }

    /// Records a caller's action that has no command. Runs in the background, because a console must open even without
    /// a quorum. In that case only this host's journal records the action.
    pub(super) fn note(&self, deed: AuditAction) {
        let (Some(Caller { person, .. }), Ok(handle)) = (Caller::current(), self.handle()) else { return };
        self.runtime.spawn(async move {
            let deed = AuditAction { user: person, ..deed };
            let may_record = handle.read(|state, _| state.level() >= Some(AuditAction::SINCE)).unwrap_or(false);
            if !may_record || handle.propose_for(Command::RecordAction, Some(deed.clone()), None).await.is_err() {
                tracing::info!(person = deed.user, order = deed.description, "the events may lack a person's order");
            }
        });
    }
}

/// Returns an audit record about the whole cluster.
pub fn of_cluster(words: impl Into<String>) -> AuditAction {
    AuditAction { description: words.into(), ..AuditAction::default() }
}

/// Returns an audit record whose description ends with the name of `instance`.
pub fn of_instance(verb: &str, instance: &InstanceId) -> AuditAction {
    AuditAction { instance: Some(instance.clone()), ..of_cluster(format!("{verb} {instance}")) }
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

/// Returns the audit record for `command`, without the user. Returns `None` for commands that users do not issue.
fn deed_of(state: &State, command: &Command) -> Option<AuditAction> {
    let of_vm = |verb: &str, vm: &VmName| AuditAction { vm: Some(vm.clone()), ..of_cluster(format!("{verb} {vm}")) };
    let of_node = |verb: &str, node: &NodeId| AuditAction {
        node: state.nodes().get(node).map(|member| member.name.clone()),
        ..of_cluster(format!("{verb} {}", state.name_of(*node)))
    };
    let mut deed = match command {
        Command::OfferManifest { .. } => of_cluster("apply a manifest"),
        Command::AcceptManifest { node } => of_node("accept the manifest of", node),
        Command::RollBackManifest { .. } => of_cluster("roll the manifest back"),
        Command::PutVm { name, .. } => of_vm("declare", name),
        Command::SetVmRunning { name, running } => of_vm(if *running { "start" } else { "stop" }, name),
        Command::RemoveVm { name } => of_vm("remove", name),
        Command::ControlRollout { vm, back } => of_vm(if *back { "roll back" } else { "update" }, vm),
        Command::Restart { instance } => of_instance("restart", instance),
        Command::Move { instance, to, .. } => AuditAction {
            instance: Some(instance.clone()),
            ..of_cluster(format!("move {instance} to {}", state.name_of(*to)))
        },
        Command::SetAvailability { node, availability: Availability::Active, .. } => of_node("uncordon", node),
        Command::SetAvailability { node, availability: Availability::Cordoned, .. } => of_node("cordon", node),
        Command::SetAvailability { node, .. } => of_node("drain", node),
        Command::RemoveNode { node, dead, .. } => of_node(if *dead { "remove the dead host" } else { "remove" }, node),
        Command::ConfirmDead { node, .. } => of_node("confirm the death of", node),
        Command::ResumeFailover => of_cluster("resume failover"),
        Command::BeginReboots { nodes } if nodes.is_empty() => of_cluster("reboot all hosts"),
        Command::BeginReboots { nodes } => {
            of_cluster(format!("reboot {}", state.names_of(&Vec::from_iter(nodes.clone()))))
        }
        Command::HaltReboots { .. } => of_cluster("end the reboots"),
        Command::CreateToken { token, .. } => of_cluster(format!("create the token {token}")),
        Command::RevokeToken { token } => of_cluster(format!("revoke the token {token}")),
        Command::RotateAuthority { .. } => of_cluster("replace the certificate authority"),
        Command::Reseal { .. } => of_cluster("rotate the cluster secret"),
        // Scheduled tasks are not user actions. Arguments may be long and are omitted; `blixard task ls` shows them.
        Command::RunTask(task) if task.terms.due.is_none() => {
            let program: String = task.command.first()?.rsplit('/').next()?.chars().take(64).collect();
            of_cluster(format!("run {program:?} as a task"))
        }
        Command::CancelTask { task } => of_cluster(format!("cancel {task}")),
        Command::RemoveTask { task } => of_cluster(format!("remove {task}")),
        Command::AddUser { name, user } => of_cluster(format!("add the user {name} as {}", user.role)),
        Command::RemoveUser { name } => of_cluster(format!("remove the user {name}")),
        _ => return None,
    };
    if abandons_volumes(command) {
        deed.description.push_str(", and give up its volumes");
    }
    Some(deed)
}
