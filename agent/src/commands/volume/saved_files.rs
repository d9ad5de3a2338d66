//! `blixard volume delete-saved-files`.

use blixard_model::types::InstanceId;
use blixard_proto::api as proto;
use clap::Args;

use crate::client::connect;
use crate::error::{CliError, CliResult};
use crate::options::WriteOptions;

#[derive(Args, Debug)]
pub struct DeleteSavedFilesArgs {
    /// Removed instance, as `blixard volume ls` shows it, such as web-0
    instance: InstanceId,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn delete(DeleteSavedFilesArgs { instance, options }: &DeleteSavedFilesArgs) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let request = proto::DeleteSavedFilesRequest { instance: instance.to_string() };
    client.delete_saved_files(request).await.map_err(CliError::Rpc)?;
    options.output.print_message(&format!("the saved files of {instance} are deleted"))
}
