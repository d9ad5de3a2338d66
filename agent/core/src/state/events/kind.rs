//! The kinds of events, and their text. New kinds go to the end of their list: the position is part of the encoding.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Event;
use crate::command::Deed;
use crate::state::Renewal;
use crate::types::{
    Availability, ClusterEpoch, Exit, ExitCause, Failover, Generation, Hash, InstanceId, Level, NodeEpoch, NodeName,
    VmName,
};

/// An event. It has the names of nodes and not their ids, since it may outlive a node.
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
    /// It is to run there.
    Placed { generation: Generation, failover: Failover, because: PlacedBecause },
    /// It runs, for the first time since it was placed.
    Started,
    /// It ended and was started again on the same node, `times` since it was placed. Only every 1, 2, 4, 8, … times is
    /// noted.
    Restarted { times: u32 },
    /// It ended, and isn't started again.
    Ended(Exit),
    /// It is to stop.
    Stopping(StopBecause),
    /// Nothing of it runs there any more.
    Stopped,
    /// It doesn't run there any more, though no report from there says so.
    Lost(LostBecause),
    /// It runs, and its guest has ceased to answer.
    Unready,
    /// Its guest answers again.
    Ready,
    /// [`Self::Restarted`], with the exit that led to it. From feature level 7 on, as are the following.
    RestartedAfter { times: u32, exit: Exit },
    /// [`Self::Stopped`], with the exit of its last run.
    StoppedAfter(Exit),
    /// It was killed while it was being restarted for an update.
    Killed(ExitCause),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum PlacedBecause {
    /// It was nowhere.
    Waited,
    /// It runs there already, and its declaration has changed.
    Changed,
    /// It has stopped on this node, perhaps the same one.
    Stopped { on: NodeName },
    /// It was lost with this node.
    Lost { from: NodeName },
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum StopBecause {
    Undeclared,
    /// A person has stopped its VM.
    Asked,
    /// A person wants it elsewhere.
    Moved {
        to: NodeName,
    },
    Draining,
    /// Its node is being removed.
    Leaving,
    /// Its node can't run what is declared now.
    Unsuitable,
    /// A person wants it to start again.
    Restart,
    /// It ends again and again there, and another node may do better.
    Failing,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LostBecause {
    /// The lease of its node has ended.
    Fenced,
    /// Its node has begun another epoch, as it does after a restart.
    Armed,
    /// A person has said that its node is dead.
    ConfirmedDead,
    /// Its node was removed as dead.
    Removed,
}

/// An event of a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OfNode {
    Joined,
    /// It is a member again, of another epoch of the cluster.
    Rejoined,
    /// It isn't heard any more.
    Silent,
    /// It is heard again.
    Back,
    Armed {
        epoch: NodeEpoch,
    },
    Fenced {
        epoch: NodeEpoch,
    },
    ConfirmedDead,
    Availability(Availability),
    /// It is being removed.
    Leaving,
    /// It is no member any more.
    Removed,
    /// It is to be a server.
    Enlisted,
    /// It carries a manifest that was head before, which is held.
    Held {
        manifest: Hash,
    },
    /// Its host has booted.
    Booted,
}

/// An event of the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OfCluster {
    /// A manifest is the head.
    Head {
        manifest: Hash,
        from: String,
    },
    /// Too many nodes are silent at once.
    TakeoverFrozen,
    /// A person allows takeover all the same.
    TakeoverResumed,
    /// No longer too many are silent.
    TakeoverFree,
    Level(Level),
    /// It was begun anew.
    Renewed {
        how: Renewal,
        epoch: ClusterEpoch,
    },
}

/// An event of a VM whose declaration has changed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OfRollout {
    /// Its instances take the change one after the other.
    Begun,
    /// All instances run by the new declaration.
    Over,
    /// An instance with volumes didn't get ready.
    Halted { why: String },
    /// All instances go back to the earlier declaration.
    Returning { why: String },
    /// All instances run by the earlier declaration.
    Returned,
}

impl Event {
    /// The kind of the event, in one word.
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

    /// The instance that the event is about, if there is one.
    pub fn instance(&self) -> Option<&InstanceId> {
        match &self.what {
            Happening::Instance { instance, .. } => Some(instance),
            Happening::Asked(deed) => deed.instance.as_ref(),
            _ => None,
        }
    }

    /// The VM that the event is about as a whole, if there is one.
    pub fn vm(&self) -> Option<&VmName> {
        match &self.what {
            Happening::Rollout { vm, .. } => Some(vm),
            Happening::Asked(deed) => deed.vm.as_ref(),
            _ => None,
        }
    }

    /// The node that the event is about, if there is one.
    pub fn node(&self) -> Option<&NodeName> {
        match &self.what {
            Happening::Instance { node, .. } | Happening::Node { node, .. } => Some(node),
            Happening::Asked(deed) => deed.node.as_ref(),
            Happening::Cluster(_) | Happening::Rollout { .. } => None,
        }
    }

    /// The person who has given the order, if the event is one.
    pub fn person(&self) -> Option<&str> {
        match &self.what {
            Happening::Asked(deed) => Some(&deed.person),
            _ => None,
        }
    }

    /// The reason, or the details; empty if the kind says it all.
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
