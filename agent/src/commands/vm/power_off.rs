//! `blixard vm stop --force`: kills the instances of a VM whose stop the cluster has recorded.

use blixard_core::types::VmName;

use crate::client::Client;
use crate::error::CliError;

pub(super) async fn power_off(client: &Client, vm: &VmName) -> Result<(), CliError> {
    blixard_daemon::power_off::power_off(client, vm.as_str()).await.map_err(|error| {
        CliError::Aborted(format!(
            "{error}\nhint: the ordinary stop is still in effect; wait for it with `blixard vm stop {vm} --wait`, or \
             retry with --force"
        ))
    })
}
