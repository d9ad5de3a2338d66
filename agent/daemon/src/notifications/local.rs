//! The problems that each host reports itself, because the leader cannot.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use blixard_cluster::server::Handle;
use blixard_model::types::NodeName;
use blixard_proto::api::{Problem, TestNotificationsRequest};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_sys::ErrorText;

use super::Notifier;
use super::alerts::{Alert, Key, Urgency};
use super::ledger::Ledger;
use super::tracker::{Observation, Tracker};
use crate::api::ApiService;
use crate::api::view::suspension;
use crate::config::notifications::{HEARTBEAT, NotificationSettings};

/// The interval at which a host checks that the leader has targets, and the timeout for that.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(15);
const LEADER_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

pub struct LocalWatch {
    tracker: Tracker,
    /// Whether this agent has had a quorum yet. After a power cut, some host is the first to boot.
    has_had_quorum: bool,
    next_leader_check: Instant,
    /// The leader, if it has no targets although this host has.
    mute_leader: Option<String>,
}

impl LocalWatch {
    pub fn new(settings: &NotificationSettings) -> Self {
        Self {
            tracker: Tracker::new(settings),
            has_had_quorum: false,
            next_leader_check: Instant::now(),
            mute_leader: None,
        }
    }

    /// Returns the problem of a leader without targets.
    pub fn problem(&self) -> Option<Problem> {
        self.mute_leader.as_ref().map(|leader| {
            Problem::new(
                ProblemCode::NotificationFailed,
                Subject::Cluster,
                format!("problems are not reported, because the leader {leader} has no notification targets"),
                "set services.blixard.notifications on every host",
            )
        })
    }

    /// Queues the messages about this host that are due.
    pub async fn check(&mut self, notifier: &Notifier, handle: &Handle, api: &ApiService, cluster: &str) {
        let read = handle.read(|state, raft_status| {
            let leader = raft_status.leader.and_then(|raft| state.node_of_raft(raft));
            (raft_status.has_quorum(), state.shutdown().is_some(), leader.map(|(_, node)| node.name.to_string()))
        });
        let Ok((has_quorum, is_shutting_down, leader)) = read else { return };
        self.has_had_quorum |= has_quorum;

        if Instant::now() >= self.next_leader_check && !notifier.settings.targets.is_empty() {
            self.next_leader_check = Instant::now() + LEADER_CHECK_INTERVAL;
            self.check_leader(api, leader).await;
        }

        let mut alerts = BTreeMap::new();
        if let Some(problem) = self.problem() {
            alerts.insert(Key::of(&problem), Alert { problem, urgency: Urgency::Transitional });
        }
        if !has_quorum {
            let is_planned = is_shutting_down || !self.has_had_quorum;
            let urgency = if is_planned { Urgency::Transitional } else { Urgency::Prompt };
            let problem = no_quorum(&notifier.host, handle, api);
            alerts.insert(Key::of(&problem), Alert { problem, urgency });
        }

        let seen = Observation {
            now: Instant::now(),
            origin: notifier.origin(cluster.to_owned()),
            alerts,
            updating: Vec::new(),
            is_uncertain: &|_: &Key| !has_quorum,
        };
        let step = |ledger: &mut Ledger| {
            self.tracker.step(ledger, &seen);
            ledger.retain_deliveries(|_, target| notifier.settings.targets.contains_key(target));
        };
        notifier.local.update(step).await;
    }

    /// Keeps the last result if the leader does not respond.
    async fn check_leader(&mut self, api: &ApiService, leader: Option<String>) {
        let Some(leader) = leader else { return };
        let request = TestNotificationsRequest { host: leader.clone(), dry_run: true };
        let has_targets =
            match tokio::time::timeout(LEADER_CHECK_TIMEOUT, api.client().test_notifications(request)).await {
                Ok(Ok(reply)) => reply.into_inner().results.iter().any(|listed| listed.target != HEARTBEAT),
                Ok(Err(_)) | Err(_) => return,
            };
        self.mute_leader = (!has_targets).then_some(leader);
    }
}

/// Describes the loss of the quorum: its cause, its effects on this host's VMs, and the recovery.
fn no_quorum(host: &NodeName, handle: &Handle, api: &ApiService) -> Problem {
    let mut facts = vec![format!("{host} cannot reach a majority of the servers")];
    let unreachable = handle.unreachable_servers();
    let names = handle.read(|state, _| unreachable.iter().map(|node| state.name_of(*node)).collect::<Vec<_>>());
    facts.extend(names.unwrap_or_default().iter().map(|name| format!("{name} is unreachable")));
    let seen = api.observations(handle).unwrap_or_default();
    if let Ok(Some(_)) = handle.read(|state, own| seen.unregistered_reboot(state, own.node)) {
        facts.push(format!("{host} has rebooted, and runs no VM until the quorum returns"));
    }
    let suspended = api.suspension().borrow().clone();
    facts.extend(suspended.map(|suspended| suspension::problem(host.as_str(), &suspended).message));
    let relays: Vec<_> =
        api.relay_statuses(host).into_iter().map(|relay| (relay.instance, relay.writes_wait)).collect();
    facts.extend(waiting_writes(&relays));
    let hint = seen.recovery_hint.and_then(|text| ErrorText::parse(&text).hint).unwrap_or_else(|| {
        format!("check the network of {host}, and start a majority of the servers; see `blixard status` on a server")
    });
    Problem::new(ProblemCode::NoLeader, Subject::Host(host.as_str()), facts.join("; "), hint)
}

/// Describes the writes of the replicated instances, given whether those of each wait already.
fn waiting_writes(relays: &[(String, bool)]) -> Option<String> {
    let stalled: Vec<_> = relays.iter().filter(|(_, waits)| *waits).map(|(instance, _)| instance.as_str()).collect();
    if stalled.is_empty() {
        // The message is sent once, possibly before the first write waits.
        let warning = "the writes of a replicated VM will wait if its standby is unreachable";
        return (!relays.is_empty()).then(|| warning.to_owned());
    }
    Some(format!("the writes of {} wait until the standby or the quorum returns", stalled.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_writes_are_announced_before_the_first_one() {
        assert_eq!(waiting_writes(&[]), None);
        for (waits, expected) in [(false, "will wait"), (true, "of db-0 wait")] {
            assert!(waiting_writes(&[("db-0".to_owned(), waits)]).unwrap().contains(expected));
        }
    }
}
