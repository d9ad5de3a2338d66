//! `blixard volume delete-copy` and `restore-copy`.

use blixard_core::types::NodeName;
use blixard_daemon::volume_jobs::JobId;
use blixard_host::volumes::set_aside::instance_of;
use blixard_proto::api as proto;
use blixard_proto::state::VolumeOperation;
use clap::Args;

use super::request::{Place, Request};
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
}

impl CopyArgs {
    fn request(&self, operation: VolumeOperation) -> Result<Request, CliError> {
        let instance = instance_of(&self.directory).ok_or_else(|| CliError::NotSetAside(self.directory.clone()))?;
        let spec =
            proto::VolumeJobSpec { name: self.directory.clone(), ..proto::VolumeJobSpec::new(operation, &instance) };
        Ok(Request { host: self.on.to_string(), id: JobId::random(), spec })
    }

    async fn run(&self, request: Request) -> CliResult {
        Place::Units(Some(self.on.clone()), String::new()).run_all(vec![request], self.wait.into(), &self.options).await
    }
}

pub async fn delete(args: &CopyArgs) -> CliResult {
    args.run(args.request(VolumeOperation::DeleteCopy)?).await
}

pub async fn restore(args: &RestoreCopyArgs) -> CliResult {
    let mut request = args.copy.request(VolumeOperation::RestoreCopy)?;
    request.spec.restart = args.restart;
    args.copy.run(request).await
}
