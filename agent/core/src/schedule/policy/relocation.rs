//! Whether a running instance would be better off on another node, and how it would get there.
//!
//! Moves cannot cycle. A move for spread or a preference strictly lowers the instance's [`Rank`], and what it costs other
//! instances is part of that rank. A move for balance keeps the rank, and leaves both nodes clearly less utilised than
//! its source was.

use std::collections::BTreeMap;

use blixard_model::command::RelocationReason;
use blixard_model::manifest::{LiveMode, Strategy, VmSpec};
use blixard_model::migration::MigrationOutcome;
use blixard_model::replication::CopyState;
use blixard_model::types::{InstanceId, NodeId};

use crate::schedule::maintenance::migrations::{blocked_reason, live_mode, target_blocked_reason};
use crate::schedule::placement::capacity::Room;
use crate::schedule::placement::host_selection::Search;
use crate::schedule::placement::neighbours::{PlacementRole, anchors, dependents};
use crate::schedule::placement::ranking::{Rank, Ranking, Spread};
use crate::schedule::placement::unfit::PlacementRequest;
use crate::state::{Placement, Rollout, State};

/// By how many thousandths a move for balance or load must leave its target below the former level of its source.
const MARGIN: u64 = 100;
/// The CPU load from which a node is busy, in thousandths.
const BUSY: u64 = 700;

/// A move of a running instance.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Relocation {
    pub instance: InstanceId,
    pub from: NodeId,
    pub to: NodeId,
    pub reason: RelocationReason,
    pub is_live: bool,
    /// The pending instance that can start after this move, and any that precede it.
    pub enables: Option<InstanceId>,
}

/// The measured CPU usage of instances and nodes, in thousandths of a CPU.
#[derive(Clone, Debug, Default)]
pub(crate) struct Loads {
    pub instances: BTreeMap<InstanceId, u64>,
    pub nodes: BTreeMap<NodeId, u64>,
}

impl Loads {
    /// Returns the load of a node with `added` more, in thousandths of its CPUs.
    pub fn level(&self, state: &State, node: NodeId, added: u64) -> u64 {
        let info = state.node_info(node);
        let cpus = info.map_or(1, |info| info.max_vcpus.unwrap_or(info.resources.cpus).max(1));
        (self.nodes.get(&node).copied().unwrap_or_default() + added) / u64::from(cpus)
    }
}

/// Why a move is sought.
#[derive(Clone, Copy)]
pub(crate) enum Goal<'a> {
    /// The instance must leave its node.
    Rule,
    /// An instance that must be with this one can start only on this node.
    Dependent(NodeId),
    /// The VM has `failback`, or a host has joined a new cluster late.
    Failback,
    /// The operator or the cluster's policy asks for spread and balance. No volumes are copied for that.
    Rebalance(&'a Loads),
}

/// Returns the placement of an instance that no other operation is moving or changing.
pub(crate) fn settled_placement<'a>(state: &'a State, id: &InstanceId) -> Option<&'a Placement> {
    let instance = state.instances().get(id)?;
    let placement =
        instance.placement.as_deref().filter(|placement| !placement.stopping && !placement.is_finished())?;
    let is_settled = state.is_alive(placement.node)
        && !state.is_outdated(id)
        && !state.is_migrating(id)
        && instance.standby().is_none_or(|standby| standby.handover.is_none())
        && instance.incoming_copy().is_none()
        && !state.rollout(&id.vm).is_some_and(Rollout::is_changing_replicas);
    is_settled.then_some(placement)
}

/// Returns the best move of a settled instance towards `goal`. It reserves nothing.
pub(crate) fn find(
    search: &mut Search<'_>,
    id: &InstanceId,
    placement: &Placement,
    goal: Goal<'_>,
) -> Option<Relocation> {
    let state = search.state;
    search.examined += state.scheduling_surcharge(&id.vm);

    // An instance with a postponed update would get it by a restart elsewhere, so only a rule may move it.
    let spec = state.desired_spec(id).filter(|spec| matches!(goal, Goal::Rule) || placement.matches_spec(id, spec))?;
    let is_in_group = anchors(state, &id.vm).next().is_some() || !dependents(state, &id.vm).is_empty();
    if spec.host.is_some() || (is_in_group && matches!(goal, Goal::Rebalance(_))) || !search.is_startable(id, &spec) {
        return None;
    }

    let targets = Targets::of(search, id, placement, &spec, goal)?;
    let (to, reason) = match goal {
        Goal::Rule => {
            let (_, to) = targets.best(search, |_| true)?;
            (to, RelocationReason::Rule)
        }
        Goal::Dependent(home) => {
            let (rank, to) = targets.best(search, |room| room.node == home)?;
            (rank.stranded_dependents == 0).then_some((to, RelocationReason::Rule))?
        }
        Goal::Failback => targets.better(search)?,
        Goal::Rebalance(loads) => {
            targets.better(search).or_else(|| even_out(search, &targets, id, placement, loads))?
        }
    };

    let is_live = is_live(state, id, placement, &spec, to)?;
    Some(Relocation { instance: id.clone(), from: placement.node, to, reason, is_live, enables: None })
}

/// The nodes to which one instance could move, and how they compare with its own.
struct Targets<'a> {
    source: Room,
    source_rank: Rank,
    /// The node of the instance's standby, whatever the state of its copy.
    standby: Option<NodeId>,
    /// See [`ready_standby`].
    ready_standby: Option<(Rank, Room)>,
    /// Whether nodes without a copy count too, because the instance has no volumes or they may be copied.
    is_free: bool,
    request: PlacementRequest,
    ranking: Ranking<'a>,
    spread: Spread<'a>,
}

impl<'a> Targets<'a> {
    fn of(
        search: &mut Search<'a>,
        id: &InstanceId,
        placement: &Placement,
        spec: &VmSpec,
        goal: Goal<'_>,
    ) -> Option<Self> {
        let state = search.state;
        let instance = &state.instances()[id];

        let avoided = instance.avoided_node(spec.runners.get(usize::from(id.replica)));
        let mut ranking = search.ranking(id, PlacementRole::Free, avoided);
        ranking.allows_copies = matches!(goal, Goal::Dependent(_));
        let mut spread = search.spread(&id.vm);
        spread.remove(placement.node);
        let rank_on = |room: Room| ranking.rank(&spread, room.node, &state.nodes()[&room.node], room.available());

        let source = search.capacity.room(placement.node)?;
        let may_copy =
            !matches!(goal, Goal::Rebalance(_)) && (spec.volumes.is_replicated() || spec.volumes.move_on_drain);
        Some(Self {
            source,
            source_rank: Rank { is_avoided: false, ..rank_on(source) },
            standby: state.standby(id).map(|standby| standby.node),
            ready_standby: ready_standby(search, id).map(|room| (rank_on(room), room)),
            is_free: placement.request.disk_mib == 0 || (may_copy && instance.volumes().exist),
            request: PlacementRequest::of(state, id, spec),
            ranking,
            spread,
        })
    }

    /// Returns the target with the best rank among those that `accepts`. The standby wins a tie.
    fn best(&self, search: &mut Search<'a>, accepts: impl Fn(&Room) -> bool) -> Option<(Rank, NodeId)> {
        let standby = self.ready_standby.filter(|(_, room)| accepts(room)).map(|(rank, room)| (rank, room.node));
        if !self.is_free {
            return standby;
        }

        let other = search.best(&self.request, &self.ranking, &self.spread, |room| {
            room.node != self.source.node && Some(room.node) != self.standby && accepts(room)
        });
        standby.into_iter().chain(other).min_by_key(|(rank, _)| *rank)
    }

    /// Returns a target that suits the instance better than its own node, and in which respect.
    fn better(&self, search: &mut Search<'a>) -> Option<(NodeId, RelocationReason)> {
        // No node can beat a perfect rank, so the search is not needed.
        if self.source_rank == Rank::default() {
            return None;
        }

        let (rank, to) = self.best(search, |_| true)?;
        if rank >= self.source_rank {
            None
        } else if rank.crowding < self.source_rank.crowding {
            Some((to, RelocationReason::Spread))
        } else {
            Some((to, RelocationReason::Preference))
        }
    }

    /// Returns the best target that `accepts`, if it suits the instance at least as well as its own node.
    fn as_good(&self, search: &mut Search<'a>, accepts: impl Fn(&Room) -> bool) -> Option<NodeId> {
        let (rank, to) = self.best(search, accepts)?;
        (rank <= self.source_rank).then_some(to)
    }
}

/// Returns the standby of an instance, if the instance could move there without waiting for a copy.
fn ready_standby(search: &Search<'_>, id: &InstanceId) -> Option<Room> {
    let standby = search.state.standby(id).filter(|standby| standby.copy == CopyState::InSync)?;
    if search.fits_on_standby(id) { search.capacity.room(standby.node) } else { None }
}

/// Returns a target that relieves the source, and suits the instance as well.
fn even_out<'a>(
    search: &mut Search<'a>,
    targets: &Targets<'a>,
    id: &InstanceId,
    placement: &Placement,
    loads: &Loads,
) -> Option<(NodeId, RelocationReason)> {
    let state = search.state;
    let source = targets.source;

    let load = loads.instances.get(id).copied().unwrap_or_default();
    let source_load = loads.level(state, source.node, 0);
    let load_after = |room: &Room| loads.level(state, room.node, load);
    let relieves = load * 10 >= loads.nodes.get(&source.node).copied().unwrap_or_default();
    if source_load >= BUSY
        && relieves
        && let Some(to) = targets.as_good(search, |room| load_after(room) + MARGIN <= source_load)
    {
        return Some((to, RelocationReason::Load));
    }

    // The reservation of an instance with volumes stays behind, for its standby.
    let before = u64::from(source.utilisation());
    let helps =
        placement.request.disk_mib == 0 && u64::from(source.released(placement.reserved).utilisation()) < before;
    if !helps || state.settings().scheduling.strategy == Strategy::Pack {
        return None;
    }

    let evens = |room: &Room| {
        u64::from(room.taken(placement.reserved).utilisation()) + MARGIN <= before && load_after(room) < BUSY
    };
    targets.as_good(search, evens).map(|to| (to, RelocationReason::Balance))
}

/// Returns whether the instance would migrate live or restart, or `None` if it must be live and cannot be.
pub(crate) fn is_live(
    state: &State,
    id: &InstanceId,
    placement: &Placement,
    spec: &VmSpec,
    to: NodeId,
) -> Option<bool> {
    let is_possible = blocked_reason(state, id).or_else(|| target_blocked_reason(state, placement, to)).is_none();
    match live_mode(state, id, spec.migration.live) {
        LiveMode::Never => Some(false),
        LiveMode::Always => is_possible.then_some(true),
        LiveMode::Auto => {
            Some(is_possible && !matches!(state.last_migration(id), Some(MigrationOutcome::Failed { .. })))
        }
    }
}
