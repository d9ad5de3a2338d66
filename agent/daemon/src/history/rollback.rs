//! Prepares the rollback of a VM to a release: checks the hosts before anything stops, and says what will happen.

use blixard_model::manifest::VmSpec;
use blixard_model::types::{InstanceId, Level};
use blixard_proto::api::api_client::ApiClient;
use blixard_proto::api::{self as proto, Freshness, KnownRelease, OperationPlan};
use blixard_proto::state::VolumeOperation;
use tonic::Status;

use super::{ApiTransport, spec_of};

/// What happens to a VM's data in its rollback.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DataFate {
    Stays,
    /// Each replica returns to a snapshot of the release.
    Returns,
}

/// Brings the runners of `release` to the hosts of the VM's instances and standbys, and returns the plan of the rollback.
///
/// # Errors
/// One of these hosts lacks the runner, a file that the guest needs, or capacity.
pub async fn prepare(
    client: &ApiClient<impl ApiTransport>,
    vm: &str,
    release: &KnownRelease,
    data: DataFate,
) -> Result<OperationPlan, Status> {
    let spec =
        spec_of(release).ok_or_else(|| Status::failed_precondition("the release's declaration is unreadable"))?;
    let status = read_status(client).await?;
    let refusal = |why: String| Status::failed_precondition(format!("cannot roll back {vm}: {why}"));

    let mut plan = describe(&status, vm, release, data);
    for instance in status.instances.iter().filter(|instance| instance.vm == vm) {
        let Some(runner) = spec.runners.get(instance.replica as usize) else { continue };
        for host in hosts_of(instance, &status) {
            let is_standby = instance.standby.as_ref().is_some_and(|standby| standby.host == host.name);
            if is_standby && !host.alive {
                plan.warnings.push(format!("{} is unreachable, and fetches the runner when it returns", host.name));
                continue;
            }
            if let Some(lack) = lacking_capacity(host, instance, &spec) {
                return Err(refusal(format!("{} lacks {lack}\nhint: move or stop other VMs there", host.name)));
            }

            let needs = spec.needs.iter().map(ToString::to_string).collect();
            let request = proto::PrepareRunnerRequest { host: host.name.clone(), runner: runner.to_string(), needs };
            let reply = client.clone().prepare_runner(request).await?.into_inner().message().await?;
            match reply.map(|reply| reply.obstacle) {
                Some(obstacle) if obstacle.is_empty() => {}
                obstacle => return Err(refusal(obstacle.unwrap_or_else(|| format!("{} has not replied", host.name)))),
            }
        }
    }
    Ok(plan)
}

/// Returns the plan of a rollback that keeps the data, without any checks.
///
/// # Errors
/// The cluster has no quorum.
pub async fn plan(
    client: &ApiClient<impl ApiTransport>,
    vm: &str,
    release: &KnownRelease,
) -> Result<OperationPlan, Status> {
    Ok(describe(&read_status(client).await?, vm, release, DataFate::Stays))
}

async fn read_status(client: &ApiClient<impl ApiTransport>) -> Result<proto::StatusReply, Status> {
    let request = proto::StatusRequest { freshness: Freshness::Linearizable.into() };
    Ok(client.clone().status(request).await?.into_inner())
}

/// Returns the host of an instance or its volumes, and that of its standby.
fn hosts_of<'s>(instance: &proto::Instance, status: &'s proto::StatusReply) -> Vec<&'s proto::Node> {
    let standby = instance.standby.as_ref().map(|standby| &standby.host);
    let names = [Some(&instance.node), Some(&instance.volumes_host), standby];
    status.nodes.iter().filter(|host| names.contains(&Some(&host.name))).collect()
}

/// Returns what `host` lacks for `spec`, if the instance's volumes tie it to that host.
fn lacking_capacity(host: &proto::Node, instance: &proto::Instance, spec: &VmSpec) -> Option<String> {
    let worker = host.worker.as_ref().filter(|_| !instance.volumes_host.is_empty())?;
    let request = spec.request(Level::NEWEST);
    // An instance that is placed gives up what it has now. A stopped one needs capacity only for its next start.
    if instance.node.is_empty() {
        return None;
    }
    [
        (request.memory_mib, instance.memory_mib, worker.memory_mib, "MiB of memory"),
        (request.cpus.into(), instance.vcpus.into(), worker.cpus, "CPUs"),
        (request.disk_mib, instance.disk_mib, worker.disk_mib, "MiB of disk space"),
    ]
    .into_iter()
    .find_map(|(needed, held, amount, unit)| {
        let lacking = needed.saturating_sub(held).saturating_sub(amount?.free);
        (lacking > 0).then(|| format!("{lacking} {unit}"))
    })
}

fn describe(status: &proto::StatusReply, vm: &str, release: &KnownRelease, data: DataFate) -> OperationPlan {
    let instances: Vec<_> = status.instances.iter().filter(|instance| instance.vm == vm).collect();
    let spec = spec_of(release);
    let mut plan = OperationPlan { notes: vec![format!("{vm} returns to {}.", name_of(release))], ..<_>::default() };

    let runners = spec.as_ref().map_or_default(|spec| spec.runners.clone());
    let has_other_runner =
        |instance: &&proto::Instance| !runners.iter().any(|runner| runner.as_str() == instance.runner);
    if data == DataFate::Stays && spec.is_some_and(|spec| spec.has_data()) && instances.iter().any(has_other_runner) {
        plan.destructive = true;
        plan.warnings.push(format!(
            "the software of that release meets the data that a later one has written; `--volumes` takes the data of {vm} \
             back too"
        ));
    }
    for instance in &instances {
        if instance.replica as usize >= runners.len() {
            plan.warnings.push(format!("{} stops, because that release has fewer replicas", instance.name));
        } else if data == DataFate::Returns && instance.standby.is_some() {
            plan.warnings.push(format!("{} cannot fail over until its standby is in sync again", instance.name));
        }
    }

    plan.notes
        .push(format!("The next deployment that changes {vm} ends the rollback, as does `blixard vm update {vm}`."));
    plan
}

/// Names a release, such as `revision 4f2a91c07e`.
fn name_of(release: &KnownRelease) -> String {
    match &release.origin {
        Some(origin) if !origin.short_revision.is_empty() => format!("revision {}", origin.short_revision),
        Some(origin) => format!("the release of {}", blixard_proto::state::copy_date(origin.at)),
        None => "an earlier release".to_owned(),
    }
}

/// Returns the job that returns an instance to `snapshot`, and its VM to the release of that snapshot. The caller adds
/// the jobs of the other replicas as its peers.
pub fn job(snapshot: &proto::VolumeBackup) -> proto::VolumeJobSpec {
    proto::VolumeJobSpec {
        name: snapshot.name.clone(),
        restart: true,
        with_release: true,
        ..proto::VolumeJobSpec::new(VolumeOperation::Rollback, &snapshot.instance)
    }
}

/// Returns the declared instances of a VM that have volumes.
pub fn instances_with_volumes(status: &proto::StatusReply, vm: &str) -> Vec<InstanceId> {
    let own = status.instances.iter().filter(|instance| instance.vm == vm && !instance.volumes_host.is_empty());
    let mut instances: Vec<_> = own.filter_map(|instance| instance.name.parse().ok()).collect();
    instances.sort();
    instances
}
