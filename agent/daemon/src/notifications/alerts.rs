//! Decides how soon each problem of a status is reported.
//!
//! A status calls every deviation an error, also that of a normal start or reboot, and scripts rely on that.
//! Notifications therefore have their own notion of what is expected.

use std::collections::{BTreeMap, BTreeSet};

use blixard_model::types::Availability;
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{AlertClass as Class, Family, ProblemCode};
use blixard_proto::state::{RolloutPhase, StandbyPurpose};
use serde::{Deserialize, Serialize};

mod evidence;

/// The identity of a problem, whose message may change.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub struct Key {
    pub code: String,
    /// The kind and the name of the subject.
    pub kind: String,
    pub name: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub resource: String,
    /// The host whose report has the problem. Only that host can show that it is resolved.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reporter: String,
}

impl Key {
    pub fn of(problem: &Problem) -> Self {
        let subject = problem.subject.clone().unwrap_or_default();
        Self {
            code: problem.code.clone(),
            kind: subject.kind,
            name: subject.name,
            resource: problem.resource.clone(),
            reporter: problem.reporter.clone(),
        }
    }

    pub fn is(&self, code: ProblemCode) -> bool {
        self.code == code.as_str()
    }

    fn class(&self) -> Option<Class> {
        ProblemCode::parse(&self.code).map(|code| code.row().alert)
    }

    fn family(&self) -> Option<Family> {
        ProblemCode::parse(&self.code)?.row().family
    }

    /// Returns whether this is a failed update, and `other` is about one of that VM's instances.
    pub fn is_failed_update_of(&self, other: &Self) -> bool {
        let vm = other.name.rsplit_once('-').filter(|_| other.kind == "instance").map(|(vm, _)| vm);
        (self.is(ProblemCode::UpdateHalted) || self.is(ProblemCode::UpdateRolledBack)) && vm == Some(&self.name)
    }

    /// Returns whether a bad release can cause this problem of an instance.
    pub fn follows_bad_release(&self) -> bool {
        self.family() == Some(Family::Health)
    }

    /// Returns whether the loss of a host causes this problem too, so that one message covers both.
    pub fn follows_host_loss(&self) -> bool {
        matches!(self.class(), Some(Class::Consequence | Class::SlowConsequence))
    }
}

/// How long a problem may last before it is reported.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Urgency {
    /// The configured delay.
    Prompt,
    /// Until the VMs of a lost host have failed over, so that the message has the outcome.
    AwaitsFailover,
    /// The configured time of a transition.
    Transitional,
    /// Indefinitely. If the problem was reported earlier, it is not resolved either.
    Expected,
}

#[derive(Clone, PartialEq, Debug)]
pub struct Alert {
    pub problem: Problem,
    pub urgency: Urgency,
}

/// A status, indexed by the subjects of problems.
pub struct Situation<'a> {
    status: &'a proto::StatusReply,
    hosts: BTreeMap<&'a str, &'a proto::Node>,
    instances: BTreeMap<&'a str, &'a proto::Instance>,
    keys: BTreeSet<Key>,
    /// Whether an operation is under way that takes hosts or VMs away for a while.
    is_changing: bool,
}

impl<'a> Situation<'a> {
    pub fn new(status: &'a proto::StatusReply) -> Self {
        let is_forming = status.nodes.iter().all(|node| node.alive)
            && status.problem_details.iter().any(|problem| problem.code == ProblemCode::RedundancyLost.as_str());
        let is_leaving = |node: &proto::Node| match node.availability() {
            Some(Availability::Rebooting | Availability::Draining) => true,
            _ => node.leaving || node.worker.is_none(),
        };
        let is_updating = |rollout: &proto::Rollout| {
            matches!(rollout.state(), Some(RolloutPhase::Progressing | RolloutPhase::RollingBack))
        };
        let is_changing = is_forming
            || !status.shutdown.is_empty()
            || status.nodes.iter().any(is_leaving)
            || status.rollouts.iter().any(is_updating)
            || status.instances.iter().any(is_moving);
        Self {
            status,
            hosts: status.nodes.iter().map(|node| (node.name.as_str(), node)).collect(),
            instances: status.instances.iter().map(|instance| (instance.name.as_str(), instance)).collect(),
            keys: status.problem_details.iter().map(Key::of).collect(),
            is_changing,
        }
    }

    pub fn alerts(&self) -> BTreeMap<Key, Alert> {
        let alert = |problem: &Problem| {
            let key = Key::of(problem);
            let urgency = self.urgency(&key, problem);
            (key, Alert { problem: problem.clone(), urgency })
        };
        // Of several problems with one key, the first is kept.
        self.status.problem_details.iter().rev().map(alert).collect()
    }

    /// Returns the subjects of the instances whose failure would fail an update, which has a message of its own.
    pub fn updating(&self) -> Vec<Key> {
        let updating = self.status.instances.iter().filter(|instance| self.is_updating(&instance.vm));
        updating.map(|one| Key { kind: "instance".to_owned(), name: one.name.clone(), ..Key::default() }).collect()
    }

    /// Returns whether the update of `vm` is under way, and has neither failed nor come to need an operator.
    fn is_updating(&self, vm: &str) -> bool {
        let mut own = self.status.rollouts.iter().filter(|rollout| rollout.vm == vm);
        own.any(|rollout| rollout.state() == Some(RolloutPhase::Progressing) && rollout.reason.is_empty())
    }

    fn host(&self, key: &Key) -> Option<&proto::Node> {
        if key.kind == "host" { self.hosts.get(key.name.as_str()).copied() } else { None }
    }

    fn instance(&self, key: &Key) -> Option<&proto::Instance> {
        if key.kind == "instance" { self.instances.get(key.name.as_str()).copied() } else { None }
    }

    fn urgency(&self, key: &Key, problem: &Problem) -> Urgency {
        if key.is(ProblemCode::HostUnreachable)
            && let Some(host) = self.host(key)
        {
            return self.urgency_of_loss(host);
        }

        let instance = self.instance(key);
        let is_copying =
            instance.and_then(|instance| instance.standby.as_ref()).is_some_and(|copy| copy.progress.is_some());
        let is_draining = self.host(key).is_some_and(|host| host.alive && host.held > 0);
        let is_progressing = key.is(ProblemCode::StandbyOutOfSync) && is_copying
            || key.is(ProblemCode::HostRebootPending) && is_draining;
        // A rolling reboot of many hosts outlasts any fixed time. A host that does not return is reported itself.
        let is_rebooting = self.status.reboots.as_ref().is_some_and(|reboots| !reboots.halted);
        match key.class() {
            Some(Class::Ignored) => Urgency::Expected,
            _ if is_progressing => Urgency::Expected,
            _ if key.follows_bad_release() && instance.is_some_and(|one| self.is_updating(&one.vm)) => {
                Urgency::Transitional
            }
            _ if is_rebooting && key.kind == "cluster" && key.follows_host_loss() => Urgency::Expected,
            Some(Class::Consequence) if self.is_changing => Urgency::Transitional,
            Some(Class::Consequence) if instance.is_some_and(proto::Instance::about_to_be_placed) => {
                Urgency::Transitional
            }
            Some(Class::Fault | Class::Consequence) => Urgency::Prompt,
            // A host with a later release has reported it.
            None if problem.is_error() => Urgency::Prompt,
            Some(Class::Transient | Class::SlowConsequence) | None => Urgency::Transitional,
        }
    }

    fn urgency_of_loss(&self, host: &proto::Node) -> Urgency {
        let is_planned = match host.availability() {
            Some(Availability::Rebooting) => true,
            Some(Availability::Draining) => host.held == 0,
            _ => !self.status.shutdown.is_empty(),
        };
        let is_frozen = self.status.cluster.as_ref().is_some_and(|cluster| cluster.takeover == "frozen");
        let fails_over = |instance: &&proto::Instance| instance.node == host.name && instance.failover == "automatic";
        if is_planned {
            Urgency::Transitional
        } else if !is_frozen && self.instances.values().any(fails_over) {
            Urgency::AwaitsFailover
        } else {
            Urgency::Prompt
        }
    }
}

fn is_moving(instance: &proto::Instance) -> bool {
    instance.migration.is_some()
        || instance.standby.as_ref().is_some_and(|copy| copy.purpose() == Some(StandbyPurpose::Move))
}
