//! What a node's relay must do. The agent passes these orders as JSON to a relay that may be older.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use serde::{Deserialize, Serialize};

use super::{CopyMode, CopyState};
use crate::types::{Address, Attempt, Generation, InstanceId, NodeId, Timestamp};

pub type ReplicationOrders = BTreeMap<InstanceId, ReplicationOrder>;

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ReplicationOrder {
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
    /// See [`Standby::continues`](super::Standby::continues).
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
    /// See [`Standby::continues`](super::Standby::continues).
    #[serde(default)]
    pub continues: Option<Attempt>,
}
