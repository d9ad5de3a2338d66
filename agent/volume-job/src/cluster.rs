//! A job's requests to the local agent. Each has its own connection, because a job may outlive the agent.

use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use blixard_daemon::history::spec_of;
use blixard_daemon::volume_jobs::JobId;
use blixard_host::backup::error::OperationError;
use blixard_host::import::ImportError;
use blixard_host::volumes::progress::VolumeProgress;
use blixard_model::manifest::RestorePointPolicy;
use blixard_model::types::{ClusterId, InstanceId, Level, NodeName, StorePath};
use blixard_proto::api::{self as proto, Freshness};
use blixard_proto::client::{ApiConnection, Client, Interceptor, connect_local, new_client};
use blixard_proto::long_poll::PollPacer;
use blixard_proto::problem::Subject;
use blixard_proto::state::VolumeState;
use tokio::runtime::Handle;
use tonic::{Code, Response, Status};

use crate::error::{CallError, JobError};
use crate::job::POLL_INTERVAL;

/// How long a request waits for an agent that is unreachable.
const RESTART_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a listing of snapshots waits for a host.
const LISTING_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a backup or snapshot waits for what it can do without: its release, or its guest's sync.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// How a job reaches the local agent.
#[derive(Clone)]
pub struct AgentSocket {
    pub path: PathBuf,
    /// Adds the headers that identify the user in the audit trail.
    pub interceptor: Interceptor,
}

/// A blocking client, for a thread outside the runtime.
pub struct BlockingClient {
    socket: AgentSocket,
    runtime: Handle,
}

/// What the local agent knows without a quorum.
pub struct Overview {
    pub id: ClusterId,
    pub level: Level,
    pub hosts: Vec<proto::Node>,
    instances: Vec<proto::Instance>,
    problems: Vec<proto::Problem>,
}

impl Overview {
    /// Returns the instance, unless it is not declared.
    pub fn instance(&self, id: &InstanceId) -> Option<&proto::Instance> {
        let name = id.to_string();
        self.instances.iter().find(|shown| shown.name == name)
    }

    /// Returns the names of the reachable hosts, sorted.
    pub fn reachable_hosts(&self) -> Vec<String> {
        let mut names: Vec<_> = self.hosts.iter().filter(|host| host.alive).map(|host| host.name.clone()).collect();
        names.sort();
        names
    }

    /// Returns whether any host reports a damaged backup at `location`.
    pub fn reports_damage_in(&self, location: &str) -> bool {
        self.problems.iter().any(|problem| problem.is_damage_in(location))
    }

    /// Like [`Self::reports_damage_in`], for the backups of one instance.
    pub fn reports_damage_of(&self, instance: &InstanceId, location: &str) -> bool {
        let subject = Subject::Instance(&instance.to_string()).into();
        self.problems.iter().any(|problem| problem.is_damage_in(location) && problem.subject.as_ref() == Some(&subject))
    }
}

impl BlockingClient {
    pub fn new(socket: &AgentSocket) -> Self {
        Self { socket: socket.clone(), runtime: Handle::current() }
    }

    fn call<T>(&self, request: impl AsyncFnOnce(&mut Client) -> Result<Response<T>, Status>) -> Result<T, CallError> {
        self.runtime.block_on(async {
            let channel = connect_local(&self.socket.path).await.map_err(CallError::Connect)?;
            let mut client = new_client(ApiConnection::new(channel, self.socket.interceptor));
            request(&mut client).await.map(Response::into_inner).map_err(CallError::Rpc)
        })
    }

    /// Like [`Self::call`] for a request that can be repeated, but waits for an agent that is restarting.
    fn call_until_answered<T>(
        &self,
        request: &impl AsyncFn(&mut Client) -> Result<Response<T>, Status>,
    ) -> Result<T, CallError> {
        let began = Instant::now();
        loop {
            match self.call(request) {
                Err(error) if error.is_unreachable() && began.elapsed() < RESTART_TIMEOUT => {
                    thread::sleep(POLL_INTERVAL);
                }
                answered => return answered,
            }
        }
    }

    pub fn status(&self) -> Result<proto::StatusReply, CallError> {
        self.call_until_answered(&async |api| {
            api.status(proto::StatusRequest { freshness: Freshness::Linearizable.into() }).await
        })
    }

    pub fn overview(&self) -> Result<Overview, JobError> {
        let request = proto::StatusRequest { freshness: Freshness::Stale.into() };
        let status = self.call_until_answered(&async |api| api.status(request).await)?;
        let cluster = status.cluster.unwrap_or_default();
        let id = cluster.id.parse().map_err(|_| JobError::NoCluster)?;
        let level = Level(cluster.feature_level);
        Ok(Overview { id, level, hosts: status.nodes, instances: status.instances, problems: status.problem_details })
    }

    /// Returns the instance, unless it is not declared.
    pub fn instance(&self, id: &InstanceId) -> Result<Option<proto::Instance>, CallError> {
        Ok(self.status()?.instances.into_iter().find(|shown| shown.name == id.to_string()))
    }

    /// Returns the instance's volume directories on all hosts, except abandoned ones and other copies.
    pub fn volumes(&self, id: &InstanceId) -> Result<Vec<proto::Volumes>, CallError> {
        self.call_until_answered(&async |api| volumes_of(api, id).await.map(Response::new))
    }

    pub fn obstacle_to_new_volumes(&self, id: &InstanceId, own: &NodeName) -> Result<Option<ImportError>, CallError> {
        self.call(async |api| obstacle_to_new_volumes(api, id, own).await.map(Response::new))
    }

    pub fn start(&self, id: &InstanceId) -> Result<(), CallError> {
        let request = proto::SetVmRunningRequest { name: id.vm.to_string(), running: true };
        self.call(async |api| api.set_vm_running(request).await).map(drop)
    }

    pub fn restart(&self, id: &InstanceId) -> Result<(), CallError> {
        let request = proto::RestartInstanceRequest { instance: id.to_string(), ..<_>::default() };
        self.call(async |api| api.restart_instance(request).await).map(drop)
    }

    /// Abandons the instance's volumes on their host, in favour of the copy on `to`.
    pub fn move_to(&self, id: &InstanceId, to: &NodeName) -> Result<(), CallError> {
        let request = proto::MoveRequest {
            instance: id.to_string(),
            to: to.to_string(),
            abandon_volumes: true,
            ..<_>::default()
        };
        self.call(async |api| api.r#move(request).await).map(drop)
    }

    /// Rolls the instance's VM back, unless that has already been requested.
    pub fn roll_back(&self, id: &InstanceId) -> Result<(), CallError> {
        let request = proto::SteerRolloutRequest { vm: id.vm.to_string(), back: true };
        match self.call(async |api| api.steer_rollout(request).await) {
            Err(error) if error.refusal_code() != Some("already-rolled-back") => Err(error),
            _ => Ok(()),
        }
    }

    /// Rolls the instance's VM back to a release, which is given as JSON.
    pub fn roll_back_to(&self, id: &InstanceId, spec: String) -> Result<(), CallError> {
        let request = proto::RollBackToReleaseRequest { vm: id.vm.to_string(), spec };
        self.call_until_answered(&async |api| api.roll_back_to_release(request.clone()).await).map(drop)
    }

    /// Returns the releases of the instance's VM, with the one that has `runner`. This needs no quorum.
    pub fn releases(&self, id: &InstanceId, runner: Option<&StorePath>) -> Result<proto::ListReleasesReply, CallError> {
        let runner = runner.map_or_default(ToString::to_string);
        let request = proto::ListReleasesRequest { vm: id.vm.to_string(), replica: id.replica.into(), runner };
        self.call(async |api| within(RELEASE_TIMEOUT, api.list_releases(request)).await)
    }

    /// Returns which restore points the instance gets, or `None` if it gets none.
    pub fn restore_point_policy(&self, id: &InstanceId) -> Result<Option<RestorePointPolicy>, CallError> {
        let declared = match self.releases(id, None) {
            // The VM was removed, or the cluster is below the feature level of restore points.
            Err(CallError::Rpc(status))
                if matches!(status.code(), Code::NotFound | Code::FailedPrecondition | Code::Unimplemented) =>
            {
                None
            }
            listed => listed?.releases.last().and_then(spec_of),
        };
        Ok(declared.map(|spec| spec.restore_point_policy()).filter(|policy| policy.kept().is_some()))
    }

    /// Returns whether a declared instance has its volumes on `host`. This needs no quorum.
    pub fn uses_volumes_on(&self, id: &InstanceId, host: &NodeName) -> Result<bool, CallError> {
        let request = proto::ListVolumesRequest { freshness: Freshness::Stale.into() };
        let all = self.call_until_answered(&async |api| api.list_volumes(request).await)?.volumes;
        let name = id.to_string();
        let is_used = |found: &&proto::Volumes| found.state() == Some(VolumeState::Used);
        Ok(all.iter().filter(is_used).any(|found| found.instance == name && found.node == host.as_str()))
    }

    /// Makes the guest on `host` write its cached files. Returns why it has not, if it should have.
    pub fn sync_guest(&self, id: &InstanceId, host: &NodeName) -> Option<String> {
        let request = proto::SyncGuestRequest { host: host.to_string(), instance: id.to_string() };
        match self.call(async |api| within(SYNC_TIMEOUT, api.sync_guest(request)).await) {
            Ok(reply) => Some(reply.failure).filter(|failure| !failure.is_empty()),
            // An agent of release 0.5.0 cannot do that.
            Err(CallError::Rpc(status)) if status.code() == Code::Unimplemented => None,
            Err(error) => Some(blixard_sys::ErrorText::of(&error).message),
        }
    }

    /// Asks these hosts at once for their snapshots of an instance.
    pub fn host_snapshots(
        &self,
        hosts: &[NodeName],
        id: &InstanceId,
    ) -> Result<Vec<Result<Vec<u8>, Status>>, CallError> {
        self.call(async |api| {
            let list = async |host: &NodeName| {
                let request = proto::ListHostSnapshotsRequest { host: host.to_string(), instance: id.to_string() };
                let reply = tokio::time::timeout(LISTING_TIMEOUT, api.clone().list_host_snapshots(request)).await;
                let reply = reply.map_err(|_| Status::deadline_exceeded(format!("{host} does not respond")))??;
                Ok(reply.into_inner().listing)
            };
            Ok(Response::new(futures_util::future::join_all(hosts.iter().map(list)).await))
        })
    }

    pub fn read_snapshot(&self, request: &proto::ReadSnapshotRequest) -> Result<proto::ReadSnapshotReply, CallError> {
        self.call_until_answered(&async |api| api.read_snapshot(request.clone()).await)
    }

    pub fn start_job(&self, host: &str, spec: proto::VolumeJobSpec) -> Result<proto::VolumeJob, CallError> {
        let id = JobId::random().as_str().to_owned();
        let request = proto::StartVolumeJobRequest { host: host.to_owned(), id, spec: Some(spec), trial: None };
        self.call_until_answered(&async |api| api.start_volume_job(request.clone()).await)
    }

    pub fn job(&self, job: &proto::VolumeJobRef) -> Result<proto::VolumeJob, CallError> {
        Ok(self
            .call_until_answered(&async |api| api.list_volume_jobs(job.clone()).await)?
            .jobs
            .pop()
            .unwrap_or_default())
    }

    /// Waits until another job has finished, unless this one is cancelled.
    pub fn wait_for_job(
        &self,
        mut job: proto::VolumeJob,
        progress: &VolumeProgress,
    ) -> Result<proto::VolumeJob, JobError> {
        let mut pacer = PollPacer::default();
        while !job.is_finished() {
            progress.check().map_err(OperationError::from)?;
            thread::sleep(pacer.next_delay(Instant::now()));
            job = self.job(&job.long_poll())?;
        }
        Ok(job)
    }
}

async fn within<T>(timeout: Duration, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    tokio::time::timeout(timeout, call).await.map_err(|_| Status::deadline_exceeded("the agent does not respond"))?
}

async fn volumes_of(client: &mut Client, id: &InstanceId) -> Result<Vec<proto::Volumes>, Status> {
    let request = proto::ListVolumesRequest { freshness: Freshness::Linearizable.into() };
    let mut volumes = client.list_volumes(request).await?.into_inner().volumes;
    volumes.retain(|found| {
        found.instance == id.to_string() && found.state() != Some(VolumeState::Abandoned) && !found.is_copy()
    });
    Ok(volumes)
}

/// Returns why the host `own` may not create an instance's volumes: it has already run, or has volumes elsewhere.
///
/// # Errors
/// A request has failed.
pub async fn obstacle_to_new_volumes(
    client: &mut Client,
    id: &InstanceId,
    own: &NodeName,
) -> Result<Option<ImportError>, Status> {
    let name = id.to_string();
    let is_other =
        |volumes: &proto::Volumes| volumes.node != own.as_str() || volumes.state() != Some(VolumeState::Kept);
    if let Some(other) = volumes_of(client, id).await?.into_iter().find(is_other) {
        return Ok(Some(ImportError::Taken { instance: name, node: other.node }));
    }
    let request = proto::StatusRequest { freshness: Freshness::Linearizable.into() };
    let status = client.status(request).await?.into_inner();
    let placed = status.instances.into_iter().find(|shown| shown.name == name && !shown.node.is_empty());
    Ok(placed.map(|placed| ImportError::Taken { instance: name, node: placed.node }))
}
