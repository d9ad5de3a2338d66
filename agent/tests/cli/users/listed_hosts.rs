//! The `Hosts:` line of an identity file.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use super::*;

/// Replaces the file's `Hosts:` line with `line`.
fn set_line(identity: &str, line: &str) {
    let text = std::fs::read_to_string(identity).unwrap();
    let old = text.lines().find(|line| line.starts_with("Hosts:")).unwrap();
    std::fs::write(identity, text.replace(old, line)).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_that_are_down_hang_or_are_no_members_are_passed_over() {
    let [alpha] = start(Host::uninitialised(["alpha"])).await;
    let viewer = alpha.add_user("viewer");
    let whoami = || run(&["--identity", &viewer, "whoami"]);
    assert!(std::fs::read_to_string(&viewer).unwrap().contains(&format!("\nHosts: {}\n", alpha.port)));
    assert!(whoami().1.starts_with("user     viewer\n"));

    let hanging = TcpListener::bind(free_address()).unwrap();
    let [mut outsider, _absent] = Host::uninitialised(["outsider", "absent"]);
    let outside = free_address();
    outsider.tables = format!("[web]\nlisten = \"{outside}\"\n");
    let outsider_agent = outsider.start();
    outsider_agent.client().await;
    let closed = [free_address(), free_address()];
    set_line(&viewer, &format!("Hosts: {}, {outside} {} {}", hanging.local_addr().unwrap(), closed[0], alpha.port));
    let begun = Instant::now();
    let (code, out, err) = whoami();
    assert!(begun.elapsed() < Duration::from_secs(10), "the command has waited for the hanging host to time out");
    assert!(code == 0 && out.ends_with("host     alpha\n"), "{out}{err}");
    let given = closed[0].to_string();
    assert!(expect_error(&["--host", &given, "--identity", &viewer, "whoami"], 2).contains("cannot reach"));

    for (line, words) in [
        (format!("Hosts: {} {}", closed[0], closed[1]), "cannot connect to any host"),
        ("Hosts: alpha:99999".to_owned(), "correct the `Hosts:` line"),
        (String::new(), "lists no hosts"),
    ] {
        set_line(&viewer, &line);
        let error = expect_error(&["--identity", &viewer, "whoami"], 2);
        assert!(error.contains(words), "{error}");
    }
    assert_eq!(alpha.run_as(&viewer, "whoami").0, 0, "a file of an earlier release works with --host");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_variable_selects_the_listed_hosts_unless_a_socket_is_given() {
    let [alpha] = start(Host::uninitialised(["alpha"])).await;
    let viewer = alpha.add_user("viewer");
    let whoami = |arguments: &[&str]| {
        decode_output(&blixard().env("BLIXARD_IDENTITY", &viewer).arg("whoami").args(arguments).output().unwrap()).1
    };
    assert!(whoami(&[]).contains("role     viewer"));
    assert!(
        whoami(&["--socket", alpha.host.dir.path().join("run/api.sock").to_str().unwrap()]).contains("role     admin")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn running_commands_reconnect_to_another_host() {
    let mut hosts = Host::uninitialised(["alpha", "beta"]);
    hosts[1].role = "worker";
    for host in &mut hosts {
        host.servers.truncate(1);
    }
    let [alpha, beta] = start(hosts).await;
    let viewer = alpha.add_user("viewer");
    // Both commands connect while only the worker is listed.
    set_line(&viewer, &format!("Hosts: {}", beta.port));
    let mut commands = [&["events", "--follow"][..], &["web", "--port", "0"]].map(|arguments| {
        let mut command = tokio::process::Command::from(blixard());
        command.args(["--identity", &viewer]).args(arguments).stdout(Stdio::piped()).stderr(Stdio::null());
        command.kill_on_drop(true).spawn().unwrap()
    });
    let [mut events, mut web] = commands
        .each_mut()
        .map(|child| tokio::io::AsyncBufReadExt::lines(tokio::io::BufReader::new(child.stdout.take().unwrap())));
    assert!(events.next_line().await.unwrap().is_some());
    let link = web.next_line().await.unwrap().unwrap();
    set_line(&viewer, &format!("Hosts: {} {}", beta.port, alpha.port));
    beta.agent.stop().await;

    alpha.run_local("node cordon alpha");
    while !events.next_line().await.unwrap().expect("the command keeps running").contains("cordon") {}
    wait_for("the web UI", async || {
        let mut stream = std::net::TcpStream::connect(link.split('/').nth(2).unwrap()).unwrap();
        std::io::Write::write_all(&mut stream, b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n").unwrap();
        let status = BufReader::new(stream).lines().next().unwrap().unwrap();
        if status.contains("200") { Ok(()) } else { Err(status) }
    })
    .await;
}
