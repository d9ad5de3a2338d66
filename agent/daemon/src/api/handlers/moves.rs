//! Moves instances, with or without their volumes, and switches them to an older copy.

use std::num::NonZeroU32;
use std::time::Duration;

use blixard_core::schedule::{Capacity, UnfitReason};
use blixard_core::state::State;
use blixard_model::command::Command;
use blixard_model::limits;
use blixard_model::manifest::LiveMode;
use blixard_model::migration::AttemptPhase;
use blixard_model::refusal::{CopyRefusal, Refusal, RefusalReason};
use blixard_model::replication::VolumeHandover;
use blixard_model::types::{InstanceId, NodeId, Timestamp};
use blixard_proto::api as proto;
use blixard_proto::state::copy_date;
use tonic::Status;

use super::drain::unknown;
use super::live_migration;
use crate::api::middleware::redaction::Redaction;
use crate::api::middleware::scope::VmScope;
use crate::api::view::maintenance::end_drain_command;
use crate::api::view::standbys::target_obstacle;
use crate::api::{ApiService, check_size, parse, refusal_status};

/// A host that lacks a runner looks for it every second.
const RUNNER_REPORT_TIMEOUT: Duration = Duration::from_secs(3);

impl ApiService {
    pub(crate) async fn move_instance(&self, request: proto::MoveRequest) -> Result<proto::MoveReply, Status> {
        let command = self.move_command(&request).await?;
        let instance: InstanceId = parse(&request.instance)?;
        let reply = self.begin_move(&instance, command).await?;
        if request.is_rebalancing {
            self.await_fresh(proto::Freshness::Linearizable).await?;
            if self.read(|state, _| state.scheduling_record(&instance).chosen_node.is_some())? {
                self.change(Command::ForgetChosenNode { instance }).await?;
            }
        }
        Ok(reply)
    }

    /// Gives a host that is recorded as unable to fetch an instance's runner the time to report a copy that it has just got.
    async fn await_runner_report(&self, id: &InstanceId, node: NodeId) -> Result<(), Status> {
        let mut changes = self.handle()?.changes();
        let is_lacking = |state: &State| {
            let runner = state.next_spec(id).and_then(|spec| spec.runners.get(usize::from(id.replica)).cloned());
            state.runner_inventory(node).is_some_and(|inventory| {
                inventory.unavailable_booted.contains(id)
                    || runner.is_some_and(|runner| inventory.unavailable.contains(&runner))
            })
        };
        let reported = async {
            while self.read(|state, _| is_lacking(state))? && changes.changed().await.is_ok() {}
            Ok(())
        };
        tokio::time::timeout(RUNNER_REPORT_TIMEOUT, reported).await.unwrap_or(Ok(()))
    }

    pub(crate) async fn accept_older_copy(
        &self,
        request: proto::AcceptCopyRequest,
    ) -> Result<proto::MoveReply, Status> {
        let command = self.accept_command(&request).await?;
        self.begin_move(&parse(&request.instance)?, command).await
    }

    async fn begin_move(&self, id: &InstanceId, command: Command) -> Result<proto::MoveReply, Status> {
        let (generation, last_event) =
            self.read(|state, _| (state.instances().get(id).map(|known| known.generation), state.newest_event()))?;
        let generation = generation.unwrap_or_default().0;
        let live = matches!(command, Command::Migrate { .. });
        let with_volumes = match command {
            Command::Move { .. } => false,
            Command::Migrate { .. } => self.read(|state, _| state.volumes_on(id).is_some())?,
            _ => true,
        };
        Ok(proto::MoveReply { index: self.change(command).await?, generation, with_volumes, last_event, live })
    }

    /// Checks that the target can run the instance, and returns the command that moves it there.
    pub(crate) async fn move_command(&self, request: &proto::MoveRequest) -> Result<Command, Status> {
        let proto::MoveRequest { abandon_volumes, force, bandwidth_mib, .. } = *request;
        let instance: InstanceId = parse(&request.instance)?;
        let to = self.find_node(&request.to).await?;
        self.await_runner_report(&instance, to).await?;

        let with_volumes = self.read(|state, _| {
            let with_volumes = !abandon_volumes && state.volumes_on(&instance).is_some();
            check_move(state, &instance, to, with_volumes).map(|()| with_volumes)
        })??;
        if with_volumes && !force {
            self.check_undamaged(&instance, to)?;
        }

        let mode = match live_migration::mode(request.live()) {
            // QEMU cannot hand over a disk that it cannot flush, so the instance restarts instead.
            LiveMode::Auto if self.reports().has_failed_disk(&instance) => LiveMode::Never,
            // The source's relay would refuse to migrate damaged volumes, so the instance restarts instead.
            LiveMode::Auto if self.reports().damage_of(&instance).is_some() => LiveMode::Never,
            mode => mode,
        };
        if abandon_volumes && mode == LiveMode::Always {
            return Err(Status::invalid_argument("a live migration cannot abandon volumes"));
        }

        if !abandon_volumes && self.read(|state, _| live_migration::is_live_move(state, &instance, to, mode))?? {
            return Ok(Command::Migrate { instance, to, bandwidth_mib: NonZeroU32::new(bandwidth_mib) });
        }
        if with_volumes {
            return Ok(Command::MoveVolumes { instance, to, force, bandwidth_mib: NonZeroU32::new(bandwidth_mib) });
        }
        Ok(Command::Move { instance, to, abandon_volumes, force })
    }

    /// Refuses to copy damaged volumes to a third host, which would replace the standby that has them intact.
    fn check_undamaged(&self, id: &InstanceId, to: NodeId) -> Result<(), Status> {
        let Some(damage) = self.reports().damage_of(id) else { return Ok(()) };
        self.read(|state, _| match state.failover_standby(id).filter(|standby| standby.copy.is_current()) {
            Some(standby) if standby.node != to && state.volumes_on(id) != Some(to) => {
                Err(Status::failed_precondition(format!(
                    "the volumes of {id} are damaged: {damage}; hint: first move it to its intact copy with `blixard vm \
                     move {id} --to {}`, or add --force to copy the damage",
                    state.name_of(standby.node)
                )))
            }
            _ => Ok(()),
        })?
    }

    pub(crate) async fn end_move(&self, request: proto::CancelMoveRequest) -> Result<proto::CancelMoveReply, Status> {
        let instance: InstanceId = parse(&request.instance)?;
        self.await_fresh(proto::Freshness::Linearizable).await?;
        let (command, applied) =
            self.read(|state, raft_status| (cancellation(state, instance), raft_status.applied))?;
        let index = match command? {
            Some(command) => self.change(command).await?,
            None => applied,
        };
        Ok(proto::CancelMoveReply { index })
    }

    pub(crate) async fn accept_command(&self, request: &proto::AcceptCopyRequest) -> Result<Command, Status> {
        let instance: InstanceId = parse(&request.instance)?;
        check_size(limits::NAME, "date", request.date.len())?;
        self.await_fresh(proto::Freshness::Linearizable).await?;
        let standby = self.read(|state, _| state.instances().get(&instance).map(|known| known.standby().copied()))?;
        let standby = standby.ok_or_else(|| unknown(&instance))?;
        let standby = standby.ok_or_else(|| refuse_copy(&instance, CopyRefusal::NoCompleteCopy))?;
        // No copy is of time 0, so `apply` refuses any other date, unless it has a more important reason.
        let complete_at = standby.complete_at.filter(|at| copy_date(at.0) == request.date).unwrap_or(Timestamp(0));
        Ok(Command::AcceptCopy { instance, complete_at })
    }
}

fn refuse_copy(id: &InstanceId, why: CopyRefusal) -> Status {
    refusal_status(RefusalReason::Typed(&Refusal::Copy { instance: id.clone(), why }))
}

fn check_move(state: &State, id: &InstanceId, to: NodeId, with_volumes: bool) -> Result<(), Status> {
    let instance = state.instances().get(id).ok_or_else(|| unknown(id))?;
    let target = state.name_of(to);

    let obstacle = if with_volumes {
        // A move to the host that the volumes are leaving would cancel the move in progress, so refuse it.
        if state.volumes_on(id) == Some(to) && instance.standby().is_some_and(|standby| standby.handover.is_some()) {
            return Err(Status::failed_precondition(format!(
                "cannot move {id} to {target}: it is moving away from there; hint: run `blixard vm move {id} --cancel`"
            )));
        }
        if state.volumes_on(id) == Some(to) {
            let refusal = Refusal::MoveToSameNode { instance: id.clone(), node: state.node_ref(to) };
            return Err(refusal_status(RefusalReason::Typed(&refusal)));
        }
        target_obstacle(state, &Capacity::new(state), id, to)
    } else {
        let is_there = instance.placement.as_ref().is_some_and(|placed| placed.node == to)
            || state.migration(id).is_some_and(|migration| migration.to == to);
        // Skip the check on a node where the instance already consumes capacity, which would count twice.
        if !is_there && let Some(spec) = state.desired_spec(id) {
            Capacity::new(state).unfit_reason(state, id, to, &spec)
        } else {
            None
        }
    };

    match obstacle {
        None if with_volumes && !instance.volumes().exist => Err(refuse_copy(id, CopyRefusal::NoVolumes)),
        // The command checks the node's availability when it is applied.
        None | Some(UnfitReason::Cordoned | UnfitReason::Draining | UnfitReason::Rebooting) => Ok(()),
        Some(obstacle @ UnfitReason::NoRunner(_)) => Err(Status::failed_precondition(format!(
            "{target} cannot run {id}: {obstacle}; hint: {}",
            obstacle.remedy(id, &target)
        ))),
        Some(obstacle) => {
            let why = Redaction { scope: &VmScope::current(), state }.text(&obstacle.to_string());
            Err(Status::failed_precondition(format!("{target} cannot run {id}: {why}")))
        }
    }
}

/// Returns the command that cancels an instance's move, or `None` if the move is ending already.
fn cancellation(state: &State, instance: InstanceId) -> Result<Option<Command>, Status> {
    let source = state.running_placement(&instance).map(|placement| placement.node);
    let moves_volumes = state.standby(&instance).is_some_and(|standby| standby.handover.is_some());
    match (source, state.migration_request(&instance), state.migration(&instance)) {
        (Some(to), Some(_), _) => Ok(Some(Command::Migrate { instance, to, bandwidth_mib: None })),
        (Some(source), None, Some(migration)) if migration.phase.is_undecided() => Err(Status::failed_precondition(
            format!("cannot cancel the move of {instance}: {}", part_of_drain(state, source)),
        )),
        (_, None, Some(migration)) if migration.phase == AttemptPhase::Aborting && !moves_volumes => Ok(None),
        (_, None, Some(migration)) if migration.phase == AttemptPhase::Activating => {
            Err(Status::failed_precondition(format!(
                "cannot cancel the move of {instance}: it has already switched to {}; hint: move it back once it has arrived",
                state.name_of(migration.to)
            )))
        }
        _ => {
            let to = source_of_move(state, &instance)?;
            Ok(Some(Command::MoveVolumes { instance, to, force: false, bandwidth_mib: None }))
        }
    }
}

/// Returns why a move that the drain of `node` has started cannot be cancelled.
fn part_of_drain(state: &State, node: NodeId) -> String {
    let host = state.name_of(node);
    if state.nodes().get(&node).is_some_and(|member| member.leaving) {
        return format!("{host} is being removed; hint: wait for the move, and then move the instance again");
    }
    format!("it is part of the drain of {host}; hint: run {}", end_drain_command(state, node))
}

/// Returns the primary of an instance whose move can be cancelled.
fn source_of_move(state: &State, id: &InstanceId) -> Result<NodeId, Status> {
    let instance = state.instances().get(id).ok_or_else(|| unknown(id))?;
    let why = match (state.volumes_on(id), instance.standby().and_then(|standby| standby.handover)) {
        // The drain would start the move again.
        (Some(primary), Some(VolumeHandover::Drain)) if instance.placement.is_some() => part_of_drain(state, primary),
        (Some(primary), Some(_)) => return Ok(primary),
        (Some(primary), None) if instance.incoming_copy().is_some() => {
            format!("it has already switched to {}; hint: move it back once it has arrived", state.name_of(primary))
        }
        _ => format!("no move of its volumes is in progress; hint: run `blixard explain {id}` to see its state"),
    };
    Err(Status::failed_precondition(format!("cannot cancel the move of {id}: {why}")))
}

#[cfg(test)]
mod tests {
    use blixard_testkit::samples::{TERM, migration_samples};

    use super::*;

    #[test]
    fn a_migration_that_is_ending_can_be_cancelled_again_unless_it_has_switched() {
        let mut state = State::default();
        let mut results = Vec::new();
        for (index, entry) in (1..).zip(migration_samples()) {
            state.apply(index, TERM, &entry);
            let ending =
                state.instances().keys().filter(|id| state.migration(id).is_some_and(|one| !one.phase.is_undecided()));
            results.extend(ending.map(|id| cancellation(&state, id.clone())));
        }
        let [Err(activating), Ok(None)] = &results[..] else { panic!("{results:?}") };
        assert!(activating.message().contains("already switched to node2"), "{activating}");
    }
}
