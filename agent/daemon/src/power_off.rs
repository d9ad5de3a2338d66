//! The client's part of a forced stop, for the CLI and the web UI: kills the instances of a VM whose stop is recorded.

use std::time::{Duration, Instant};

use blixard_proto::api as proto;
use blixard_proto::api::api_client::ApiClient;
use blixard_proto::state::InstanceState;
use blixard_sys::ErrorText;
use futures_util::future::join_all;
use hyper::body::{Body, Bytes};
use tonic::Status;
use tonic::client::GrpcService;

/// Timeout for the recorded stop to reach an instance's host, and the interval between requests until then.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// A connection to the API.
pub trait ApiTransport:
    GrpcService<tonic::body::Body, ResponseBody: Body<Data = Bytes, Error = Status> + Send + 'static> + Clone
{
}

impl<T> ApiTransport for T where
    T: GrpcService<tonic::body::Body, ResponseBody: Body<Data = Bytes, Error = Status> + Send + 'static> + Clone
{
}

#[derive(Debug, thiserror::Error)]
#[error("cannot power off {}", causes.join("; "))]
pub struct PowerOffError {
    causes: Vec<String>,
}

/// Powers off the stopping instances of `vm` concurrently. A failure on one host does not affect the others.
///
/// # Errors
/// An instance may still be running. Its ordinary stop remains in effect.
pub async fn power_off(client: &ApiClient<impl ApiTransport>, vm: &str) -> Result<(), PowerOffError> {
    let instances = stopping(client.clone(), vm).await;
    let instances = instances.map_err(|status| PowerOffError { causes: vec![format!("{vm}: {}", cause(&status))] })?;
    let requests: Vec<_> = instances.iter().map(|one| power_off_one(client.clone(), one.clone())).collect();
    let results = join_all(requests).await;
    let mut causes = Vec::new();
    for (proto::Instance { name, node, .. }, result) in instances.iter().zip(results) {
        if let Err(status) = result {
            causes.push(format!("{name} on {node}: {}", cause(&status)));
        }
    }
    if causes.is_empty() { Ok(()) } else { Err(PowerOffError { causes }) }
}

fn cause(status: &Status) -> String {
    ErrorText::parse(status.message()).message
}

/// Returns the instances of `vm` that may be stopping. The state of an instance on an unreachable host is unknown.
async fn stopping(mut client: ApiClient<impl ApiTransport>, vm: &str) -> Result<Vec<proto::Instance>, Status> {
    let request = proto::StatusRequest { freshness: proto::Freshness::Linearizable.into() };
    let status = client.status(request).await?.into_inner();
    if !status.cluster.is_some_and(|cluster| cluster.quorum) {
        return Err(Status::unavailable("the cluster has no quorum"));
    }
    let is_stopping = |one: &proto::Instance| {
        one.vm == vm && matches!(one.state(), Some(InstanceState::Stopping | InstanceState::Unknown))
    };
    Ok(status.instances.into_iter().filter(is_stopping).collect())
}

/// Repeats the request until the host accepts it or this generation is no longer stopping.
async fn power_off_one(mut client: ApiClient<impl ApiTransport>, instance: proto::Instance) -> Result<(), Status> {
    let proto::Instance { name, vm, node, generation, .. } = instance;
    let request = proto::PowerOffInstanceRequest { host: node, instance: name.clone(), generation };
    let begun = Instant::now();
    while !client.power_off_instance(request.clone()).await?.into_inner().accepted {
        if !stopping(client.clone(), &vm).await?.iter().any(|now| now.name == name && now.generation == generation) {
            break;
        }
        if begun.elapsed() > REPLICATION_TIMEOUT {
            return Err(Status::deadline_exceeded("timed out waiting for the host to receive the stop"));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    Ok(())
}
