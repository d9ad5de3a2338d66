//! `blixard vm adopt --undo`: lets microvm.nix start an adopted VM again, once the cluster cannot run it.

use blixard_daemon::config::Config;
use blixard_host::import::adopt::AdoptError;
use blixard_host::import::adopt::record::AdoptionRecord;
use blixard_host::import::adopt::source::SourceName;
use blixard_host::volumes::VolumeDir;
use blixard_model::types::VmName;
use blixard_proto::api as proto;

use crate::client::lookup::status_at;
use crate::error::{CliError, CliResult};
use crate::manifest_file::read_manifest;
use crate::options::WriteOptions;

pub async fn undo(source: &SourceName, config: &Config, options: &WriteOptions) -> CliResult {
    let name = source.as_str();
    let record = AdoptionRecord::of(&VolumeDir::new(&config.node.data_dir), source);
    let vm = record.read().and_then(|vm| vm.ok_or_else(|| AdoptError::NotAdopted(name.to_owned())));
    let vm = vm.map_err(CliError::Adopt)?;
    // The agent may not have submitted this host's manifest yet. An amendment of it has the same VMs.
    if let Some(own) = &config.manifest
        && read_manifest(&own.path)?.1.vms.contains_key(&vm)
    {
        return Err(CliError::Adopt(AdoptError::StillDeclared(vm)));
    }
    let status = status_at(options.path(), proto::Freshness::Linearizable).await?;
    ensure_absent(&status, vm).and_then(|()| record.remove()).map_err(CliError::Adopt)?;
    options.output.print_message(&format!(
        "microvm.nix may start {name} again, with its data as of the adoption: `systemctl start microvm@{name}`\n\
         Before you declare it in the cluster, adopt it again."
    ))
}

fn ensure_absent(status: &proto::StatusReply, vm: VmName) -> Result<(), AdoptError> {
    if !status.cluster.as_ref().is_some_and(|cluster| cluster.confirmed) {
        return Err(AdoptError::NoQuorum(vm));
    }
    match status.instances.iter().find(|instance| instance.vm == vm.as_str()) {
        None => Ok(()),
        Some(instance) if instance.owner.is_empty() => Err(AdoptError::StillStopping(vm)),
        Some(_) => Err(AdoptError::StillDeclared(vm)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_confirmed_status_without_the_vm_allows_the_undo() {
        let check = |confirmed, vm: &str, owner: &str| {
            let status = proto::StatusReply {
                cluster: Some(proto::Cluster { confirmed, ..<_>::default() }),
                instances: vec![proto::Instance { vm: vm.to_owned(), owner: owner.to_owned(), ..<_>::default() }],
                ..<_>::default()
            };
            ensure_absent(&status, "web".parse().unwrap())
        };
        assert!(check(true, "db", "manifest").is_ok());
        assert!(matches!(check(false, "db", "manifest"), Err(AdoptError::NoQuorum(_))));
        assert!(matches!(check(true, "web", "manifest"), Err(AdoptError::StillDeclared(_))));
        assert!(matches!(check(true, "web", ""), Err(AdoptError::StillStopping(_))));
    }
}
