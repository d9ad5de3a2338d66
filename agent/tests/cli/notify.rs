//! `blixard notify test`.

use blixard_testkit::agents::{Agent, Host};
use serde_json::{Value, json};

use super::agent_commands::{Fixture, row};
use super::run;

/// Starts a server and a worker. The server has the targets `file`, which creates the file `sent`, and `extra`.
async fn start(extra: &str) -> ([Host; 2], [Agent; 2]) {
    let mut hosts = Host::uninitialised(["alpha", "beta"]);
    hosts[1].role = "worker";
    for host in &mut hosts {
        host.servers.truncate(1);
        let sent = host.dir.path().join("sent").display().to_string();
        host.tables = format!("[notifications.targets]\nfile.command = ['/bin/sh', '-c', ': > {sent}']\n");
    }
    hosts[0].tables += extra;
    let agents = hosts.each_ref().map(Host::start);
    agents[1].wait_for_status("both hosts", |status| status.nodes.len() == 2 && status.problems.is_empty()).await;
    (hosts, agents)
}

fn test_from(host: &Host, arguments: &[&str]) -> (i32, String, String) {
    let socket = host.dir.path().join("run/api.sock");
    run(&[&["notify", "test", "--socket", socket.to_str().unwrap()], arguments].concat())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_leader_sends_unless_all_hosts_are_requested() {
    let (hosts, _agents) = start("").await;
    let have_sent = || hosts.each_ref().map(|host| host.dir.path().join("sent").exists());
    let (code, out, err) = test_from(&hosts[1], &[]);
    assert_eq!((code, row(&out, "alpha"), &*err), (0, vec!["alpha", "file", "command", "ok"], ""));
    assert_eq!(have_sent(), [true, false]);
    let (code, out, _) = test_from(&hosts[1], &["--all", "--json"]);
    let sent = |node| json!({ "node": node, "target": "file", "kind": "command", "error": null });
    let expected = json!({ "ok": true, "results": [sent("alpha"), sent("beta")], "warnings": [] });
    assert_eq!((code, serde_json::from_str::<Value>(&out).unwrap()), (0, expected));
    assert_eq!(have_sent(), [true, true]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_target_fails_the_test_and_different_targets_cause_a_warning() {
    let (hosts, _agents) = start("broken.command = ['/bin/sh', '-c', 'exit 3']\n").await;
    let (code, out, err) = test_from(&hosts[0], &[]);
    assert!(code == 1 && out.contains("broken  command  failed: ") && out.contains("file    command  ok"), "{out}");
    assert_eq!(err, "warning: beta has file (command), but the leader alpha has broken (command), file (command)\n");
    assert_eq!(test_from(&hosts[0], &["beta"]).0, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_targets_and_an_unknown_host_are_errors() {
    let fixture = Fixture::start().await;
    assert!(fixture.fails(&["notify", "test"]).contains("hint: set services.blixard.notifications"));
    assert!(fixture.fails(&["notify", "test", "delta"]).contains("there is no node \"delta\""));
}
