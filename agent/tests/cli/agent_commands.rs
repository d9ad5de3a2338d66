//! Commands that call the agent.

use std::io::{BufRead as _, BufReader, Read as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::Stdio;

use blixard_model::types::Exit;
use blixard_testkit::agents::{Agent, Host, manifest, runner, wait_for};

use super::{blixard, decode_output, expect_error, is_one_error, run, without_plan, write};

/// An in-process single-node cluster. The CLI runs as a separate process.
pub struct Fixture {
    pub host: Host,
    pub agent: Agent,
    socket: String,
}

impl Fixture {
    pub async fn start() -> Self {
        let [host] = Host::uninitialised(["alpha"]);
        let agent = host.start();
        agent.wait_until_healthy().await;
        let socket = host.dir.path().join("run/api.sock").display().to_string();
        Self { host, agent, socket }
    }

    /// Restarts the agent, calling `while_stopped` in between.
    pub async fn restart(self, while_stopped: impl FnOnce(&Host)) -> Self {
        let Self { host, agent, socket } = self;
        agent.stop().await;
        while_stopped(&host);
        let agent = host.start();
        agent.wait_for_status("a leader", |status| status.cluster.as_ref().is_some_and(|cluster| cluster.quorum)).await;
        Self { host, agent, socket }
    }

    pub fn run(&self, arguments: &[&str]) -> (i32, String, String) {
        decode_output(&self.command(arguments).output().unwrap())
    }

    pub fn command(&self, arguments: &[&str]) -> std::process::Command {
        let mut command = blixard();
        let (own, after) = arguments.split_at(arguments.iter().position(|a| *a == "--").unwrap_or(arguments.len()));
        command.args(own).args(["--socket", &self.socket]).args(after);
        command
    }

    /// Runs a command, asserts that it succeeds and returns standard output.
    pub fn ok(&self, arguments: &[&str]) -> String {
        let (code, out, err) = self.run(arguments);
        assert_eq!((code, &*without_plan(&err)), (0, ""), "{arguments:?}: {out}");
        assert!(!out.contains('\u{1b}'), "colour codes without a terminal: {out}");
        assert!(out.lines().all(|line| line.trim_end() == line), "{out}");
        out
    }

    pub fn fails(&self, arguments: &[&str]) -> String {
        let (code, out, err) = self.run(arguments);
        let err = without_plan(&err);
        assert_eq!((code, &*out), (1, ""), "{arguments:?}: {err}");
        assert!(is_one_error(&err), "{err}");
        err
    }

    pub fn manifest(&self, vms: &[(&str, &str)]) -> String {
        write(self.host.dir.path(), "applied.json", manifest(vms))
    }
}

/// Returns the words of the first line whose first word is `first`.
pub fn row<'a>(text: &'a str, first: &str) -> Vec<&'a str> {
    let line = text.lines().find(|line| line.split_whitespace().next() == Some(first));
    line.unwrap_or_else(|| panic!("no {first} in {text}")).split_whitespace().collect()
}

#[test]
fn without_an_agent_every_command_exits_with_2_and_a_one_line_hint() {
    let dir = tempfile::tempdir().unwrap();
    let file = write(dir.path(), "manifest.json", manifest(&[]));
    let stale = dir.path().join("stale.sock");
    drop(UnixListener::bind(&stale).unwrap());
    for socket in ["/nowhere/api.sock", stale.to_str().unwrap()] {
        for subcommand in [
            &["status"] as &[_],
            &["status", "--watch"],
            &["events"],
            &["events", "--follow"],
            &["node", "ls"],
            &["node", "cordon", "alpha"],
            &["node", "uncordon", "alpha"],
            &["node", "drain", "alpha"],
            &["node", "remove", "alpha"],
            &["node", "replace", "alpha"],
            &["node", "confirm-dead", "alpha"],
            &["cluster", "resume"],
            &["vm", "show", "web"],
            &["vm", "create", "web", "--disk=0", "--runner", &runner("web-0"), "--vcpus", "1", "--memory", "1"],
            &["vm", "start", "web"],
            &["vm", "stop", "web"],
            &["vm", "move", "web-0", "--to", "alpha"],
            &["vm", "rm", "web"],
            &["apply", &file],
            &["plan", &file],
            &["explain", "web"],
            &["manifest", "ls"],
            &["task", "ls"],
        ] {
            let message = expect_error(&[subcommand, &["--socket", socket]].concat(), 2);
            assert!(is_one_error(&message), "{message}");
            assert!(message.contains(socket) && message.contains("systemctl start blixard"), "{message}");
        }
    }
}

#[test]
fn the_outcome_is_reported_as_unknown_if_the_agent_exits_before_responding() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("api.sock");
    let listener = UnixListener::bind(&socket).unwrap();
    let ends = std::thread::spawn(move || {
        // The first connection only checks that the socket has a listener.
        let asks = |mut fixture: UnixStream| fixture.read_exact(&mut [0; 24]).is_ok();
        assert!(listener.incoming().take(2).any(|fixture| asks(fixture.unwrap())));
    });
    let (code, out, err) = run(&["vm", "rm", "web", "--socket", socket.to_str().unwrap()]);
    ends.join().unwrap();
    assert_eq!((code, &*out), (2, ""), "{err}");
    assert!(err.contains("connection to the agent was lost") && err.contains("unknown"), "{err}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_that_has_not_joined_reports_what_it_is_waiting_for() {
    let [_alpha, beta] = Host::uninitialised(["alpha", "beta"]);
    let agent = beta.start();
    let _ = agent.client().await;
    let socket = beta.dir.path().join("run/api.sock").display().to_string();
    wait_for("the reason why the host has not joined", async || {
        let message = expect_error(&["status", "--socket", &socket], 2);
        if message.contains("not a member yet") && message.contains("alpha") { Ok(()) } else { Err(message) }
    })
    .await;
}

#[test]
fn permission_denied_on_the_socket_names_the_required_group() {
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("blixard");
    // Copy in a child process. If this process wrote the file, a concurrent test could fork and hold the writable
    // descriptor until its exec, and running the copy would fail with "Text file busy".
    let copied = std::process::Command::new("cp").arg(env!("CARGO_BIN_EXE_blixard")).arg(&program).status();
    assert!(copied.unwrap().success());
    let socket = dir.path().join("api.sock");
    let _listener = UnixListener::bind(&socket).unwrap();
    let open = |path: &Path, mode| {
        use std::os::unix::fs::PermissionsExt as _;
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
    };
    open(dir.path(), 0o755);
    open(&program, 0o755);
    open(&socket, 0);
    let mut command = std::process::Command::new(&program);
    if rustix::process::geteuid().is_root() {
        // Root bypasses file permissions, so run as an unprivileged user.
        use std::os::unix::process::CommandExt as _;
        command.uid(65534).gid(65534);
    }
    let output = command.arg("status").arg("--socket").arg(&socket).output().unwrap();
    let (code, out, err) = decode_output(&output);
    assert_eq!((code, &*out), (2, ""), "{err}");
    assert!(err.contains("hint: run as root, or as a member of the group blixard") && is_one_error(&err), "{err}");
}

#[tokio::test(flavor = "multi_thread")]
async fn status_exits_with_0_when_healthy_and_with_1_and_the_problem_otherwise() {
    let fixture = Fixture::start().await;
    fixture.ok(&["apply", &fixture.manifest(&[("web", "")])]);
    fixture.agent.wait_until_healthy().await;
    let out = fixture.ok(&["status"]);
    assert!(out.starts_with("cluster ") && out.contains("healthy") && out.contains("leader alpha"), "{out}");
    assert_eq!(row(&out, "web-0")[1..3], ["running", "alpha"]);
    assert_eq!(row(&out, "alpha")[1..3], ["leader", "alive"]);

    fixture.ok(&["apply", &fixture.manifest(&[("big", r#", "memoryOverheadMiB": 8000"#), ("web", "")])]);
    for subcommand in [&["status", "-o", "wide"] as &[_], &["status", "--json"]] {
        let (code, out, err) = fixture.run(subcommand);
        assert_eq!((code, &*err), (1, ""), "{out}");
        assert!(out.contains("big-0 is pending: no eligible host: alpha: "), "{out}");
        assert!(out.contains("8101 MiB"), "{out}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_and_vms_are_listed_and_shown_and_unknown_ones_refused() {
    let fixture = Fixture::start().await;
    fixture.ok(&["apply", &fixture.manifest(&[("web", r#", "diskMiB": 7"#)])]);
    fixture.agent.wait_until_healthy().await;
    assert_eq!(row(&fixture.ok(&["node", "ls"]), "alpha")[1..3], ["leader", "alive"]);
    let node = fixture.ok(&["node", "show", "alpha"]);
    assert_eq!(row(&node, "labels"), ["labels", "zone=a"]);
    assert_eq!(row(&node, "hypervisors"), ["hypervisors", "qemu"]);
    assert!(node.contains("web-0") && node.contains("3/4"), "{node}");
    assert_eq!(row(&fixture.ok(&["vm", "ls"]), "web-0")[1..3], ["running", "alpha"]);
    for name in ["web", "web-0"] {
        let vm = fixture.ok(&["vm", "show", name]);
        assert!(vm.contains(&runner("web-0")) && vm.contains("1 CPU, 229 MiB memory, 7 MiB disk"), "{vm}");
    }
    for (subcommand, hint) in [
        (["node", "show", "beta"], "there is no node \"beta\"\nhint: see `blixard node ls`"),
        (["vm", "show", "web-1"], "there is no VM web-1\nhint: list the VMs with `blixard vm ls`"),
    ] {
        let message = fixture.fails(&subcommand);
        assert!(message.contains(hint), "{message}");
    }
    assert!(
        fixture.fails(&["explain", "nope"]).contains("there is no VM nope\nhint: list the VMs with `blixard vm ls`")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_server_is_neither_removed_nor_replaced() {
    let fixture = Fixture::start().await;
    for subcommand in ["remove", "replace"] {
        let message = fixture.fails(&["node", subcommand, "alpha"]);
        assert!(message.contains("alpha is the only server"), "{message}");
        let message = fixture.fails(&["node", subcommand, "beta"]);
        assert!(message.contains("host beta not found\nhint: run `blixard node ls`"), "{message}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn read_commands_accept_the_stale_flag() {
    let fixture = Fixture::start().await;
    fixture.ok(&["apply", &fixture.manifest(&[("web", "")])]);
    fixture.agent.wait_until_healthy().await;
    for subcommand in [
        &["node", "ls"] as &[_],
        &["node", "show", "alpha"],
        &["vm", "ls"],
        &["vm", "show", "web"],
        &["explain", "web"],
        &["manifest", "ls"],
        &["task", "ls"],
    ] {
        fixture.ok(&[subcommand, &["--stale"]].concat());
    }
    let confirmed = |arguments: &[&str]| {
        let status: serde_json::Value = serde_json::from_str(&fixture.ok(arguments)).unwrap();
        status["cluster"]["confirmed"].as_bool().unwrap()
    };
    assert!(confirmed(&["status", "--json"]));
    assert!(!confirmed(&["status", "--json", "--stale"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn plan_predicts_apply_and_explain_gives_the_reasons() {
    let fixture = Fixture::start().await;
    fixture.ok(&["apply", &fixture.manifest(&[("web", ""), ("db", "")])]);
    fixture.agent.wait_until_healthy().await;
    let next = fixture.manifest(&[("web", ""), ("wide", r#", "requires": { "zone": "b" }"#)]);
    let plan = fixture.ok(&["plan", &next]);
    assert_eq!((row(&plan, "stop")[1], row(&plan, "down")[1]), ("db-0", "wide-0"));
    assert!(plan.ends_with("2 changed, 1 unchanged\n"), "{plan}");
    assert!(fixture.ok(&["vm", "ls"]).contains("db-0"), "a plan changes nothing");

    let out = fixture.ok(&["apply", &next]);
    assert!(out.starts_with("manifest ") && out.ends_with(" is now current\n"), "{out}");
    assert!(fixture.ok(&["apply", &next]).ends_with("is already current\n"));
    assert!(fixture.ok(&["plan", &next]).ends_with("0 changed, 2 unchanged\n"));
    let key = "MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=";
    let nodes = format!(r#"{{ "nodes": {{ "beta": {{ "publicKey": "{key}" }} }}, "#);
    let settings = std::fs::read_to_string(&next).unwrap().replacen('{', &nodes, 1);
    let settings = settings.replace(r#""cluster": {"#, r#""cluster": { "servers": 5"#);
    let settings = write(fixture.host.dir.path(), "settings.json", settings);
    let lines = "change cluster.servers: 3 → 5\nadd the key of beta\n0 changed, 2 unchanged\n";
    assert_eq!(fixture.ok(&["plan", &settings]), lines);
    let why = fixture.ok(&["explain", "web"]);
    assert!(why.starts_with("web-0 is running on alpha"), "{why}");
    let failover = "\n  manual failover, because there are fewer than 3 servers (1), so the loss of one server would \
                    stop it on every host: ";
    assert!(why.contains(failover), "{why}");
    assert!(
        fixture.fails(&["node", "confirm-dead", "alpha"]).contains("alpha is reachable, so it cannot be declared dead")
    );
    assert!(fixture.fails(&["cluster", "resume"]).contains("failover is not frozen"));
    let why = fixture.ok(&["explain", "wide-0"]);
    assert!(why.starts_with("wide-0 is pending\n") && why.contains("alpha: ") && why.contains("zone"), "{why}");
}

#[tokio::test(flavor = "multi_thread")]
async fn manifests_are_listed_accepted_and_rolled_back() {
    let fixture = Fixture::start().await;
    assert!(fixture.fails(&["manifest", "rollback"]).contains("no earlier manifest"));
    assert!(fixture.fails(&["manifest", "accept"]).contains("no manifest is pending"));
    for vm in ["one", "two"] {
        fixture.ok(&["apply", &fixture.manifest(&[(vm, "")])]);
    }
    let list = fixture.ok(&["manifest", "ls"]);
    let states: Vec<_> = list.lines().map(|line| line.contains("previous")).collect();
    assert_eq!(states, [false, true, false], "{list}");
    assert!(fixture.ok(&["manifest", "rollback"]).ends_with("is now current\n"));
    assert_eq!(fixture.ok(&["manifest", "ls"]).lines().count(), 4);
    fixture
        .agent
        .wait_for_status("the first manifest's VM", |status| status.instances.iter().any(|vm| vm.vm == "one"))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_is_submitted_verbatim_and_its_exit_status_is_listed() {
    let fixture = Fixture::start().await;
    let name = fixture.ok(&["task", "run", "--cpu", "2", "--memory", "64", "--", "sh", "-c", "exit 7"]);
    let name = name.trim();
    wait_for("the task's unit", async || {
        let tasks = fixture.host.units.state().observed.tasks.clone();
        let installed = tasks.values().find_map(|task| task.installed.clone()).ok_or("no task")?;
        assert_eq!(installed.command, ["sh", "-c", "exit 7"]);
        assert_eq!((installed.cpus, installed.memory_max_mib, &*installed.task.to_string()), (2, 64, name));
        Ok(())
    })
    .await;
    fixture.host.units.change(|held| {
        let task = held.observed.tasks.values_mut().next().unwrap();
        task.phase = blixard_model::unit::UnitPhase::Inactive;
        let generation = blixard_model::types::Generation(0);
        task.last_exit = Some(blixard_model::unit::ExitRecord { generation, exit: Exit::Exited(7) });
    });
    wait_for("the task's result", async || {
        let list = fixture.ok(&["task", "ls"]);
        let row = row(&list, name);
        if row[1] == "failed" && list.contains("exit status 7") { Ok(()) } else { Err(list) }
    })
    .await;
    for wrong in [&["task", "run", "--memory", "64"] as &[_], &["task", "run", "--memory", "lots", "--", "true"]] {
        assert_eq!(run(wrong).0, 2, "clap rejects invalid arguments");
    }
    assert!(fixture.fails(&["task", "run", "--memory", "0", "--", "true"]).contains("at least 1 CPU and 1 MiB"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_or_oversized_manifest_is_rejected_without_side_effects() {
    let fixture = Fixture::start().await;
    let large = fixture.host.dir.path().join("large.json");
    std::fs::File::create(&large).unwrap().set_len(300 << 20).unwrap();
    let wrong = fixture.manifest(&[("web", r#", "colour": "red""#)]);
    for subcommand in ["apply", "plan"] {
        assert!(fixture.fails(&[subcommand, large.to_str().unwrap()]).contains("314572800 bytes"));
        assert!(fixture.fails(&[subcommand, &wrong]).contains("vms.web.colour"));
        assert!(fixture.fails(&[subcommand, "/nowhere.json"]).contains("/nowhere.json"));
    }
    assert_eq!(fixture.ok(&["manifest", "ls"]).lines().count(), 1, "only the header");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_pipe_causes_a_silent_exit() {
    let fixture = Fixture::start().await;
    for subcommand in [&["status"] as &[_], &["node", "ls"]] {
        let mut child = fixture.command(subcommand).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        drop(child.stdout.take());
        let (_, _, err) = decode_output(&child.wait_with_output().unwrap());
        assert_eq!(err, "");
    }
    // `status --watch` also exits, at the latest on its first failed write.
    let mut child =
        fixture.command(&["status", "--watch"]).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut out = child.stdout.take().unwrap();
    out.read_exact(&mut [0; 8]).unwrap();
    drop(out);
    let mut count = 0;
    wait_for("the end of the watch", async || {
        count += 1;
        fixture.ok(&["apply", &fixture.manifest(&[(&format!("vm-{count}"), "")])]);
        child.try_wait().unwrap().map(|_| ()).ok_or_else(|| format!("still running after {count} changes"))
    })
    .await;
    assert_eq!(decode_output(&child.wait_with_output().unwrap()).2, "");
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_prints_each_change_and_exits_when_the_agent_stops() {
    let fixture = Fixture::start().await;
    let mut watch = fixture.command(&["status", "--watch", "--json"]);
    let mut child = watch.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    assert!(lines.next().unwrap().unwrap().contains(r#""vms":[]"#));
    fixture.ok(&["apply", &fixture.manifest(&[("web", "")])]);
    let running = lines.by_ref().map(Result::unwrap).find(|line| line.contains(r#""state":"running""#));
    assert!(running.is_some(), "the watch exited before the VM was running");
    fixture.agent.stop().await;
    let (code, _, err) = decode_output(&child.wait_with_output().unwrap());
    assert!(code == 2 && err.lines().count() == 1, "{code}: {err}");
}
