//! The command names that users know from kubectl, Incus and Proxmox.

use std::os::unix::fs::PermissionsExt as _;

use blixard_testkit::agents::{Host, free_address};

use super::agent_commands::Fixture;
use super::{decode_output, run, write};

#[test]
fn an_alias_is_listed_and_has_the_help_of_its_command() {
    for (group, alias, command) in [
        ("vm", "list", "ls"),
        ("vm", "delete", "rm"),
        ("vm", "remove", "rm"),
        ("vm", "info", "show"),
        ("vm", "reboot", "restart"),
        ("vm", "migrate", "move"),
        ("volume", "list", "ls"),
    ] {
        assert_eq!(run(&[group, alias, "--help"]), (0, run(&[group, command, "--help"]).1, String::new()));
        let overview = run(&[group, "--help"]).1;
        let mut lists = overview.split("[alias").skip(1).filter_map(|rest| rest.split(']').next());
        assert!(lists.any(|list| list.contains(alias)), "{overview}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn vm_exec_and_vm_logs_behave_like_ssh_and_logs() {
    let fixture = Fixture::start().await;
    fixture.ok(&["apply", &fixture.manifest(&[("web", "")])]);
    fixture.agent.wait_until_healthy().await;
    let programs = tempfile::tempdir().unwrap();
    let ssh = write(programs.path(), "ssh", "#!/bin/sh\necho \"$@\"\nexit 7\n");
    std::fs::set_permissions(ssh, std::fs::Permissions::from_mode(0o755)).unwrap();
    let mut exec = fixture.command(&["vm", "exec", "web-0", "--", "uptime", "-p"]);
    let (code, out, err) = decode_output(&exec.env("PATH", programs.path()).output().unwrap());
    assert!(code == 7 && out.ends_with(" -- web-0 uptime -p\n"), "{code}: {out}{err}");
    assert_eq!(fixture.fails(&["vm", "logs", "absent", "-n", "1"]), fixture.fails(&["logs", "absent", "-n", "1"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn only_ls_of_the_volume_commands_works_remotely() {
    let [mut host] = Host::uninitialised(["alpha"]);
    let port = free_address().to_string();
    host.tables = format!("[web]\nlisten = \"{port}\"\n");
    let agent = host.start();
    agent.wait_until_healthy().await;
    let [socket, identity] = ["run/api.sock", "user.pem"].map(|name| host.dir.path().join(name).display().to_string());
    assert_eq!(run(&["user", "add", "ann", "--role", "viewer", "--out", &identity, "--socket", &socket]).0, 0);
    let remote = |arguments: &[&str]| run(&[&["--host", &port, "--identity", &identity], arguments].concat());
    let local = run(&["vm", "volumes", "--json", "--socket", &socket]).1;
    assert_eq!(remote(&["volume", "ls", "--json"]), (0, local, String::new()));
    let (code, _, err) = remote(&["volume", "backup", "--to", &host.dir.path().display().to_string(), "--json"]);
    assert!(code == 1 && err.contains("wrong-host"), "{err}");
}
