//! Arranges problems for users: a lost quorum or host is shown once, with its effects under it.
//!
//! Every problem appears exactly once. JSON and metrics have the flat list.

use std::collections::BTreeMap;

use super::{EffectHint, Group, ProblemCode as Code};
use crate::api::{Problem, StatusReply};

/// A problem, and those that follow from it.
#[derive(Debug, serde::Serialize)]
pub struct ProblemGroup {
    pub cause: Problem,
    /// An effect has a hint only if that adds a step to the hint of the cause.
    pub effects: Vec<Problem>,
}

/// Returns whether an effect of a lost host has a remedy that the hint for the host lacks.
#[must_use]
pub fn needs_own_hint(code: &str) -> bool {
    Code::parse(code).is_none_or(|code| code.row().hint == EffectHint::Own)
}

impl StatusReply {
    /// Groups problems of this status by their causes, and keeps their order otherwise.
    #[must_use]
    pub fn group_problems(&self, problems: &[Problem]) -> Vec<ProblemGroup> {
        let quorum = [Code::QuorumLost, Code::NoLeader]
            .into_iter()
            .find_map(|code| problems.iter().position(|problem| problem.is(code)));
        let losses = Losses::new(self, problems);

        let mut causes = Vec::new();
        let mut effects: BTreeMap<usize, Vec<Problem>> = BTreeMap::new();
        for (index, problem) in problems.iter().enumerate() {
            let host = losses.cause_of(problem);
            // A lost quorum covers the lost hosts, so their effects are listed under it too.
            let needs_quorum = matches!(group_of(problem), Group::Quorum | Group::OwnHostOrQuorum);
            let follows_from_quorum = quorum.is_some() && (host.is_some() || needs_quorum);
            let cause = if follows_from_quorum { quorum } else { host };

            if let Some(cause) = cause
                && cause != index
            {
                let mut effect = problem.clone();
                // The commands in the hints of effects require a quorum, so these hints are useless without one.
                if quorum.is_some() || !needs_own_hint(&effect.code) {
                    effect.hint.clear();
                }
                effects.entry(cause).or_default().push(effect);
            } else {
                causes.push(index);
            }
        }

        // Resuming failover overrides a safeguard, so that hint comes last.
        for listed in effects.values_mut() {
            listed.sort_by_key(|effect| effect.is(Code::FailoverFrozen));
        }

        causes
            .into_iter()
            .map(|index| ProblemGroup {
                cause: problems[index].clone(),
                effects: effects.remove(&index).unwrap_or_default(),
            })
            .collect()
    }
}

/// What depends on lost hosts. Each number is the index of such a host's problem.
struct Losses<'a> {
    first: Option<usize>,
    /// The keys are the kinds and names of subjects, and the floating addresses.
    dependents: BTreeMap<(&'a str, &'a str), usize>,
}

impl<'a> Losses<'a> {
    fn new(status: &'a StatusReply, problems: &'a [Problem]) -> Self {
        let hosts: BTreeMap<&str, usize> = problems
            .iter()
            .enumerate()
            .filter(|(_, problem)| problem.is(Code::HostUnreachable) || problem.is(Code::HostDead))
            .filter_map(|(index, problem)| Some((problem.subject.as_ref()?.name.as_str(), index)))
            .collect();
        let first = hosts.values().copied().min();

        let mut dependents = BTreeMap::new();
        for node in &status.nodes {
            let Some(&loss) = hosts.get(node.name.as_str()) else { continue };
            dependents.insert(("host", node.name.as_str()), loss);
            if node.is_voter() {
                dependents.insert(("cluster", ""), loss);
            }
        }

        for instance in &status.instances {
            let standby = instance.standby.as_ref().map_or("", |standby| standby.host.as_str());
            let used =
                [instance.node.as_str(), instance.volumes_host.as_str(), standby, instance.previous_node.as_str()];
            if let Some(&loss) = used.into_iter().find_map(|host| hosts.get(host)) {
                dependents.insert(("instance", instance.name.as_str()), loss);
                dependents.insert(("vm", instance.vm.as_str()), loss);
            }
        }

        for port in status.services.iter().flat_map(|service| &service.ports) {
            if let Some(&loss) = hosts.get(port.holder.as_str()) {
                dependents.insert(("address", port.address.as_str()), loss);
            }
        }
        Self { first, dependents }
    }

    fn cause_of(&self, problem: &Problem) -> Option<usize> {
        match group_of(problem) {
            Group::Alone | Group::Quorum => return None,
            Group::AnyHost => return self.first,
            Group::OwnHost | Group::OwnHostOrQuorum => {}
        }

        let subject = problem.subject.as_ref()?;
        let key = if problem.is(Code::FloatingAddressDown) {
            ("address", problem.resource.as_str())
        } else {
            (subject.kind.as_str(), subject.name.as_str())
        };
        self.dependents.get(&key).copied()
    }
}

fn group_of(problem: &Problem) -> Group {
    Code::parse(&problem.code).map_or(Group::Alone, |code| code.row().group)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::{Instance, Node};
    use crate::problem::Subject;

    /// Returns the codes of each group after the loss of beta, with `!` for a hint.
    fn grouped(of_cluster: &[Code]) -> Vec<String> {
        let mut status = StatusReply::default();
        for (host, instance) in [("alpha", "web-0"), ("beta", "db-0")] {
            status.nodes.push(Node { name: host.into(), role: "follower".into(), ..Node::default() });
            status.instances.push(Instance { name: instance.into(), node: host.into(), ..Instance::default() });
        }
        let others = [
            (Code::HostUnreachable, Subject::Host("beta")),
            (Code::PrimaryLost, Subject::Instance("db-0")),
            (Code::BackupOverdue, Subject::Instance("db-0")),
            (Code::StandbyMissing, Subject::Instance("web-0")),
        ];
        let all = of_cluster.iter().map(|code| (*code, Subject::Cluster)).chain(others);
        let problems: Vec<_> = all.map(|(code, subject)| Problem::new(code, subject, "", "!")).collect();
        let mut lines = Vec::new();
        for ProblemGroup { cause, effects } in status.group_problems(&problems) {
            let codes: Vec<_> = std::iter::once(cause).chain(effects).map(|one| one.code + &one.hint).collect();
            lines.push(codes.join(" "));
        }
        lines
    }

    #[test]
    fn frozen_failover_is_the_last_effect() {
        assert_eq!(grouped(&[Code::FailoverFrozen])[0], "host-unreachable! primary-lost! failover-frozen!");
    }

    #[test]
    fn a_lost_host_covers_only_what_follows_from_it() {
        let expected = ["host-unreachable! redundancy-lost primary-lost!", "backup-overdue!", "standby-missing!"];
        assert_eq!(grouped(&[Code::RedundancyLost]), expected);
    }

    #[test]
    fn a_pending_instance_is_listed_only_under_the_host_that_it_had() {
        let problems = [
            (Code::HostUnreachable, Subject::Host("beta")),
            (Code::HostUnreachable, Subject::Host("gamma")),
            (Code::InstancePending, Subject::Instance("web-0")),
        ];
        let problems = problems.map(|(code, subject)| Problem::new(code, subject, "", ""));
        for (host, expected) in [("gamma", vec![0, 1]), ("alpha", vec![0, 0, 0])] {
            let pending = Instance { name: "web-0".into(), previous_node: host.into(), ..Instance::default() };
            let status = StatusReply { instances: vec![pending], ..StatusReply::default() };
            let effects: Vec<_> = status.group_problems(&problems).iter().map(|group| group.effects.len()).collect();
            assert_eq!(effects, expected, "{host}");
        }
    }

    #[test]
    fn a_lost_quorum_covers_the_lost_hosts_and_has_the_only_hint() {
        let expected = ["quorum-lost! no-leader host-unreachable primary-lost", "backup-overdue!", "standby-missing!"];
        assert_eq!(grouped(&[Code::NoLeader, Code::QuorumLost]), expected);
    }
}
