//! Starts drains, removals and rolling reboots, and records which VMs they may leave down.

use std::collections::BTreeSet;

use blixard_core::predict::forecast::{Drain, DrainKind, DrainedVolumes, ForecastError, drain_plan};
use blixard_core::state::State;
use blixard_model::command::{Command, Downtime};
use blixard_model::limits;
use blixard_model::manifest::LiveMode;
use blixard_model::types::NodeId;
use blixard_proto::api as proto;
use tonic::Status;

use super::live_migration;
use super::what_if::{failure, forecast_of};
use crate::api::view::plans::reboot_order;
use crate::api::{ApiService, check_size, parse};

pub(crate) fn drained_volumes(moves: bool, abandons: bool) -> DrainedVolumes {
    match (moves, abandons) {
        (_, true) => DrainedVolumes::Abandon,
        (true, false) => DrainedVolumes::Move,
        (false, false) => DrainedVolumes::Stay,
    }
}

/// Returns what a rolling reboot does with volumes. One that is extended or resumed keeps moving them.
pub(crate) fn rebooted_volumes(state: &State, request: &proto::BeginRebootsRequest) -> DrainedVolumes {
    drained_volumes(request.with_volumes || state.rolling_reboot().is_some_and(|reboots| reboots.moves_volumes), false)
}

/// Returns whether a rolling reboot migrates guests live. One that is extended or resumed keeps its mode.
pub(crate) fn rebooted_live_mode(state: &State, request: &proto::BeginRebootsRequest) -> LiveMode {
    live_migration::mode(request.live()).or(state.rolling_reboot().map_or_default(|reboots| reboots.live_mode))
}

impl ApiService {
    pub(crate) async fn start_reboots(&self, request: proto::BeginRebootsRequest) -> Result<u64, Status> {
        let nodes = self.find_nodes(&request.nodes).await?;
        let drain = self.read(|state, raft_status| Drain {
            kind: DrainKind::Reboot(reboot_order(state, raft_status, &nodes)),
            volumes: rebooted_volumes(state, &request),
            live: rebooted_live_mode(state, &request),
        })?;
        let Drain { volumes, live: mode, .. } = drain;
        let downtime =
            self.check_drain(drain, live_migration::mode(request.live()), request.accepted_downtime.as_ref()).await?;
        let index = self.change_with_downtime(Command::BeginReboots { nodes }, None, downtime, volumes).await?;
        self.set_live_mode(None, mode).await.map(|()| index)
    }

    /// Returns the hosts that a request for a rolling reboot names.
    pub(crate) async fn find_nodes(&self, names: &[String]) -> Result<BTreeSet<NodeId>, Status> {
        check_size(limits::REBOOT_HOSTS, "nodes", names.len())?;
        let mut nodes = BTreeSet::new();
        for name in BTreeSet::from_iter(names) {
            nodes.insert(self.find_node(name).await?);
        }
        Ok(nodes)
    }

    pub(crate) async fn start_removal(
        &self,
        request: proto::RemoveNodeRequest,
    ) -> Result<proto::RemoveNodeReply, Status> {
        let proto::RemoveNodeRequest { name, dead, abandon_volumes, accepted_downtime } = request;
        let node = self.find_node(&name).await?;
        let volumes = if abandon_volumes { DrainedVolumes::Abandon } else { DrainedVolumes::Stay };
        let downtime = if dead {
            Downtime::None
        } else {
            let drain = Drain { kind: DrainKind::Remove(node), volumes, live: LiveMode::Auto };
            self.check_drain(drain, LiveMode::Auto, accepted_downtime.as_ref()).await?
        };
        let command = Command::RemoveNode { node, dead, abandon_volumes };
        let index = self.change_with_downtime(command, Some(node), downtime, volumes).await?;
        Ok(proto::RemoveNodeReply { index, node: node.0 })
    }

    /// Checks that a drain can be as live as `requested`, and returns the VMs that the plan `shown` by the client leaves
    /// down. For a client that shows no plan, the current plan applies.
    pub(crate) async fn check_drain(
        &self,
        drain: Drain,
        requested: LiveMode,
        shown: Option<&proto::AcceptedDowntime>,
    ) -> Result<Downtime, Status> {
        let mut vms = BTreeSet::new();
        if shown.is_none() || requested == LiveMode::Always {
            let forecast =
                self.with_copy(move |state, raft_status| match drain_plan(&forecast_of(state, raft_status), &drain) {
                    Ok(plan) => live_migration::check_drain(&plan, requested).map(|()| plan.down),
                    // The command itself gets that refusal, with its code.
                    Err(ForecastError::Refused(_)) => Ok(BTreeSet::new()),
                    Err(error) => Err(failure(error)),
                });
            vms = forecast.await?;
        }
        if let Some(shown) = shown {
            check_size(limits::VMS, "accepted_downtime", shown.vms.len())?;
            vms = shown.vms.iter().map(|name| parse(name)).collect::<Result<_, _>>()?;
        }
        Ok(if vms.is_empty() { Downtime::None } else { Downtime::Vms(vms) })
    }

    /// Applies `command`, which starts the drain of `node` or a rolling reboot, and then accepts its downtime. Until
    /// then, the drain leaves no VM down.
    pub(crate) async fn change_with_downtime(
        &self,
        command: Command,
        node: Option<NodeId>,
        downtime: Downtime,
        volumes: DrainedVolumes,
    ) -> Result<u64, Status> {
        let mut index = self.change(command).await?;
        if volumes == DrainedVolumes::Move {
            index = self.change(Command::DrainVolumes { node }).await?;
        }
        let has_accepted = self.read(|state, _| *state.accepted_downtime(node) != Downtime::None)?;
        if downtime != Downtime::None || has_accepted {
            return self.change(Command::AcceptDowntime { node, downtime }).await;
        }
        Ok(index)
    }
}
