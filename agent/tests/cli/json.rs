//! JSON output: `status --json` has the shape of a committed example, and other commands have the documented fields.

use blixard_testkit::agents::{Host, manifest, runner};
use serde_json::Value;

use super::{run, without_plan, write};

const EXAMPLE: &str = include_str!("status.json");

/// Replaces every scalar in `value` with the name of its type. Object keys are kept.
fn shape(value: &Value) -> Value {
    match value {
        Value::Null => "null".into(),
        Value::Bool(_) => "bool".into(),
        Value::Number(number) if number.is_u64() => "number".into(),
        Value::Number(number) => format!("not a natural number: {number}").into(),
        Value::String(_) => "text".into(),
        Value::Array(elements) => elements.iter().map(shape).collect(),
        Value::Object(fields) => fields.iter().map(|(name, value)| (name.clone(), shape(value))).collect(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn status_as_json_has_the_shape_of_the_committed_example() {
    let [alpha] = Host::uninitialised(["alpha"]);
    std::fs::write(alpha.manifest(), manifest(&[("web", "")])).unwrap();
    let agent = alpha.start();
    agent
        .wait_for_status("the host's manifest to be applied", |status| {
            status.instances.iter().any(|vm| vm.state == "running")
        })
        .await;
    let dir = alpha.dir.path();
    let socket = dir.join("run/api.sock").display().to_string();
    let next = manifest(&[("big", r#", "memoryOverheadMiB": 8000"#), ("web", r#", "updatePolicy": "manual""#)]);
    let next = String::from_utf8(next).unwrap().replace(&runner("web-0"), &runner("web-1"));
    let next = write(dir, "next.json", next);
    assert_eq!(run(&["apply", &next, "--socket", &socket]).0, 0);
    let idle = [
        "vm",
        "create",
        "idle",
        "--disk=0",
        "--runner",
        &runner("idle-0"),
        "--vcpus",
        "1",
        "--memory",
        "100",
        "--stopped",
    ];
    assert_eq!(run(&[&idle as &[_], &["--socket", &socket]].concat()).0, 0);
    agent.send(blixard_daemon::agent::Control::Reload).await;
    agent.wait_for_status("a pending manifest", |status| !status.held.is_empty()).await;

    let (code, out, err) = run(&["status", "--json", "--socket", &socket]);
    assert_eq!((code, &*err), (1, ""));
    assert!(out.ends_with("}\n") && out.lines().count() == 1, "expected one line of JSON: {out}");
    let printed: Value = serde_json::from_str(&out).unwrap();
    let example: Value = serde_json::from_str(EXAMPLE).unwrap();
    assert_eq!(shape(&printed), shape(&example), "{printed:#}");
    // Compare the values that a script would branch on.
    let owners = ["/vms/0/owner", "/vms/1/owner", "/vms/2/owner"];
    for pointer in [
        "/healthy",
        "/problemDetails/0/code",
        "/problemDetails/0/subject",
        "/cluster/leader",
        "/cluster/quorum",
        "/nodes/0/role",
        "/vms/0/state",
        "/vms/1/state",
        "/vms/2/state",
    ]
    .iter()
    .chain(&owners)
    {
        assert_eq!(printed.pointer(pointer), example.pointer(pointer), "{pointer}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn other_commands_print_the_documented_fields() {
    let [alpha] = Host::uninitialised(["alpha"]);
    std::fs::write(alpha.manifest(), manifest(&[("web", "")])).unwrap();
    let agent = alpha.start();
    agent
        .wait_for_status("the host's manifest to be applied", |status| {
            status.instances.iter().any(|vm| vm.state == "running")
        })
        .await;
    let dir = alpha.dir.path();
    let socket = dir.join("run/api.sock").display().to_string();
    let next = write(dir, "next.json", manifest(&[]));
    let run_json = |subcommand: &str| -> Value {
        let words: Vec<_> = subcommand.split(' ').chain(["--json", "--socket", &socket]).collect();
        let (code, out, err) = run(&words);
        assert_eq!((code, &*without_plan(&err), out.lines().count()), (0, "", 1), "{subcommand}: {out}");
        serde_json::from_str(&out).unwrap()
    };
    for (subcommand, fields) in [
        ("vm ls", "/vms/0/instance = web-0"),
        ("node ls", "/nodes/0/name = alpha"),
        ("node show alpha", "/vms/0/node = alpha"),
        ("explain web", "/vms/0/state = running"),
        ("manifest ls", "/heads/0/from = alpha, at boot"),
        ("token create", "/token"),
        ("token ls", "/tokens/0/state = unused"),
        ("cluster authority", "/authority"),
        ("vm stop web", "/message = web is being stopped"),
        ("node cordon alpha", "/message"),
    ] {
        let (pointer, wanted) = fields.split_once(" = ").unwrap_or((fields, ""));
        let found = run_json(subcommand).pointer(pointer).and_then(Value::as_str).map(str::to_owned);
        assert!(found.as_ref().is_some_and(|found| wanted.is_empty() || found == wanted), "{subcommand}: {found:?}");
    }
    assert_eq!(run_json(&format!("plan {next}"))["changes"][0]["action"], "stop");
    assert_eq!([&next, &next].map(|file| run_json(&format!("apply {file}"))["changed"].clone()), [true, false]);
}
