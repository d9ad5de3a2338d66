//! `blixard cp`, with a script in place of scp.

use std::os::unix::fs::PermissionsExt as _;

use super::agent_commands::Fixture;
use super::{decode_output, write};

#[tokio::test(flavor = "multi_thread")]
async fn scp_gets_the_tunnel_and_paths_that_it_cannot_misread() {
    let fixture = Fixture::start().await;
    fixture.ok(&["apply", &fixture.manifest(&[("web", ""), ("db", "")])]);
    fixture.agent.wait_until_healthy().await;
    let programs = tempfile::tempdir().unwrap();
    let copy = |arguments: &[&str]| {
        decode_output(&fixture.command(&[&["cp"], arguments].concat()).env("PATH", programs.path()).output().unwrap())
    };
    assert!(copy(&["a", "web:"]).2.contains("check that scp is in PATH"));
    let scp = write(programs.path(), "scp", "#!/bin/sh\nprintf '%s|' \"$@\"\nexit 7\n");
    std::fs::set_permissions(scp, std::fs::Permissions::from_mode(0o755)).unwrap();
    // A recursive copy uses scp if the guest has no tar.
    let ssh = write(programs.path(), "ssh", "#!/bin/sh\nexit 127\n");
    std::fs::set_permissions(ssh, std::fs::Permissions::from_mode(0o755)).unwrap();
    for (arguments, expected) in [
        (&["web:/etc/a b", "/tmp/c"][..], "|-s|--|root@web-0:/etc/a b|/tmp/c|"),
        (&["-r", "notes:old", "ann@web-0:x:y"], "|-s|-r|--|./notes:old|ann@web-0:x:y|"),
        (&["--", "-oProxyCommand=x", "web:-f"], "|-s|--|./-oProxyCommand=x|root@web-0:-f|"),
        (&["./db:a", "web:"], "|-s|--|././db:a|root@web-0:|"),
    ] {
        let (code, out, err) = copy(arguments);
        assert!(code == 7 && out.contains(" way --socket ") && out.ends_with(expected), "{arguments:?}: {out}{err}");
    }
    for (source, destination, words) in
        [("a", "b", "neither path"), ("web:a", "db:b", "both paths"), ("a", "wbe:b", "wbe")]
    {
        assert!(fixture.fails(&["cp", source, destination]).contains(words), "{source} {destination}");
    }
}
