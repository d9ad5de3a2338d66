//! Decisions about placed instances that must change, move or leave their node.

use std::collections::BTreeSet;

use blixard_model::command::Command;
use blixard_model::manifest::VmSpec;
use blixard_model::types::{InstanceId, NodeId, Resources, VmName};

use super::budget::DisruptionBudgets;
use super::drains;
use crate::schedule::placement::host_selection::Search;
use crate::schedule::placement::standbys;
use crate::schedule::policy::{reports, spread};
use crate::schedule::{LeaderClock, PlacementChange, may_change, next, stop_for};
use crate::state::{Placement, State};

/// The longest chain of instances that wait for each other's runners that is examined for a cycle.
const MAX_RUNNER_CYCLE: usize = 64;

/// The voluntary stops of one slice.
pub(crate) struct Stops<'a> {
    pub budget: DisruptionBudgets<'a>,
    clock: LeaderClock,
    /// The VMs of which an instance moves for a better spread.
    spread: BTreeSet<VmName>,
}

impl<'a> Stops<'a> {
    pub fn new(state: &'a State, clock: LeaderClock) -> Self {
        Self { budget: DisruptionBudgets::new(state, clock), clock, spread: BTreeSet::new() }
    }

    /// Returns the decision for a placed instance that differs from its declaration or must leave its node. `drained`
    /// has the nodes whose eviction this pass has decided.
    pub fn change(
        &mut self,
        search: &mut Search<'_>,
        drained: &mut BTreeSet<NodeId>,
        id: &InstanceId,
    ) -> Option<Command> {
        let state = search.state;
        let instance = state.instances().get(id)?;
        let placement = instance.placement.as_ref()?;
        let node = placement.node;
        let unplace = stop_for(state, id, placement, None);

        if state.is_evacuating(node) {
            if !state.is_alive(node) {
                return state.has_outlived_its_epoch(placement).then_some(unplace);
            }
            if !drained.insert(node) {
                return None;
            }
            return drains::next_eviction(search, &mut self.budget, node, self.clock);
        }

        if state.migration(id).is_some() {
            return None;
        }

        if instance.should_move_for_crash_loop()
            && state.is_alive(node)
            && let Some(to) = self.take_target(search, id)
        {
            return Some(stop_for(state, id, placement, Some(to)));
        }

        search.examined += state.scheduling_surcharge(&id.vm);
        let spec = state.desired_spec(id)?;
        match search.capacity.change(state, id, placement, &spec)? {
            PlacementChange::Blocked(_) => None,
            _ if state.awaits_update(id) || state.awaits_installation(id, &spec) => None,
            _ if state.has_outlived_its_epoch(placement) => Some(unplace),
            _ if !state.is_alive(node) => None,
            _ if state.runner_user(id, &spec).is_some() => self.breaks_runner_cycle(state, id).then_some(unplace),
            PlacementChange::Move(unfit) if reports::delay_move(state, &unfit, self.clock) => None,
            PlacementChange::Move(unfit) if state.runs_everywhere(&id.vm) && !unfit.is_lack_of_capacity() => {
                self.budget.take(id).is_ok().then_some(unplace)
            }
            PlacementChange::Move(unfit)
                if unfit.is_lack_of_capacity() && self.fits_soon(search, id, placement, &spec) =>
            {
                None
            }
            // Do not stop an instance for a change that no node has capacity for.
            PlacementChange::Move(_) => self.take_target(search, id).map(|to| stop_for(state, id, placement, Some(to))),
            PlacementChange::Replace => self.budget.take(id).is_ok().then_some(unplace),
            _ if !may_change(state, placement) => None,
            PlacementChange::Restart if self.budget.take(id).is_err() => None,
            PlacementChange::Restart | PlacementChange::InPlace => {
                let request = spec.request(placement.sizing_level);
                search.take(node, placement.reserved.max(request).saturating_sub(placement.reserved));
                Some(Command::Place { instance: id.clone(), node, generation: next(instance.generation) })
            }
        }
    }

    /// Returns the decision for a provisionally placed instance.
    pub fn spread(&mut self, search: &mut Search<'_>, id: &InstanceId) -> Option<Command> {
        if self.spread.contains(&id.vm) || search.state.is_outdated(id) || search.state.is_migrating(id) {
            return None;
        }
        search.examined += search.state.scheduling_surcharge(&id.vm);
        let decision = spread::next_move(search, &mut self.budget, id, self.clock)?;
        self.spread.insert(id.vm.clone());
        Some(decision)
    }

    /// Returns the decision about an instance's standby.
    pub fn standby(&mut self, search: &mut Search<'_>, id: &InstanceId) -> Option<Command> {
        standbys::decide(search, &mut self.budget, id, self.clock)
    }

    /// Returns whether the instance can grow on its node once the others there have stopped or shrunk.
    fn fits_soon(&mut self, search: &Search<'_>, id: &InstanceId, placement: &Placement, spec: &VmSpec) -> bool {
        let state = search.state;
        let Some(mut room) = search.capacity.room(placement.node) else { return false };
        for other in state.placed_on(placement.node).filter(|other| *other != id) {
            let Some(placed) = state.instances()[other].placement.as_deref() else { continue };
            let is_due = state.is_outdated(other) && !state.awaits_update(other) && self.budget.check(other).is_ok();
            let shrunk =
                is_due.then(|| state.desired_spec(other)).flatten().map(|spec| spec.request(placed.sizing_level));
            let kept = match shrunk.filter(|shrunk| shrunk.fits_in(placed.request)) {
                _ if placed.stopping => Resources::default(),
                Some(shrunk) => shrunk,
                None => placed.request,
            };
            room = room.released(placed.reserved.saturating_sub(kept));
        }
        spec.request(placement.sizing_level).saturating_sub(placement.reserved).fits_in(room.available())
    }

    /// Returns another node that can run the instance, if the budget allows a stop. Both are then reserved.
    fn take_target(&mut self, search: &mut Search<'_>, id: &InstanceId) -> Option<NodeId> {
        self.budget.check(id).ok()?;
        let target = search.for_leaving(id)?;
        self.budget.take(id).ok()?;
        Some(target)
    }

    /// Returns whether an instance should stop because instances that exchange their runners wait for each other.
    ///
    /// The first instance of the cycle stops, and stays down until all the others have restarted. So the budget must
    /// allow all of these stops.
    fn breaks_runner_cycle(&mut self, state: &State, id: &InstanceId) -> bool {
        let mut cycle = Vec::new();
        let mut waiting = id.clone();
        while waiting >= *id && cycle.len() < MAX_RUNNER_CYCLE && state.is_outdated(&waiting) {
            let Some(spec) = state.desired_spec(&waiting) else { break };
            let Some(user) = state.runner_user(&waiting, &spec) else { break };

            cycle.push(waiting);
            if user == *id {
                return self.budget.take_all(&cycle);
            }
            waiting = user;
        }
        false
    }
}
