//! Text and JSON output of `blixard events`.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;

use blixard_proto::api::StatusReply;
use serde_json::Value;

use super::agent_commands::Fixture;
use super::decode_output;

fn events(json: &str) -> Vec<Value> {
    json.lines().map(|line| serde_json::from_str(line).expect("each line is JSON")).collect()
}

fn string_fields<'a>(event: &'a Value, fields: [&str; 3]) -> [&'a str; 3] {
    fields.map(|field| event[field].as_str().unwrap_or("-"))
}

/// Waits until the first instance of the VM `name` is reported as running, so that its start event exists.
async fn wait_until_running(fixture: &Fixture, name: &str) {
    let instance = format!("{name}-0");
    let runs = |status: &StatusReply| status.instances.iter().any(|vm| vm.name == instance && vm.state == "running");
    fixture.agent.wait_for_status("a running VM", runs).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn events_are_listed_oldest_first_and_filtered_by_vm_or_node() {
    let fixture = Fixture::start().await;
    fixture.ok(&["apply", &fixture.manifest(&[("web", ""), ("db", "")])]);
    for name in ["web", "db"] {
        wait_until_running(&fixture, name).await;
    }
    let all = fixture.ok(&["events"]);
    let after_when: Vec<_> = all.lines().map(|line| &line["2026-11-28 11:20:01Z  ".len()..]).collect();
    assert_eq!(after_when[0], "joined      alpha");
    assert!(after_when.contains(&"started     web-0 on alpha") && after_when.contains(&"started     db-0 on alpha"));
    let placed =
        after_when.iter().find(|line| line.starts_with("placed      web-0 on alpha: first placement (generation 1, "));
    assert!(placed.is_some(), "{all}");
    let json = events(&fixture.ok(&["events", "--json"]));
    assert_eq!(json.len(), all.lines().count());
    for (number, event) in (1..).zip(&json) {
        assert_eq!(event["number"].as_u64(), Some(number), "{event}");
        assert!(event["index"].as_u64() > Some(0) && event["at"].as_u64() > Some(1_700_000_000_000), "{event}");
    }
    assert_eq!(string_fields(&json[0], ["kind", "node", "instance"]), ["joined", "alpha", "-"]);
    for vm in ["web", "web-0"] {
        let of_vm = events(&fixture.ok(&["events", "--json", "--vm", vm]));
        let of_vm: Vec<_> = of_vm.iter().map(|event| string_fields(event, ["kind", "instance", "node"])).collect();
        assert_eq!(of_vm, [["placed", "web-0", "alpha"], ["started", "web-0", "alpha"]]);
    }
    let of_node = json.iter().filter(|event| event["node"] == "alpha").count();
    assert_eq!(fixture.ok(&["events", "--node", "alpha"]).lines().count(), of_node);
    assert_eq!(fixture.ok(&["events", "--node", "alpha", "--vm", "db"]).lines().count(), 2);
    for nobody in [&["--vm", "we"], &["--node", "beta"]] {
        let (code, out, err) = fixture.run(&[&["events"], &nobody[..]].concat());
        assert!((code, &*out) == (0, "") && err.contains("no matching events found"), "{err}");
    }
    let rest = fixture.ok(&["events", "--json", "--stale", "--after", "3"]);
    assert_eq!(events(&rest), json[3..]);
}

#[tokio::test(flavor = "multi_thread")]
async fn follow_delivers_each_event_exactly_once_across_an_agent_restart() {
    let mut fixture = Fixture::start().await;
    fixture.ok(&["apply", &fixture.manifest(&[("web", "")])]);
    wait_until_running(&fixture, "web").await;
    let mut follow = fixture.command(&["events", "--follow", "--json"]);
    let mut child = follow.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    let mut received = Vec::new();
    let mut read_until = |what: [&str; 2]| {
        let is_it = |event: &Value| event["kind"] == what[0] && event["instance"] == what[1];
        while !received.last().is_some_and(is_it) {
            let line =
                lines.next().unwrap_or_else(|| panic!("the stream ended before the event {what:?}: {received:?}"));
            received.extend(events(&line));
        }
    };
    read_until(["started", "web-0"]);
    fixture.ok(&["apply", &fixture.manifest(&[("db", "")])]);
    read_until(["started", "db-0"]);
    fixture.agent.stop().await;
    fixture.agent = fixture.host.start();
    fixture.agent.wait_until_healthy().await;
    fixture.ok(&["apply", &fixture.manifest(&[("again", "")])]);
    read_until(["started", "again-0"]);
    let numbers: Vec<_> = received.iter().map(|event| event["number"].as_u64().unwrap()).collect();
    assert_eq!(numbers, (1..=numbers.len() as u64).collect::<Vec<_>>());
    child.kill().unwrap();
    assert_eq!(String::from_utf8(child.wait_with_output().unwrap().stderr).unwrap(), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn follow_exits_when_its_pipe_is_closed() {
    let fixture = Fixture::start().await;
    let mut follow = fixture.command(&["events", "--follow"]);
    let mut child = follow.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let first = BufReader::new(child.stdout.take().unwrap()).lines().next();
    assert!(first.unwrap().unwrap().ends_with("joined      alpha"));
    fixture.ok(&["node", "cordon", "alpha"]);
    fixture.ok(&["node", "uncordon", "alpha"]);
    let (code, _, err) = decode_output(&child.wait_with_output().unwrap());
    assert_eq!((code, &*err), (0, ""));
}
