//! Feature levels in a cluster with agents of different versions.

use blixard_cluster::server::now;
use blixard_cluster::wal::{Replay, Wal};
use blixard_core::driver::LogStore as _;
use blixard_daemon::agent::AgentOptions;
use blixard_model::command::{Command, LogEntry, ManifestOrigin};
use blixard_model::manifest::Manifest;
use blixard_model::types::{Level, Timestamp};
use blixard_proto::api::{ManifestRequest, Node, StatusReply, StatusRequest, Upgrade};
use blixard_testkit::agents::{Agent, Host, manifest, wait_for};
use raft::eraftpb::{self, HardState};

use super::{apply, cluster, start, wait_for_all_servers, wait_for_running};

const NEWEST: Level = Level::NEWEST;
const PREVIOUS: Level = Level::PREVIOUS_RELEASE;

/// An agent of the previous release.
fn older() -> AgentOptions {
    AgentOptions { max_level: PREVIOUS, check_ticks: 1000, ..AgentOptions::default() }
}

fn newer() -> AgentOptions {
    AgentOptions { check_ticks: 1000, ..AgentOptions::default() }
}

fn hosts_with_older_agents() -> [Host; 3] {
    let mut hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    for host in &mut hosts {
        host.traits = older();
    }
    hosts
}

async fn wait_for_level(agent: &Agent, level: u64) {
    agent.wait_for_status("the level", |status| cluster(status).feature_level == level).await;
}

async fn assert_upgrade_required(host: &Host) {
    let refused = host.start().wait_for_exit().await.unwrap_err();
    let why = format!("the cluster is at feature level {NEWEST}, but this agent supports at most level {PREVIOUS}");
    assert!(refused.contains(&why), "{refused}");
    assert!(refused.contains("upgrade this agent"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_level_rises_when_the_last_agent_is_upgraded_and_older_agents_exit() {
    let mut hosts = hosts_with_older_agents();
    let [alpha, beta, gamma] = start(&hosts).await;
    wait_for_level(&alpha, PREVIOUS.0).await;

    beta.stop().await;
    hosts[1].traits = newer();
    let beta = hosts[1].start();
    gamma.stop().await;
    hosts[2].traits = newer();
    hosts[2].zone = "b";
    let gamma = hosts[2].start();
    // One registration reports both the label and the supported level.
    let is_registered = |node: &Node| node.worker.as_ref().is_some_and(|worker| worker.labels["zone"] == "b");
    gamma.wait_for_status("the newer gamma", |status| status.nodes.iter().any(is_registered)).await;
    for agent in [&beta, &gamma] {
        let waits = |upgrade: &Upgrade| (upgrade.level, &*upgrade.waits_for) == (NEWEST.0, &["alpha".to_owned()]);
        agent
            .wait_for_status("the list of remaining hosts", |status| {
                cluster(status).upgrade.as_ref().is_some_and(waits)
            })
            .await;
        assert_eq!(
            cluster(&wait_for_all_servers(agent, 3).await).feature_level,
            PREVIOUS.0,
            "alpha does not support the next level"
        );
    }
    let json = manifest(&[("web", r#", "guestModule": true"#)]);
    let request = ManifestRequest { json, from: String::new(), ..<_>::default() };
    let plan = beta.client().await.plan(request).await.unwrap().into_inner();
    assert!(plan.settings.concat().contains("first upgrade Blixard on alpha"), "{plan:?}");
    alpha.stop().await;
    hosts[0].traits = newer();
    let alpha = hosts[0].start();
    for agent in [&alpha, &beta, &gamma] {
        wait_for_level(agent, NEWEST.0).await;
    }

    gamma.stop().await;
    hosts[2].traits = older();
    assert_upgrade_required(&hosts[2]).await;

    apply(&alpha, manifest(&[("web", "")])).await.unwrap();
    wait_for_running(&beta, 1).await;
    hosts[2].traits = newer();
    wait_for_all_servers(&hosts[2].start(), 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_can_downgrade_until_the_level_rises_and_status_shows_the_deadline() {
    let mut hosts = hosts_with_older_agents();
    for host in &mut hosts {
        host.level_after = 3600;
    }
    for traits in [older(), newer(), older(), newer()] {
        for host in &mut hosts {
            host.traits = traits.clone();
        }
        let agents = start(&hosts).await;
        for agent in &agents {
            let rises = traits.max_level == NEWEST;
            let in_an_hour = |upgrade: &Upgrade| {
                let left = upgrade.rises_at.saturating_sub(now().0);
                upgrade.waits_for.is_empty() && (3_500_000..=3_600_000).contains(&left)
            };
            let is_reported =
                |status: &StatusReply| cluster(status).upgrade.as_ref().map(in_an_hour) == rises.then_some(true);
            let status = agent.wait_for_status("the downgrade deadline", is_reported).await;
            assert_eq!(cluster(&status).feature_level, PREVIOUS.0);
        }
        for agent in agents {
            agent.stop().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_uninitialised_host_with_an_older_agent_must_upgrade_to_join() {
    let [mut alpha, mut beta] = Host::uninitialised(["alpha", "beta"]);
    alpha.servers.pop();
    beta.traits = older();
    let running = alpha.start();
    wait_for_level(&running, NEWEST.0).await;
    let waiting = beta.start();
    let mut client = waiting.client().await;
    wait_for("the reason", async || {
        let error = client.status(StatusRequest::default()).await.unwrap_err();
        let why = format!("the agent of beta is too old: the cluster is at feature level {NEWEST}");
        let has_reason = error.message().contains(&why);
        if has_reason { Ok(()) } else { Err(error.message().to_owned()) }
    })
    .await;
}

fn open_wal(host: &Host) -> (Wal, Replay) {
    Wal::open(&host.dir.path().join("data/raft/log")).unwrap()
}

/// Writes two entries to a host's WAL after index `after`, as if a quorum had committed them.
fn commit(host: &Host, after: u64, commands: [Vec<u8>; 2]) {
    let (mut log, replay) = open_wal(host);
    let HardState { term, vote, .. } = replay.hard_state;
    let entry = |(index, data)| eraftpb::Entry { index, term, data, ..eraftpb::Entry::default() };
    let entries: Vec<_> = (after + 1..).zip(commands).map(entry).collect();
    log.write(&entries, Some(&HardState { term, vote, commit: after + 2 })).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_exits_at_a_log_entry_of_a_newer_version_and_applies_nothing_after_it() {
    let [alpha] = Host::uninitialised(["alpha"]);
    let agent = alpha.start();
    agent.wait_until_healthy().await;
    agent.stop().await;
    let manifest = Manifest::parse(&manifest(&[("web", "")])).unwrap();
    let command = Command::OfferManifest { manifest, from: ManifestOrigin::User("a test".to_owned()) };
    let readable = LogEntry { at: Timestamp(0), decided_in: None, request: None, command }.encode();
    let mut newer = readable.clone();
    newer[0] = u8::try_from(NEWEST.0 + 1).unwrap();
    let last = open_wal(&alpha).1.entries.last().expect("the log is not compacted yet").index;
    commit(&alpha, last, [newer, readable.clone()]);
    for _ in 0..2 {
        let stopped = alpha.start().wait_for_exit().await.unwrap_err();
        assert!(stopped.contains(&format!("cannot decode log entry {}", last + 1)), "{stopped}");
        assert!(stopped.contains(blixard_model::NEWER_AGENT_HINT), "{stopped}");
    }
    assert_eq!(alpha.units.state().requests, Vec::<String>::new());
    // With the unreadable entry replaced by an empty one, the next entry is applied.
    commit(&alpha, last, [Vec::new(), readable]);
    wait_for_running(&alpha.start(), 1).await;
}
