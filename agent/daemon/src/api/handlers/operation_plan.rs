//! Plans a request without carrying it out.
//!
//! The request's command is applied to a copy of the state, so the plan is refused for the same reasons as the request.
//! Nothing is proposed, so a plan leaves no event.

use std::sync::Arc;

use blixard_cluster::server::{RaftStatus, now};
use blixard_core::membership::{check_removal, is_working_server};
use blixard_core::predict::forecast::DrainedVolumes;
use blixard_core::schedule::maintenance::admission::check_request;
use blixard_core::state::State;
use blixard_model::command::{Command, LogEntry};
use blixard_model::manifest::Manifest;
use blixard_model::refusal::{Refusal, RefusalReason};
use blixard_model::types::VmName;
use blixard_proto::api::plan_operation_request::Operation;
use blixard_proto::api::{self as proto, OperationPlan};
use blixard_proto::rpc::Rpc;
use tonic::Status;

use super::downtime::{rebooted_live_mode, rebooted_volumes};
use super::manifest_plan::manifest_changes;
use super::manifests::parse_manifest;
use super::what_if::forecast_of;
use super::{drain, live_migration};
use crate::api::middleware::audit;
use crate::api::view::plans::{self, Drains};
use crate::api::{ApiCaller, ApiService, in_background, parse, refusal_status, refusal_status_in, to_status};
use crate::host_report::volumes::copies::UNCLEAN_COPY;

impl ApiService {
    pub(crate) async fn plan_request(&self, request: proto::PlanOperationRequest) -> Result<OperationPlan, Status> {
        // An operation that is newer than this agent decodes as none.
        let operation = request.operation.ok_or_else(|| Status::unimplemented("cannot plan an unknown operation"))?;
        if let Some(caller) = ApiCaller::current() {
            caller.require_role(rpc_of(&operation).policy().role, "this operation")?;
        }

        match operation {
            Operation::Apply(request) => {
                let manifest = in_background(move || parse_manifest(&request.json)).await?;
                self.with_copy(move |state, raft_status| plan_of_manifest(state, raft_status, &manifest)).await
            }
            Operation::AcceptManifest(request) => {
                let node = self.find_pending(&request.node).await?;
                self.plan_of_stored_manifest(Command::AcceptManifest { node }).await
            }
            Operation::RollBackManifest(request) => {
                self.plan_of_stored_manifest(Command::RollBackManifest { from: request.from }).await
            }
            Operation::SetAvailability(request) => self.plan_availability(&request).await,
            Operation::BeginReboots(request) => self.plan_reboots(&request).await,
            Operation::RemoveNode(proto::RemoveNodeRequest { name, dead, abandon_volumes, .. }) => {
                self.plan_of(Command::RemoveNode { node: self.find_node(&name).await?, dead, abandon_volumes }).await
            }
            Operation::ConfirmDead(proto::ConfirmDeadRequest { name, abandon_volumes }) => {
                self.plan_of(Command::ConfirmDead { node: self.find_node(&name).await?, abandon_volumes }).await
            }
            Operation::Move(request) => self.plan_of(self.move_command(&request).await?).await,
            Operation::AcceptCopy(request) => self.plan_acceptance(&request).await,
            Operation::RemoveVm(request) => {
                let name: VmName = parse(&request.name)?;
                let command = Command::RemoveVm { name: name.clone() };
                self.plan_of(command).await.map_err(|error| self.vm_error(&name, error))
            }
            Operation::SetVmRunning(request) => {
                let name: VmName = parse(&request.name)?;
                let command = Command::SetVmRunning { name: name.clone(), running: request.running };
                self.plan_of(command).await.map_err(|error| self.vm_error(&name, error))
            }
        }
    }

    /// Plans a cordon, a drain or an uncordon.
    async fn plan_availability(&self, request: &proto::SetAvailabilityRequest) -> Result<OperationPlan, Status> {
        let node = self.find_node(&request.name).await?;
        let availability = drain::availability(request);
        let command = Command::SetAvailability { node, availability, abandon_volumes: request.abandon_volumes };

        let volumes = drain::volumes(request)?;
        let live = live_migration::mode(request.live());
        let drains = Drains { moves_volumes: volumes == DrainedVolumes::Move, live, requested: live };
        self.plan_with(command, drains).await
    }

    /// Plans a rolling reboot.
    async fn plan_reboots(&self, request: &proto::BeginRebootsRequest) -> Result<OperationPlan, Status> {
        let nodes = self.find_nodes(&request.nodes).await?;

        let volumes = self.read(|state, _| rebooted_volumes(state, request))?;
        let live = self.read(|state, _| rebooted_live_mode(state, request))?;
        let requested = live_migration::mode(request.live());
        let drains = Drains { moves_volumes: volumes == DrainedVolumes::Move, live, requested };
        self.plan_with(Command::BeginReboots { nodes }, drains).await
    }

    /// Only the standby knows whether its copy is unclean, so the state's plan lacks that warning.
    async fn plan_acceptance(&self, request: &proto::AcceptCopyRequest) -> Result<OperationPlan, Status> {
        let mut plan = self.plan_of(self.accept_command(request).await?).await?;
        if self.reports().relays_of(&parse(&request.instance)?).any(|relay| relay.unclean) {
            plan.warnings.push(format!("the copy of {} is unclean: {UNCLEAN_COPY}", request.instance));
        }
        Ok(plan)
    }

    async fn plan_of(&self, command: Command) -> Result<OperationPlan, Status> {
        self.plan_with(command, Drains::default()).await
    }

    async fn plan_with(&self, command: Command, drains: Drains) -> Result<OperationPlan, Status> {
        if let Some(caller) = ApiCaller::current() {
            audit::authorise_command(&caller, &command)?;
        }
        self.with_copy(move |state, raft_status| {
            let start = forecast_of(state, raft_status);
            rehearse(state, raft_status, command.clone())?;
            plans::of_command(&start, raft_status, &command, drains)
        })
        .await
    }

    /// Plans a command that makes a stored manifest current.
    async fn plan_of_stored_manifest(&self, command: Command) -> Result<OperationPlan, Status> {
        self.with_copy(move |state, raft_status| {
            let mut after = state.clone();
            rehearse(&mut after, raft_status, command)?;
            let manifest = after.load_current_manifest().expect("the command has made a manifest current");
            plan_of_manifest(state, raft_status, &manifest)
        })
        .await
    }

    /// Runs `work` on a copy of the latest state and on another thread, so that it does not delay applying entries.
    pub(crate) async fn with_copy<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut State, &RaftStatus) -> Result<T, Status> + Send + 'static,
    ) -> Result<T, Status> {
        self.await_fresh(proto::Freshness::Linearizable).await?;
        let copy = self.handle()?.copy_state().await.map_err(|error| to_status(&error))?;
        in_background(move || {
            let (mut state, raft_status) = Arc::unwrap_or_clone(copy);
            work(&mut state, &raft_status)
        })
        .await
    }
}

fn plan_of_manifest(state: &State, raft_status: &RaftStatus, manifest: &Manifest) -> Result<OperationPlan, Status> {
    Ok(plans::of_manifest(state, manifest_changes(state, raft_status.applied, manifest)?))
}

/// Applies `command` to a copy of the state, and returns its refusal as an error.
fn rehearse(copy: &mut State, raft_status: &RaftStatus, command: Command) -> Result<(), Status> {
    // The leader raises the feature level for such a command, or says which hosts prevent that.
    if copy.level() < Some(command.since()) {
        return Ok(());
    }
    // The leader makes this check before it proposes the command.
    if let Command::RemoveNode { node, .. } = command
        && let Some(why) =
            check_removal(copy, node, &raft_status.voters, |other| is_working_server(copy, &raft_status.lagging, other))
    {
        return Err(refusal_status(RefusalReason::Text(&why)));
    }
    // The command waits for replicas that are only warming up.
    let refusal = check_request(copy, &command, now().into()).err();
    if let Some(refusal) = refusal.filter(|refusal| !matches!(refusal, Refusal::ReplicaWarmingUp { .. })) {
        return Err(refusal_status(RefusalReason::Typed(&refusal)));
    }
    let entry = LogEntry { at: now(), decided_in: Some(raft_status.term), request: None, command };
    let reply = copy.apply(raft_status.applied + 1, raft_status.term, &entry).answer.reply;
    reply.refusal().map_or(Ok(()), |reason| Err(refusal_status_in(copy, reason)))
}

fn rpc_of(operation: &Operation) -> Rpc {
    match operation {
        Operation::Apply(_) => Rpc::Apply,
        Operation::AcceptManifest(_) => Rpc::AcceptManifest,
        Operation::RollBackManifest(_) => Rpc::RollBackManifest,
        Operation::SetAvailability(_) => Rpc::SetAvailability,
        Operation::BeginReboots(_) => Rpc::BeginReboots,
        Operation::RemoveNode(_) => Rpc::RemoveNode,
        Operation::ConfirmDead(_) => Rpc::ConfirmDead,
        Operation::Move(_) => Rpc::Move,
        Operation::AcceptCopy(_) => Rpc::AcceptCopy,
        Operation::RemoveVm(_) => Rpc::RemoveVm,
        Operation::SetVmRunning(_) => Rpc::SetVmRunning,
    }
}
