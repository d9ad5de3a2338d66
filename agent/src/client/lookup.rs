//! Looks up the cluster status, and instances by name.

use blixard_proto::api as proto;

use crate::client::{Client, connect};
use crate::error::CliError;
use crate::options::ReadOptions;

pub async fn get_status(options: &ReadOptions) -> Result<proto::StatusReply, CliError> {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::StatusRequest { freshness: options.freshness().into() };
    let reply = client.status(request).await.map_err(CliError::Rpc)?;
    Ok(reply.into_inner())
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
    let request = proto::StatusRequest { freshness: freshness.into() };
    let status = client.status(request).await.map_err(CliError::Rpc)?.into_inner();
    named(status.instances, name)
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
