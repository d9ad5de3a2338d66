//! Cordons, drains and uncordons nodes, and restarts instances.

use blixard_core::predict::forecast::{Drain, DrainKind, DrainedVolumes};
use blixard_model::command::{Command, Downtime};
use blixard_model::manifest::LiveMode;
use blixard_model::types::{Availability, Generation, InstanceId};
use blixard_proto::api as proto;
use tonic::Status;

use super::downtime::drained_volumes;
use super::live_migration;
use crate::api::{ApiService, parse};

impl ApiService {
    pub(crate) async fn change_availability(
        &self,
        request: proto::SetAvailabilityRequest,
    ) -> Result<proto::SetAvailabilityReply, Status> {
        let availability = availability(&request);
        let node = self.find_node(&request.name).await?;
        let abandon_volumes = request.abandon_volumes;
        let volumes = volumes(&request)?;
        let mode = live_migration::mode(request.live());

        let accepted = request.accepted_downtime.as_ref();
        let drain = Drain { kind: DrainKind::Drain(node), volumes, live: mode };
        let downtime = match availability {
            Availability::Active | Availability::Cordoned => Downtime::None,
            // A host that is shutting down shows no plan to a user, so its drain accepts all downtime.
            Availability::Rebooting if accepted.is_none() && !request.with_volumes => {
                self.check_drain(drain, mode, Some(&proto::AcceptedDowntime::default())).await?;
                Downtime::All
            }
            _ => self.check_drain(drain, mode, accepted).await?,
        };

        // The drain of a shutdown continues with the mode of any drain that is in progress.
        if availability.is_draining() && (downtime != Downtime::All || request.live() != proto::Live::Auto) {
            self.set_live_mode(Some(node), mode).await?;
        }

        let command = Command::SetAvailability { node, availability, abandon_volumes };
        let index = self.change_with_downtime(command, Some(node), downtime, volumes).await;
        if index.is_err() && !self.read(|state, _| state.is_evacuating(node))? {
            // No drain is in progress, so reset the mode, which would otherwise apply to a later drain.
            _ = self.set_live_mode(Some(node), LiveMode::Auto).await;
        }
        Ok(proto::SetAvailabilityReply { index: index? })
    }

    pub(crate) async fn restart(
        &self,
        request: proto::RestartInstanceRequest,
    ) -> Result<proto::RestartInstanceReply, Status> {
        let instance: InstanceId = parse(&request.instance)?;
        let generation = self.read(|state, _| state.instances().get(&instance).map(|known| known.generation))?;
        let generation = generation.ok_or_else(|| unknown(&instance))?;
        let index = match request.exited_generation {
            0 => self.change(Command::Restart { instance, force: request.force }).await?,
            exited => self.start_exited(&instance, Generation(exited)).await?,
        };
        Ok(proto::RestartInstanceReply { index, generation: generation.0, budgeted: true })
    }
}

pub(crate) fn availability(request: &proto::SetAvailabilityRequest) -> Availability {
    match request.availability() {
        proto::Availability::Active => Availability::Active,
        proto::Availability::Cordoned => Availability::Cordoned,
        proto::Availability::Draining => Availability::Draining,
        proto::Availability::Rebooting => Availability::Rebooting,
    }
}

/// Returns what the requested drain does with volumes.
pub(crate) fn volumes(request: &proto::SetAvailabilityRequest) -> Result<DrainedVolumes, Status> {
    if request.with_volumes && (request.abandon_volumes || !availability(request).is_draining()) {
        return Err(Status::invalid_argument("with_volumes requires a drain that does not abandon volumes"));
    }
    Ok(drained_volumes(request.with_volumes, request.abandon_volumes))
}

pub(crate) fn unknown(instance: &InstanceId) -> Status {
    Status::not_found(format!("instance {instance} not found; hint: run `blixard vm ls` to list the instances"))
}
