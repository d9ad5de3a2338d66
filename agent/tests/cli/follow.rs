//! Commands that follow output exit when the reader closes the pipe or the VM is removed.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};

use blixard_testkit::agents::{runner, wait_for};

use super::agent_commands::Fixture;
use super::decode_output;

pub fn spawn(mut command: Command) -> Child {
    command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Waits for `child` to exit and returns its exit status and standard error.
pub async fn wait_for_exit(mut child: Child) -> (i32, String) {
    wait_for("the command to exit", async || {
        child.try_wait().unwrap().ok_or("the command is still running".to_owned())
    })
    .await;
    let (code, _, err) = decode_output(&child.wait_with_output().unwrap());
    (code, err)
}

async fn with_vm() -> Fixture {
    let fixture = Fixture::start().await;
    fixture.ok(&[
        "vm",
        "create",
        "web",
        "--disk=0",
        "--runner",
        &runner("web-0"),
        "--vcpus",
        "1",
        "--memory",
        "100",
        "--no-kvm",
    ]);
    fixture
        .agent
        .wait_for_status("a running VM", |status| status.instances.iter().any(|vm| vm.state == "running"))
        .await;
    fixture
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_command_exits_when_its_reader_closes_the_pipe() {
    let fixture = with_vm().await;
    let task = fixture.ok(&["task", "run", "--memory", "16", "--", "true"]);
    for (arguments, has_output, expected) in [
        (&["events", "--follow"][..], true, 0),
        (&["status", "--watch", "--json"], true, 0),
        (&["logs", "web", "--follow"], false, 0),
        (&["task", "wait", task.trim()], false, 141),
    ] {
        let mut child = spawn(fixture.command(arguments));
        let mut reader = BufReader::new(child.stdout.take().unwrap()).lines();
        assert!(!has_output || reader.next().is_some(), "{arguments:?}");
        drop(reader);
        assert_eq!(wait_for_exit(child).await.0, expected, "{arguments:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn following_logs_or_events_stops_when_the_vm_is_removed() {
    let fixture = with_vm().await;
    let logs = spawn(fixture.command(&["logs", "web", "--follow"]));
    let mut events = spawn(fixture.command(&["events", "--vm", "web-0", "--follow"]));
    assert!(BufReader::new(events.stdout.as_mut().unwrap()).lines().next().is_some());
    fixture.ok(&["vm", "rm", "web"]);
    assert_eq!(wait_for_exit(events).await, (0, "web-0 was removed\n".to_owned()));
    let late = spawn(fixture.command(&["logs", "web", "--follow"]));
    for logs in [logs, late] {
        let (_, err) = wait_for_exit(logs).await;
        assert!(err.ends_with("web was removed\n"), "{err}");
    }
}
