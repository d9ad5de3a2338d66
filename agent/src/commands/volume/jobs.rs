//! `blixard volume jobs` and `cancel`.

use blixard_daemon::volume_jobs::JobId;
use blixard_proto::api::{self as proto, Freshness};
use blixard_proto::state::JobState;
use futures_util::future::join_all;
use serde_json::json;

use super::request::{failure, follow};
use crate::client::lookup::read_status;
use crate::client::{Client, connect};
use crate::error::{CliError, CliResult};
use crate::options::{WaitOnRequest, WriteOptions};
use crate::output::text::current_style;
use crate::output::volumes::{self, job_json};

/// Returns the jobs of all reachable hosts, oldest first. Other hosts are named on standard error.
async fn all_jobs(client: &mut Client) -> Result<Vec<proto::VolumeJob>, CliError> {
    let hosts = read_status(client, Freshness::Stale).await?.nodes;
    let ask = |host: &proto::Node| {
        let mut client = client.clone();
        let is_alive = host.alive;
        let request = proto::VolumeJobRef { host: host.name.clone(), id: String::new(), wait_ms: 0 };
        async move { if is_alive { client.list_volume_jobs(request).await.ok() } else { None } }
    };
    let mut jobs = Vec::new();
    for (host, reply) in hosts.iter().zip(join_all(hosts.iter().map(ask)).await) {
        match reply {
            Some(reply) => jobs.extend(reply.into_inner().jobs),
            None => eprintln!("warning: the jobs of {} are unknown: it is unreachable", host.name),
        }
    }
    jobs.sort_by_key(|job| job.started_at);
    Ok(jobs)
}

pub async fn list(options: &WriteOptions) -> CliResult {
    let jobs = all_jobs(&mut connect(options.path()).await.map_err(CliError::Connect)?).await?;
    let table = volumes::jobs(&jobs, current_style());
    options.output.print_result(table.trim_end(), || json!({ "jobs": jobs.iter().map(job_json).collect::<Vec<_>>() }))
}

pub async fn cancel(id: &JobId, wait: WaitOnRequest, options: &WriteOptions) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let found = all_jobs(&mut client).await?.into_iter().find(|job| job.id == id.as_str());
    let mut job = found.ok_or_else(|| CliError::UnknownJob { id: id.as_str().to_owned() })?;
    let id = id.as_str();
    client
        .cancel_volume_job(proto::VolumeJobRef { host: job.host.clone(), id: id.to_owned(), wait_ms: 0 })
        .await
        .map_err(CliError::Rpc)?;
    if wait.waits() {
        follow(&mut job, options).await;
        if job.state() != Some(JobState::Cancelled) {
            return Err(CliError::Aborted(format!("job {id} was not cancelled: {}", failure(&job))));
        }
        return options.output.print_message(&format!("job {id} is cancelled"));
    }
    options.output.print_message(&format!("job {id} is being cancelled; `blixard volume jobs` shows its outcome"))
}
