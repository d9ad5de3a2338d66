//! Changes an existing VM.

use std::time::{Duration, Instant};

use blixard_core::state::State;
use blixard_model::command::Command;
use blixard_model::health::Health;
use blixard_model::types::{Generation, InstanceId, VmName};
use blixard_proto::api::Freshness;
use tonic::{Code, Status};

use crate::api::ApiService;

/// Timeout for a host to confirm the stop of an instance that has already exited.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns whether an instance of a stopped VM had exited on its own, and its host has yet to confirm the stop.
fn is_clearing_exit(state: &State, name: &VmName) -> bool {
    let mut placements = state.instances_of(name).filter_map(|(id, _)| state.placement(id));
    placements.any(|placement| placement.stopping && placement.is_finished() && state.is_alive(placement.node))
        && state.vm(name).is_some_and(|vm| !vm.running)
}

/// Where an instance is that has exited and is still down.
enum Exited {
    OnHost,
    /// It has left its host, and so have all other replicas.
    AllUnplaced,
    Unplaced,
}

/// Returns `None` if the instance has been started or stopped since its exit in `generation`.
fn exited(state: &State, id: &InstanceId, generation: Generation) -> Option<Exited> {
    let instance = state.instances().get(id)?;
    if let Some(placement) = &instance.placement {
        let is_down = !placement.stopping && matches!(placement.health(), Health::Stopped | Health::Exited(_));
        return (is_down && placement.unit.generation == generation).then_some(Exited::OnHost);
    }
    let spec = state.desired_spec(id)?;
    if instance.generation != generation || instance.final_exit(id, &spec).is_none() {
        return None;
    }
    let has_spares = state.runs_everywhere(&id.vm);
    let are_all_down = state
        .instances_of(&id.vm)
        .all(|(id, replica)| replica.placement.is_none() && (has_spares || replica.final_exit(id, &spec).is_some()));
    Some(if are_all_down { Exited::AllUnplaced } else { Exited::Unplaced })
}

impl ApiService {
    /// Runs an instance again that has exited in `generation`. Returns the log index, or 0 if nothing was left to do.
    pub(crate) async fn start_exited(&self, id: &InstanceId, generation: Generation) -> Result<u64, Status> {
        let _starting = self.starting.lock().await;
        let vm = &id.vm;
        match self.find_exited(id, generation).await? {
            None => Ok(0),
            Some(Exited::OnHost) => {
                let restarted = self.change(Command::Restart { instance: id.clone(), force: false }).await;
                let is_overtaken = restarted.is_err() && matches!(self.find_exited(id, generation).await, Ok(None));
                if is_overtaken { Ok(0) } else { restarted }
            }
            // An instance without a host cannot be restarted. Only a stop of its whole VM clears its exit.
            Some(Exited::AllUnplaced) => {
                self.change(Command::SetVmRunning { name: vm.clone(), running: false }).await?;
                self.change(Command::SetVmRunning { name: vm.clone(), running: true }).await
            }
            Some(Exited::Unplaced) => Err(Status::failed_precondition(format!(
                "cannot start {id} alone: it has exited and has left its host; hint: stop all replicas with \
                 `blixard vm stop {vm} --wait`, then run `blixard vm start {vm}`"
            ))),
        }
    }

    async fn find_exited(&self, id: &InstanceId, generation: Generation) -> Result<Option<Exited>, Status> {
        self.await_fresh(Freshness::Linearizable).await?;
        self.read(|state, _| exited(state, id, generation))
    }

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
        // Only a refusal is replaced. Any other error may mean that the change was applied, and carries its own advice.
        if error.code() != Code::FailedPrecondition {
            return error;
        }
        let Ok(instance) = name.as_str().parse::<InstanceId>() else { return error };

        match self.read(|state, _| state.vm(name).is_none() && state.vm(&instance.vm).is_some()) {
            Ok(true) => Status::failed_precondition(format!(
                "{name} is an instance, not a VM; hint: specify the VM {}",
                instance.vm
            )),
            _ => error,
        }
    }
}
