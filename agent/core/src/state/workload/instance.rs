//! Instances, and the data that outlives their placements.
//!
//! Every server holds all instances in memory. Most have only a generation and a placement, so the other fields are
//! boxed separately. The row format is flat and does not depend on whether that box exists.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::command::InstancePhase;
use crate::format;
use crate::manifest::VmSpec;
use crate::state::workload::addresses::Given;
use crate::state::{Placement, Turn, Volumes};
use crate::types::{Exit, Generation, InstanceId, NodeId, StorePath, Timestamp};

/// One replica of a VM, which may be in the process of removal.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Instance {
    /// The newest generation ever placed.
    pub generation: Generation,
    /// Boxed, so that an unplaced instance uses little memory.
    pub placement: Option<Box<Placement>>,
    pub(in crate::state) rest: Option<Box<Rest>>,
}

/// The fields that most instances leave at their defaults.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in crate::state) struct Rest {
    /// The node of the last placement, if the instance had volumes. They remain there while it is stopped.
    pub volumes_on: Option<NodeId>,
    /// The node that a user chose for the next placement, used if it is still suitable.
    pub bound_for: Option<NodeId>,
    pub past: Past,
    pub turn: Turn,
    pub failed: Option<Failed>,
    pub addresses: Vec<Given>,
    pub last_exit: Option<Exit>,
}

/// The node that an instance left because of a crash loop. An instance moves for this reason only once per runner.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Failed {
    pub node: NodeId,
    /// The runner that crashed. The node is not avoided for other runners.
    pub runner: StorePath,
}

/// The number of consecutive exits after which an instance is tried on another node.
const MAX_ENDS: u32 = 7;

/// The data of an instance that outlives its placements.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Past {
    pub volumes: Volumes,
    pub end: Option<End>,
}

/// The exit of an instance that its restart policy did not restart.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct End {
    pub exit: Exit,
    pub at: Timestamp,
    /// The runner that exited. A different runner starts again.
    pub runner: StorePath,
}

impl Instance {
    pub(in crate::state) fn new(generation: Generation, placement: Option<Placement>) -> Self {
        Self { generation, placement: placement.map(Box::new), rest: None }
    }

    /// Returns the node of the last placement, if the instance had volumes.
    pub fn volumes_on(&self) -> Option<NodeId> {
        self.rest.as_ref()?.volumes_on
    }

    /// Returns the node that a user chose for the next placement.
    pub fn bound_for(&self) -> Option<NodeId> {
        self.rest.as_ref()?.bound_for
    }

    pub fn volumes(&self) -> Volumes {
        self.rest.as_ref().map(|rest| rest.past.volumes).unwrap_or_default()
    }

    /// Returns the instance's phase in its VM's rollout.
    pub fn turn(&self) -> Turn {
        self.rest.as_ref().map(|rest| rest.turn).unwrap_or_default()
    }

    /// Returns how its last run ended, on whichever node. Known from feature level 7 on.
    pub fn last_exit(&self) -> Option<Exit> {
        self.rest.as_ref()?.last_exit
    }

    pub fn failed(&self) -> Option<&Failed> {
        self.rest.as_ref()?.failed.as_ref()
    }

    /// Returns whether the instance is in a crash loop and should be tried on another node. Instances that have
    /// volumes or are pinned cannot move.
    pub fn fails(&self) -> bool {
        let placement = self.placement.as_ref().filter(|placement| placement.ends >= MAX_ENDS && !placement.stopping);
        // An instance that is running now may have recovered.
        placement.filter(|placement| placement.phase == InstancePhase::Starting).is_some_and(|placement| {
            let has_left = self.failed().is_some_and(|failed| failed.runner == placement.unit.runner);
            placement.request.disk_mib == 0 && placement.constraints.host.is_none() && !has_left
        })
    }

    /// Returns the node on which this runner crash-looped. Only an explicit move places it there again.
    pub fn avoids(&self, runner: Option<&StorePath>) -> Option<NodeId> {
        if self.fails() {
            return self.placement.as_ref().map(|placement| placement.node);
        }
        self.failed().filter(|failed| Some(&failed.runner) == runner).map(|failed| failed.node)
    }

    /// Returns the final exit of an unplaced instance that `spec` does not restart.
    pub fn ended(&self, id: &InstanceId, spec: &VmSpec) -> Option<&End> {
        let end = self.rest.as_ref()?.past.end.as_ref()?;
        let is_same = spec.runners.get(usize::from(id.replica)) == Some(&end.runner);
        (is_same && !spec.restart.restarts_after(&end.exit)).then_some(end)
    }

    /// Updates the boxed fields and returns whether any changed.
    pub(in crate::state) fn change(&mut self, change: impl FnOnce(&mut Rest)) -> bool {
        let before = self.rest.take().map(|rest| *rest).unwrap_or_default();
        let mut rest = before.clone();
        change(&mut rest);
        let is_changed = rest != before;
        self.rest = (rest != Rest::default()).then(|| Box::new(rest));
        is_changed
    }
}

#[derive(Serialize)]
struct Written<'a> {
    generation: Generation,
    placement: Option<&'a Placement>,
    volumes_on: Option<NodeId>,
    bound_for: Option<NodeId>,
    #[serde(with = "format::since_2")]
    past: Option<Past>,
    #[serde(with = "format::since_3")]
    turn: Turn,
    #[serde(with = "format::since_4")]
    failed: Option<Failed>,
    #[serde(with = "format::since_5")]
    addresses: Vec<Given>,
    #[serde(with = "format::since_7")]
    last_exit: Option<Exit>,
}

impl Serialize for Instance {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let past = self.rest.as_ref().map(|rest| &rest.past).filter(|past| **past != Past::default());
        let written = Written {
            generation: self.generation,
            placement: self.placement.as_deref(),
            volumes_on: self.volumes_on(),
            bound_for: self.bound_for(),
            past: past.cloned(),
            turn: self.turn(),
            failed: self.failed().cloned(),
            addresses: self.given().to_vec(),
            last_exit: self.last_exit(),
        };
        written.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Instance {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Read {
            generation: Generation,
            placement: Option<Box<Placement>>,
            volumes_on: Option<NodeId>,
            bound_for: Option<NodeId>,
            #[serde(with = "format::since_2")]
            past: Option<Past>,
            #[serde(with = "format::since_3")]
            turn: Turn,
            #[serde(with = "format::since_4")]
            failed: Option<Failed>,
            #[serde(with = "format::since_5")]
            addresses: Vec<Given>,
            #[serde(with = "format::since_7")]
            last_exit: Option<Exit>,
        }
        let Read { generation, placement, volumes_on, bound_for, past, turn, failed, addresses, last_exit } =
            Read::deserialize(deserializer)?;
        let mut instance = Self { generation, placement, rest: None };
        let past = past.unwrap_or_default();
        instance.change(|rest| *rest = Rest { volumes_on, bound_for, past, turn, failed, addresses, last_exit });
        Ok(instance)
    }
}
