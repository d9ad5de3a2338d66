//! `blixard volume delete-copy` and `restore-copy`.

use blixard_daemon::volume_jobs::JobId;
use blixard_host::volumes::set_aside::instance_of;
use blixard_model::types::NodeName;
use blixard_proto::api as proto;
use blixard_proto::state::VolumeOperation;
use clap::Args;

use super::request::{Place, VolumeJobRequest};
use crate::confirm::ConfirmOptions;
use crate::error::{CliError, CliResult};
use crate::options::{WaitByDefault, WriteOptions};

#[derive(Args, Debug)]
pub struct CopyArgs {
    /// Directory of the copy, as `blixard volume ls` shows it, such as db-0.given-up-1
    directory: String,
    /// Host that has the directory
    #[arg(long, value_name = "HOST")]
    on: NodeName,
    #[command(flatten)]
    wait: WaitByDefault,
    #[command(flatten)]
    options: WriteOptions,
}

#[derive(Args, Debug)]
pub struct RestoreCopyArgs {
    #[command(flatten)]
    copy: CopyArgs,
    /// Restart the instance with the copy, or start it if it is stopped
    #[arg(long)]
    restart: bool,
    #[command(flatten)]
    confirm: ConfirmOptions,
}

impl CopyArgs {
    fn request(&self, operation: VolumeOperation) -> Result<VolumeJobRequest, CliError> {
        let instance = instance_of(&self.directory).ok_or_else(|| CliError::NotSetAside(self.directory.clone()))?;
        let spec =
            proto::VolumeJobSpec { name: self.directory.clone(), ..proto::VolumeJobSpec::new(operation, &instance) };
        Ok(VolumeJobRequest { host: self.on.to_string(), id: JobId::random(), spec })
    }

    fn place(&self) -> Place {
        Place::Units(Some(self.on.clone()), String::new())
    }
}

pub async fn delete(args: &CopyArgs) -> CliResult {
    args.place().run_all(vec![args.request(VolumeOperation::DeleteCopy)?], args.wait.into(), &args.options).await
}

pub async fn restore(args: &RestoreCopyArgs) -> CliResult {
    let mut request = args.copy.request(VolumeOperation::RestoreCopy)?;
    request.spec.restart = args.restart;
    let what = format!("restore {}", args.copy.directory);
    args.copy.place().replace(vec![request], &what, args.confirm, args.copy.wait, &args.copy.options).await
}
