//! A disk that is usually fast and then stalls for longer than the election timeout.

use std::process::Command;
use std::time::Instant;

use blixard_proto::api::{self as proto, StatusReply};
use blixard_testkit::member::{MAX_WAIT, Member, POLL};
use blixard_testkit::process::Process;

use crate::start;
use crate::writer::Writers;

/// A leader checks its quorum once per election timeout, so it takes two timeouts to miss all followers.
const STALL: &str = "5s";

async fn cluster_status(member: &Member) -> proto::Cluster {
    let has_leader = |status: &StatusReply| status.cluster.as_ref().is_some_and(|cluster| cluster.confirmed);
    member.wait_for_status("a leader", has_leader).await.cluster.unwrap()
}

/// Delays the next `fdatasync` of each thread of these members, and waits until one of each member has returned.
async fn stall(members: &[&Member]) {
    let trace = |member: &Member| member.dir.join("strace.log");
    let attach = |member: &&Member| {
        let mut strace = Command::new("strace");
        strace.args([
            "-f",
            "-qq",
            "-e",
            "trace=fdatasync",
            "-e",
            &format!("inject=fdatasync:delay_enter={STALL}:when=1"),
        ]);
        strace.arg(format!("--attach={}", member.process.as_ref().unwrap().pid().as_raw_nonzero()));
        Process::start(strace, &trace(member))
    };
    let tracers: Vec<_> = members.iter().map(attach).collect();
    let started = Instant::now();
    let mut polls = tokio::time::interval(POLL);
    for member in members {
        let output = || std::fs::read_to_string(trace(member)).unwrap();
        while !output().contains("(DELAYED)") {
            assert!(started.elapsed() < MAX_WAIT, "{} has not stalled: {}", member.name, output());
            polls.tick().await;
        }
    }
    for tracer in tracers {
        tracer.stop();
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Stalled {
    Leader,
    Followers,
}

/// Returns the cluster before and after a stall under load.
async fn around_stall(stalled: Stalled) -> [proto::Cluster; 2] {
    let dir = tempfile::tempdir().unwrap();
    let mut members = Member::write(dir.path(), ["alpha", "beta", "gamma"]);
    let identity = Member::bootstrap(&mut members, start).await;
    let mut writers = Writers::start(1, &members, &identity);
    writers.wait_for_writes(100).await;
    let before = cluster_status(&members[0]).await;
    let stalls_leader = stalled == Stalled::Leader;
    stall(&members.iter().filter(|member| (member.name == before.leader) == stalls_leader).collect::<Vec<_>>()).await;
    writers.wait_for_writes(100).await;
    writers.stop().await;
    [before, cluster_status(&members[0]).await]
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_sync_stalls_gives_way() {
    let [before, after] = around_stall(Stalled::Leader).await;
    assert_ne!(after.leader, before.leader);
    assert_eq!(after.term, before.term + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_sync_on_all_followers_causes_no_election() {
    let [before, after] = around_stall(Stalled::Followers).await;
    assert_eq!(after.term, before.term);
}
