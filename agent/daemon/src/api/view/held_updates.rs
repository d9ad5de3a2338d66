//! The texts of updates that a host holds.

use blixard_core::state::{State, UpdateHold};
use blixard_model::runner_history::HoldCause;
use blixard_model::types::{InstanceId, VmName};
use blixard_model::untrusted;
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};

/// Maximum length of a guest's directory in a message.
const MAX_DIRECTORY_BYTES: usize = 200;

/// Returns the problem of a VM whose declared runner a host has refused, with a command for each way forward.
pub fn problem(state: &State, vm: &VmName) -> Option<Problem> {
    let hold = state.update_hold(vm)?;
    let id = InstanceId { vm: vm.clone(), replica: hold.replica };
    let outcome = match state.running_placement(&id) {
        Some(placement) if placement.is_refused => format!("; {id} is down until then"),
        Some(placement) if placement.unit.runner == hold.data_runner => format!("; {id} keeps its runner"),
        _ => String::new(),
    };

    let restore = if state.volumes_on(&id).is_some() {
        format!(
            "; to start it on its own data, run `blixard volume restore {id} --restart --at NAME` with a backup from \
             its time, which `blixard volume backups {id}` lists"
        )
    } else {
        String::new()
    };
    let hint = match hold.cause {
        HoldCause::EarlierRunner => format!(
            "to keep its runner, {}, deploy its configuration again or a new one; to start the \
             declared runner on this data, run `blixard vm rollback {vm}`{restore}",
            hold.data_runner
        ),
        HoldCause::UnusedDirectory(_) => format!(
            "to keep using the data, deploy a configuration with the same directory; once the data is migrated or no \
             longer needed, run `blixard vm update {vm}`"
        ),
    };
    let message = format!("the update of {vm} waits for a decision, because {}{outcome}", reason(hold));
    Some(Problem::new(ProblemCode::UpdateHeld, Subject::Vm(vm.as_str()), message, hint))
}

/// Returns why an instance is down, if its host has refused its runner.
pub fn refusal(state: &State, id: &InstanceId) -> Option<String> {
    let is_refused = state.running_placement(id)?.is_refused;
    let hold = state.update_hold(&id.vm).filter(|_| is_refused)?;
    Some(format!("not started, because {}; hint: see the problem `update-held` in `blixard status`", reason(hold)))
}

/// Returns why an update is held.
pub fn reason(hold: &UpdateHold) -> String {
    match &hold.cause {
        HoldCause::EarlierRunner => "it has moved on from the declared runner to another one".to_owned(),
        HoldCause::UnusedDirectory(path) => {
            format!(
                "the declared runner would leave the data in {} behind",
                untrusted::abbreviate(path, MAX_DIRECTORY_BYTES)
            )
        }
    }
}
