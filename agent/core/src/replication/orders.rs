//! What a node's relay must do. The agent passes these orders as JSON to a relay that may be older.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use super::{CopyMode, CopyState, Fate, Handover, Standby};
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
#[expect(clippy::struct_excessive_bools, reason = "released relays read these fields")]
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
    /// See [`Standby::continues`].
    #[serde(default)]
    pub continues: Option<Attempt>,
    /// Whether the standby is being drained, so that it probably does not return soon after a lost connection.
    #[serde(default)]
    pub is_standby_draining: bool,
    /// Whether the instance is down until the standby has sealed its replica. A failure report would end that move.
    #[serde(default)]
    pub awaits_seal: bool,
    /// The standby that replaces this one once it is in sync. A relay of release 0.1.0 ignores it.
    #[serde(default)]
    pub successor: Option<Box<Self>>,
}

impl PrimaryOrder {
    /// Returns this order and its successor's.
    pub fn with_successor(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(self.successor.as_deref())
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StandbyOrder {
    pub attempt: Attempt,
    pub copy: CopyState,
    pub mode: CopyMode,
    pub primary: NodeId,
    /// Whether the instance is certain not to run. Its next start ends or reopens an attempt that is sealed.
    pub is_stopped: bool,
    pub complete_at: Option<Timestamp>,
    /// The generation of this node's superseded volumes, from which the copy starts.
    pub base: Option<Generation>,
    /// See [`Standby::continues`].
    #[serde(default)]
    pub continues: Option<Attempt>,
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
    let primary = instance.volumes_on()?;
    if node != primary {
        return standby_order(node, state, instance, base).map(Order::Standby);
    }
    if let Some(attempt) = instance.incoming_copy() {
        return Some(Order::Install { attempt, since: instance.volumes().since });
    }
    let order = primary_order(state, instance, instance.standby()?);
    Some(Order::Primary(match instance.previous_standby() {
        Some(previous) => PrimaryOrder { successor: Some(Box::new(order)), ..primary_order(state, instance, previous) },
        None => order,
    }))
}

fn standby_order(node: NodeId, state: &State, instance: &Instance, base: Option<Generation>) -> Option<StandbyOrder> {
    let primary = instance.volumes_on()?;
    let standby = instance.standby_on(node)?;
    let is_primary_lost = state.node_liveness(primary).is_some_and(|liveness| !liveness.alive);
    // The previous primary leaves its volumes alone until the copy is installed, unless they have to take over again.
    // Once they have become a copy for that, it must keep its order, or the relay would set it aside.
    let takes_over =
        standby.copy == CopyState::Sealed || (standby.copy == CopyState::InSync && (is_primary_lost || base.is_none()));
    if instance.incoming_copy().is_some() && !takes_over {
        return None;
    }
    Some(StandbyOrder {
        attempt: standby.attempt,
        copy: standby.copy,
        // A move's copy is deleted with its order, unless it may be the only one left.
        mode: if is_primary_lost && standby.mode == CopyMode::Move { CopyMode::Replica } else { standby.mode },
        primary,
        is_stopped: instance.placement.is_none(),
        complete_at: standby.complete_at,
        base,
        continues: standby.continues,
    })
}

fn primary_order(state: &State, instance: &Instance, standby: &Standby) -> PrimaryOrder {
    let is_placed = instance.placement.is_some();
    PrimaryOrder {
        attempt: standby.attempt,
        copy: standby.copy,
        standby: standby.node,
        address: state.nodes().get(&standby.node).and_then(|member| member.info.as_ref()?.relay.clone()),
        since: instance.volumes().since,
        is_placed,
        may_fail: !standby.copy.is_current() && standby.may_fail(is_placed),
        is_faulty: standby.faulty_since.is_some(),
        bandwidth_mib: match standby.handover {
            Some(Handover::Move { bandwidth_mib, .. }) => bandwidth_mib,
            _ => None,
        },
        continues: standby.continues,
        is_standby_draining: state.is_evacuating(standby.node),
        awaits_seal: state.awaits_seal(instance, standby),
        successor: None,
    }
}
