//! Event kinds and their text. Add new variants at the end: the position is part of the encoding.

use std::fmt;
use std::net::Ipv4Addr;

use blixard_model::author::Author;
use blixard_model::command::{AuditAction, RelocationReason};
use blixard_model::fence::SuspensionOutcome;
use blixard_model::format;
use blixard_model::runner_history::HoldCause;
use blixard_model::types::{
    Availability, ClusterEpoch, Exit, ExitCause, Failover, Generation, Hash, InstanceId, Level, NodeEpoch, NodeName,
    VmName,
};
use serde::{Deserialize, Serialize};

use super::{CopyEvent, Event, MigrationEvent};
use crate::state::EpochOrigin;

/// The content of an event. It refers to nodes by name instead of id, because an event may outlive its node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum EventKind {
    Instance { instance: InstanceId, node: NodeName, what: InstanceEvent },
    Node { node: NodeName, what: NodeEvent },
    Cluster(ClusterEvent),
    Rollout { vm: VmName, what: RolloutEvent },
    Audit(Box<AuditAction>),
}

/// An event of an instance on a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum InstanceEvent {
    /// The instance was placed on the node.
    Placed {
        generation: Generation,
        failover: Failover,
        because: PlacementReason,
    },
    /// The instance is running for the first time since it was placed.
    Started,
    /// The instance has restarted on the same node `times` times since it was placed. Recorded only when the count
    /// doubles: 1, 2, 4, 8, …
    Restarted {
        times: u32,
    },
    /// The instance exited and will not restart.
    Exited(Exit),
    /// A stop was requested.
    Stopping(StopReason),
    /// The instance has stopped completely.
    Stopped,
    /// The instance is known to have stopped, although its node has not reported that.
    Lost(LostReason),
    /// The instance is running, but its readiness check or live update failed, or it is shutting down with its host.
    Unready,
    /// The instance is ready again.
    Ready,
    /// [`Self::Restarted`], with the exit that led to it. From feature level 7 on, as are the following.
    RestartedAfter {
        times: u32,
        exit: Exit,
    },
    /// [`Self::Stopped`], with the exit of its last run.
    StoppedAfter(Exit),
    /// The instance was killed during a restart for an update.
    Killed(ExitCause),
    Copy(CopyEvent),
    Migration(MigrationEvent),
    /// The scheduler moves the instance to this node.
    Relocating(NodeName, RelocationReason),
    /// The instance starts although this VM of its `after` list is not ready.
    StartOrderTimedOut(VmName),
    /// A suspension by the fence has ended. From feature level 8 on, as is the following.
    Suspended {
        seconds: u32,
        outcome: SuspensionOutcome,
    },
    /// The fence killed the instance, because it did not freeze in time.
    NotSuspended,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PlacementReason {
    /// First placement, or no earlier departure is on record.
    Unplaced,
    /// The instance is already on the node, and its spec has changed.
    SpecChanged,
    /// The instance stopped on this node, which may be the same node.
    Stopped { on: NodeName },
    /// The instance was lost with this node.
    Lost { from: NodeName },
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum StopReason {
    Undeclared,
    /// A user stopped the VM.
    Requested,
    /// A user moved the instance.
    Moved {
        to: NodeName,
    },
    Draining,
    /// The node is being removed.
    Leaving,
    /// The node cannot run the current spec.
    Unsuitable,
    /// A user restarted the instance.
    Restart,
    /// The instance is in a crash loop and will be tried on another node.
    CrashLoop,
    /// The instance moves away from another replica. From feature level 7 on, as are the following.
    Spread,
    /// The spec that the VM was rolled back to has no such replica.
    RolledBack,
    /// Volume replication was switched on or off, which changes the failover mode.
    FailoverChange,
    /// This instance has a higher priority and needs the capacity.
    Preempted(InstanceId),
    /// From feature level 8 on.
    ClusterShutdown,
    /// The start waits for a disk that hangs. From feature level 12 on.
    DiskHanging,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LostReason {
    /// The node's lease expired.
    Fenced,
    /// The node began a new epoch, for example after a reboot.
    Armed,
    /// An operator confirmed that the node is dead.
    ConfirmedDead,
    /// The node was removed as dead.
    Removed,
}

/// An event of a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum NodeEvent {
    Joined,
    /// The node rejoined in a new cluster epoch.
    Rejoined,
    /// The node became unreachable.
    Unreachable,
    /// The node is reachable again.
    Reachable,
    Armed {
        epoch: NodeEpoch,
    },
    Fenced {
        epoch: NodeEpoch,
    },
    ConfirmedDead,
    Availability(Availability),
    /// The node's removal has started.
    Leaving,
    /// The node is no longer a member.
    Removed,
    /// The node was selected to become a server.
    ServerAdded,
    /// The node offered a manifest that is now pending.
    ManifestPending {
        manifest: Hash,
    },
    /// The node's host has booted.
    Booted,
    /// The node became the holder of a floating address.
    AddressAssigned(Ipv4Addr),
    AddressReleased(Ipv4Addr),
    RemovalCancelled,
}

/// An event of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ClusterEvent {
    /// A manifest became current.
    ManifestApplied {
        manifest: Hash,
        from: String,
        #[serde(default, with = "format::since_12")]
        author: Box<Author>,
    },
    /// Too many nodes became unreachable at once.
    FailoverFrozen,
    /// An operator overrode the freeze.
    FailoverResumed,
    /// Enough nodes are reachable again.
    FailoverUnfrozen,
    LevelRaised(Level),
    /// A new cluster epoch began.
    EpochStarted {
        how: EpochOrigin,
        epoch: ClusterEpoch,
    },
    /// From feature level 8 on, as are the following.
    ShutdownStarted,
    PoweringOff,
    /// The hosts are back, or the shutdown was cancelled.
    ShutdownEnded,
}

/// An event of a VM's rollout.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RolloutEvent {
    /// The instances are being updated one after another.
    Started,
    /// All instances run the new spec.
    Completed,
    /// An instance with data did not become ready.
    Halted { why: String },
    /// The instances are reverting to the previous spec.
    RollingBack { why: String },
    /// All instances run the previous spec.
    RolledBack,
    /// A host has refused the declared runner. From feature level 12 on.
    Held(HoldCause),
}

impl Event {
    /// Returns the one-word name of the event's kind.
    pub fn kind(&self) -> &'static str {
        match &self.what {
            EventKind::Instance { what, .. } => match what {
                InstanceEvent::Placed { .. } => "placed",
                InstanceEvent::Started => "started",
                InstanceEvent::Restarted { .. } | InstanceEvent::RestartedAfter { .. } => "restarted",
                InstanceEvent::Exited(_) => "ended",
                InstanceEvent::Stopping(_) => "stopping",
                InstanceEvent::Stopped | InstanceEvent::StoppedAfter(_) => "stopped",
                InstanceEvent::Killed(_) | InstanceEvent::NotSuspended => "killed",
                InstanceEvent::Suspended { .. } => "suspended",
                InstanceEvent::Lost(_) => "lost",
                InstanceEvent::Unready => "unready",
                InstanceEvent::Ready => "ready",
                InstanceEvent::Copy(what) => what.kind(),
                InstanceEvent::Migration(what) => what.kind(),
                InstanceEvent::Relocating(..) => "relocating",
                InstanceEvent::StartOrderTimedOut(_) => "start-order-timeout",
            },
            EventKind::Node { what, .. } => match what {
                NodeEvent::Joined => "joined",
                NodeEvent::Rejoined => "rejoined",
                NodeEvent::Unreachable => "silent",
                NodeEvent::Reachable => "back",
                NodeEvent::Armed { .. } => "armed",
                NodeEvent::Fenced { .. } => "fenced",
                NodeEvent::ConfirmedDead => "dead",
                NodeEvent::Availability(Availability::Active) => "uncordoned",
                NodeEvent::Availability(Availability::Cordoned) => "cordoned",
                NodeEvent::Availability(Availability::Draining) => "draining",
                NodeEvent::Availability(Availability::Rebooting) => "rebooting",
                NodeEvent::Leaving => "leaving",
                NodeEvent::RemovalCancelled => "removal-cancelled",
                NodeEvent::Removed => "removed",
                NodeEvent::ServerAdded => "enlisted",
                NodeEvent::ManifestPending { .. } => "held",
                NodeEvent::Booted => "booted",
                NodeEvent::AddressAssigned(_) => "address-assigned",
                NodeEvent::AddressReleased(_) => "address-released",
            },
            EventKind::Cluster(what) => match what {
                ClusterEvent::ManifestApplied { .. } => "head",
                ClusterEvent::FailoverFrozen => "frozen",
                ClusterEvent::FailoverResumed => "resumed",
                ClusterEvent::FailoverUnfrozen => "free",
                ClusterEvent::LevelRaised(_) => "level",
                ClusterEvent::EpochStarted { .. } => "renewed",
                ClusterEvent::ShutdownStarted => "shutdown",
                ClusterEvent::PoweringOff => "power-off",
                ClusterEvent::ShutdownEnded => "startup",
            },
            EventKind::Rollout { what, .. } => match what {
                RolloutEvent::Started => "updating",
                RolloutEvent::Completed => "updated",
                RolloutEvent::Halted { .. } => "halted",
                RolloutEvent::RollingBack { .. } => "returning",
                RolloutEvent::RolledBack => "returned",
                RolloutEvent::Held(_) => "update-held",
            },
            EventKind::Audit(_) => "asked",
        }
    }

    /// Returns the instance that the event concerns, if any.
    pub fn instance(&self) -> Option<&InstanceId> {
        match &self.what {
            EventKind::Instance { instance, .. } => Some(instance),
            EventKind::Audit(action) => action.instance.as_ref(),
            _ => None,
        }
    }

    /// Returns the VM that the event concerns as a whole, if any.
    pub fn vm(&self) -> Option<&VmName> {
        match &self.what {
            EventKind::Rollout { vm, .. } => Some(vm),
            EventKind::Audit(action) => action.vm.as_ref(),
            _ => None,
        }
    }

    /// Returns the node that the event concerns, if any.
    pub fn node(&self) -> Option<&NodeName> {
        match &self.what {
            EventKind::Instance { node, .. } | EventKind::Node { node, .. } => Some(node),
            EventKind::Audit(action) => action.node.as_ref(),
            EventKind::Cluster(_) | EventKind::Rollout { .. } => None,
        }
    }

    /// Returns the user who performed the action, if this is an audit event.
    pub fn user(&self) -> Option<&str> {
        match &self.what {
            EventKind::Audit(action) => Some(&action.user),
            _ => None,
        }
    }

    /// Returns the author of the manifest, if one was applied.
    pub fn author(&self) -> Option<&Author> {
        match &self.what {
            EventKind::Cluster(ClusterEvent::ManifestApplied { author, .. }) => Some(author),
            _ => None,
        }
    }

    /// Returns the reason or details; empty if the kind needs no explanation.
    pub fn reason(&self) -> String {
        match &self.what {
            EventKind::Instance { what, .. } => what.reason(),
            EventKind::Node { what, .. } => what.reason(),
            EventKind::Cluster(what) => what.reason(),
            EventKind::Rollout { what, .. } => what.reason().to_owned(),
            EventKind::Audit(action) => format!("{}: {}", action.user, action.description),
        }
    }
}

impl InstanceEvent {
    /// Returns whether the instance's placement ends with this event.
    pub(super) const fn is_departure(&self) -> bool {
        matches!(self, Self::Stopped | Self::StoppedAfter(_) | Self::Lost(_))
    }

    fn reason(&self) -> String {
        match self {
            Self::Placed { generation, failover, because } => {
                format!("{because} (generation {generation}, {failover} failover)")
            }
            Self::Restarted { times: 1 } => "exited and was restarted".to_owned(),
            Self::Restarted { times } => format!("exited and was restarted {times} times"),
            Self::RestartedAfter { times, exit } => format!("{exit} (restart {times})"),
            Self::Exited(exit) | Self::StoppedAfter(exit) => exit.to_string(),
            Self::Copy(what) => what.reason(),
            Self::Migration(what) => what.reason(),
            Self::Relocating(to, reason) => format!("moving to {to}, which {reason}"),
            Self::StartOrderTimedOut(vm) => format!("starting although {vm} is not ready"),
            Self::Killed(cause) => cause.to_string(),
            Self::Suspended { seconds, outcome } => {
                format!("the host's lease expired; after {seconds} s the instance was {outcome}")
            }
            Self::NotSuspended => {
                "the host's lease expired, and the instance could not be suspended in time".to_owned()
            }
            Self::Stopping(because) => because.to_string(),
            Self::Lost(because) => because.to_string(),
            Self::Unready => "readiness check or live update failed, or the host is shutting down".to_owned(),
            Self::Ready => "the guest is ready again".to_owned(),
            Self::Started | Self::Stopped => String::new(),
        }
    }
}

impl fmt::Display for PlacementReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unplaced => f.write_str("first placement"),
            Self::SpecChanged => f.write_str("declaration changed"),
            Self::Stopped { on } => write!(f, "previously stopped on {on}"),
            Self::Lost { from } => write!(f, "previously lost on {from}"),
        }
    }
}

impl fmt::Display for StopReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Undeclared => f.write_str("no longer declared"),
            Self::Requested => f.write_str("VM stopped by a user"),
            Self::Moved { to } => write!(f, "moving to {to}"),
            Self::Draining => f.write_str("the host is being drained"),
            Self::Leaving => f.write_str("the host is being removed"),
            Self::Unsuitable => f.write_str("the host cannot run the current declaration"),
            Self::Restart => f.write_str("restart requested by a user"),
            Self::CrashLoop => f.write_str("crash loop; moving to another host"),
            Self::Spread => f.write_str("spreading the replicas after a restart of the hosts"),
            Self::RolledBack => f.write_str("the previous configuration has no such replica"),
            Self::FailoverChange => f.write_str("volume replication changes the failover mode"),
            Self::Preempted(by) => write!(f, "preempted by {by}, which has a higher priority"),
            Self::ClusterShutdown => f.write_str("the cluster is shutting down"),
            Self::DiskHanging => f.write_str("its start waits for a disk that hangs; trying another host"),
        }
    }
}

impl fmt::Display for LostReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Fenced => "the host's lease expired",
            Self::Armed => "the host's fence was re-armed, so the instance no longer runs there",
            Self::ConfirmedDead => "an operator confirmed that the host is dead",
            Self::Removed => "the host was removed as dead",
        })
    }
}

impl NodeEvent {
    fn reason(&self) -> String {
        match self {
            Self::Unreachable => "the host is unreachable".to_owned(),
            Self::Reachable => "the host is reachable again".to_owned(),
            Self::Armed { epoch } => format!("lease acquired (epoch {epoch})"),
            Self::Fenced { epoch } => format!("lease expired (epoch {epoch})"),
            Self::ConfirmedDead => "confirmed by an operator".to_owned(),
            Self::AddressAssigned(ip) | Self::AddressReleased(ip) => format!("floating address {ip}"),
            Self::ServerAdded => "selected to become a server".to_owned(),
            Self::ManifestPending { manifest } => {
                format!("the host declares manifest {}, which is pending", manifest.short())
            }
            Self::RemovalCancelled => "it has the only reachable copy of a VM's volumes".to_owned(),
            Self::Joined | Self::Rejoined | Self::Availability(_) | Self::Leaving | Self::Removed | Self::Booted => {
                String::new()
            }
        }
    }
}

impl RolloutEvent {
    fn reason(&self) -> &str {
        match self {
            Self::Started => "updating the replicas one after another",
            Self::Completed => "all replicas run the new declaration, except any that no host can run with it",
            Self::RollingBack { why } if why.is_empty() => "rollback requested by a user",
            Self::Halted { why } | Self::RollingBack { why } => why,
            Self::Held(HoldCause::EarlierRunner) => "the VM has moved on from the declared runner",
            Self::Held(HoldCause::UnusedDirectory(_)) => "the declared runner would leave a data directory behind",
            Self::RolledBack => "all replicas run the previous declaration, except any that no host can run with it",
        }
    }
}

impl ClusterEvent {
    fn reason(&self) -> String {
        match self {
            Self::ManifestApplied { manifest, from, author } if **author == Author::default() => {
                format!("manifest {} from {from}", manifest.short())
            }
            Self::ManifestApplied { manifest, from, author } => {
                format!("manifest {} from {from}, {author}", manifest.short())
            }
            Self::FailoverFrozen => "too many hosts became unreachable at once; failover is frozen".to_owned(),
            Self::FailoverResumed => "failover resumed by an operator".to_owned(),
            Self::FailoverUnfrozen => "enough hosts are reachable again".to_owned(),
            Self::ShutdownStarted => "the cluster is stopping all VMs".to_owned(),
            Self::PoweringOff => "the hosts are powering off".to_owned(),
            Self::ShutdownEnded => "the shutdown has ended, and the VMs start again".to_owned(),
            Self::LevelRaised(level) => format!("feature level raised to {level}"),
            Self::EpochStarted { how: EpochOrigin::Recovered, epoch } => format!("recovered: epoch {epoch} started"),
            Self::EpochStarted { how: EpochOrigin::Restored, epoch } => {
                format!("restored from a backup: epoch {epoch} started")
            }
        }
    }
}
