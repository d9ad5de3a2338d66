//! `blixard volume accept-copy`.

use std::process::ExitCode;

use blixard_proto::api as proto;
use blixard_proto::api::plan_operation_request::Operation;
use clap::Args;

use crate::client::connect;
use crate::client::handover::AwaitedHandover;
use crate::client::lookup::only_instance;
use crate::confirm::ConfirmOptions;
use crate::error::{CliError, CliResult};
use crate::options::{WaitByDefault, WriteOptions};

#[derive(Args, Debug)]
pub struct AcceptCopyArgs {
    /// Name of an instance, such as db-0, or of a VM that has one instance
    instance: String,
    /// Date of the copy, exactly as `blixard status` prints it
    #[arg(long, value_name = "DATE")]
    date: String,
    #[command(flatten)]
    wait: WaitByDefault,
    #[command(flatten)]
    confirm: ConfirmOptions,
    #[command(flatten)]
    options: WriteOptions,
}

pub async fn accept_copy(AcceptCopyArgs { instance, date, wait, confirm, options }: &AcceptCopyArgs) -> CliResult {
    let mut client = connect(options.path()).await.map_err(CliError::Connect)?;
    let proto::Instance { name, standby, .. } = only_instance(&mut client, instance).await?;

    let request = proto::AcceptCopyRequest { instance: name.clone(), date: date.clone() };
    let what = format!("accept an older copy of {name}");
    let operation = Operation::AcceptCopy(request.clone());
    if confirm.confirm(&mut client, &what, operation, options.output).await?.is_none() {
        return Ok(ExitCode::SUCCESS);
    }

    let begun = client.accept_copy(request).await.map_err(CliError::Rpc)?.into_inner();
    if wait.waits()
        && let Some(standby) = standby
    {
        return AwaitedHandover { name: &name, to: &standby.host, begun }.wait(options).await;
    }
    options.output.print_message(&format!("{name} continues from the copy of {date}"))
}
