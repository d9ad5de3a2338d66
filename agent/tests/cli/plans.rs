//! Plans, prompts, `--yes` and `--dry-run`.

pub mod proxy;
pub mod terminal;

use blixard_proto::api as proto;
use blixard_testkit::agents::{Agent, Host, runner, wait_for};
use prost::Message as _;
use proxy::Proxy;
use serde_json::{Value, json};
use terminal::{END_OF_INPUT, PROMPT, Session, on_terminal};

use super::agent_commands::{Fixture, row};
use super::run;

/// The commands that ask on a terminal, for the cluster of `with_vms`.
const DESTRUCTIVE: [&[&str]; 8] = [
    &["vm", "rm", "mine"],
    &["node", "drain", "alpha"],
    &["node", "drain", "alpha", "--abandon-volumes"],
    &["node", "reboot", "alpha"],
    &["rollout", "reboot"],
    &["vm", "move", "db-0", "--to", "alpha", "--abandon-volumes"],
    &["manifest", "rollback"],
    &["apply", "EMPTY"],
];

/// Returns one host that runs `db`, which has volumes, and `mine`, and the path of a manifest without VMs.
async fn with_vms() -> (Fixture, String) {
    let fixture = Fixture::start().await;
    fixture.ok(&["apply", &fixture.manifest(&[])]);
    fixture.ok(&["apply", &fixture.manifest(&[("db", r#", "diskMiB": 1"#)])]);
    fixture.ok(&[
        "vm",
        "create",
        "mine",
        "--disk=0",
        "--runner",
        &runner("mine"),
        "--vcpus",
        "1",
        "--memory",
        "1",
        "--no-kvm",
    ]);
    fixture.agent.wait_until_healthy().await;
    wait_for("the host to examine the runners", async || {
        let plan = fixture.run(&["vm", "move", "db-0", "--to", "alpha", "--abandon-volumes", "--dry-run"]).2;
        if plan.contains("unknown:") { Err(plan) } else { Ok(()) }
    })
    .await;
    let empty = fixture.manifest(&[]);
    (fixture, empty)
}

fn filled<'a>(arguments: &[&'a str], empty: &'a str) -> Vec<&'a str> {
    arguments.iter().map(|word| if *word == "EMPTY" { empty } else { word }).collect()
}

/// Returns the audit events, of which every change by a user has one.
fn audit_trail(fixture: &Fixture) -> Vec<String> {
    let events = fixture.ok(&["events", "--json"]);
    let audited: Vec<_> = events.lines().filter(|line| line.contains(r#""asked""#)).map(str::to_owned).collect();
    assert!(!audited.is_empty(), "{events}");
    audited
}

#[tokio::test(flavor = "multi_thread")]
async fn a_declined_command_and_a_dry_run_change_nothing() {
    let (fixture, empty) = with_vms().await;
    let before = audit_trail(&fixture);
    for (arguments, answer) in DESTRUCTIVE.iter().zip(["n\n", "\n", END_OF_INPUT, "yes please\n"].iter().cycle()) {
        let arguments = filled(arguments, &empty);
        let (code, out, shown) = on_terminal(fixture.command(&arguments), answer);
        assert_eq!((code, &*out), (1, ""), "{arguments:?}: {shown}");
        assert!(shown.starts_with("Plan to ") && shown.contains(PROMPT), "{arguments:?}: {shown}");
        assert!(shown.contains("not confirmed, so nothing was changed"), "{arguments:?}: {shown}");

        let (code, out, plan) = on_terminal(fixture.command(&[&arguments[..], &["--dry-run", "--yes"]].concat()), "");
        assert_eq!((code, &*out), (0, "dry run: nothing was changed\n"), "{arguments:?}: {plan}");
        assert!(plan.lines().count() > 2 && shown.starts_with(&plan) && !plan.contains(PROMPT), "{plan}");
    }
    assert_eq!(audit_trail(&fixture), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_proceeds_after_y_with_yes_without_a_terminal_or_if_it_is_harmless() {
    let (fixture, empty) = with_vms().await;
    let (code, out, shown) = on_terminal(fixture.command(&["vm", "rm", "mine", "--json"]), " Y\n");
    assert_eq!((code, &*out), (0, "{\"message\":\"mine was removed; its instances are being stopped\"}\n"), "{shown}");
    assert_eq!(row(&shown, "stop")[..3], ["stop", "mine-0", "alpha"]);

    let (code, out, shown) = on_terminal(fixture.command(&["apply", &empty, "--yes"]), "");
    assert!(code == 0 && out.lines().count() == 1 && !shown.contains(PROMPT), "{out}{shown}");
    assert!(shown.ends_with("  the volumes of db-0 are retained on alpha\nChanged:\n  remove db\n"), "{shown}");

    let (code, _, shown) = on_terminal(fixture.command(&["apply", &fixture.manifest(&[("web", "")])]), "");
    assert!(code == 0 && shown.ends_with("Changed:\n  add web\n") && !shown.contains(PROMPT), "{shown}");

    fixture.agent.wait_until_healthy().await;
    let (code, out, err) = fixture.run(&["node", "drain", "alpha"]);
    assert!(code == 0 && row(&err, "down")[1] == "web-0" && !err.contains(PROMPT), "{err}");
    assert!(out.ends_with("alpha is empty, but these VMs have instances that are down: web\n"), "{out}");

    let (code, _, shown) = on_terminal(fixture.command(&["node", "drain", "alpha"]), "");
    assert_eq!((code, shown.lines().nth(1)), (0, Some("  no instance is affected")), "{shown}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plan_that_gets_worse_while_the_prompt_is_open_is_confirmed_again() {
    let (fixture, empty) = with_vms().await;
    let mut session = Session::start(fixture.command(&["apply", &empty]));
    session.wait_for_prompt();
    fixture.ok(&["apply", &fixture.manifest(&[("db", r#", "diskMiB": 1"#), ("late", "")])]);
    let (code, _, shown) = session.finish("y\nn\n");
    assert!(code == 1 && shown.matches(PROMPT).count() == 2 && shown.contains("late-0"), "{shown}");
    fixture.ok(&["vm", "show", "late"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_that_would_be_refused_fails_before_it_asks() {
    let (fixture, _) = with_vms().await;
    for (arguments, cause) in [
        (&["vm", "rm", "db"][..], "manifest"),
        (&["vm", "rm", "mine-0"], "is an instance"),
        (&["node", "remove", "alpha"], "the only server"),
        (&["node", "confirm-dead", "alpha"], "shut the host down"),
        (&["node", "replace", "nowhere"], "not found"),
        (&["manifest", "accept"], "no manifest is pending"),
    ] {
        let error = fixture.fails(&[arguments, &["--dry-run"]].concat());
        assert!(error.contains(cause), "{arguments:?}: {error}");
        assert_eq!(on_terminal(fixture.command(arguments), ""), (1, String::new(), error));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_changes_nothing_if_the_agent_lacks_its_call() {
    let (fixture, _) = with_vms().await;
    let proxy = Proxy::start(&fixture.host, &["PlanOperation"]).await;
    let before = audit_trail(&fixture);
    let (code, _, shown) = on_terminal(proxy.command(&["vm", "rm", "mine", "--yes"]), "");
    assert!(code == 1 && shown.contains("the agent is too old"), "{shown}");
    assert_eq!(audit_trail(&fixture), before);
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_accept_the_downtime_of_the_plan_that_was_shown() {
    let (fixture, _) = with_vms().await;
    let proxy = Proxy::start(&fixture.host, &["SetAvailability", "BeginReboots"]).await;
    let accepted = Some(proto::AcceptedDowntime { vms: vec!["db".to_owned(), "mine".to_owned()] });
    proxy.command(&["node", "drain", "alpha"]).output().unwrap();
    let sent = proto::SetAvailabilityRequest::decode(&*proxy.last("SetAvailability")).unwrap();
    assert_eq!(sent.accepted_downtime, accepted);
    proxy.command(&["rollout", "reboot"]).output().unwrap();
    assert_eq!(proto::BeginRebootsRequest::decode(&*proxy.last("BeginReboots")).unwrap().accepted_downtime, accepted);
}

/// Returns the plan of a command as JSON.
fn plan(host: &Host, arguments: &[&str]) -> Value {
    let socket = host.dir.path().join("run/api.sock").display().to_string();
    let (code, out, err) = run(&[arguments, &["--dry-run", "--json", "--socket", &socket]].concat());
    assert_eq!(code, 0, "{arguments:?}: {err}");
    serde_json::from_str(&out).unwrap()
}

#[track_caller]
fn assert_says(plan: &Value, texts: &[&str]) {
    let all = plan.to_string();
    assert!(texts.iter().all(|text| all.contains(text)), "{texts:?} in {plan:#}");
}

/// Starts three servers. `db-0` has volumes, and each host has a replica of `web`.
async fn three_servers() -> ([Host; 3], [Agent; 3]) {
    let hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    let agents = hosts.each_ref().map(Host::start);
    let is_complete = |status: &proto::StatusReply| status.cluster.as_ref().is_some_and(|cluster| cluster.servers == 3);
    agents[0].wait_for_status("three servers", is_complete).await;
    agents[0].wait_until_healthy().await;
    let socket = hosts[0].dir.path().join("run/api.sock").display().to_string();
    let create = |more: &[&str]| {
        let common = ["vm", "create", "--vcpus", "1", "--memory", "1", "--no-kvm", "--socket", &socket];
        let (code, _, err) = run(&[&common[..], more].concat());
        assert_eq!(code, 0, "{err}");
    };
    create(&["web", "--disk=0", "--runner", &runner("a"), &runner("b"), &runner("c")]);
    create(&["db", "--disk", "1", "--runner", &runner("db")]);
    (hosts, agents)
}

#[tokio::test(flavor = "multi_thread")]
async fn plans_name_downtime_volumes_availability_and_the_quorum() {
    let (hosts, agents) = three_servers().await;
    let status = agents[0].wait_until_healthy().await;
    let home = status.instances.iter().find(|instance| instance.vm == "db").unwrap().node.clone();
    let index = hosts.iter().position(|host| host.name == home).unwrap();
    let other = &hosts[(index + 1) % 3];

    let drain = plan(other, &["node", "drain", &home]);
    assert_eq!((&drain["down"], &drain["destructive"]), (&json!(["db"]), &json!(true)));
    assert_says(&drain, &["is uncordoned", "restarts on"]);
    assert_eq!(plan(other, &["node", "drain", other.name])["destructive"], false);
    let reboot = plan(other, &["rollout", "reboot"]);
    assert_says(&reboot, &["web-0", "web-1", "web-2", &format!("down until {home} has rebooted")]);
    assert!(!reboot.to_string().contains("quorum") && !reboot.to_string().contains("minAvailable"), "{reboot:#}");
    let abandoned = format!("the volumes of db-0 on {home} are abandoned");
    let removal = plan(other, &["node", "remove", &home, "--abandon-volumes"]);
    assert_says(&removal, &[&abandoned, "with empty volumes", "working servers: 2 of 2"]);

    let mut agents = Vec::from(agents);
    agents.remove(index).stop().await;
    agents[0].wait_for_status("a lost host", |status| status.nodes.iter().any(|node| !node.alive)).await;
    let reboot = plan(other, &["node", "reboot", other.name]);
    assert_says(
        &reboot,
        &[&format!("server {home} is unreachable"), "takes the quorum away", "web has no replica to spare"],
    );
    let dead = plan(other, &["node", "confirm-dead", &home]);
    assert_says(&dead, &["must be powered off", &format!("down until {home} returns")]);
    assert_says(&plan(other, &["node", "replace", &home, "--abandon-volumes"]), &[&abandoned, "must be powered off"]);

    // The rolling reboot waits for the lost server, so it stays in progress.
    let socket = other.dir.path().join("run/api.sock").display().to_string();
    assert_eq!(run(&["node", "reboot", other.name, "--socket", &socket]).0, 0);
    assert_eq!(
        plan(other, &["rollout", "reboot"])["notes"],
        json!([format!("hosts reboot one at a time: {}", other.name)])
    );

    assert_eq!(run(&["node", "confirm-dead", &home, "--socket", &socket]).0, 0);
    let advice = ["node", "confirm-dead", &home, "--abandon-volumes"];
    assert!(
        run(&["explain", "db", "--socket", &socket])
            .1
            .split_whitespace()
            .collect::<String>()
            .contains(&advice.concat())
    );
    assert_says(&plan(other, &advice), &[&abandoned, "starts with empty volumes"]);
    assert_eq!(run(&[&advice[..], &["--socket", &socket]].concat()).0, 0);
    wait_for("db to run elsewhere", async || {
        let shown = run(&["vm", "ls", "--socket", &socket]).1;
        if row(&shown, "db-0").contains(&"running") { Ok(()) } else { Err(shown) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_reboot_of_the_only_server_takes_away_the_quorum_and_all_replicas() {
    let fixture = Fixture::start().await;
    let create = ["vm", "create", "web", "--disk=0", "--vcpus", "1", "--memory", "1", "--no-kvm", "--runner"];
    fixture.ok(&[&create[..], &[&runner("a"), &runner("b")]].concat());
    fixture.agent.wait_until_healthy().await;
    let expected = ["rebooting alpha takes the quorum away", "web falls below minAvailable (1)", "0 of 2 replicas"];
    assert_says(&plan(&fixture.host, &["rollout", "reboot"]), &expected);
}
