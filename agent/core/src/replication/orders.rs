//! What a node's relay must do. The agent passes these orders as JSON to a relay that may be older.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use super::{CopyMode, CopyState, Fate, Handover};
use crate::state::{Instance, State};
use crate::types::{Address, Attempt, Generation, InstanceId, NodeId, Timestamp};

pub type Orders = BTreeMap<InstanceId, Order>;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Order {
    /// Copy the volumes to the standby.
    Primary(PrimaryOrder),
    Standby(StandbyOrder),
    /// Turn the sealed copy of `attempt` into the volumes of generation `since`.
    Install {
        attempt: Attempt,
        since: Generation,
    },
    /// Remove the superseded volumes of generation `since`.
    Remove {
        since: Generation,
    },
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PrimaryOrder {
    pub attempt: Attempt,
    pub copy: CopyState,
    pub standby: NodeId,
    /// The standby's relay; `None` until the standby has registered it.
    pub address: Option<Address>,
    /// The generation that created the volumes.
    pub since: Generation,
    pub is_placed: bool,
    /// Whether a failure report would end a move. Otherwise the relay keeps trying.
    pub may_fail: bool,
    /// Whether the cluster records the standby as faulty.
    pub is_faulty: bool,
    pub bandwidth_mib: Option<NonZeroU32>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StandbyOrder {
    pub attempt: Attempt,
    pub copy: CopyState,
    pub mode: CopyMode,
    pub primary: NodeId,
    /// Whether the instance is certain not to run. Its next start ends an attempt that is in sync.
    pub is_stopped: bool,
    pub complete_at: Option<Timestamp>,
    /// The generation of this node's superseded volumes, from which the copy starts.
    pub base: Option<Generation>,
}

/// Returns the orders of `node`'s relay.
#[must_use]
pub fn orders(node: NodeId, state: &State) -> Orders {
    let superseded: BTreeMap<InstanceId, _> = state
        .directories_on(node)
        .iter()
        .filter(|directory| directory.fate != Fate::Kept && !directory.abandoned)
        .filter_map(|directory| Some((directory.name.parse().ok()?, directory)))
        .collect();
    let removable = superseded.iter().filter(|(_, directory)| directory.fate == Fate::Removable);
    let removals = removable.map(|(id, directory)| (id.clone(), Order::Remove { since: directory.since }));
    let copies = state.copies_on(node).filter_map(|id| {
        let base = superseded.get(id).map(|directory| directory.since);
        Some((id.clone(), order(node, state, state.instances().get(id)?, base)?))
    });
    removals.chain(copies).collect()
}

fn order(node: NodeId, state: &State, instance: &Instance, base: Option<Generation>) -> Option<Order> {
    let (primary, since) = (instance.volumes_on()?, instance.volumes().since);
    if let Some(attempt) = instance.incoming_copy() {
        // The previous primary leaves its volumes alone until the copy is installed.
        return (node == primary).then_some(Order::Install { attempt, since });
    }
    let standby = instance.standby()?;
    let (attempt, copy, is_placed) = (standby.attempt, standby.copy, instance.placement.is_some());
    if node != primary {
        // A move's copy is deleted with its order, unless it may be the only one left.
        let is_primary_lost = state.node_liveness(primary).is_some_and(|liveness| !liveness.alive);
        let mode = if is_primary_lost && standby.mode == CopyMode::Move { CopyMode::Replica } else { standby.mode };
        let complete_at = standby.complete_at;
        let is_stopped = !is_placed;
        return Some(Order::Standby(StandbyOrder { attempt, copy, mode, primary, is_stopped, complete_at, base }));
    }
    Some(Order::Primary(PrimaryOrder {
        attempt,
        copy,
        standby: standby.node,
        address: state.nodes().get(&standby.node).and_then(|member| member.info.as_ref()?.relay.clone()),
        since,
        is_placed,
        may_fail: !standby.copy.is_current() && standby.may_fail(is_placed),
        is_faulty: standby.faulty_since.is_some(),
        bandwidth_mib: match standby.handover {
            Some(Handover::Move { bandwidth_mib, .. }) => bandwidth_mib,
            _ => None,
        },
    }))
}
