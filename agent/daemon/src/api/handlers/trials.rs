//! The RPCs of test copies. The job that runs one is started like any other volume job.

use blixard_host::guest::network;
use blixard_host::trial::{self, TrialName};
use blixard_model::limits;
use blixard_model::types::{InstanceId, StorePath};
use blixard_model::unit::VmUnit;
use blixard_proto::api as proto;
use blixard_proto::state::VolumeOperation;
use blixard_sys::error_chain;
use futures_util::{Stream, StreamExt as _};
use tonic::{Status, Streaming};

use super::manifests::parse_manifest;
use super::volume_jobs::{find, parse_id};
use crate::api::middleware::audit;
use crate::api::view::trials;
use crate::api::{ApiService, check_size, in_background, parse};
use crate::volume_jobs::{JobDir, JobId, StopRequest};

const MAX_TIMEOUT_SECONDS: u64 = 24 * 3600;

impl ApiService {
    pub(crate) async fn trial_plans(&self, request: proto::PlanTrialsRequest) -> Result<Vec<proto::TrialPlan>, Status> {
        if request.manifest.is_empty() {
            let instance: InstanceId = parse(&request.instance)?;
            // A backup must be readable without a quorum.
            let plan = self.read(|state, _| trials::of_instance(state, &instance))?;
            return Ok(vec![plan.ok_or_else(|| {
                Status::not_found(format!(
                    "{instance} is not declared, so it has no system to boot\nhint: declare it, or restore its backup \
                     for another VM with `blixard volume restore {instance} --as NAME`"
                ))
            })?]);
        }
        let manifest = in_background(move || parse_manifest(&request.manifest)).await?;
        self.with_copy(move |state, _| Ok(trials::of_manifest(state, &manifest))).await
    }

    /// Checks the parameters of a new trial, and adds the addresses that the original uses on this host.
    pub(super) fn complete_trial(
        &self,
        instance: &str,
        spec: Option<proto::TrialSpec>,
    ) -> Result<proto::TrialSpec, Status> {
        let spec = spec.filter(|spec| spec.system.is_some());
        let mut spec =
            spec.ok_or_else(|| Status::invalid_argument("the operation requires the result of PlanTrials"))?;
        for system in spec.system.iter().chain(&spec.control) {
            parse::<StorePath>(&system.runner)?;
            serde_json::from_slice::<VmUnit>(&system.unit)
                .map_err(|error| Status::invalid_argument(format!("invalid unit: {error}")))?;
        }
        if spec.timeout_seconds > MAX_TIMEOUT_SECONDS {
            return Err(Status::invalid_argument(
                "a test copy runs for at most a day\nhint: choose a shorter --timeout",
            ));
        }
        check_size(limits::GUEST_ADDRESSES, "addresses", spec.addresses.len())?;
        let seen = self.local_unit(instance).map_or_default(|unit| network::addresses(&unit));
        spec.addresses.extend(seen.iter().filter(|at| at.is_ipv4()).map(|at| at.ip().to_string()));
        Ok(spec)
    }

    pub(crate) async fn renew_or_end_trial(
        &self,
        request: &proto::RenewTrialRequest,
    ) -> Result<proto::RenewTrialReply, Status> {
        let (jobs, _) = self.instances()?.volume_jobs();
        let id = parse_id(&request.id)?;
        let (name, operation) = find_trial(&jobs, &id)?;
        let record = jobs.read(&id).unwrap_or_default();
        let requested = match request.end {
            _ if record.job.is_finished() => Ok(()),
            true if operation.is_interactive() => jobs.stop(&id, &StopRequest::Done),
            // A test that ends early has not passed.
            true => jobs.stop(&id, &StopRequest::Cancel),
            false => jobs.renew(&id),
        };
        requested.map_err(|error| Status::internal(error_chain(&error)))?;
        let private_key = trial::login_key(jobs.run_dir(), &name).unwrap_or_default();
        self.withdraw_if_finished(&record.job).await;
        Ok(proto::RenewTrialReply { job: Some(record.job), status: record.trial_status, private_key })
    }

    /// Returns the output stream, which ends when the copy does or the client stops reading.
    pub(crate) async fn trial_stream(
        &self,
        mut request: Streaming<proto::AttachTrialRequest>,
    ) -> Result<impl Stream<Item = Result<proto::AttachReply, Status>> + use<>, Status> {
        let first = request.message().await?;
        let proto::AttachTrialRequest { id, data, port, .. } =
            first.ok_or_else(|| Status::invalid_argument("the first message must specify a job"))?;
        let port = u16::try_from(port).map_err(|_| Status::invalid_argument(format!("invalid port {port}")))?;
        let (jobs, _) = self.instances()?.volume_jobs();
        let (name, _) = find_trial(&jobs, &parse_id(&id)?)?;
        let action = match port {
            0 => "open the console of a test copy of".to_owned(),
            port => format!("connect to port {port} of a test copy of"),
        };
        let guest = trial::attach(jobs.run_dir(), &name, port)
            .await
            .map_err(|error| Status::failed_precondition(format!("cannot {action} {}: {error}", name.instance)))?;
        self.record_action(audit::instance_action(&action, &name.instance));
        Ok(self.exchange(guest, data, request.map(|next| next.map(|next| next.data))))
    }
}

fn find_trial(jobs: &JobDir, id: &JobId) -> Result<(TrialName, VolumeOperation), Status> {
    let job = find(jobs, id)?;
    let operation = job.operation().filter(|operation| operation.is_trial());
    let operation = operation.ok_or_else(|| Status::invalid_argument(format!("job {} boots no copy", job.id)))?;
    Ok((TrialName { instance: parse(job.instance().unwrap_or_default())?, job: job.id }, operation))
}
