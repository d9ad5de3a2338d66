//! `blixard vm move --outdated`.

use std::process::ExitCode;

use blixard_proto::api as proto;

use crate::client::Client;
use crate::client::lookup::read_status;
use crate::confirm::ConfirmOptions;
use crate::error::{CliError, CliResult};
use crate::options::WriteOptions;

/// Passes the outdated instances that can migrate to `move_named`. Fails if any is, or would be, still outdated afterwards.
pub(super) async fn migrate(
    mut client: Client,
    options: &WriteOptions,
    confirm: ConfirmOptions,
    move_named: impl AsyncFnOnce(Vec<String>) -> CliResult,
) -> CliResult {
    let mobile = outdated(&mut client, |hypervisor| hypervisor.can_migrate).await?;
    let has_moves = !mobile.is_empty();
    if has_moves {
        let code = move_named(mobile).await?;
        if code != ExitCode::SUCCESS {
            return Ok(code);
        }
    }
    match &outdated(&mut client, |hypervisor| !(confirm.dry_run && hypervisor.can_migrate)).await?[..] {
        [] if has_moves => Ok(ExitCode::SUCCESS),
        [] => options.output.print_message("no guest runs on an outdated QEMU"),
        left => Err(CliError::Aborted(format!(
            "cannot migrate {} to the new QEMU\n\
             hint: see `blixard events --vm {first}` for a failed attempt, or else `blixard explain {first}`; if the new QEMU \
             can start, run `blixard vm restart {first}`, which `blixard vm rollback` undoes",
            left.join(", "),
            first = left[0]
        ))),
    }
}

async fn outdated(
    client: &mut Client,
    is_wanted: impl Fn(proto::OutdatedHypervisor) -> bool,
) -> Result<Vec<String>, CliError> {
    let instances = read_status(client, proto::Freshness::Linearizable).await?.instances.into_iter();
    Ok(instances.filter(|one| one.outdated_hypervisor.is_some_and(&is_wanted)).map(|one| one.name).collect())
}
