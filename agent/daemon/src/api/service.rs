//! The RPC handlers for `proto/api.proto`. Each parses its request, then queries the node or proposes a command.

use std::pin::Pin;

use blixard_cluster::server::now;
use blixard_model::command::{Command, Presence};
use blixard_model::limits;
use blixard_model::manifest::VmSpec;
use blixard_model::unit::Usage;
use blixard_proto::api as proto;
use blixard_proto::rpc::Rpc;
use blixard_sys::error_chain;
use tokio_stream::wrappers::{ReceiverStream, WatchStream};
use tokio_stream::{Stream, StreamExt as _};
use tonic::{Request, Response, Status, Streaming};

use super::handlers::attach::ConsoleTarget;
use super::middleware::scope::VmScope;
use super::middleware::{audit, routing};
use super::view::observations::Confirmation;
use super::{ApiService, check_size, parse, to_status, view};

#[tonic::async_trait]
impl proto::api_server::Api for ApiService {
    async fn status(&self, request: Request<proto::StatusRequest>) -> Result<Response<proto::StatusReply>, Status> {
        Ok(Response::new(self.read_status(request.into_inner().freshness()).await?))
    }

    type WatchStatusStream = Pin<Box<dyn Stream<Item = Result<proto::StatusReply, Status>> + Send>>;

    async fn watch_status(
        &self,
        request: Request<proto::StatusRequest>,
    ) -> Result<Response<Self::WatchStatusStream>, Status> {
        let handle = self.handle()?;
        let reported = WatchStream::from_changes(self.host_reports.subscribe()).map(|_| Some(()));
        // The stream must end when the node stops, even if reports continue.
        let applied = WatchStream::from_changes(handle.changes()).map(|_| Some(())).chain(tokio_stream::once(None));
        let changes = applied.merge(reported).map_while(|change| change);
        let first = self.read_status(request.into_inner().freshness()).await?;
        let runtime = self.runtime.clone();
        let api = self.clone();
        let scope = VmScope::current();
        let replies = changes.then(move |()| {
            let handle = handle.clone();
            let api = api.clone();
            let scope = scope.clone();
            let replied = runtime.spawn(async move {
                scope.visible_status(&handle, api.whole_status(&handle, Confirmation::NotRequested).await?)
            });
            async { replied.await.unwrap_or_else(|_| Err(Status::cancelled("the agent is stopping"))) }
        });
        Ok(Response::new(Box::pin(tokio_stream::once(Ok(first)).chain(replies))))
    }

    async fn plan(&self, request: Request<proto::ManifestRequest>) -> Result<Response<proto::PlanReply>, Status> {
        self.plan_manifest(request.into_inner().json).await.map(Response::new)
    }

    async fn plan_operation(
        &self,
        request: Request<proto::PlanOperationRequest>,
    ) -> Result<Response<proto::OperationPlan>, Status> {
        let mut plan = self.plan_request(request.into_inner()).await?;
        let scope = VmScope::current();
        plan.steps.retain(|step| scope.has_instance(&step.instance));
        plan.down_vms.retain(|vm| scope.has_vm(vm));
        scope.redact(&self.handle()?, |redaction| redaction.plan(&mut plan))?;
        Ok(Response::new(plan))
    }

    async fn apply(&self, request: Request<proto::ManifestRequest>) -> Result<Response<proto::ApplyReply>, Status> {
        self.apply_manifest(request.into_inner()).await
    }

    async fn list_manifests(
        &self,
        request: Request<proto::ListManifestsRequest>,
    ) -> Result<Response<proto::ListManifestsReply>, Status> {
        self.manifest_list(request.into_inner()).await.map(Response::new)
    }

    async fn accept_manifest(
        &self,
        request: Request<proto::AcceptManifestRequest>,
    ) -> Result<Response<proto::ApplyReply>, Status> {
        let node = self.find_pending(&request.into_inner().node).await?;
        self.change_manifest(Command::AcceptManifest { node }).await
    }

    async fn roll_back_manifest(
        &self,
        request: Request<proto::RollBackManifestRequest>,
    ) -> Result<Response<proto::ApplyReply>, Status> {
        self.change_manifest(Command::RollBackManifest { from: request.into_inner().from }).await
    }

    async fn explain(&self, request: Request<proto::ExplainRequest>) -> Result<Response<proto::ExplainReply>, Status> {
        let request = request.into_inner();
        self.await_fresh(request.freshness()).await?;
        Ok(Response::new(proto::ExplainReply { instances: self.explanations(&request.vm).await? }))
    }

    async fn put_vm(&self, request: Request<proto::PutVmRequest>) -> Result<Response<proto::PutVmReply>, Status> {
        let request = request.into_inner();
        let must = match request.must() {
            proto::Presence::Any => None,
            proto::Presence::Absent => Some(Presence::Absent),
            proto::Presence::Present => Some(Presence::Present),
        };
        let name = parse(&request.name)?;
        let spec = VmSpec::parse(&request.json).map_err(|error| Status::invalid_argument(error.single_vm_message()))?;
        let index = self.change(Command::PutVm { name, spec, running: request.running, must }).await?;
        Ok(Response::new(proto::PutVmReply { index }))
    }

    async fn set_vm_running(
        &self,
        request: Request<proto::SetVmRunningRequest>,
    ) -> Result<Response<proto::SetVmRunningReply>, Status> {
        let proto::SetVmRunningRequest { name, running } = request.into_inner();
        let name = parse(&name)?;
        if running {
            self.wait_until_exits_are_cleared(&name).await?;
        }
        let index = self.change_vm(&name, Command::SetVmRunning { name: name.clone(), running }).await?;
        Ok(Response::new(proto::SetVmRunningReply { index }))
    }

    async fn restart_instance(
        &self,
        request: Request<proto::RestartInstanceRequest>,
    ) -> Result<Response<proto::RestartInstanceReply>, Status> {
        self.restart(request.into_inner()).await.map(Response::new)
    }

    async fn begin_reboots(
        &self,
        request: Request<proto::BeginRebootsRequest>,
    ) -> Result<Response<proto::BeginRebootsReply>, Status> {
        let index = self.start_reboots(request.into_inner()).await?;
        Ok(Response::new(proto::BeginRebootsReply { index }))
    }

    async fn end_reboots(
        &self,
        _request: Request<proto::EndRebootsRequest>,
    ) -> Result<Response<proto::EndRebootsReply>, Status> {
        let index = self.change(Command::HaltReboots { why: None }).await?;
        Ok(Response::new(proto::EndRebootsReply { index }))
    }

    async fn steer_rollout(
        &self,
        request: Request<proto::SteerRolloutRequest>,
    ) -> Result<Response<proto::SteerRolloutReply>, Status> {
        let proto::SteerRolloutRequest { vm, back } = request.into_inner();
        let vm = parse(&vm)?;
        let index = self.change_vm(&vm, Command::ControlRollout { vm: vm.clone(), back }).await?;
        Ok(Response::new(proto::SteerRolloutReply { index }))
    }

    async fn remove_vm(
        &self,
        request: Request<proto::RemoveVmRequest>,
    ) -> Result<Response<proto::RemoveVmReply>, Status> {
        let name = parse(&request.into_inner().name)?;
        let index = self.change_vm(&name, Command::RemoveVm { name: name.clone() }).await?;
        Ok(Response::new(proto::RemoveVmReply { index }))
    }

    async fn remove_node(
        &self,
        request: Request<proto::RemoveNodeRequest>,
    ) -> Result<Response<proto::RemoveNodeReply>, Status> {
        self.start_removal(request.into_inner()).await.map(Response::new)
    }

    async fn set_availability(
        &self,
        request: Request<proto::SetAvailabilityRequest>,
    ) -> Result<Response<proto::SetAvailabilityReply>, Status> {
        self.change_availability(request.into_inner()).await.map(Response::new)
    }

    async fn r#move(&self, request: Request<proto::MoveRequest>) -> Result<Response<proto::MoveReply>, Status> {
        self.move_instance(request.into_inner()).await.map(Response::new)
    }

    async fn cancel_move(
        &self,
        request: Request<proto::CancelMoveRequest>,
    ) -> Result<Response<proto::CancelMoveReply>, Status> {
        self.end_move(request.into_inner()).await.map(Response::new)
    }

    async fn accept_copy(
        &self,
        request: Request<proto::AcceptCopyRequest>,
    ) -> Result<Response<proto::MoveReply>, Status> {
        self.accept_older_copy(request.into_inner()).await.map(Response::new)
    }

    async fn create_token(
        &self,
        request: Request<proto::CreateTokenRequest>,
    ) -> Result<Response<proto::CreateTokenReply>, Status> {
        self.generate_token(request.into_inner()).await.map(Response::new)
    }

    async fn list_tokens(
        &self,
        request: Request<proto::ListTokensRequest>,
    ) -> Result<Response<proto::ListTokensReply>, Status> {
        self.await_fresh(request.into_inner().freshness()).await?;
        let reply = self.read(|state, _| proto::ListTokensReply { tokens: view::tokens(state) });
        Ok(Response::new(reply?))
    }

    async fn revoke_token(
        &self,
        request: Request<proto::RevokeTokenRequest>,
    ) -> Result<Response<proto::RevokeTokenReply>, Status> {
        let id = request.into_inner().id;
        let token = parse(&id)?;
        let index = self.change(Command::RevokeToken { token }).await?;
        Ok(Response::new(proto::RevokeTokenReply { index }))
    }

    async fn rotate_secret(
        &self,
        _request: Request<proto::RotateSecretRequest>,
    ) -> Result<Response<proto::RotateSecretReply>, Status> {
        self.await_fresh(proto::Freshness::Linearizable).await?;
        let index = self.change(self.reseal()?).await?;
        Ok(Response::new(proto::RotateSecretReply { index }))
    }

    type EventsStream = Pin<Box<dyn Stream<Item = Result<proto::EventsReply, Status>> + Send>>;

    async fn events(&self, request: Request<proto::EventsRequest>) -> Result<Response<Self::EventsStream>, Status> {
        let events = self.events_after(request.into_inner()).await?;
        Ok(Response::new(Box::pin(events)))
    }

    async fn confirm_dead(
        &self,
        request: Request<proto::ConfirmDeadRequest>,
    ) -> Result<Response<proto::ConfirmDeadReply>, Status> {
        let proto::ConfirmDeadRequest { name, abandon_volumes } = request.into_inner();
        let node = self.find_node(&name).await?;
        let index = self.change(Command::ConfirmDead { node, abandon_volumes }).await?;
        Ok(Response::new(proto::ConfirmDeadReply { index }))
    }

    async fn resume_takeover(
        &self,
        _request: Request<proto::ResumeTakeoverRequest>,
    ) -> Result<Response<proto::ResumeTakeoverReply>, Status> {
        let index = self.change(Command::ResumeFailover).await?;
        Ok(Response::new(proto::ResumeTakeoverReply { index }))
    }

    async fn shut_down_cluster(
        &self,
        request: Request<proto::ShutDownClusterRequest>,
    ) -> Result<Response<proto::ShutDownClusterReply>, Status> {
        let index = self.change_shutdown(request.into_inner()).await?;
        Ok(Response::new(proto::ShutDownClusterReply { index }))
    }

    type BackupStream = Pin<Box<dyn Stream<Item = Result<proto::BackupPiece, Status>> + Send>>;

    async fn backup(&self, request: Request<proto::BackupRequest>) -> Result<Response<Self::BackupStream>, Status> {
        self.await_fresh(request.into_inner().freshness()).await?;
        let secret = self.read(|state, _| self.backup_secret(state).cloned())?;
        let chunks = self.handle()?.backup(secret).await.map_err(|error| to_status(&error))?;
        self.record_action(audit::cluster_action(const { Rpc::Backup.audit_text() }));
        let chunks = ReceiverStream::new(chunks)
            .map(|chunk| chunk.map(|bytes| proto::BackupPiece { bytes }).map_err(Status::internal));
        Ok(Response::new(Box::pin(chunks)))
    }

    async fn list_volumes(
        &self,
        request: Request<proto::ListVolumesRequest>,
    ) -> Result<Response<proto::ListVolumesReply>, Status> {
        self.await_fresh(request.into_inner().freshness()).await?;
        let reports = self.reports();
        let mut volumes = self.read(|state, _| view::volumes(state, &reports, now()))?;
        let scope = VmScope::current();
        volumes.retain(|directory| scope.has_instance(&directory.instance));
        let mut saved_files = self.read(|state, _| view::saved_files(state))?;
        saved_files.retain(|archive| scope.has_instance(&archive.instance));
        Ok(Response::new(proto::ListVolumesReply { volumes, saved_files }))
    }

    async fn delete_saved_files(
        &self,
        request: Request<proto::DeleteSavedFilesRequest>,
    ) -> Result<Response<proto::DeleteSavedFilesReply>, Status> {
        let index = self.delete_kept_files(parse(&request.into_inner().instance)?).await?;
        Ok(Response::new(proto::DeleteSavedFilesReply { index }))
    }

    async fn transfer_leader(
        &self,
        request: Request<proto::TransferLeaderRequest>,
    ) -> Result<Response<proto::TransferLeaderReply>, Status> {
        let name = request.into_inner().name;
        let handle = self.handle()?;
        let to = if name.is_empty() { None } else { Some(self.find_node(&name).await?) };
        if !handle.is_leader() {
            return Err(routing::not_here("this host is not the leader".to_owned()));
        }
        let node = handle.transfer_leadership(to).await.map_err(Status::failed_precondition)?;
        let leader = self.read(|state, _| state.nodes().get(&node).map(|member| member.name.to_string()))?;
        self.record_action(audit::cluster_action(const { Rpc::TransferLeader.audit_text() }));
        Ok(Response::new(proto::TransferLeaderReply { leader: leader.unwrap_or_default() }))
    }

    async fn read_log_progress(
        &self,
        _: Request<proto::ReadLogProgressRequest>,
    ) -> Result<Response<proto::ReadLogProgressReply>, Status> {
        let handle = self.handle()?;
        if !handle.is_leader() {
            return Err(routing::not_here("this host is not the leader".to_owned()));
        }
        let written = handle.log_progress().into_iter().map(|(node, index)| (node.0, index)).collect();
        Ok(Response::new(proto::ReadLogProgressReply { written }))
    }

    async fn list_awaited_routes(
        &self,
        request: Request<proto::ListAwaitedRoutesRequest>,
    ) -> Result<Response<proto::ListAwaitedRoutesReply>, Status> {
        self.awaited_routes(&request.into_inner().host).await.map(Response::new)
    }

    async fn rotate_authority(
        &self,
        request: Request<proto::RotateAuthorityRequest>,
    ) -> Result<Response<proto::RotateAuthorityReply>, Status> {
        self.begin_rotation(request.into_inner()).await.map(Response::new)
    }

    async fn run_task(&self, request: Request<proto::RunTaskRequest>) -> Result<Response<proto::RunTaskReply>, Status> {
        self.submit_task(request.into_inner()).await.map(Response::new)
    }

    async fn cancel_task(
        &self,
        request: Request<proto::CancelTaskRequest>,
    ) -> Result<Response<proto::CancelTaskReply>, Status> {
        let task = parse(&request.into_inner().task)?;
        let index = self.change(Command::CancelTask { task }).await?;
        Ok(Response::new(proto::CancelTaskReply { index }))
    }

    async fn remove_task(
        &self,
        request: Request<proto::RemoveTaskRequest>,
    ) -> Result<Response<proto::RemoveTaskReply>, Status> {
        let task = parse(&request.into_inner().task)?;
        let index = self.change(Command::RemoveTask { task }).await?;
        Ok(Response::new(proto::RemoveTaskReply { index }))
    }

    async fn list_tasks(
        &self,
        request: Request<proto::ListTasksRequest>,
    ) -> Result<Response<proto::ListTasksReply>, Status> {
        let request = request.into_inner();
        check_size(limits::NAME, "task", request.task.len())?;
        self.await_fresh(request.freshness()).await?;
        self.wait_for_task(&request).await?;
        Ok(Response::new(self.read(|state, _| view::tasks(state, &request))?))
    }

    async fn read_task_output(
        &self,
        request: Request<proto::ReadTaskOutputRequest>,
    ) -> Result<Response<proto::ReadTaskOutputReply>, Status> {
        self.task_output(request.get_ref()).await.map(Response::new)
    }

    type LogsStream = Pin<Box<dyn Stream<Item = Result<proto::LogsReply, Status>> + Send>>;

    async fn logs(&self, request: Request<proto::LogsRequest>) -> Result<Response<Self::LogsStream>, Status> {
        Ok(Response::new(Box::pin(self.lines(request.into_inner())?)))
    }

    type BringRunnerStream = Pin<Box<dyn Stream<Item = Result<proto::BringRunnerReply, Status>> + Send>>;

    async fn bring_runner(
        &self,
        request: Request<proto::BringRunnerRequest>,
    ) -> Result<Response<Self::BringRunnerStream>, Status> {
        Ok(Response::new(Box::pin(self.fetch_runner(request.get_ref())?)))
    }

    async fn list_releases(
        &self,
        request: Request<proto::ListReleasesRequest>,
    ) -> Result<Response<proto::ListReleasesReply>, Status> {
        self.releases(request.get_ref()).map(Response::new)
    }

    async fn roll_back_to_release(
        &self,
        request: Request<proto::RollBackToReleaseRequest>,
    ) -> Result<Response<proto::RollBackToReleaseReply>, Status> {
        let proto::RollBackToReleaseRequest { vm, spec } = request.into_inner();
        let vm = parse(&vm)?;
        let release = VmSpec::parse(spec.as_bytes()).map_err(|error| Status::invalid_argument(error_chain(&error)))?;
        let index = self.change_vm(&vm, Command::RollBackToRelease { vm: vm.clone(), release: release.into() }).await?;
        Ok(Response::new(proto::RollBackToReleaseReply { index }))
    }

    type PrepareRunnerStream = Pin<Box<dyn Stream<Item = Result<proto::PrepareRunnerReply, Status>> + Send>>;

    async fn prepare_runner(
        &self,
        request: Request<proto::PrepareRunnerRequest>,
    ) -> Result<Response<Self::PrepareRunnerStream>, Status> {
        Ok(Response::new(Box::pin(self.prepare_host(request.into_inner())?)))
    }

    async fn compare_runners(
        &self,
        request: Request<proto::CompareRunnersRequest>,
    ) -> Result<Response<proto::CompareRunnersReply>, Status> {
        let proto::CompareRunnersRequest { before, after, .. } = request.into_inner();
        let compared = self.instances()?.compare_runners(parse(&before)?, parse(&after)?).await;
        Ok(Response::new(proto::CompareRunnersReply { changes: compared.map_err(Status::not_found)? }))
    }

    async fn sync_guest(
        &self,
        request: Request<proto::SyncGuestRequest>,
    ) -> Result<Response<proto::SyncGuestReply>, Status> {
        let synced = self.instances()?.sync_guest(parse(&request.into_inner().instance)?).await;
        Ok(Response::new(proto::SyncGuestReply { failure: synced.err().unwrap_or_default() }))
    }

    type ReadStoreStream = Pin<Box<dyn Stream<Item = Result<proto::ReadStoreReply, Status>> + Send>>;

    async fn read_store(
        &self,
        request: Request<proto::ReadStoreRequest>,
    ) -> Result<Response<Self::ReadStoreStream>, Status> {
        Ok(Response::new(Box::pin(self.archives(request.into_inner())?)))
    }

    async fn list_guest_runners(
        &self,
        request: Request<proto::ListGuestRunnersRequest>,
    ) -> Result<Response<proto::ListGuestRunnersReply>, Status> {
        self.list_runners(request.into_inner()).await.map(Response::new)
    }

    async fn list_host_snapshots(
        &self,
        request: Request<proto::ListHostSnapshotsRequest>,
    ) -> Result<Response<proto::ListHostSnapshotsReply>, Status> {
        self.host_snapshots(&request.into_inner().instance).await.map(Response::new)
    }

    async fn read_snapshot(
        &self,
        request: Request<proto::ReadSnapshotRequest>,
    ) -> Result<Response<proto::ReadSnapshotReply>, Status> {
        self.snapshot_chunk(request.into_inner()).await.map(Response::new)
    }

    type AttachStream = Pin<Box<dyn Stream<Item = Result<proto::AttachReply, Status>> + Send>>;

    async fn attach(
        &self,
        request: Request<Streaming<proto::AttachRequest>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        Ok(Response::new(Box::pin(self.attach_stream(request.into_inner(), ConsoleTarget::Serial).await?)))
    }

    type AttachDisplayStream = Self::AttachStream;

    async fn attach_display(
        &self,
        request: Request<Streaming<proto::AttachRequest>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        Ok(Response::new(Box::pin(self.attach_stream(request.into_inner(), ConsoleTarget::Graphical).await?)))
    }

    async fn plan_trials(
        &self,
        request: Request<proto::PlanTrialsRequest>,
    ) -> Result<Response<proto::PlanTrialsReply>, Status> {
        Ok(Response::new(proto::PlanTrialsReply { plans: self.trial_plans(request.into_inner()).await? }))
    }

    async fn renew_trial(
        &self,
        request: Request<proto::RenewTrialRequest>,
    ) -> Result<Response<proto::RenewTrialReply>, Status> {
        self.renew_or_end_trial(request.get_ref()).await.map(Response::new)
    }

    type AttachTrialStream = Self::AttachStream;

    async fn attach_trial(
        &self,
        request: Request<Streaming<proto::AttachTrialRequest>>,
    ) -> Result<Response<Self::AttachStream>, Status> {
        Ok(Response::new(Box::pin(self.trial_stream(request.into_inner()).await?)))
    }

    async fn login_key(
        &self,
        request: Request<proto::LoginKeyRequest>,
    ) -> Result<Response<proto::LoginKeyReply>, Status> {
        let unit = self.local_unit(&request.into_inner().instance)?;
        let private_key = self.instances()?.login(&unit.instance).map_err(Status::failed_precondition)?;
        self.record_action(audit::instance_action(const { Rpc::LoginKey.audit_text() }, &unit.instance));
        Ok(Response::new(proto::LoginKeyReply { private_key }))
    }

    async fn set_instance_paused(
        &self,
        request: Request<proto::SetInstancePausedRequest>,
    ) -> Result<Response<proto::SetInstancePausedReply>, Status> {
        let proto::SetInstancePausedRequest { instance, paused } = request.into_inner();
        let unit = self.local_unit(&instance)?;
        let stops = self.read(|state, _| {
            let placement = state.instances().get(&unit.instance).and_then(|known| known.placement.as_ref());
            placement.is_none_or(|placement| placement.stopping)
        })?;
        if paused && stops {
            return Err(Status::failed_precondition(format!("{instance} is being stopped")));
        }
        let record = audit::instance_action(if paused { "pause" } else { "resume" }, &unit.instance);
        let result = self.instances()?.pause(unit, paused).await;
        // A request that fails may still have taken or released the operator's hold.
        self.record_action(record);
        result.map_err(Status::failed_precondition)?;
        Ok(Response::new(proto::SetInstancePausedReply {}))
    }

    async fn measure_host(
        &self,
        _: Request<proto::MeasureHostRequest>,
    ) -> Result<Response<proto::MeasureHostReply>, Status> {
        Ok(Response::new(self.host_usage().await?))
    }

    async fn measure(&self, request: Request<proto::MeasureRequest>) -> Result<Response<proto::MeasureReply>, Status> {
        let Usage { memory_bytes, cpu_ns: processor_ns, .. } = self.usage(&request.into_inner().instance).await?;
        Ok(Response::new(proto::MeasureReply { memory_bytes, processor_ns }))
    }

    async fn reach(&self, request: Request<proto::ReachRequest>) -> Result<Response<proto::ReachReply>, Status> {
        self.trace_paths(request.into_inner()).await.map(Response::new)
    }

    async fn read_firewall(
        &self,
        request: Request<proto::ReadFirewallRequest>,
    ) -> Result<Response<proto::ReadFirewallReply>, Status> {
        self.firewall(request.into_inner()).await.map(Response::new)
    }

    async fn read_host_firewall(
        &self,
        request: Request<proto::ReadHostFirewallRequest>,
    ) -> Result<Response<proto::ReadFirewallReply>, Status> {
        self.host_firewall(&request.into_inner().vm).map(Response::new)
    }

    async fn add_user(&self, request: Request<proto::AddUserRequest>) -> Result<Response<proto::AddUserReply>, Status> {
        self.create_user(request.into_inner()).await.map(Response::new)
    }

    async fn list_users(
        &self,
        request: Request<proto::ListUsersRequest>,
    ) -> Result<Response<proto::ListUsersReply>, Status> {
        self.users(request.into_inner()).await.map(Response::new)
    }

    async fn remove_user(
        &self,
        request: Request<proto::RemoveUserRequest>,
    ) -> Result<Response<proto::RemoveUserReply>, Status> {
        self.delete_user(&request.into_inner().name).await.map(Response::new)
    }

    async fn identify(&self, request: Request<proto::IdentifyRequest>) -> Result<Response<proto::User>, Status> {
        self.find_user(request.into_inner()).await.map(Response::new)
    }

    async fn foresee_loss(
        &self,
        request: Request<proto::ForeseeLossRequest>,
    ) -> Result<Response<proto::ForeseeLossReply>, Status> {
        self.predict_losses(&request.into_inner().node).await.map(Response::new)
    }

    async fn what_if(&self, request: Request<proto::WhatIfRequest>) -> Result<Response<proto::WhatIfReply>, Status> {
        self.analyse(request.into_inner()).await.map(Response::new)
    }

    async fn plan_rebalance(
        &self,
        request: Request<proto::PlanRebalanceRequest>,
    ) -> Result<Response<proto::PlanRebalanceReply>, Status> {
        self.propose_moves(request.into_inner()).await.map(Response::new)
    }

    type ExamineStream = Pin<Box<dyn Stream<Item = Result<proto::Examination, Status>> + Send>>;

    async fn examine(&self, _: Request<proto::ExamineRequest>) -> Result<Response<Self::ExamineStream>, Status> {
        Ok(Response::new(Box::pin(self.examination()?)))
    }

    async fn power_off_instance(
        &self,
        request: Request<proto::PowerOffInstanceRequest>,
    ) -> Result<Response<proto::PowerOffInstanceReply>, Status> {
        self.power_off(request.get_ref()).await.map(Response::new)
    }

    async fn start_volume_job(
        &self,
        request: Request<proto::StartVolumeJobRequest>,
    ) -> Result<Response<proto::VolumeJob>, Status> {
        self.start_job(request.into_inner()).map(Response::new)
    }

    async fn list_volume_jobs(
        &self,
        request: Request<proto::VolumeJobRef>,
    ) -> Result<Response<proto::ListVolumeJobsReply>, Status> {
        Ok(Response::new(proto::ListVolumeJobsReply { jobs: self.list_jobs(request.get_ref()).await? }))
    }

    async fn cancel_volume_job(
        &self,
        request: Request<proto::VolumeJobRef>,
    ) -> Result<Response<proto::CancelVolumeJobReply>, Status> {
        self.cancel_job(&request.get_ref().id)?;
        Ok(Response::new(proto::CancelVolumeJobReply {}))
    }

    async fn report_volume_status(
        &self,
        request: Request<proto::VolumeReport>,
    ) -> Result<Response<proto::ReportVolumeStatusReply>, Status> {
        self.receive_host_report(request.into_inner())?;
        Ok(Response::new(proto::ReportVolumeStatusReply { received_at: Some(blixard_cluster::server::now().0) }))
    }

    async fn read_usage(
        &self,
        request: Request<proto::ReadUsageRequest>,
    ) -> Result<Response<proto::ReadUsageReply>, Status> {
        self.recorded_usage(request.into_inner()).await.map(Response::new)
    }

    async fn who_am_i(&self, _: Request<proto::WhoAmIRequest>) -> Result<Response<proto::WhoAmIReply>, Status> {
        self.describe_caller().map(Response::new)
    }

    async fn test_notifications(
        &self,
        request: Request<proto::TestNotificationsRequest>,
    ) -> Result<Response<proto::TestNotificationsReply>, Status> {
        self.test_targets(request.get_ref()).await.map(Response::new)
    }

    async fn exchange_notifications(
        &self,
        request: Request<proto::ExchangeNotificationsRequest>,
    ) -> Result<Response<proto::ExchangeNotificationsReply>, Status> {
        self.exchange_ledger(request.into_inner()).await.map(Response::new)
    }
}
