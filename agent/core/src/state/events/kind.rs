//! Event kinds and their text. Add new variants at the end: the position is part of the encoding.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Event;
use crate::command::Deed;
use crate::state::Renewal;
use crate::types::{
    Availability, ClusterEpoch, Exit, ExitCause, Failover, Generation, Hash, InstanceId, Level, NodeEpoch, NodeName,
    VmName,
};

/// The content of an event. It refers to nodes by name instead of id, because an event may outlive its node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Happening {
    Instance { instance: InstanceId, node: NodeName, what: OfInstance },
    Node { node: NodeName, what: OfNode },
    Cluster(OfCluster),
    Rollout { vm: VmName, what: OfRollout },
    Asked(Box<Deed>),
}

/// An event of an instance on a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OfInstance {
    /// The instance was placed on the node.
    Placed { generation: Generation, failover: Failover, because: PlacedBecause },
    /// The instance is running for the first time since it was placed.
    Started,
    /// The instance has restarted on the same node `times` times since it was placed. Recorded only when the count
    /// doubles: 1, 2, 4, 8, …
    Restarted { times: u32 },
    /// The instance exited and will not restart.
    Ended(Exit),
    /// A stop was requested.
    Stopping(StopBecause),
    /// The instance has stopped completely.
    Stopped,
    /// The instance is known to have stopped, although its node has not reported that.
    Lost(LostBecause),
    /// The instance is running, but its readiness check or live update failed.
    Unready,
    /// The instance is ready again.
    Ready,
    /// [`Self::Restarted`], with the exit that led to it. From feature level 7 on, as are the following.
    RestartedAfter { times: u32, exit: Exit },
    /// [`Self::Stopped`], with the exit of its last run.
    StoppedAfter(Exit),
    /// The instance was killed during a restart for an update.
    Killed(ExitCause),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PlacedBecause {
    /// First placement, or no earlier departure is on record.
    Waited,
    /// The instance is already on the node, and its spec has changed.
    Changed,
    /// The instance stopped on this node, which may be the same node.
    Stopped { on: NodeName },
    /// The instance was lost with this node.
    Lost { from: NodeName },
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum StopBecause {
    Undeclared,
    /// A user stopped the VM.
    Asked,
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
    Failing,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LostBecause {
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
pub enum OfNode {
    Joined,
    /// The node rejoined in a new cluster epoch.
    Rejoined,
    /// The node became unreachable.
    Silent,
    /// The node is reachable again.
    Back,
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
    Enlisted,
    /// The node offered a manifest that is now pending.
    Held {
        manifest: Hash,
    },
    /// The node's host has booted.
    Booted,
}

/// An event of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OfCluster {
    /// A manifest became current.
    Head {
        manifest: Hash,
        from: String,
    },
    /// Too many nodes became unreachable at once.
    TakeoverFrozen,
    /// An operator overrode the freeze.
    TakeoverResumed,
    /// Enough nodes are reachable again.
    TakeoverFree,
    Level(Level),
    /// A new cluster epoch began.
    Renewed {
        how: Renewal,
        epoch: ClusterEpoch,
    },
}

/// An event of a VM's rollout.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OfRollout {
    /// The instances are being updated one after another.
    Begun,
    /// All instances run the new spec.
    Over,
    /// An instance with volumes did not become ready.
    Halted { why: String },
    /// The instances are reverting to the previous spec.
    Returning { why: String },
    /// All instances run the previous spec.
    Returned,
}

impl Event {
    /// Returns the one-word name of the event's kind.
    pub fn kind(&self) -> &'static str {
        match &self.what {
            Happening::Instance { what, .. } => match what {
                OfInstance::Placed { .. } => "placed",
                OfInstance::Started => "started",
                OfInstance::Restarted { .. } | OfInstance::RestartedAfter { .. } => "restarted",
                OfInstance::Ended(_) => "ended",
                OfInstance::Stopping(_) => "stopping",
                OfInstance::Stopped | OfInstance::StoppedAfter(_) => "stopped",
                OfInstance::Killed(_) => "killed",
                OfInstance::Lost(_) => "lost",
                OfInstance::Unready => "unready",
                OfInstance::Ready => "ready",
            },
            Happening::Node { what, .. } => match what {
                OfNode::Joined => "joined",
                OfNode::Rejoined => "rejoined",
                OfNode::Silent => "silent",
                OfNode::Back => "back",
                OfNode::Armed { .. } => "armed",
                OfNode::Fenced { .. } => "fenced",
                OfNode::ConfirmedDead => "dead",
                OfNode::Availability(Availability::Active) => "uncordoned",
                OfNode::Availability(Availability::Cordoned) => "cordoned",
                OfNode::Availability(Availability::Draining) => "draining",
                OfNode::Availability(Availability::Rebooting) => "rebooting",
                OfNode::Leaving => "leaving",
                OfNode::Removed => "removed",
                OfNode::Enlisted => "enlisted",
                OfNode::Held { .. } => "held",
                OfNode::Booted => "booted",
            },
            Happening::Cluster(what) => match what {
                OfCluster::Head { .. } => "head",
                OfCluster::TakeoverFrozen => "frozen",
                OfCluster::TakeoverResumed => "resumed",
                OfCluster::TakeoverFree => "free",
                OfCluster::Level(_) => "level",
                OfCluster::Renewed { .. } => "renewed",
            },
            Happening::Rollout { what, .. } => match what {
                OfRollout::Begun => "updating",
                OfRollout::Over => "updated",
                OfRollout::Halted { .. } => "halted",
                OfRollout::Returning { .. } => "returning",
                OfRollout::Returned => "returned",
            },
            Happening::Asked(_) => "asked",
        }
    }

    /// Returns the instance that the event concerns, if any.
    pub fn instance(&self) -> Option<&InstanceId> {
        match &self.what {
            Happening::Instance { instance, .. } => Some(instance),
            Happening::Asked(deed) => deed.instance.as_ref(),
            _ => None,
        }
    }

    /// Returns the VM that the event concerns as a whole, if any.
    pub fn vm(&self) -> Option<&VmName> {
        match &self.what {
            Happening::Rollout { vm, .. } => Some(vm),
            Happening::Asked(deed) => deed.vm.as_ref(),
            _ => None,
        }
    }

    /// Returns the node that the event concerns, if any.
    pub fn node(&self) -> Option<&NodeName> {
        match &self.what {
            Happening::Instance { node, .. } | Happening::Node { node, .. } => Some(node),
            Happening::Asked(deed) => deed.node.as_ref(),
            Happening::Cluster(_) | Happening::Rollout { .. } => None,
        }
    }

    /// Returns the user who performed the action, if this is an audit event.
    pub fn person(&self) -> Option<&str> {
        match &self.what {
            Happening::Asked(deed) => Some(&deed.person),
            _ => None,
        }
    }

    /// Returns the reason or details; empty if the kind needs no explanation.
    pub fn reason(&self) -> String {
        match &self.what {
            Happening::Instance { what, .. } => what.reason(),
            Happening::Node { what, .. } => what.reason(),
            Happening::Cluster(what) => what.reason(),
            Happening::Rollout { what, .. } => what.reason().to_owned(),
            Happening::Asked(deed) => format!("{}: {}", deed.person, deed.words),
        }
    }
}

impl OfInstance {
    /// Returns whether the instance's placement ends with this event.
    pub(super) const fn is_departure(&self) -> bool {
        matches!(self, Self::Stopped | Self::StoppedAfter(_) | Self::Lost(_))
    }

    fn reason(&self) -> String {
        match self {
            Self::Placed { generation, failover, because } => {
                format!("{because} (generation {generation}, {failover} failover)")
            }
            Self::Restarted { times: 1 } => "it ended, and was started again".to_owned(),
            Self::Restarted { times } => format!("it ended, and was started again: {times} times by now"),
            Self::RestartedAfter { times, exit } => format!("{exit} (restart {times})"),
            Self::Ended(exit) | Self::StoppedAfter(exit) => exit.to_string(),
            Self::Killed(cause) => cause.to_string(),
            Self::Stopping(because) => because.to_string(),
            Self::Lost(because) => because.to_string(),
            Self::Unready => "its readiness check or its live update failed".to_owned(),
            Self::Ready => "its guest answers again".to_owned(),
            Self::Started | Self::Stopped => String::new(),
        }
    }
}

impl fmt::Display for PlacedBecause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Waited => f.write_str("it was nowhere"),
            Self::Changed => f.write_str("its declaration has changed"),
            Self::Stopped { on } => write!(f, "it has stopped on {on}"),
            Self::Lost { from } => write!(f, "it was lost on {from}"),
        }
    }
}

impl fmt::Display for StopBecause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Undeclared => f.write_str("it is no longer declared"),
            Self::Asked => f.write_str("a person has stopped its VM"),
            Self::Moved { to } => write!(f, "it is to move to {to}"),
            Self::Draining => f.write_str("its node is being drained"),
            Self::Leaving => f.write_str("its node is being removed"),
            Self::Unsuitable => f.write_str("its node can't run it as it is declared now"),
            Self::Restart => f.write_str("a person has it start again"),
            Self::Failing => f.write_str("it ends again and again there, so another node is to try"),
        }
    }
}

impl fmt::Display for LostBecause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Fenced => "the lease of its node has ended",
            Self::Armed => "its node's fence was armed anew, so the instance doesn't run there any more",
            Self::ConfirmedDead => "a person has confirmed that its node is dead",
            Self::Removed => "its node was removed as dead",
        })
    }
}

impl OfNode {
    fn reason(&self) -> String {
        match self {
            Self::Silent => "it does not answer".to_owned(),
            Self::Back => "it answers again".to_owned(),
            Self::Armed { epoch } => format!("its lease is of epoch {epoch}"),
            Self::Fenced { epoch } => format!("its lease of epoch {epoch} has ended"),
            Self::ConfirmedDead => "a person has confirmed it".to_owned(),
            Self::Enlisted => "it is to be a server".to_owned(),
            Self::Held { manifest } => format!("it carries {}, an earlier manifest", manifest.short()),
            Self::Joined | Self::Rejoined | Self::Availability(_) | Self::Leaving | Self::Removed | Self::Booted => {
                String::new()
            }
        }
    }
}

impl OfRollout {
    fn reason(&self) -> &str {
        match self {
            Self::Begun => "its replicas take the new declaration one after the other",
            Self::Over => "all replicas run by the new declaration",
            Self::Returning { why } if why.is_empty() => "a person has taken the update back",
            Self::Halted { why } | Self::Returning { why } => why,
            Self::Returned => "all replicas run by the earlier declaration",
        }
    }
}

impl OfCluster {
    fn reason(&self) -> String {
        match self {
            Self::Head { manifest, from } => format!("manifest {} of {from}", manifest.short()),
            Self::TakeoverFrozen => "many nodes fell silent at once: nothing starts elsewhere".to_owned(),
            Self::TakeoverResumed => "a person lets instances start elsewhere".to_owned(),
            Self::TakeoverFree => "enough nodes answer again".to_owned(),
            Self::Level(level) => format!("the feature level is {level}"),
            Self::Renewed { how: Renewal::Recovered, epoch } => format!("recovered: epoch {epoch} begins"),
            Self::Renewed { how: Renewal::Restored, epoch } => format!("restored from a backup: epoch {epoch} begins"),
        }
    }
}
