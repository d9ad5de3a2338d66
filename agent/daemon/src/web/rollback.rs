//! Returns a VM to one of its snapshots with the release of that snapshot, like `blixard vm rollback --to --volumes`.

use blixard_proto::api::{self as proto, OperationPlan};
use blixard_proto::state::VolumeOperation;
use tonic::Status;

use super::hosts;
use super::volumes::{self, Point};
use crate::api::AuthenticatedApi;
use crate::history::choice::{self, When};
use crate::history::rollback::{self, DataFate};

pub(super) async fn plan(api: &AuthenticatedApi, point: &Point) -> Result<OperationPlan, Status> {
    let (mut plan, jobs) = prepare(api, point).await?;
    for job in &jobs {
        volumes::extend_plan(api, &mut plan, job).await?;
    }
    Ok(plan)
}

/// Queues the job of each replica. They wait for each other, so that all replicas are rolled back or none.
pub(super) async fn start(api: &AuthenticatedApi, point: &Point) -> Result<(), Status> {
    let mut requests = Vec::new();
    for job in prepare(api, point).await?.1 {
        requests.push(volumes::request_for(api, job).await?);
    }

    let reference = |request: &proto::StartVolumeJobRequest| proto::VolumeJobRef {
        host: request.host.clone(),
        id: request.id.clone(),
        wait_ms: 0,
    };
    let all: Vec<_> = requests.iter().map(reference).collect();
    for mut request in requests {
        request.spec.get_or_insert_default().peers = all.iter().filter(|peer| peer.id != request.id).cloned().collect();
        api.client().start_volume_job(request).await?;
    }
    Ok(())
}

/// Checks the hosts, and returns the plan for the release with the job of each replica.
async fn prepare(api: &AuthenticatedApi, point: &Point) -> Result<(OperationPlan, Vec<proto::VolumeJobSpec>), Status> {
    let vm = point.instance.vm.as_str();
    let instances = rollback::instances_with_volumes(&hosts::status(api).await?, vm);
    let mut snapshots = Vec::new();
    for instance in &instances {
        let listing = volumes::start(api, proto::VolumeJobSpec::new(VolumeOperation::ListSnapshots, instance)).await?;
        snapshots.extend(volumes::finish(api, listing).await?.backups);
    }

    let when = When { text: point.name.clone(), until: None };
    let (release, chosen) = choice::snapshots(&instances, &snapshots, &when)
        .map_err(|error| Status::failed_precondition(format!("cannot roll back {vm}: {error}")))?;
    let plan = rollback::prepare(&api.client(), vm, release, DataFate::Returns).await?;
    Ok((plan, chosen.into_iter().map(rollback::job).collect()))
}
