//! `vm` commands with several names, and `vm move` without a target.

use blixard_testkit::agents::{Host, manifest, runner};

use super::agent_commands::{Fixture, row};
use super::plans::terminal::{PROMPT, on_terminal};
use super::{run, write};

#[tokio::test(flavor = "multi_thread")]
async fn all_names_are_checked_first_and_one_failure_does_not_hide_the_others() {
    let fixture = Fixture::start().await;
    let nowhere = r#", "requires": { "zone": "none" }"#;
    fixture.ok(&["apply", &fixture.manifest(&[("db", ""), ("web", ""), ("stuck", nowhere)])]);
    let (code, out, err) = fixture.run(&["vm", "start", "stuck", "db", "web", "--wait"]);
    assert!(code == 1 && out.contains("db is running\n") && out.contains("web is running\n"), "{out}");
    assert!(err.starts_with("error: stuck-0 is pending") && err.ends_with("cannot start 1 of 3 VMs: stuck\n"), "{err}");

    let requests = fixture.host.units.state().requests.clone();
    for operation in ["start", "stop", "restart", "pause", "resume", "move", "rm"] {
        assert!(fixture.fails(&["vm", operation, "web", "absent"]).contains("absent"), "{operation}");
    }
    assert_eq!(row(&fixture.ok(&["vm", "ls"]), "web-0")[1], "running");
    assert_eq!(fixture.host.units.state().requests, requests);

    let restarted = fixture.ok(&["vm", "restart", "web-0", "db", "web"]);
    assert_eq!(
        restarted.lines().filter(|line| line.ends_with("restarted")).collect::<Vec<_>>(),
        ["db-0 was restarted", "web-0 was restarted"]
    );
    assert_eq!(fixture.ok(&["vm", "stop", "web", "db", "web"]), "web is being stopped\ndb is being stopped\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn several_vms_are_removed_after_one_question() {
    let fixture = Fixture::start().await;
    for name in ["one", "two"] {
        fixture.ok(&[
            "vm",
            "create",
            name,
            "--disk=0",
            "--runner",
            &runner(name),
            "--vcpus",
            "1",
            "--memory",
            "100",
            "--no-kvm",
        ]);
    }
    fixture.ok(&["vm", "start", "one", "two", "--wait"]);
    let (code, out, shown) = on_terminal(fixture.command(&["vm", "rm", "one", "two"]), "y\n");
    assert!(shown.contains("one-0") && shown.contains("two-0") && shown.matches(PROMPT).count() == 1, "{shown}");
    assert_eq!((code, out.matches("was removed").count()), (0, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_chooses_the_eligible_host_with_the_most_free_memory() {
    let hosts = Host::uninitialised(["gamma", "beta", "alpha"]);
    let agents = hosts.each_ref().map(Host::start);
    agents[0]
        .wait_for_status("all hosts", |status| status.nodes.iter().filter(|node| node.worker.is_some()).count() == 3)
        .await;
    let socket = hosts[0].dir.path().join("run/api.sock").display().to_string();
    let run = |line: &str| {
        let (code, out, err) = run(&line.split(' ').chain(["--socket", &socket]).collect::<Vec<_>>());
        (code, out + &err)
    };
    let listed = run("node ls").1;
    assert_eq!(
        listed.lines().filter_map(|line| line.split(' ').next()).collect::<Vec<_>>(),
        ["HOST", "alpha", "beta", "gamma"]
    );

    run("node cordon gamma");
    run("node cordon beta");
    let vms = manifest(&[("one", ""), ("two", "")]);
    run(&format!("apply {}", write(hosts[0].dir.path(), "vms.json", vms)));
    assert_eq!(run("vm start one two --wait").0, 0);
    let (code, text) = run("vm move one");
    assert!(
        code == 1 && text.contains("no other host is eligible\n  beta: ") && text.contains("\n  gamma: "),
        "{text}"
    );

    run("node uncordon gamma");
    run("node uncordon beta");
    let (code, text) = run("vm move one two");
    assert!(code == 0 && text.contains("one-0 is beta, the eligible host with the most free memory"), "{text}");
    assert!(text.contains("one-0 is running on beta") && text.contains("two-0 is running on gamma"), "{text}");
}
