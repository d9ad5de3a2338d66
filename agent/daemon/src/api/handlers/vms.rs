//! Changes an existing VM.

use blixard_core::command::Command;
use blixard_core::types::{InstanceId, VmName};
use tonic::{Code, Status};

use crate::api::Service;

impl Service {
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
