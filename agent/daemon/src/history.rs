//! The releases of a VM beside its snapshots and backups, and the rollback to any of them, for the CLI and the web UI.
//!
//! The cluster knows only the last few releases. The older ones are known from the snapshots and backups of their data.

pub mod choice;
pub mod rollback;

use blixard_host::backup::catalog::RecordedRelease;
use blixard_model::author::{Release, Revision};
use blixard_model::manifest::VmSpec;
use blixard_model::types::Timestamp;
use blixard_proto::api::api_client::ApiClient;
use blixard_proto::api::{self as proto, KnownRelease};
use futures_util::{StreamExt as _, stream};
use tonic::codegen::{Body, Bytes, StdError};

/// The number of comparisons of runners that run at once. Each is a query of a host's Nix store.
const MAX_CONCURRENT_COMPARISONS: usize = 4;

/// A release that a VM has or had.
#[derive(Clone, PartialEq, Debug)]
pub struct DeployedRelease {
    pub release: KnownRelease,
    /// How it differs from the release before it. Empty if that is unknown.
    pub changes: Vec<String>,
}

/// A connection to the API.
pub trait ApiTransport:
    tonic::client::GrpcService<
        tonic::body::Body,
        Error: Into<StdError>,
        ResponseBody: Body<Data = Bytes, Error: Into<StdError> + Send> + Send + 'static,
    > + Clone
{
}

impl<T> ApiTransport for T where
    T: tonic::client::GrpcService<
            tonic::body::Body,
            Error: Into<StdError>,
            ResponseBody: Body<Data = Bytes, Error: Into<StdError> + Send> + Send + 'static,
        > + Clone
{
}

/// Returns the release that a backup or a snapshot has recorded.
pub fn recorded(release: &RecordedRelease) -> KnownRelease {
    let origin = release.origin.as_ref().map(crate::api::view::releases::of_vm);
    KnownRelease { origin, spec: release.spec.as_ref().map_or_default(ToString::to_string) }
}

/// Returns what a backup or a snapshot records of a release.
pub fn to_record(release: &KnownRelease) -> RecordedRelease {
    let origin = release.origin.as_ref().map(|origin| {
        let has_revision = !origin.short_revision.is_empty();
        let revision = has_revision.then(|| Revision { id: origin.revision.clone(), is_dirty: origin.dirty });
        Release { at: Timestamp(origin.at), person: origin.person.clone(), revision }
    });
    RecordedRelease { origin, spec: serde_json::from_str(&release.spec).ok() }
}

/// Returns the declaration of a release, unless it is unknown or this program cannot read it.
pub fn spec_of(release: &KnownRelease) -> Option<VmSpec> {
    VmSpec::parse(release.spec.as_bytes()).ok()
}

/// Returns the releases of a VM whose time is known, oldest first. `points` are its snapshots and backups.
pub async fn releases(
    client: &ApiClient<impl ApiTransport>,
    vm: &str,
    points: &[proto::VolumeBackup],
) -> Vec<KnownRelease> {
    // A cluster below feature level 12 has no releases, and neither has a VM that was removed.
    let request = proto::ListReleasesRequest { vm: vm.to_owned(), ..<_>::default() };
    let listed = client.clone().list_releases(request).await;
    merge(listed.map_or_default(|reply| reply.into_inner().releases), points)
}

/// Adds the releases that only `points` know to those that the cluster has `listed`.
fn merge(listed: Vec<KnownRelease>, points: &[proto::VolumeBackup]) -> Vec<KnownRelease> {
    let mut known: Vec<_> = listed.into_iter().filter(|release| release.origin.is_some()).collect();
    let mut forgotten = Vec::<KnownRelease>::new();
    let own = points.iter().filter(|point| point.other_cluster.is_empty());
    for recorded in own.filter_map(|point| point.release.as_ref()).filter(|release| release.origin.is_some()) {
        match known.iter_mut().chain(&mut forgotten).find(|release| release.origin == recorded.origin) {
            Some(release) if release.spec.is_empty() => release.spec.clone_from(&recorded.spec),
            Some(_) => {}
            None => forgotten.push(recorded.clone()),
        }
    }

    known.extend(forgotten);
    known.sort_by_key(deployed_at);
    known
}

/// Returns when a release was deployed, or 0.
pub fn deployed_at(release: &KnownRelease) -> u64 {
    release.origin.as_ref().map_or(0, |origin| origin.at)
}

/// Adds to each of the `releases` what it has changed. `host` compares their packages, as far as it has their runners.
pub async fn with_changes(
    client: &ApiClient<impl ApiTransport>,
    host: &str,
    releases: Vec<KnownRelease>,
) -> Vec<DeployedRelease> {
    let mut comparisons = Vec::new();
    let mut before = None;
    for release in releases {
        let after = spec_of(&release);
        let specs = std::mem::replace(&mut before, after.clone()).zip(after);
        comparisons.push(compare(client.clone(), host.to_owned(), release, specs));
    }
    stream::iter(comparisons).buffered(MAX_CONCURRENT_COMPARISONS).collect().await
}

/// Describes `release`, given the specs before and after it.
async fn compare(
    mut client: ApiClient<impl ApiTransport>,
    host: String,
    release: KnownRelease,
    specs: Option<(VmSpec, VmSpec)>,
) -> DeployedRelease {
    let Some((before, after)) = specs else { return DeployedRelease { release, changes: Vec::new() } };

    let mut changes = Vec::new();
    if let Some((old, new)) = before.runners.first().zip(after.runners.first()).filter(|(old, new)| old != new) {
        let request = proto::CompareRunnersRequest { host, before: old.to_string(), after: new.to_string() };
        changes = client.compare_runners(request).await.map_or_default(|reply| reply.into_inner().changes);
    }

    // The packages say more than "new runners".
    let before = if changes.is_empty() || before.runners.len() != after.runners.len() {
        before
    } else {
        VmSpec { runners: after.runners.clone(), ..before }
    };
    changes.extend(before.differences(&after, None).iter().map(ToString::to_string));
    DeployedRelease { release, changes }
}

#[cfg(test)]
mod tests;
