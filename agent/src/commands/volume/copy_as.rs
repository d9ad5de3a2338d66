//! `--as` and `--replace`, with which a restore or rollback gives the volumes to another VM.

use blixard_model::types::VmName;
use blixard_proto::api::Freshness;
use blixard_proto::state::{VolumeOperation, VolumeState};
use clap::Args;

use super::list_volumes;
use super::request::{Access, Place, VolumeJobRequest, only, stale_status};
use crate::error::CliError;
use crate::options::WriteOptions;

#[derive(Args, Debug)]
pub struct CopyAsArgs {
    /// Give the volumes to this other VM, and leave the original unchanged
    #[arg(long = "as", value_name = "VM", conflicts_with = "restart")]
    copy: Option<VmName>,
    /// With --as: set aside any volumes of the other VM, which must be stopped
    #[arg(long, requires = "copy", conflicts_with = "restart")]
    replace: bool,
}

impl CopyAsArgs {
    /// Returns the request to restore or roll back `name`. A replacement runs on the host of the volumes that it replaces.
    pub async fn request(
        &self,
        place: &Place,
        operation: VolumeOperation,
        name: &str,
        options: &WriteOptions,
    ) -> Result<VolumeJobRequest, CliError> {
        let access = if self.copy.is_some() { Access::Copy } else { Access::Original };
        let mut request = only(place.requests_for_backups(operation, name, access, options).await?, name)?;
        let Some(vm) = &self.copy else { return Ok(request) };
        request.spec.restore_as = vm.to_string();
        request.spec.replace = (self.replace || operation == VolumeOperation::Rollback).then_some(self.replace);
        if self.replace && place.host().is_none() {
            let recipient = request.spec.recipient();
            let mut known = list_volumes(options, Freshness::Linearizable).await?;
            known.retain(|found| found.instance == recipient && found.state() != Some(VolumeState::Unused));
            let status = stale_status(options).await?;
            let declared = status.instances.into_iter().find(|shown| shown.name == recipient);
            let assigned = declared.map(|shown| shown.volumes_host).filter(|host| !host.is_empty());
            // Any other host refuses the job, and says what to do about a lost one.
            let is_reachable = |home: &String| status.nodes.iter().any(|host| host.name == *home && host.alive);
            if let Some(home) = known.pop().map(|found| found.node).or(assigned).filter(is_reachable) {
                request.host = home;
            }
        }
        Ok(request)
    }

    /// Returns the operation in words, if it makes a copy of `name`.
    pub fn describe(&self, name: &str) -> Option<String> {
        self.copy.as_ref().map(|vm| format!("copy the volumes of {name} to {vm}"))
    }
}
