//! One pass of the scheduler: its stages, in the order of their urgency.

use std::collections::BTreeSet;

use blixard_model::command::{Command, SchedulingDecision};
use blixard_model::types::{InstanceId, NodeId, Priority, Resources, TaskId, Timestamp, VmName};

use super::maintenance::migrations;
use super::maintenance::rollouts::Rollouts;
use super::maintenance::stops::Stops;
use super::placement::host_selection::{InfeasibleCache, Search};
use super::placement::{batch, failed_starts, placing, start_order};
use super::policy::reserve::FailoverReserve;
use super::policy::sweep::Sweep;
use super::policy::{preemption, reports, spread};
use super::{JobProgress, LeaderClock, SLICE_BUDGET, floating};
use crate::state::{QueueOrder, State};

/// Each slice starts by reading all nodes. A larger cluster gets longer slices, so that this stays a small part.
const NODES_PER_EXTRA_UNIT: usize = 4;
const MAX_EXTRA_UNITS: usize = 1250;

/// One pass over all unsettled items. The caller requests the next decisions once the previous ones are applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pass {
    stage: Stage,
    clock: LeaderClock,
    jobs: Option<Vec<JobProgress>>,
    infeasible: InfeasibleCache,
    /// The draining nodes whose next eviction is decided.
    drained: BTreeSet<NodeId>,
    /// Those of them whose eviction the leader has [postponed](Self::postpone).
    postponed: BTreeSet<NodeId>,
    /// The capacity that is kept for instances whose victims are stopping.
    nominated: Vec<(NodeId, Resources)>,
    /// See [`placing::place_arrivals`].
    arrived: BTreeSet<InstanceId>,
    sweep: Sweep,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Stage {
    Unsettled(Cursor),
    /// New instances, if capacity is reserved for failover.
    Reserve(FailoverReserve),
    Sweep {
        has_begun: bool,
    },
    Done,
}

/// The position among the unsettled items: their kind, and the last one of that kind that was examined.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Cursor {
    Rollouts(Option<VmName>),
    Changed(Option<InstanceId>),
    FailedStarts(Option<InstanceId>),
    Provisional(Option<InstanceId>),
    /// All moves are decided.
    Moved,
    Unplaced(Option<(QueueOrder, InstanceId)>),
    /// After the unplaced instances, which need capacity more urgently.
    Standbys(Option<InstanceId>),
    Migrations(Option<InstanceId>),
    Held(Option<InstanceId>),
    /// Tasks that have timed out or are due for removal.
    Due,
    Tasks(Option<TaskId>),
    Done,
}

/// The work on the unsettled items in one slice.
struct Slice<'a> {
    search: Search<'a>,
    rollouts: Rollouts<'a>,
    stops: Stops<'a>,
    decisions: Vec<Command>,
    /// Whether the next items must see the effects of the decisions.
    is_over: bool,
}

impl Pass {
    /// Creates a pass that starts at `now`.
    pub fn at(now: impl Into<LeaderClock>) -> Self {
        Self {
            stage: Stage::Unsettled(Cursor::Rollouts(None)),
            clock: now.into(),
            jobs: None,
            infeasible: InfeasibleCache::default(),
            drained: BTreeSet::new(),
            postponed: BTreeSet::new(),
            nominated: Vec::new(),
            arrived: BTreeSet::new(),
            sweep: Sweep::default(),
        }
    }

    /// Creates a completed pass.
    pub fn finished() -> Self {
        Self { stage: Stage::Done, ..Self::at(Timestamp(0)) }
    }

    /// Sets the time of the next slice, which sees entries that are newer than the start of the pass.
    pub fn set_clock(&mut self, clock: LeaderClock) {
        self.clock = clock;
    }

    /// Sets the volume jobs of this pass. Without them, the update of an instance with volumes does not time out.
    pub fn set_jobs(&mut self, jobs: Vec<JobProgress>) {
        self.jobs = Some(jobs);
    }

    /// Records that the leader leaves `decision` to a later pass.
    ///
    /// If it is an eviction, the new standbys of its drain wait too. They would otherwise take the capacity that the
    /// drain's plan has given to that instance.
    pub fn postpone(&mut self, state: &State, decision: &Command) {
        if let Command::Unplace { instance, .. } | Command::DecideScheduling { instance, .. } = decision {
            let node = state.placement(instance).map(|placement| placement.node);
            self.postponed.extend(node.filter(|node| self.drained.contains(node)));
        }
    }

    pub fn is_finished(&self) -> bool {
        self.stage == Stage::Done
    }

    /// Returns whether the next pass may start, because nothing urgent is left of this one.
    pub fn may_restart(&self) -> bool {
        matches!(self.stage, Stage::Done | Stage::Sweep { has_begun: true })
    }

    /// Starts the next pass, which continues an unfinished sweep.
    pub fn restart(&mut self, clock: LeaderClock) {
        *self = Self { sweep: self.sweep.continued(), ..Self::at(clock) };
    }

    /// Returns whether the pass has postponed a move that may be allowed later, although the state has not changed.
    pub fn has_postponed_move(&self) -> bool {
        self.sweep.is_waiting || self.sweep.unfit_standbys.is_waiting()
    }

    /// Returns the next decisions, examining about `budget` instances and nodes. Returns nothing while absent members
    /// may be running instances, because a stopped instance could not be started elsewhere, and during a shutdown.
    #[must_use]
    pub fn decide(&mut self, state: &State, budget: usize) -> Vec<Command> {
        if !state.absent().is_empty() || state.shutdown().is_some() {
            *self = Self::finished();
        }

        let mut decisions = Vec::new();
        if !self.is_finished() {
            decisions = placing::place_arrivals(state, &mut self.arrived);
            if !decisions.is_empty() {
                drop_shared_runners(state, &mut decisions);
                return decisions;
            }
        }

        self.sweep.late_hosts.update(state, self.clock);
        self.sweep.unfit_standbys.prune(state);
        let last_stage = if self.sweep.is_needed(state) { Stage::Sweep { has_begun: false } } else { Stage::Done };

        if let Stage::Unsettled(cursor) = &self.stage {
            if *cursor == Cursor::Rollouts(None) {
                decisions = floating::decide(state);
            }
            let mut cursor = if is_settled(state, self.clock) { Cursor::Done } else { cursor.clone() };
            decisions.extend(self.decide_unsettled(state, &mut cursor, budget));

            let reserves = state.settings().scheduling.reserve_failover_capacity;
            self.stage = match cursor {
                Cursor::Done if reserves && state.unplaced_instances(None).next().is_some() => {
                    Stage::Reserve(FailoverReserve::new())
                }
                Cursor::Done => last_stage.clone(),
                cursor => Stage::Unsettled(cursor),
            };
        }

        if let Stage::Reserve(reserve) = &mut self.stage
            && decisions.is_empty()
        {
            decisions = reserve.decide(&mut search(state, &self.nominated), self.clock, budget);
            if reserve.is_finished {
                self.stage = last_stage;
            }
        }

        if matches!(self.stage, Stage::Sweep { .. }) && decisions.is_empty() {
            decisions.extend(self.sweep.decide(&mut search(state, &self.nominated), self.clock, budget));
            self.stage = if self.sweep.is_finished { Stage::Done } else { Stage::Sweep { has_begun: true } };
        }

        drop_shared_runners(state, &mut decisions);
        decisions
    }

    fn decide_unsettled(&mut self, state: &State, cursor: &mut Cursor, budget: usize) -> Vec<Command> {
        if *cursor == Cursor::Done {
            return Vec::new();
        }
        let rollouts = Rollouts::new(state, self.clock, self.jobs.clone());
        let stops = Stops::new(state, self.clock);
        let mut slice =
            Slice { search: search(state, &self.nominated), rollouts, stops, decisions: Vec::new(), is_over: false };
        slice.search.infeasible = std::mem::take(&mut self.infeasible);
        let budget = budget.saturating_add(MAX_EXTRA_UNITS.min(state.nodes().len() / NODES_PER_EXTRA_UNIT));
        while *cursor != Cursor::Done && !slice.is_over && slice.search.examined < budget {
            slice.search.examined += 1;
            *cursor = self.step(&mut slice, cursor);
        }
        // Reservations end with the slice, and so does the lack of capacity that they cause.
        if !slice.search.has_reserved() {
            self.infeasible = slice.search.infeasible;
        }
        slice.decisions
    }

    /// Examines the item after `cursor`, and returns the next position.
    fn step(&mut self, slice: &mut Slice<'_>, cursor: &Cursor) -> Cursor {
        let state = slice.search.state;
        let clock = self.clock;
        let Slice { search, rollouts, stops, decisions, is_over } = slice;

        match cursor {
            Cursor::Rollouts(after) => {
                let Some((vm, rollout)) = state.next_rollout(after.as_ref()) else {
                    // The next slice sees the new declarations of the replicas just selected.
                    *is_over = !decisions.is_empty();
                    return Cursor::Changed(None);
                };
                search.examined += state.scheduling_surcharge(vm) * rollout.last_good.runners.len();
                decisions.extend(rollouts.next(&search.capacity, vm, rollout).ok());
                Cursor::Rollouts(Some(vm.clone()))
            }
            Cursor::Changed(after) => {
                let Some(id) = state.outdated_instances(after.as_ref()).next() else {
                    return Cursor::FailedStarts(None);
                };
                decisions.extend(stops.change(search, &mut self.drained, id));
                Cursor::Changed(Some(id.clone()))
            }
            Cursor::FailedStarts(after) => {
                let Some(id) = state.failed_starts(after.as_ref()).next() else {
                    return if spread::is_due(state, clock) { Cursor::Provisional(None) } else { Cursor::Moved };
                };
                decisions.extend(failed_starts::decide(search, id, clock));
                Cursor::FailedStarts(Some(id.clone()))
            }
            Cursor::Provisional(after) => {
                let Some(id) = state.provisional_instances(after.as_ref()).next() else { return Cursor::Moved };
                decisions.extend(stops.spread(search, id));
                Cursor::Provisional(Some(id.clone()))
            }
            Cursor::Moved => {
                // Searches for moves have reserved capacity for the unplaced instances, which are next. Their placement
                // therefore needs a new search, in this slice or in the next.
                *is_over = search.has_reserved() && !decisions.is_empty();
                if search.has_reserved() && !*is_over {
                    *search = self::search(state, &self.nominated);
                }
                Cursor::Unplaced(None)
            }
            Cursor::Unplaced(after) => self.place_next(slice, after.as_ref()),
            Cursor::Standbys(after) => {
                let Some(id) = state.unsettled_standbys(after.as_ref()).next() else { return Cursor::Migrations(None) };
                let is_postponed = state.placement(id).is_some_and(|placed| self.postponed.contains(&placed.node));
                if !is_postponed || state.standby(id).is_some() {
                    decisions.extend(stops.standby(search, id));
                }
                Cursor::Standbys(Some(id.clone()))
            }
            Cursor::Migrations(after) => {
                let Some(id) = state.migrating_instances(after.as_ref()).next() else { return Cursor::Held(None) };
                decisions.extend(migrations::decide(search, id, clock, self.jobs.as_deref()));
                Cursor::Migrations(Some(id.clone()))
            }
            Cursor::Held(after) => {
                let Some(id) = state.held_instances(after.as_ref()).next() else { return Cursor::Due };
                let awaited = state.rules(&id.vm).into_iter().flat_map(|rules| &rules.after);
                search.examined += awaited.map(|vm| 1 + state.scheduling_surcharge(vm)).sum::<usize>();
                decisions.extend(start_order::decide(state, id, clock));
                Cursor::Held(Some(id.clone()))
            }
            Cursor::Due => {
                decisions.extend(due_tasks(state, clock.now).take(SLICE_BUDGET));
                Cursor::Tasks(None)
            }
            Cursor::Tasks(after) => {
                let Some(task) = state.pending_tasks(*after).next() else { return Cursor::Done };
                let known = state.tasks().get(&task).expect("a queued task exists");
                if state.is_task_eligible(task, clock.now)
                    && let Some(node) = search.for_task(&known.spec)
                {
                    decisions.push(Command::PlaceTask { task, node });
                }
                Cursor::Tasks(Some(task))
            }
            Cursor::Done => Cursor::Done,
        }
    }

    /// Examines the unplaced instance after the cursor `after`, and returns the next position.
    fn place_next(&mut self, slice: &mut Slice<'_>, after: Option<&(QueueOrder, InstanceId)>) -> Cursor {
        let state = slice.search.state;
        if after.is_none() {
            if reports::delay_all_placements(state, self.clock) {
                return Cursor::Standbys(None);
            }
            let waiting = state.unplaced_instances(None).map(|(order, id)| (order, id.clone()));
            let selected = batch::select(&mut slice.search, waiting, Some(self.clock));
            slice.decisions.extend(selected.into_iter().map(|(id, node)| placing::place(state, id, node)));
        }
        let mut queue = state.unplaced_instances(after);
        let Some((order, id)) = queue.next() else { return Cursor::Standbys(None) };
        self.place(slice, id, queue.next().map(|(order, _)| order.priority()));
        Cursor::Unplaced(Some((order, id.clone())))
    }

    /// Places an unplaced instance, or makes room for it. `next` is the priority of the one after it.
    fn place(&mut self, slice: &mut Slice<'_>, id: &InstanceId, next: Option<Priority>) {
        let Slice { search, stops, decisions, .. } = slice;
        let state = search.state;
        if search.is_selected(id) || state.needs_admission(id) {
            return;
        }
        let is_waiting = |other: &InstanceId| state.is_queued(other) && !state.needs_admission(other);
        if let Some(group) = placing::select_group(search, id, Some(self.clock), next, is_waiting) {
            decisions.extend(group.into_iter().map(|(id, node)| placing::place(state, id, node)));
        } else if state.settings().scheduling.preemption
            && let Some(found) = preemption::select(search, &mut stops.budget, id, &self.nominated, &BTreeSet::new())
        {
            self.nominated.push((found.node, found.request));
            search.take(found.node, found.request);
            decisions.extend(found.victims.into_iter().map(|(victim, placement)| Command::DecideScheduling {
                instance: victim.clone(),
                decision: SchedulingDecision::Preempt { generation: placement.unit.generation, by: id.clone() },
            }));
        }
    }
}

fn search<'a>(state: &'a State, nominated: &[(NodeId, Resources)]) -> Search<'a> {
    let mut search = Search::new(state);
    for (node, request) in nominated {
        search.take(*node, *request);
    }
    search
}

fn is_settled(state: &State, clock: LeaderClock) -> bool {
    state.is_settled()
        && state.failed_starts(None).next().is_none()
        && state.unsettled_standbys(None).next().is_none()
        && state.migrating_instances(None).next().is_none()
        && !state.has_due_tasks(clock.now)
        && !spread::is_due(state, clock)
}

/// Returns the decisions about tasks that have timed out or are due for removal.
fn due_tasks(state: &State, now: Timestamp) -> impl Iterator<Item = Command> {
    let overdue = state.timed_out_tasks(now).chain(state.tasks_started_in_future(now));
    let outdated = state.prunable_tasks(now).map(|task| Command::RemoveTask { task });
    overdue.map(|task| Command::ExpireTask { task }).chain(outdated)
}

/// Keeps only the first placement with each runner. The previous specs of two VMs may have the same one.
fn drop_shared_runners(state: &State, decisions: &mut Vec<Command>) {
    let mut placed = BTreeSet::new();
    decisions.retain(|decision| {
        let Command::Place { instance, .. } = decision else { return true };
        if let Some(rollout) = state.rollout(&instance.vm)
            && state.uses_previous_spec(instance)
            && let Some(runner) = rollout.last_good.runners.get(usize::from(instance.replica))
        {
            placed.insert(runner)
        } else {
            true
        }
    });
}
