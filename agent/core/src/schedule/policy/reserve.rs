//! Admission control for `reserveFailoverCapacity`: a new instance is placed only if the loss of no node would then leave
//! an instance without capacity that has it now. Instances that have lost or left their node may use the reserve.
//!
//! One check estimates the loss of every node, so it runs in slices, for a batch of instances at once. A batch that fails
//! is halved, until a single instance is deferred.

use std::collections::BTreeSet;

use blixard_model::command::{Command, SchedulingDecision};
use blixard_model::types::{InstanceId, NodeId, Resources};

use super::loss::{self, Outage};
use crate::membership::Voters;
use crate::schedule::LeaderClock;
use crate::schedule::placement::host_selection::Search;
use crate::schedule::placement::neighbours::anchors;
use crate::schedule::placement::placing;
use crate::state::{QueueOrder, ReserveAdmission, State};

/// Maximum number of instances that are checked together.
const MAX_BATCH: usize = 128;

type QueuePosition = (QueueOrder, InstanceId);

/// The progress of admission control in one pass.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct FailoverReserve {
    /// The last unplaced instance that is deferred or has no node.
    after: Option<QueuePosition>,
    batch_size: usize,
    /// The last node whose loss the current batch has passed.
    checked: Option<NodeId>,
    pub is_finished: bool,
}

impl FailoverReserve {
    pub const fn new() -> Self {
        Self { after: None, batch_size: MAX_BATCH, checked: None, is_finished: false }
    }

    /// Returns the next decisions. Placing a batch finishes the stage, so that the next pass handles failures first.
    pub fn decide(&mut self, search: &mut Search<'_>, clock: LeaderClock, budget: usize) -> Vec<Command> {
        let state = search.state;
        let mut decisions = Vec::new();
        search.reserve_for_moves();
        let budget = search.examined.saturating_add(budget);

        while !self.is_finished && search.examined < budget {
            let (batch, last) = search.try_out(|search| self.batch(search, clock, budget));
            let Some((first, _)) = batch.first() else {
                self.is_finished = last.is_none();
                self.after = last;
                continue;
            };

            match self.endangered_node(search, &batch, clock, budget) {
                Check::Unfinished => {
                    self.batch_size = batch.len();
                    break;
                }
                Check::Passed => {
                    decisions.extend(batch.into_iter().map(|(id, node)| placing::place(state, id, node)));
                    self.is_finished = true;
                }
                Check::Failed(_) if self.batch_size > 1 && deferring_node(state, first).is_none() => {
                    self.batch_size = self.batch_size.min(batch.len()).div_ceil(2);
                }
                Check::Failed(node) => {
                    if deferring_node(state, first) != Some(node) {
                        let decision = SchedulingDecision::Defer(node);
                        decisions.push(Command::DecideScheduling { instance: first.clone(), decision });
                    }
                    self.after = last;
                    self.batch_size = MAX_BATCH;
                }
            }
        }
        decisions
    }

    /// Selects nodes for the next instances. Also returns the last one that it has examined.
    fn batch(
        &self,
        search: &mut Search<'_>,
        clock: LeaderClock,
        budget: usize,
    ) -> (Vec<(InstanceId, NodeId)>, Option<QueuePosition>) {
        let state = search.state;

        // The search expects these VMs on nodes where they are not yet, so nothing may follow them there.
        let moving = search.tentative.nodes.keys().filter(|id| state.instances()[*id].placement.is_some());
        let moving: BTreeSet<_> = moving.map(|id| id.vm.clone()).collect();
        let is_new = |id: &InstanceId| {
            state.is_queued(id) && state.needs_admission(id) && !anchors(state, &id.vm).any(|vm| moving.contains(vm))
        };

        let mut batch = Vec::new();
        let mut last = None;
        for (order, id) in state.unplaced_instances(self.after.as_ref()) {
            // An instance that was deferred before will probably be again, so it is checked alone.
            let is_alone = deferring_node(state, id).is_some();
            if is_alone && !batch.is_empty() {
                break;
            }

            search.examined += 1;
            last = Some((order, id.clone()));
            if is_new(id) && !search.is_selected(id) {
                batch.extend(placing::select_group(search, id, Some(clock), None, is_new).into_iter().flatten());
            }

            let max_size = if is_alone { 1 } else { self.batch_size };
            if batch.len() >= max_size || search.examined >= budget {
                break;
            }
        }
        (batch, last)
    }

    /// Looks for a node whose loss would leave a further instance without capacity if the batch were placed.
    fn endangered_node(
        &mut self,
        search: &mut Search<'_>,
        batch: &[(InstanceId, NodeId)],
        clock: LeaderClock,
        budget: usize,
    ) -> Check {
        let state = search.state;
        let trial = Trial::of(state, batch, clock);
        let deferred_by = deferring_node(state, &batch[0].0);
        let checked = self.checked.take();

        // Selecting the batch may have used up the budget, and each slice must make progress.
        let budget = budget.max(search.examined.saturating_add(MAX_BATCH));

        // Nothing fails over without a quorum, so a reserve would protect nothing. But an instance that was deferred is
        // not admitted merely because a server is rebooting.
        let servers = Voters::assumed(state);
        let awaits_servers = servers.nodes.len() > 2 && deferred_by.is_some();
        let needs_reserve = |node: NodeId| awaits_servers || !servers.breaks_quorum(state, |other| other == node);

        // The node that has deferred an instance before is the most likely to do so again, so it is checked first.
        if checked.is_none()
            && let Some(node) = deferred_by
            && needs_reserve(node)
            && trial.worsens_loss_of(search, node)
        {
            return Check::Failed(node);
        }

        for &node in state.nodes().keys() {
            if Some(node) <= checked || !needs_reserve(node) {
                continue;
            }
            if trial.worsens_loss_of(search, node) {
                return Check::Failed(node);
            }
            if search.examined >= budget {
                self.checked = Some(node);
                return Check::Unfinished;
            }
        }
        Check::Passed
    }
}

/// A batch whose effect on the loss of each node is estimated.
struct Trial<'a> {
    selections: Vec<(&'a InstanceId, NodeId, Resources)>,
    /// The work of selecting the batch once, in units of the scheduler's budget.
    cost: usize,
    clock: LeaderClock,
}

impl<'a> Trial<'a> {
    fn of(state: &State, batch: &'a [(InstanceId, NodeId)], clock: LeaderClock) -> Self {
        let selections =
            batch.iter().filter_map(|(id, node)| Some((id, *node, state.request(&state.desired_spec(id)?)))).collect();
        Self { selections, cost: 1 + batch.len() / 8, clock }
    }

    /// Returns whether the loss of `gone` would leave an instance without capacity only if the batch were placed.
    fn worsens_loss_of(&self, search: &mut Search<'_>, gone: NodeId) -> bool {
        search.examined += self.cost;
        let with_batch = search.try_out(|search| {
            for &(id, node, request) in &self.selections {
                search.select(id, node, request);
            }
            without_capacity(search, gone, self.clock)
        });
        !with_batch.is_empty() && !with_batch.is_subset(&without_capacity(search, gone, self.clock))
    }
}

/// Returns the instances that the loss of `gone` would leave down for lack of capacity.
fn without_capacity(search: &mut Search<'_>, gone: NodeId, clock: LeaderClock) -> BTreeSet<InstanceId> {
    let outages = loss::estimate(search, gone, clock).outages.into_iter();
    let short = outages.filter(|(_, outage)| matches!(outage, Outage::NoCapacity(_) | Outage::Preempted(_)));
    short.map(|(id, _)| id).collect()
}

fn deferring_node(state: &State, id: &InstanceId) -> Option<NodeId> {
    if let ReserveAdmission::Deferred(node) = state.scheduling_record(id).admission { Some(node) } else { None }
}

enum Check {
    Passed,
    /// The loss of this node would leave a further instance down.
    Failed(NodeId),
    Unfinished,
}
