//! Changes an existing VM.

use std::time::{Duration, Instant};

use blixard_core::command::Command;
use blixard_core::state::State;
use blixard_core::types::{InstanceId, VmName};
use tonic::{Code, Status};

use crate::api::Service;

/// Timeout for a host to confirm the stop of an instance that has already exited.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns whether an instance of a stopped VM had exited on its own, and its host has yet to confirm the stop.
fn is_clearing_exit(state: &State, name: &VmName) -> bool {
    let mut placements = state.instances_of(name).filter_map(|(id, _)| state.placement(id));
    placements.any(|placement| placement.stopping && placement.is_finished() && state.is_alive(placement.node))
        && state.vm(name).is_some_and(|vm| !vm.running)
}

impl Service {
    /// Delays a start until the previous stop has cleared the VM's exits. Those instances would otherwise stay down.
    pub(crate) async fn wait_until_exits_are_cleared(&self, name: &VmName) -> Result<(), Status> {
        let began = Instant::now();
        while self.read(|state, _| is_clearing_exit(state, name))? {
            if began.elapsed() > STOP_TIMEOUT {
                return Err(Status::failed_precondition(format!(
                    "cannot start {name}: it is still stopping; hint: first run `blixard vm stop {name} --wait`"
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Proposes a command for the VM `name`.
    pub(crate) async fn change_vm(&self, name: &VmName, command: Command) -> Result<u64, Status> {
        self.change(command).await.map_err(|error| self.vm_error(name, error))
    }

    /// Returns `error`, or an error that names the VM if `name` is an instance name, as shown in tables.
    pub(crate) fn vm_error(&self, name: &VmName, error: Status) -> Status {
        // Any other error may mean that the change was applied, and carries its own advice.
        let is_refused = error.code() == Code::FailedPrecondition;
        let Some(instance) = name.as_str().parse::<InstanceId>().ok().filter(|_| is_refused) else { return error };
        match self.read(|state, _| state.vm(name).is_none() && state.vm(&instance.vm).is_some()) {
            Ok(true) => Status::failed_precondition(format!(
                "{name} is an instance, not a VM; hint: specify the VM {}",
                instance.vm
            )),
            _ => error,
        }
    }
}
