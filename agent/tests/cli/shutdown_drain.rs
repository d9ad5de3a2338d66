//! Draining a host before it shuts down.

use std::os::unix::fs::PermissionsExt as _;

use blixard_proto::api::StatusReply;

use super::agent_commands::{Fixture, row};
use super::{blixard, decode_output, write};

/// Runs `blixard going-down` with a fake `systemctl` that reports the state `system` and the queued `job`.
fn run_shutdown_hook(fixture: &Fixture, system: &str, job: &str) -> (i32, String, String) {
    let dir = fixture.host.dir.path();
    let script = format!(
        "#!/bin/sh\ncase \"$*\" in is-system-running) echo {system}; exit 1 ;; list-jobs*{job}) echo 7 {job} start waiting ;; esac\n"
    );
    let systemctl = write(dir, "systemctl", script);
    std::fs::set_permissions(systemctl, std::fs::Permissions::from_mode(0o755)).unwrap();
    let mut command = blixard();
    command.env("PATH", format!("{}:/usr/bin:/bin", dir.display())).args(["going-down", "--timeout", "1s", "--config"]);
    decode_output(&command.arg(dir.join("config.toml")).output().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_is_drained_only_when_it_shuts_down() {
    let fixture = Fixture::start().await;
    fixture.ok(&["apply", &fixture.manifest(&[("web", "")])]);
    fixture.agent.wait_for_status("a VM", |status| status.instances.iter().all(|vm| vm.state == "running")).await;
    let (code, out, err) = run_shutdown_hook(&fixture, "running", "reboot.target");
    assert_eq!((code, &*out, &*err), (0, "this host is not shutting down; its VMs keep running\n", ""));
    fixture.agent.wait_until_healthy().await;

    let (code, out, err) = run_shutdown_hook(&fixture, "stopping", "reboot.target");
    assert_eq!((code, &*err), (0, ""), "{out}");
    assert!(out.ends_with("alpha is empty\n"), "{out}");
    assert_eq!(row(&fixture.ok(&["node", "ls"]), "alpha")[2], "rebooting");
    let (code, out, _) = fixture.run(&["status", "-o", "wide"]);
    assert!(code == 1 && out.contains("host alpha was drained for a reboot and has not rebooted yet"), "{out}");
    assert!(fixture.ok(&["explain", "web"]).contains("alpha: is drained for a reboot"));

    let fixture = fixture.restart(|_| {}).await;
    assert_eq!(row(&fixture.ok(&["node", "ls"]), "alpha")[2], "rebooting", "only the agent has restarted");
    let fixture = fixture.restart(|host| std::fs::remove_file(host.dir.path().join("run/boot.json")).unwrap()).await;
    fixture.agent.wait_until_healthy().await;

    let (code, _, err) = run_shutdown_hook(&fixture, "stopping", "soft-reboot.target");
    assert_eq!((code, &*err), (0, ""));
    assert_eq!(row(&fixture.ok(&["node", "ls"]), "alpha")[2], "rebooting");
    let fixture = fixture.restart(|_| {}).await;
    fixture.agent.wait_until_healthy().await;

    fixture.ok(&["task", "run", "--cpu", "1", "--memory", "1", "--", "/bin/endless"]);
    let is_held = |status: &StatusReply| status.nodes.iter().all(|node| node.held == 2);
    fixture.agent.wait_for_status("a task", is_held).await;
    let (code, _, err) = run_shutdown_hook(&fixture, "stopping", "reboot.target");
    assert!(code == 1 && err.contains("alpha is not empty after 1 s"), "{err}");
}
