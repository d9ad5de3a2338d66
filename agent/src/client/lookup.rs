//! Looks up the cluster status, the volumes, and instances by name.

use std::path::Path;

use blixard_proto::api as proto;

use crate::client::{Client, connect, stall};
use crate::error::CliError;
use crate::options::ReadOptions;

pub async fn read_status(client: &mut Client, freshness: proto::Freshness) -> Result<proto::StatusReply, CliError> {
    let request = proto::StatusRequest { freshness: freshness.into() };
    Ok(client.status(request).await.map_err(CliError::Rpc)?.into_inner())
}

/// Like [`read_status`], on a connection of its own. Fails if the agent has stalled.
pub async fn status_at(socket: &Path, freshness: proto::Freshness) -> Result<proto::StatusReply, CliError> {
    let request = proto::StatusRequest { freshness: freshness.into() };
    stall::call(socket, async |mut client| client.status(request).await).await
}

pub async fn get_status(options: &ReadOptions) -> Result<proto::StatusReply, CliError> {
    status_at(options.path(), options.freshness()).await
}

pub async fn volumes_at(socket: &Path, freshness: proto::Freshness) -> Result<Vec<proto::Volumes>, CliError> {
    let mut client = connect(socket).await.map_err(CliError::Connect)?;
    let request = proto::ListVolumesRequest { freshness: freshness.into() };
    Ok(client.list_volumes(request).await.map_err(CliError::Rpc)?.into_inner().volumes)
}

/// Returns the instance called `name`, or else all instances of the VM called `name`. A name such as `web-0` can be both,
/// and only the instances of that VM have other names.
pub fn named(instances: Vec<proto::Instance>, name: &str) -> Result<Vec<proto::Instance>, CliError> {
    let is_instance = instances.iter().any(|one| one.name == name);
    let is_meant = |one: &proto::Instance| if is_instance { one.name == name } else { one.vm == name };
    let named: Vec<_> = instances.into_iter().filter(is_meant).collect();
    if named.is_empty() { Err(CliError::UnknownVm { name: name.to_owned() }) } else { Ok(named) }
}

/// Like [`named`], but fetches the instances from the cluster.
pub async fn find(
    client: &mut Client,
    name: &str,
    freshness: proto::Freshness,
) -> Result<Vec<proto::Instance>, CliError> {
    named(read_status(client, freshness).await?.instances, name)
}

/// Returns the instance called `name`, or the only instance of the VM called `name`.
pub async fn only_instance(client: &mut Client, name: &str) -> Result<proto::Instance, CliError> {
    let mut found = find(client, name, proto::Freshness::Stale).await?;
    if found.len() > 1 {
        let names: Vec<_> = found.into_iter().map(|instance| instance.name).collect();
        return Err(CliError::AmbiguousInstance { vm: name.to_owned(), names: names.join(", ") });
    }
    Ok(found.remove(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_of_both_an_instance_and_a_vm_selects_only_the_instance() {
        let first_of = |vm: &str| proto::Instance { vm: vm.to_owned(), name: format!("{vm}-0"), ..<_>::default() };
        let instances = ["app", "app-0", "pg-16"].map(first_of);
        assert_eq!(named(instances.to_vec(), "app-0").unwrap(), instances[..1]);
        assert_eq!(named(instances.to_vec(), "pg-16").unwrap(), instances[2..]);
    }
}
