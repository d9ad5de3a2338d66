//! Creating, stopping, starting and removing VMs from the CLI.

use blixard_model::types::RestartPolicy;
use blixard_model::unit::Usage;
use blixard_proto::api::StatusReply;
use blixard_testkit::agents::{Host, runner};
use serde_json::{Value, json};

use super::agent_commands::{Fixture, row};
use super::run;

/// Returns the arguments of `vm create` for `name`, followed by `more`.
fn create<'a>(name: &'a str, runner: &'a str, more: &[&'a str]) -> Vec<&'a str> {
    let all = ["vm", "create", name, "--runner", runner, "--vcpus", "1", "--memory", "100", "--no-kvm"];
    let disk: &[_] = if more.contains(&"--disk") { &[] } else { &["--disk", "0"] };
    [&all, disk, more].concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_is_created_stopped_started_and_removed_and_listed_with_its_owner() {
    let fixture = Fixture::start().await;
    fixture.ok(&["apply", &fixture.manifest(&[("web", "")])]);
    assert_eq!(fixture.ok(&create("scratch", &runner("scratch-0"), &[])), "scratch was created\n");
    fixture.agent.wait_until_healthy().await;
    let listed = |state: &str| {
        let list = fixture.ok(&["vm", "ls"]);
        assert_eq!(row(&list, "web-0")[1..3], ["running", "alpha"]);
        assert_eq!(row(&list, "web-0").last(), Some(&"manifest"));
        assert_eq!((row(&list, "scratch-0")[1], row(&list, "scratch-0").contains(&"cli")), (state, true), "{list}");
    };
    listed("running");
    let stopped =
        |status: &StatusReply| status.problems.is_empty() && status.instances.iter().any(|vm| vm.state == "stopped");
    assert_eq!(fixture.ok(&["vm", "stop", "scratch"]), "scratch is being stopped\n");
    fixture.agent.wait_for_status("a stopped VM", stopped).await;
    listed("stopped");
    assert!(fixture.ok(&["status"]).contains("healthy"), "a stopped VM is not a problem");
    let message = fixture.ok(&["explain", "scratch"]);
    assert!(
        message.starts_with("scratch-0 is stopped\n") && message.contains("`blixard vm start scratch`"),
        "{message}"
    );
    let shown = fixture.ok(&["vm", "show", "scratch"]);
    assert_eq!((row(&shown, "owner"), row(&shown, "runner")[1]), (vec!["owner", "cli"], &*runner("scratch-0")));
    assert_eq!(fixture.ok(&["vm", "start", "scratch"]), "scratch is being started\n");
    fixture.agent.wait_until_healthy().await;
    listed("running");
    assert_eq!(fixture.ok(&["vm", "rm", "scratch"]), "scratch was removed; its instances are being stopped\n");
    fixture.agent.wait_for_status("one VM", |status| status.instances.len() == 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_flag_of_create_reaches_the_unit() {
    let fixture = Fixture::start().await;
    let first = runner("wide-0");
    let second = runner("wide-1");
    let more = [
        &second,
        "--memory-overhead",
        "7MiB",
        "--disk",
        "9M",
        "--label",
        "zone=a",
        "--restart",
        "on-failure",
        "--hypervisor",
        "qemu",
        "--notifies",
        "--failover",
        "manual",
        "--priority",
        "900",
        "--min-available",
        "0",
    ];
    let all = ["vm", "create", "wide", "--vcpus", "2", "--memory", "100", "--no-kvm", "--runner", &first];
    fixture.ok(&[&all as &[_], &more].concat());
    let both = |status: &StatusReply| status.instances.iter().filter(|vm| vm.state == "running").count() == 2;
    let status = fixture.agent.wait_for_status("both replicas", both).await;
    assert!(status.instances.iter().all(|vm| vm.disk_mib == 9), "{:?}", status.instances);
    let shown = fixture.ok(&["vm", "show", "wide-0"]);
    assert_eq!((row(&shown, "failover")[1], row(&shown, "priority")[1]), ("manual", "900"));
    let held = fixture.host.units.state();
    for (vm, runner) in held.observed.vms.values().zip([first, second]) {
        let unit = vm.installed.as_ref().unwrap();
        assert_eq!((unit.cpus, unit.memory_max_mib, unit.notifies), (2, 107 + 1 + 64, true));
        assert_eq!((unit.restart, unit.runner.to_string()), (RestartPolicy::OnFailure, runner));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn vm_show_prints_resource_usage_or_why_it_is_unknown() {
    let [mut alpha, mut beta] = Host::uninitialised(["alpha", "beta"]);
    beta.role = "worker";
    beta.zone = "b";
    beta.units.state().usage =
        Usage { memory_bytes: Some(300 << 20), cpu_ns: Some(61_000_000_000), ..Usage::default() };
    alpha.servers.truncate(1);
    beta.servers.truncate(1);
    let agent = alpha.start();
    let other = beta.start();
    agent.wait_for_status("two hosts", |status| status.nodes.len() == 2 && status.problems.is_empty()).await;
    let socket = alpha.dir.path().join("run/api.sock").display().to_string();
    let ok = |arguments: &[&str]| {
        let (code, out, err) = run(&[arguments, &["--socket", &socket]].concat());
        assert_eq!((code, &*err), (0, ""), "{out}");
        out
    };
    ok(&create("web", &runner("web-0"), &["--label", "zone=b"]));
    ok(&create("idle", &runner("idle-0"), &["--stopped"]));
    agent.wait_for_status("a running VM", |status| status.instances.iter().any(|vm| vm.state == "running")).await;
    let json = |name: &str| -> Value {
        let shown: Value = serde_json::from_str(&ok(&["vm", "show", name, "--json"])).unwrap();
        shown["vms"][0].clone()
    };
    let uses = |vm: &Value| ["memoryUsedBytes", "processorTimeMs", "noUsage"].map(|field| vm[field].clone());

    let shown = ok(&["vm", "show", "web"]);
    assert!(shown.contains("\n  usage       300 MiB memory, 1m 1s CPU time since start\n"), "{shown}");
    assert_eq!(uses(&json("web-0")), [json!(300 << 20), json!(61_000), Value::Null]);
    assert_eq!((&json("web")["instance"], &json("web")["state"]), (&json!("web-0"), &json!("running")));
    for unasked in [&["vm", "show", "idle"] as &[_], &["vm", "show", "web", "--stale"]] {
        assert!(!ok(unasked).contains("usage"));
    }
    assert_eq!(uses(&json("idle")), [Value::Null, Value::Null, Value::Null]);
    beta.units.state().usage = Usage::default();
    assert!(ok(&["vm", "show", "web"]).contains("memory not measured, CPU time not measured\n"));

    other.stop().await;
    let shown = ok(&["vm", "show", "web"]);
    let message = "\n  usage       unknown: web-0 is on beta, which is unreachable: ";
    assert!(shown.contains(message) && shown.contains(&runner("web-0")), "{shown}");
    assert!(json("web")["noUsage"].as_str().unwrap().starts_with("web-0 is on beta"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_stays_pending_if_no_host_has_its_label() {
    let fixture = Fixture::start().await;
    fixture.ok(&create("far", &runner("far-0"), &["--label", "zone=b", "--label", "rack=1"]));
    let (code, out, _) = fixture.run(&["status", "-o", "wide"]);
    assert!(code == 1 && out.contains("far-0 is pending: no eligible host: alpha: has no label rack"), "{out}");
    let twice = create("twice", "/nix/store/0c6kzph7l0dcbfmjap64f0czdafn3b7x-t", &["--label", "a=1", "--label", "a=2"]);
    assert!(fixture.fails(&twice).contains("--label a is given twice"));
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_operations_on_declared_or_unknown_vms_fail_with_a_hint() {
    let fixture = Fixture::start().await;
    fixture.ok(&["apply", &fixture.manifest(&[("web", "")])]);
    fixture.ok(&create("scratch", &runner("scratch-0"), &[]));
    assert!(fixture.fails(&["vm", "rm", "web"]).contains("only the manifest can change it"));
    for subcommand in ["start", "stop", "rm"] {
        assert!(
            fixture
                .fails(&["vm", subcommand, "nope"])
                .contains("there is no VM nope\nhint: list the VMs with `blixard vm ls`"),
            "{subcommand}"
        );
        let message = fixture.fails(&["vm", subcommand, "web-0"]);
        assert!(message.contains("web-0 is an instance, not a VM\nhint: specify the VM web"), "{message}");
    }
    for (name, runner, message) in [
        ("web", runner("web-1"), "only the manifest can change it"),
        ("scratch", runner("scratch-1"), "VM scratch already exists"),
        ("other", runner("web-0"), "is the runner of web"),
    ] {
        assert!(fixture.fails(&create(name, &runner, &[])).contains(message), "{message}");
    }
    let none =
        fixture.fails(&["vm", "create", "none", "--disk=0", "--runner", &runner("n"), "--vcpus", "0", "--memory", "1"]);
    assert!(none.contains("invalid VM: vms.none.vcpus: must be at least 1"), "{none}");
    let stuck = fixture.fails(&create("stuck", &runner("stuck-0"), &["--min-available", "1"]));
    assert!(stuck.contains("vms.stuck.minAvailable: must be less than the number of replicas (1), not 1"), "{stuck}");

    let mine = fixture.manifest(&[("scratch", ""), ("web", "")]);
    for subcommand in ["apply", "plan"] {
        let message = fixture.fails(&[subcommand, &mine]);
        assert!(
            message.contains("the manifest declares scratch") && message.contains("blixard vm rm scratch"),
            "{message}"
        );
    }
    let other = fixture.manifest(&[("web", r#", "diskMiB": 1"#)]);
    let plan = fixture.ok(&["plan", &other]);
    assert!(!plan.contains("scratch") && plan.ends_with("1 changed, 0 unchanged\n"), "{plan}");
    assert_eq!(fixture.ok(&["vm", "stop", "web"]), "web is being stopped\n");
}

#[test]
fn invalid_vm_arguments_are_usage_errors() {
    let good = create("web", "/nix/store/0c6kzph7l0dcbfmjap64f0czdafn3b7x-web", &[]);
    for (wrong, message) in [
        (&["--hypervisor", "xen"] as &[_], "cloud-hypervisor"),
        (&["--restart", "sometimes"], "on-failure"),
        (&["--label", "zone"], "KEY=VALUE"),
        (&["--disk", "much"], "--disk"),
        (&["--runner", "/tmp/web"], "/tmp/web"),
    ] {
        let (code, _, err) = run(&[&good as &[_], wrong].concat());
        assert!(code == 2 && err.contains(message), "{wrong:?}: {err}");
    }
    for name in ["../x", "", "UP", "a.b"] {
        assert_eq!(run(&["vm", "start", name]).0, 2, "{name:?}");
    }
    assert_eq!(run(&["vm", "create", "web", "--vcpus", "1", "--memory", "1"]).0, 2, "without a runner");
}

#[test]
fn an_invalid_size_or_duration_is_rejected_with_its_value_and_an_example() {
    let vm = ["vm", "create", "web", "--runner", "/nix/store/0c6kzph7l0dcbfmjap64f0czdafn3b7x-web", "--vcpus", "1"];
    let task = ["task", "run", "--memory"];
    for size in ["64MB", "0.5M", "1.0001G", "-5", "-5G", "99999999999999T", "1K", "much"] {
        for flag in ["--memory", "--memory-overhead", "--disk"] {
            assert_invalid_value(
                &[&vm as &[_], &[flag, size]].concat(),
                size,
                if size == "64MB" { "64MiB" } else { "1.5G" },
            );
        }
        assert_invalid_value(
            &[&task as &[_], &[size, "--", "true"]].concat(),
            size,
            if size == "64MB" { "64MiB" } else { "1.5G" },
        );
    }
    for time in ["1w", "-5m", "1.5h", "soon"] {
        assert_invalid_value(&["node", "drain", "alpha", "--timeout", time], time, "10m");
        assert_invalid_value(&["token", "create", "--ttl", time], time, "10m");
    }
}

fn assert_invalid_value(arguments: &[&str], value: &str, example: &str) {
    let (code, out, err) = run(arguments);
    assert_eq!((code, &*out), (2, ""), "{arguments:?}");
    let wanted = format!("error: invalid value '{value}' for '--");
    assert!(err.starts_with(&wanted) && err.contains(example), "{arguments:?}: {err}");
}

#[tokio::test(flavor = "multi_thread")]
async fn cordon_drain_and_uncordon_report_the_resulting_state() {
    let fixture = Fixture::start().await;
    fixture.ok(&["apply", &fixture.manifest(&[("web", ""), ("db", r#", "diskMiB": 1"#)])]);
    fixture.agent.wait_for_status("two VMs", |status| status.instances.iter().all(|vm| vm.state == "running")).await;
    let message = fixture.ok(&["node", "cordon", "alpha"]);
    assert_eq!(message, "alpha is cordoned: it accepts no new VMs or tasks, and its VMs keep running\n");
    assert_eq!(row(&fixture.ok(&["node", "ls"]), "alpha")[2], "cordoned");
    assert!(fixture.ok(&["status"]).contains("healthy"), "a cordoned host is not a problem");
    let message = fixture.fails(&["vm", "move", "web-0", "--to", "alpha"]);
    assert!(message.contains("web-0 is already on host alpha"), "{message}");

    let message = fixture.ok(&["node", "drain", "alpha"]);
    let waits = "\nweb-0 is pending: no eligible host: alpha: is drained\n\
                 alpha is empty, but these VMs have instances that are down: db, web\n";
    assert!(message.ends_with(waits), "{message}");
    assert_eq!(row(&fixture.ok(&["node", "ls"]), "alpha")[2], "drained");
    let message = fixture.ok(&["explain", "web"]);
    assert!(message.contains("alpha: is drained"), "{message}");
    assert_eq!(fixture.ok(&["node", "uncordon", "alpha"]), "alpha is uncordoned\n");
    fixture.agent.wait_until_healthy().await;

    // A drain waits for running tasks, up to its timeout.
    fixture.ok(&["task", "run", "--cpu", "1", "--memory", "1", "--", "/bin/endless"]);
    let is_held = |status: &StatusReply| status.nodes.iter().all(|node| node.held == 3);
    fixture.agent.wait_for_status("a task", is_held).await;
    let (code, out, err) = fixture.run(&["node", "drain", "alpha", "--timeout", "1s"]);
    assert!(code == 1 && out.contains("and 1 task"), "{out}");
    assert!(err.contains("not empty after 1 s") && err.contains("blixard node uncordon alpha"), "{err}");
    fixture.ok(&["node", "uncordon", "alpha"]);
    assert_eq!(fixture.ok(&["node", "drain", "alpha", "--no-wait"]), "alpha is being drained\n");
}
