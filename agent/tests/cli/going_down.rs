//! Draining a host before it shuts down.

use std::os::unix::fs::PermissionsExt as _;

use blixard_proto::api::StatusReply;

use super::ask::{Asked, row};
use super::{blixard, told, write};

/// Runs `blixard going-down` with a fake `systemctl` that reports the state `system` and the queued `job`.
fn go_down(asked: &Asked, system: &str, job: &str) -> (i32, String, String) {
    let dir = asked.host.dir.path();
    let script = format!(
        "#!/bin/sh\ncase \"$*\" in is-system-running) echo {system}; exit 1 ;; list-jobs*{job}) echo 7 {job} start waiting ;; esac\n"
    );
    let systemctl = write(dir, "systemctl", script);
    std::fs::set_permissions(systemctl, std::fs::Permissions::from_mode(0o755)).unwrap();
    let mut command = blixard();
    command.env("PATH", format!("{}:/usr/bin:/bin", dir.display())).args(["going-down", "--timeout", "1s", "--config"]);
    told(&command.arg(dir.join("config.toml")).output().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_is_drained_only_when_it_shuts_down() {
    let asked = Asked::start().await;
    asked.ok(&["apply", &asked.manifest(&[("web", "")])]);
    asked.agent.wait_for_status("a VM", |status| status.instances.iter().all(|vm| vm.state == "running")).await;
    let (code, out, err) = go_down(&asked, "running", "reboot.target");
    assert_eq!((code, &*out, &*err), (0, "this host isn't going down: what it runs runs on\n", ""));
    asked.agent.wait_until_healthy().await;

    let (code, out, err) = go_down(&asked, "stopping", "reboot.target");
    assert_eq!((code, &*err), (0, ""), "{out}");
    assert!(out.ends_with("alpha is empty\n"), "{out}");
    assert_eq!(row(&asked.ok(&["node", "ls"]), "alpha")[2], "rebooting");
    let (code, out, _) = asked.run(&["status"]);
    assert!(code == 1 && out.contains("node alpha has not booted since it was drained for that"), "{out}");
    assert!(asked.ok(&["explain", "web"]).contains("alpha: is drained until its host has booted"));

    let asked = asked.restart(|_| {}).await;
    assert_eq!(row(&asked.ok(&["node", "ls"]), "alpha")[2], "rebooting", "its agent alone has started again");
    let asked = asked.restart(|host| std::fs::remove_file(host.dir.path().join("run/boot.json")).unwrap()).await;
    asked.agent.wait_until_healthy().await;

    let (code, _, err) = go_down(&asked, "stopping", "soft-reboot.target");
    assert_eq!((code, &*err), (0, ""));
    assert_eq!(row(&asked.ok(&["node", "ls"]), "alpha")[2], "rebooting");
    let asked = asked.restart(|_| {}).await;
    asked.agent.wait_until_healthy().await;

    asked.ok(&["task", "run", "--cpu", "1", "--memory", "1", "--", "/bin/endless"]);
    let is_held = |status: &StatusReply| status.nodes.iter().all(|node| node.held == 2);
    asked.agent.wait_for_status("a task", is_held).await;
    let (code, _, err) = go_down(&asked, "stopping", "reboot.target");
    assert!(code == 1 && err.contains("alpha is not empty after 1 s"), "{err}");
}
