//! Tests of the whole view.

use std::sync::Arc;

use blixard_cluster::server::RaftStatus;
use blixard_core::reconcile::report_lost_guests;
use blixard_core::state::State;
use blixard_model::types::{Hash, NodeId, NodeRole, Term};
use blixard_proto::api as proto;
use blixard_testkit::fixture;

use super::observations::Observations;
use super::reports::{HostReport, HostReports};

mod agreement;
mod cluster;
mod precedence;

use cluster::{Fact, NOW, Replica};

/// The server that answers.
const OWN: NodeId = NodeId(1);

fn reports(messages: impl IntoIterator<Item = proto::VolumeReport>) -> HostReports {
    messages.into_iter().map(|message| (message.host.parse().unwrap(), Arc::new(HostReport::new(message)))).collect()
}

/// Returns what a server observes of these replicas. It has a quorum unless that would have recorded a fact.
fn observations(replicas: &[Replica<'_>]) -> Observations {
    let hosts_with = |fact| replicas.iter().filter(move |replica| replica.has(fact)).map(|replica| replica.node());
    Observations {
        now: NOW,
        reports: reports(replicas.iter().map(|replica| replica.host_report())),
        lacks_quorum: hosts_with(Fact::HostUnreachable).chain(hosts_with(Fact::HostRebooted)).next().is_some(),
        unreachable: hosts_with(Fact::HostUnreachable).collect(),
        unreporting: hosts_with(Fact::HostUpgraded).collect(),
        ..Observations::default()
    }
}

fn status_of(state: &State, seen: &Observations) -> proto::StatusReply {
    let own = state.nodes()[&OWN].raft;
    let raft_status = RaftStatus {
        node: OWN,
        raft: own,
        leader: own.filter(|_| !seen.lacks_quorum),
        leaderless_since: None,
        term: Term(1),
        voters: state.nodes().values().filter_map(|member| member.raft).collect(),
        learners: [].into(),
        lagging: Vec::new(),
        applied: 0,
    };
    let page = super::page(state, seen, None, |_| true);
    super::status(seen, super::overview(state, &raft_status, seen), vec![page], proto::Survival::default())
}

/// Returns the status of a cluster with these replicas.
fn status(replicas: &[Replica<'_>]) -> proto::StatusReply {
    status_of(&cluster::state(replicas), &observations(replicas))
}

const RUNNING: [Replica<'_>; 2] = [Replica { number: 0, facts: &[] }, Replica { number: 1, facts: &[] }];

#[test]
fn only_a_complete_report_is_evidence() {
    let report = |host: &str, is_complete| proto::VolumeReport { host: host.to_owned(), is_complete, ..<_>::default() };
    let reports = reports([report("node1", None), report("node2", Some(true)), report("node3", Some(false))]);
    let seen = Observations { reports, ..observations(&[]) };
    assert_eq!(status_of(&cluster::state(&RUNNING), &seen).reporting_hosts, ["node2"]);
}

#[test]
fn the_jobs_of_an_unreachable_host_are_not_shown() {
    for (fact, expected) in [(Fact::CrashLoop, 1), (Fact::HostLost, 0), (Fact::HostUnreachable, 0)] {
        let shown = status(&[Replica { number: 0, facts: &[Fact::Snapshot, fact] }]);
        assert_eq!(shown.volume_jobs.len(), expected, "{fact:?}");
    }
}

#[test]
fn a_reboot_is_shown_before_its_host_has_registered() {
    let replicas = [0, 1].map(|number| Replica { number, facts: &[Fact::HostRebooted] });
    let own_boot = Some((NodeId(2), Hash::of(b"a later boot")));
    let seen = Observations { own_boot, lacks_quorum: false, ..observations(&replicas) };
    let shown = status_of(&cluster::state(&replicas), &seen).instances;
    assert_eq!(shown[0].reason, "node2 has rebooted, and starts no VM until it has registered");
    assert_eq!(shown[1].reason, "node3 has rebooted, and starts no VM until it has registered");
}

#[test]
fn a_registered_reboot_has_ended_the_guests_of_its_host() {
    let mut state = cluster::state(&RUNNING);
    let boot = Hash::of(b"a later boot");
    let info = state.nodes()[&NodeId(2)].info.clone().unwrap();
    let report = report_lost_guests(NodeId(2), &state, boot).unwrap();
    assert_eq!(report_lost_guests(NodeId(2), &state, Hash::of(b"a boot")), None, "an agent's restart is no reboot");
    let registration = fixture::register(NodeId(2), fixture::host(2, NodeRole::Server), info, boot);
    for (index, command) in (1000..).zip([report, registration]) {
        state.apply(index, Term(1), &fixture::entry(command, Term(1), NOW));
    }

    let shown = status_of(&state, &observations(&RUNNING));
    assert_eq!([&*shown.instances[0].state, &*shown.instances[1].state], ["starting", "running"]);
    assert_eq!(shown.services[0].ready, ["web-1"]);
}

#[test]
fn a_service_counts_only_the_replicas_that_are_shown_as_running() {
    assert_eq!(status(&RUNNING).services[0].ready, ["web-0", "web-1"]);
    assert_eq!(status(&[Replica { number: 0, facts: &[Fact::Suspended] }, RUNNING[1]]).services[0].ready, ["web-1"]);
}

#[test]
fn no_placement_is_announced_without_a_quorum() {
    let shown = status(&[Replica { number: 0, facts: &[Fact::Unplaced, Fact::HostUnreachable] }]);
    assert_eq!(shown.instances[0].reason, "nothing is placed without a quorum");
}
