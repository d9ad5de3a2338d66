//! Cordons, drains and uncordons nodes; moves and restarts instances.

use blixard_core::command::Command;
use blixard_core::schedule::admission::BUDGETED_REQUESTS_SINCE;
use blixard_core::schedule::{Capacity, UnfitReason};
use blixard_core::state::Downtime;
use blixard_core::types::{Availability, Generation, InstanceId};
use blixard_proto::api as proto;
use tonic::Status;

use super::{Api, parse};

impl Api {
    pub(super) async fn change_availability(
        &self,
        request: proto::SetAvailabilityRequest,
    ) -> Result<proto::SetAvailabilityReply, Status> {
        let availability = availability(&request);
        let node = self.find_node(&request.name).await?;
        let abandon_volumes = request.abandon_volumes;
        let shown = request.accepted_downtime.as_ref();
        let downtime = match availability {
            Availability::Active | Availability::Cordoned => Downtime::None,
            // A host that is shutting down shows no plan.
            Availability::Rebooting if shown.is_none() => Downtime::All,
            _ => self.planned_downtime(shown, &[node].into(), abandon_volumes)?,
        };
        let command = Command::SetAvailability { node, availability, abandon_volumes };
        let index = self.change_with_downtime(command, Some(node), downtime).await?;
        Ok(proto::SetAvailabilityReply { index })
    }

    pub(super) async fn restart(
        &self,
        request: proto::RestartInstanceRequest,
    ) -> Result<proto::RestartInstanceReply, Status> {
        let instance: InstanceId = parse(&request.instance)?;
        let generation = self.read(|state, _| state.instances().get(&instance).map(|known| known.generation))?;
        let generation = generation.ok_or_else(|| unknown(&instance))?;
        let budgeted = self.is_budgeted()?;
        let index = self.change(Command::Restart { instance, force: request.force && budgeted }).await?;
        Ok(proto::RestartInstanceReply { index, generation: generation.0, budgeted })
    }

    /// Returns whether the leader checks moves and restarts. If not, `force` must not raise the feature level.
    fn is_budgeted(&self) -> Result<bool, Status> {
        self.read(|state, _| state.level() >= Some(BUDGETED_REQUESTS_SINCE))
    }

    pub(super) async fn move_instance(&self, request: proto::MoveRequest) -> Result<proto::MoveReply, Status> {
        let (command, generation) = self.move_command(&request).await?;
        let index = self.change(command).await?;
        Ok(proto::MoveReply { index, generation: generation.0 })
    }

    /// Checks that the target can run the instance. Returns the command, and the instance's current generation.
    pub(super) async fn move_command(&self, request: &proto::MoveRequest) -> Result<(Command, Generation), Status> {
        let instance: InstanceId = parse(&request.instance)?;
        let to = self.find_node(&request.to).await?;
        let (generation, obstacle) = self.read(|state, _| {
            let known = state.instances().get(&instance);
            // Skip the check on the instance's current node, where it already consumes capacity.
            let is_there = known.and_then(|known| known.placement.as_ref()).is_some_and(|placed| placed.node == to);
            let spec = state.desired_spec(&instance).filter(|_| !is_there);
            let obstacle = spec.and_then(|spec| Capacity::new(state).unfit_reason(state, to, &spec));
            (known.map(|known| known.generation), obstacle)
        })?;
        let generation = generation.ok_or_else(|| unknown(&instance))?;
        // The command checks the node's availability when it is applied.
        let suits = |obstacle: &UnfitReason| {
            matches!(obstacle, UnfitReason::Cordoned | UnfitReason::Draining | UnfitReason::Rebooting)
        };
        if let Some(obstacle) = obstacle.filter(|obstacle| !suits(obstacle)) {
            return Err(Status::failed_precondition(format!("{} cannot run {instance}: {obstacle}", request.to)));
        }
        let abandon_volumes = request.abandon_volumes;
        let force = request.force && self.is_budgeted()?;
        Ok((Command::Move { instance, to, abandon_volumes, force }, generation))
    }
}

pub(super) fn availability(request: &proto::SetAvailabilityRequest) -> Availability {
    match request.availability() {
        proto::Availability::Active => Availability::Active,
        proto::Availability::Cordoned => Availability::Cordoned,
        proto::Availability::Draining => Availability::Draining,
        proto::Availability::Rebooting => Availability::Rebooting,
    }
}

fn unknown(instance: &InstanceId) -> Status {
    Status::not_found(format!("instance {instance} not found; hint: run `blixard vm ls` to list the instances"))
}
