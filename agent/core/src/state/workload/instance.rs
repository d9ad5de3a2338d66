//! Instances, and the data that outlives their placements.
//!
//! Every server holds all instances in memory. Most have only a generation and a placement, so the other fields are
//! boxed separately. The row format is flat and does not depend on whether that box exists.

use blixard_model::command::InstancePhase;
use blixard_model::format;
use blixard_model::manifest::VmSpec;
use blixard_model::migration::InstanceMigrations;
use blixard_model::replication::Standby;
use blixard_model::types::{Attempt, Exit, Generation, InstanceId, NodeId, StorePath, Timestamp};
use blixard_model::unit::Volumes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::state::workload::addresses::AssignedAddresses;
use crate::state::workload::choices::RunnerChoices;
use crate::state::workload::restarts::EarlierRestarts;
use crate::state::{CheckRecord, FencingRecord, Placement, ReplicaPhase, SchedulingRecord};

/// One replica of a VM, which may be in the process of removal.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Instance {
    /// The newest generation ever placed.
    pub generation: Generation,
    /// Boxed, so that an unplaced instance uses little memory.
    pub placement: Option<Box<Placement>>,
    pub(in crate::state) extras: Option<Box<InstanceExtras>>,
}

/// The fields that most instances leave at their defaults.
///
/// They follow the generation and the placement in the instance's row, so their order must not change.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(in crate::state) struct InstanceExtras {
    /// The node of the last placement, if the instance had volumes. They remain there while it is stopped.
    pub volumes_on: Option<NodeId>,
    /// The node that a user chose for the next placement, used if it is still suitable.
    pub target_node: Option<NodeId>,
    #[serde(serialize_with = "serialize_history", deserialize_with = "deserialize_history")]
    pub history: InstanceHistory,
    #[serde(with = "format::since_3")]
    pub replica_phase: ReplicaPhase,
    #[serde(with = "format::since_4")]
    pub crash_loop: Option<CrashLoopRecord>,
    #[serde(with = "format::since_5")]
    pub addresses: Vec<AssignedAddresses>,
    #[serde(with = "format::since_7")]
    pub last_exit: Option<Exit>,
    #[serde(with = "format::since_7")]
    pub earlier_restarts: Option<EarlierRestarts>,
    #[serde(with = "format::since_7")]
    pub standby: Option<Box<Standby>>,
    /// The attempt whose sealed copy `volumes_on` has yet to install. The instance does not start before that.
    #[serde(with = "format::since_7")]
    pub incoming_copy: Option<Attempt>,
    #[serde(with = "format::since_7")]
    pub migrations: Option<Box<InstanceMigrations>>,
    #[serde(with = "format::since_7")]
    pub scheduling: SchedulingRecord,
    /// The standby that `standby` replaces. Its copy is current, and that of `standby` is not.
    #[serde(with = "format::since_8")]
    pub previous_standby: Option<Box<Standby>>,
    #[serde(with = "format::since_8")]
    pub transit: Transit,
    #[serde(with = "format::since_8")]
    pub fencing: FencingRecord,
    #[serde(with = "format::since_12")]
    pub check_record: CheckRecord,
    #[serde(with = "format::since_12")]
    pub choices: RunnerChoices,
}

/// The nodes of an instance that is between two placements.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Transit {
    /// The node of the last placement, once that has ended.
    pub from: Option<NodeId>,
    /// The node whose capacity the scheduler reserved before it stopped the instance.
    pub to: Option<NodeId>,
    /// Whether the instance has left a node on which it could not start, and has not run since.
    pub follows_failed_start: bool,
}

/// The node that an instance left because of a crash loop. An instance moves for this reason only once per runner.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CrashLoopRecord {
    pub node: NodeId,
    /// The runner that crashed. The node is not avoided for other runners.
    pub runner: StorePath,
}

/// The number of consecutive exits after which an instance is tried on another node.
const CRASH_LOOP_EXITS: u32 = 7;

/// The data of an instance that outlives its placements.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct InstanceHistory {
    pub volumes: Volumes,
    pub final_exit: Option<FinalExit>,
}

/// The exit of an instance that its restart policy did not restart.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FinalExit {
    pub exit: Exit,
    pub at: Timestamp,
    /// The runner that exited. A different runner starts again.
    pub runner: StorePath,
}

impl Instance {
    pub(in crate::state) fn new(generation: Generation, placement: Option<Placement>) -> Self {
        Self { generation, placement: placement.map(Box::new), extras: None }
    }

    /// Returns the node of the last placement, if the instance had volumes.
    pub fn volumes_on(&self) -> Option<NodeId> {
        self.extras.as_ref()?.volumes_on
    }

    /// Returns the node that a user chose for the next placement.
    pub fn target_node(&self) -> Option<NodeId> {
        self.extras.as_ref()?.target_node
    }

    /// Returns the node that a user or the scheduler chose for the next placement.
    pub fn next_node(&self) -> Option<NodeId> {
        self.target_node().or(self.transit().to)
    }

    pub fn transit(&self) -> Transit {
        self.extras.as_ref().map_or_default(|extras| extras.transit)
    }

    /// Returns the placement of an instance whose last start failed, if neither data nor a pin ties it to that node.
    pub fn failed_start(&self) -> Option<&Placement> {
        let placement = self.placement.as_deref().filter(|placement| !placement.stopping)?;
        let has_failed = match placement.phase {
            InstancePhase::Ended(exit) => exit == Exit::NotStarted,
            InstancePhase::Starting => placement.consecutive_exits > 0,
            _ => false,
        };
        let has_data = placement.request.disk_mib > 0 && !self.awaits_first_volumes();
        (has_failed && !has_data && placement.constraints.host.is_none()).then_some(placement)
    }

    /// Returns whether the current placement is the one that should create the volumes, and could not even start.
    pub fn awaits_first_volumes(&self) -> bool {
        self.placement.as_ref().is_some_and(|placement| {
            self.volumes() == Volumes { since: placement.unit.generation, exist: false }
                && placement.phase == InstancePhase::Ended(Exit::NotStarted)
        })
    }

    pub fn volumes(&self) -> Volumes {
        self.extras.as_ref().map_or_default(|extras| extras.history.volumes)
    }

    pub fn standby(&self) -> Option<&Standby> {
        self.extras.as_ref()?.standby.as_deref()
    }

    /// Returns the standby that stays in sync until [`Self::standby`] is.
    pub fn previous_standby(&self) -> Option<&Standby> {
        self.extras.as_ref()?.previous_standby.as_deref()
    }

    /// Returns the standby or the previous standby, if one of them is `node`.
    pub fn standby_on(&self, node: NodeId) -> Option<&Standby> {
        self.standby().into_iter().chain(self.previous_standby()).find(|standby| standby.node == node)
    }

    /// Returns the attempt whose sealed copy the node of the volumes has yet to install.
    pub fn incoming_copy(&self) -> Option<Attempt> {
        self.extras.as_ref()?.incoming_copy
    }

    pub fn migrations(&self) -> Option<&InstanceMigrations> {
        self.extras.as_ref()?.migrations.as_deref()
    }

    pub fn scheduling(&self) -> SchedulingRecord {
        self.extras.as_ref().map_or_default(|extras| extras.scheduling)
    }

    /// Returns the instance's phase in its VM's rollout.
    pub fn replica_phase(&self) -> ReplicaPhase {
        self.extras.as_ref().map_or_default(|extras| extras.replica_phase)
    }

    pub fn check_record(&self) -> CheckRecord {
        self.extras.as_ref().map_or_default(|extras| extras.check_record)
    }

    /// Returns how its last run ended, on whichever node. Known from feature level 7 on.
    pub fn last_exit(&self) -> Option<Exit> {
        self.extras.as_ref()?.last_exit
    }

    pub fn crash_loop(&self) -> Option<&CrashLoopRecord> {
        self.extras.as_ref()?.crash_loop.as_ref()
    }

    /// Returns whether the instance is in a crash loop and should be tried on another node. Instances that have
    /// volumes or are pinned cannot move.
    pub fn should_move_for_crash_loop(&self) -> bool {
        let placement = self
            .placement
            .as_ref()
            .filter(|placement| placement.consecutive_exits >= CRASH_LOOP_EXITS && !placement.stopping);
        // An instance that is running now may have recovered.
        placement.filter(|placement| placement.phase == InstancePhase::Starting).is_some_and(|placement| {
            let has_left = self.crash_loop().is_some_and(|crash_loop| crash_loop.runner == placement.unit.runner);
            placement.request.disk_mib == 0 && placement.constraints.host.is_none() && !has_left
        })
    }

    /// Returns the node on which this runner crash-looped. Only an explicit move places it there again.
    pub fn avoided_node(&self, runner: Option<&StorePath>) -> Option<NodeId> {
        if self.should_move_for_crash_loop() {
            return self.placement.as_ref().map(|placement| placement.node);
        }
        self.crash_loop().filter(|crash_loop| Some(&crash_loop.runner) == runner).map(|crash_loop| crash_loop.node)
    }

    /// Returns the final exit of an unplaced instance that `spec` does not restart.
    pub fn final_exit(&self, id: &InstanceId, spec: &VmSpec) -> Option<&FinalExit> {
        let end = self.extras.as_ref()?.history.final_exit.as_ref()?;
        let is_same = spec.runners.get(usize::from(id.replica)) == Some(&end.runner);
        (is_same && !spec.restart.restarts_after(&end.exit)).then_some(end)
    }

    /// Updates the boxed fields and returns whether any changed.
    pub(in crate::state) fn update_extras(&mut self, change: impl FnOnce(&mut InstanceExtras)) -> bool {
        let before = self.extras.take().map_or_default(|extras| *extras);
        let mut extras = before.clone();
        change(&mut extras);
        let is_changed = extras != before;
        self.extras = (extras != InstanceExtras::default()).then(|| Box::new(extras));
        is_changed
    }
}

impl Serialize for Instance {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let defaults = InstanceExtras::default();
        (self.generation, &self.placement, self.extras.as_deref().unwrap_or(&defaults)).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Instance {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (generation, placement, extras): (_, _, InstanceExtras) = Deserialize::deserialize(deserializer)?;
        Ok(Self { generation, placement, extras: (extras != InstanceExtras::default()).then(|| Box::new(extras)) })
    }
}

/// Encodes the history as an option, which is `None` if the history is empty.
fn serialize_history<S: Serializer>(history: &InstanceHistory, serializer: S) -> Result<S::Ok, S::Error> {
    format::since_2::serialize(&(*history != InstanceHistory::default()).then_some(history), serializer)
}

fn deserialize_history<'de, D: Deserializer<'de>>(deserializer: D) -> Result<InstanceHistory, D::Error> {
    let history: Option<InstanceHistory> = format::since_2::deserialize(deserializer)?;
    Ok(history.unwrap_or_default())
}
