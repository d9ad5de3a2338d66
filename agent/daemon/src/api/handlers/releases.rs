//! The RPCs for a VM's earlier releases: their list, their comparison, and the preparation of a host for one.

use std::sync::Arc;

use blixard_core::state::State;
use blixard_model::limits;
use blixard_model::manifest::RESTORE_POINTS_SINCE;
use blixard_model::refusal::vm_not_found;
use blixard_model::types::{InstanceId, StorePath, VmName};
use blixard_proto::api as proto;
use blixard_sys::ErrorText;
use futures_util::{Stream, stream};
use tonic::Status;

use crate::api::view::releases;
use crate::api::{ApiService, check_size, parse};

impl ApiService {
    /// Answers from this server's state, because the snapshot before an update must not depend on a quorum.
    pub(crate) fn releases(&self, request: &proto::ListReleasesRequest) -> Result<proto::ListReleasesReply, Status> {
        let vm: VmName = parse(&request.vm)?;
        let replica = u16::try_from(request.replica).map_err(|_| Status::invalid_argument("no such replica"))?;
        let runner = if request.runner.is_empty() { None } else { Some(parse(&request.runner)?) };
        self.read(|state, _| list(state, &InstanceId { vm, replica }, runner.as_ref()))?
    }

    /// Fetches a runner and checks its guest's needs. The stream yields the result, which may take minutes.
    pub(crate) fn prepare_host(
        &self,
        request: proto::PrepareRunnerRequest,
    ) -> Result<impl Stream<Item = Result<proto::PrepareRunnerReply, Status>> + use<>, Status> {
        let proto::PrepareRunnerRequest { host, runner, needs } = request;
        check_size(limits::CONFIG_ENTRIES, "needs", needs.len())?;
        let needs = needs.iter().map(|need| parse(need)).collect::<Result<_, _>>()?;
        let runner: StorePath = parse(&runner)?;
        let instances = Arc::clone(self.instances()?);

        Ok(stream::once(async move {
            let unmet: Vec<_> = instances.unmet_needs(needs).await.iter().map(ToString::to_string).collect();
            let obstacle = if !unmet.is_empty() {
                format!("{host} lacks {}, which that release needs\nhint: provide it there", unmet.join(", "))
            } else if let Err(reason) = instances.fetch_runner(runner.clone()).await {
                let reason = ErrorText::parse(&reason).message;
                format!(
                    "{host} lacks the runner: {reason}\nhint: run `nix-copy-closure --to {host} {runner}` on a host that has it"
                )
            } else {
                String::new()
            };
            Ok(proto::PrepareRunnerReply { obstacle })
        }))
    }
}

fn list(state: &State, id: &InstanceId, runner: Option<&StorePath>) -> Result<proto::ListReleasesReply, Status> {
    if state.level() < Some(RESTORE_POINTS_SINCE) {
        return Err(Status::failed_precondition(
            "the cluster does not record releases yet; hint: finish its upgrade, which `blixard status` shows",
        ));
    }
    let known = state.known_releases(&id.vm);
    if known.is_empty() {
        return Err(Status::not_found(vm_not_found(id.vm.as_str())));
    }

    let can_roll_back = state.vm(&id.vm).is_some_and(|vm| state.check_rollback(&id.vm, &vm).is_ok());
    let previous = if can_roll_back { state.rollback_spec(&id.vm) } else { None };
    Ok(proto::ListReleasesReply {
        of_runner: runner.and_then(|runner| state.release_of_runner(id, runner)).as_ref().map(releases::known),
        previous: known.iter().rfind(|release| previous.is_some() && release.spec == previous).map(releases::known),
        releases: known.iter().map(releases::known).collect(),
    })
}
