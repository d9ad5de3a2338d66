//! An instance, and the part of it that outlives its placements.
//!
//! Every server has all instances in memory. Most have no more than a generation and a placement, so the rest is in a box
//! of its own. In a row it has its place, whether it is there or not.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::command::InstancePhase;
use crate::format;
use crate::manifest::VmSpec;
use crate::state::workload::addresses::Given;
use crate::state::{Placement, Turn, Volumes};
use crate::types::{Exit, Generation, InstanceId, NodeId, StorePath, Timestamp};

/// One replica of a VM, perhaps of one that is being removed.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Instance {
    /// The newest generation that was ever placed.
    pub generation: Generation,
    /// Boxed, so that an instance that is nowhere takes little memory.
    pub placement: Option<Box<Placement>>,
    pub(in crate::state) rest: Option<Box<Rest>>,
}

/// The fields that few instances have.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(in crate::state) struct Rest {
    /// The node where it was placed last, if it had volumes then. They are there still, also while it is stopped.
    pub volumes_on: Option<NodeId>,
    /// The node where a person wants it next, if that is suitable by then.
    pub bound_for: Option<NodeId>,
    pub past: Past,
    pub turn: Turn,
    pub failed: Option<Failed>,
    pub addresses: Vec<Given>,
    pub last_exit: Option<Exit>,
}

/// The node that an instance has left because it ended there again and again. It leaves no other one for that.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Failed {
    pub node: NodeId,
    /// Another runner may do better there.
    pub runner: StorePath,
}

/// An instance that has ended so often in a row is tried on another node.
const MAX_ENDS: u32 = 7;

/// The part of an instance that outlives its placements.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Past {
    pub volumes: Volumes,
    pub end: Option<End>,
}

/// The end of an instance whose policy didn't start it again.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct End {
    pub exit: Exit,
    pub at: Timestamp,
    /// The runner that has ended: another one is started.
    pub runner: StorePath,
}

impl Instance {
    pub(in crate::state) fn new(generation: Generation, placement: Option<Placement>) -> Self {
        Self { generation, placement: placement.map(Box::new), rest: None }
    }

    /// The node where it was placed last, if it had volumes then.
    pub fn volumes_on(&self) -> Option<NodeId> {
        self.rest.as_ref()?.volumes_on
    }

    /// The node where a person wants it next.
    pub fn bound_for(&self) -> Option<NodeId> {
        self.rest.as_ref()?.bound_for
    }

    pub fn volumes(&self) -> Volumes {
        self.rest.as_ref().map(|rest| rest.past.volumes).unwrap_or_default()
    }

    /// Its part in the rollout of its VM.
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

    /// Whether it ends so often where it is that another node is to try. One with volumes can't leave, nor one that is
    /// declared to stay.
    pub fn fails(&self) -> bool {
        let placement = self.placement.as_ref().filter(|placement| placement.ends >= MAX_ENDS && !placement.stopping);
        // One that runs by now may have recovered.
        placement.filter(|placement| placement.phase == InstancePhase::Starting).is_some_and(|placement| {
            let has_left = self.failed().is_some_and(|failed| failed.runner == placement.unit.runner);
            placement.request.disk_mib == 0 && placement.constraints.host.is_none() && !has_left
        })
    }

    /// The node that isn't to try this runner again, unless a person wants it to.
    pub fn avoids(&self, runner: Option<&StorePath>) -> Option<NodeId> {
        if self.fails() {
            return self.placement.as_ref().map(|placement| placement.node);
        }
        self.failed().filter(|failed| Some(&failed.runner) == runner).map(|failed| failed.node)
    }

    /// The end of an instance that is placed nowhere and isn't to be started again by this declaration.
    pub fn ended(&self, id: &InstanceId, spec: &VmSpec) -> Option<&End> {
        let end = self.rest.as_ref()?.past.end.as_ref()?;
        let is_same = spec.runners.get(usize::from(id.replica)) == Some(&end.runner);
        (is_same && !spec.restart.restarts_after(&end.exit)).then_some(end)
    }

    /// Changes the fields that few instances have. Returns whether any is another one now.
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
