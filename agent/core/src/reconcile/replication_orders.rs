//! The relay's orders for copies of volumes, which follow from the state alone.

use std::collections::BTreeMap;

use blixard_model::replication::{
    CopyMode, CopyState, Fate, PrimaryOrder, ReplicationOrder, ReplicationOrders, Standby, StandbyOrder, VolumeHandover,
};
use blixard_model::types::{Generation, InstanceId, NodeId};

use crate::state::{Instance, State};

/// Returns the orders of `node`'s relay.
#[must_use]
pub fn replication_orders(node: NodeId, state: &State) -> ReplicationOrders {
    let superseded: BTreeMap<InstanceId, _> = state
        .directories_on(node)
        .iter()
        .filter(|directory| directory.fate != Fate::Kept && !directory.abandoned)
        .filter_map(|directory| Some((directory.name.parse().ok()?, directory)))
        .collect();
    let removable = superseded.iter().filter(|(_, directory)| directory.fate == Fate::Removable);
    let removals = removable.map(|(id, directory)| (id.clone(), ReplicationOrder::Remove { since: directory.since }));
    let copies = state.copies_on(node).filter_map(|id| {
        let base = superseded.get(id).map(|directory| directory.since);
        Some((id.clone(), order(node, state, state.instances().get(id)?, base)?))
    });
    removals.chain(copies).collect()
}

fn order(node: NodeId, state: &State, instance: &Instance, base: Option<Generation>) -> Option<ReplicationOrder> {
    let primary = instance.volumes_on()?;
    if node != primary {
        return standby_order(node, state, instance, base).map(ReplicationOrder::Standby);
    }
    if let Some(attempt) = instance.incoming_copy() {
        return Some(ReplicationOrder::Install { attempt, since: instance.volumes().since });
    }
    let order = primary_order(state, instance, instance.standby()?);
    Some(ReplicationOrder::Primary(match instance.previous_standby() {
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
            Some(VolumeHandover::Move { bandwidth_mib, .. }) => bandwidth_mib,
            _ => None,
        },
        continues: standby.continues,
        is_standby_draining: state.is_evacuating(standby.node),
        awaits_seal: state.awaits_seal(instance, standby),
        successor: None,
    }
}
