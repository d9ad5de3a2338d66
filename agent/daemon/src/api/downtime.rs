//! Starts drains, removals and rolling reboots, and records which VMs they may leave down.

use std::collections::BTreeSet;

use blixard_core::command::Command;
use blixard_core::limits;
use blixard_core::manifest::LiveMode;
use blixard_core::replication;
use blixard_core::schedule::{DrainedVolumes, drain_plan};
use blixard_core::state::{ACCEPTED_DOWNTIME_SINCE, Downtime, State};
use blixard_core::types::NodeId;
use blixard_proto::api as proto;
use tonic::Status;

use super::live;
use super::{Api, check_size, parse};

pub(super) fn drained_volumes(moves: bool, abandons: bool) -> DrainedVolumes {
    match (moves, abandons) {
        (_, true) => DrainedVolumes::Abandon,
        (true, false) => DrainedVolumes::Move,
        (false, false) => DrainedVolumes::Stay,
    }
}

/// Returns what a rolling reboot does with volumes. One that is extended or resumed keeps moving them.
pub(super) fn rebooted_volumes(state: &State, request: &proto::BeginRebootsRequest) -> DrainedVolumes {
    drained_volumes(request.with_volumes || state.rolling_reboot().is_some_and(|reboots| reboots.moves_volumes), false)
}

/// Returns whether a rolling reboot migrates guests live. One that is extended or resumed keeps its mode.
pub(super) fn rebooted_live_mode(state: &State, request: &proto::BeginRebootsRequest) -> LiveMode {
    live::mode(request.live()).or(state.rolling_reboot().map(|reboots| reboots.live_mode).unwrap_or_default())
}

impl Api {
    pub(super) async fn start_reboots(&self, request: proto::BeginRebootsRequest) -> Result<u64, Status> {
        let nodes = self.find_nodes(&request.nodes).await?;
        let (nodes, affected) = self.read(|state, _| {
            let reboots = state.rolling_reboot();
            let remaining = reboots.into_iter().flat_map(|reboots| reboots.pending.iter().chain(&reboots.current));
            let mut affected: BTreeSet<NodeId> = remaining.chain(&nodes).copied().collect();
            // Below level 7, `apply` would queue all nodes again.
            let repeats = nodes.is_empty() && state.level() < Some(ACCEPTED_DOWNTIME_SINCE);
            let nodes = if repeats { affected.clone() } else { nodes };
            if affected.is_empty() {
                affected.extend(state.nodes().keys());
            }
            (nodes, affected)
        })?;
        let volumes = self.read(|state, _| rebooted_volumes(state, &request))?;
        let downtime = self.planned_downtime(request.accepted_downtime.as_ref(), &affected, volumes)?;
        let mode = self.read(|state, _| rebooted_live_mode(state, &request))?;
        self.check_live_drain(&affected, volumes, live::mode(request.live()))?;
        let index = self.change_with_downtime(Command::BeginReboots { nodes }, None, downtime, volumes).await?;
        self.set_live_mode(None, mode).await.map(|()| index)
    }

    /// Returns the hosts that a request for a rolling reboot names.
    pub(super) async fn find_nodes(&self, names: &[String]) -> Result<BTreeSet<NodeId>, Status> {
        check_size(limits::REBOOT_HOSTS, "nodes", names.len())?;
        let mut nodes = BTreeSet::new();
        for name in BTreeSet::from_iter(names) {
            nodes.insert(self.find_node(name).await?);
        }
        Ok(nodes)
    }

    pub(super) async fn start_removal(
        &self,
        request: proto::RemoveNodeRequest,
    ) -> Result<proto::RemoveNodeReply, Status> {
        let proto::RemoveNodeRequest { name, dead, abandon_volumes, accepted_downtime } = request;
        let node = self.find_node(&name).await?;
        let volumes = drained_volumes(false, abandon_volumes);
        let downtime = if dead {
            Downtime::None
        } else {
            self.planned_downtime(accepted_downtime.as_ref(), &[node].into(), volumes)?
        };
        let command = Command::RemoveNode { node, dead, abandon_volumes };
        let index = self.change_with_downtime(command, Some(node), downtime, volumes).await?;
        Ok(proto::RemoveNodeReply { index, node: node.0 })
    }

    /// Returns the VMs that the client's plan leaves down. For a client that shows no plan, the current plan applies.
    pub(super) fn planned_downtime(
        &self,
        shown: Option<&proto::AcceptedDowntime>,
        nodes: &BTreeSet<NodeId>,
        volumes: DrainedVolumes,
    ) -> Result<Downtime, Status> {
        let current = |state: &State| {
            let outcomes = nodes.iter().flat_map(|node| drain_plan(state, *node, volumes));
            outcomes.filter(|(_, outcome)| outcome.is_down()).map(|(id, _)| id.vm).collect()
        };
        let vms: BTreeSet<_> = match shown {
            Some(shown) => {
                check_size(limits::VMS, "accepted_downtime", shown.vms.len())?;
                shown.vms.iter().map(|name| parse(name)).collect::<Result<_, _>>()?
            }
            None => self.read(|state, _| current(state))?,
        };
        Ok(if vms.is_empty() { Downtime::None } else { Downtime::Vms(vms) })
    }

    /// Applies `command`, which starts the drain of `node` or a rolling reboot, and then accepts its downtime. Until
    /// then, the drain leaves no VM down.
    pub(super) async fn change_with_downtime(
        &self,
        command: Command,
        node: Option<NodeId>,
        downtime: Downtime,
        volumes: DrainedVolumes,
    ) -> Result<u64, Status> {
        let moves_volumes = volumes == DrainedVolumes::Move;
        // At an earlier level, the drain would stop VMs with volumes at once. This raises the level, or is refused.
        if moves_volumes && self.read(|state, _| state.level() < Some(replication::SINCE))? {
            self.change(Command::DrainVolumes { node }).await?;
        }
        let mut index = self.change(command).await?;
        if moves_volumes {
            index = self.change(Command::DrainVolumes { node }).await?;
        }
        let is_needed = |state: &State| {
            let is_empty = downtime == Downtime::None && *state.accepted_downtime(node) == Downtime::None;
            state.level() >= Some(ACCEPTED_DOWNTIME_SINCE) && !is_empty
        };
        if self.read(|state, _| is_needed(state))? {
            return self.change(Command::AcceptDowntime { node, downtime }).await;
        }
        Ok(index)
    }
}
