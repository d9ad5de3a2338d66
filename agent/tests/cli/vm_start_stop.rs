//! `vm start --wait`, `vm stop --wait` and `vm stop --force`.

use std::process::{Child, Command, Stdio};

use blixard_model::types::Exit;
use blixard_proto::api as proto;
use blixard_testkit::agents::{Host, runner, wait_for};

use super::agent_commands::Fixture;
use super::{blixard, decode_output, run};

/// Returns the arguments that create the stopped VM `web` with one replica for each of `runners`.
fn create<'a>(zone: &'a str, runners: &[&'a str]) -> Vec<&'a str> {
    let fixed = ["vm", "create", "web", "--disk=0", "--vcpus", "1", "--memory", "100", "--no-kvm", "--stopped"];
    [&fixed as &[_], &["--label", zone, "--runner"], runners].concat()
}

fn powered_off(host: &Host) -> usize {
    host.units.state().requests.iter().filter(|request| request.starts_with("power off")).count()
}

/// The timeout only ends a test that has failed.
const FORCE: &[&str] = &["vm", "stop", "web", "--force", "--timeout", "90s"];

/// Returns a cluster that runs `web`, whose guest ignores shutdown requests.
async fn start_hung_guest() -> Fixture {
    let fixture = Fixture::start().await;
    fixture.host.units.state().ignores_shutdown = true;
    fixture.ok(&create("zone=a", &[&runner("web-0")]));
    fixture.ok(&["vm", "start", "web", "--wait"]);
    fixture
}

/// Returns a cluster that runs `web`, whose instances stay down once they exit.
async fn start_without_restarts(runners: &[&str]) -> Fixture {
    let fixture = Fixture::start().await;
    let mut arguments = create("zone=a", runners);
    arguments.extend(["--restart", "never"]);
    fixture.ok(&arguments);
    fixture.ok(&["vm", "start", "web", "--wait"]);
    fixture
}

/// Waits until `host` has begun a change with this operation.
async fn wait_until_begun(host: &Host, operation: &'static str) {
    wait_for(operation, async || {
        let begun = host.units.state().begun.clone();
        if begun.contains(&operation) { Ok(()) } else { Err(format!("{begun:?}")) }
    })
    .await;
}

/// Spawns a forced stop, and waits until `host` has handled another power-off call.
async fn begin_force(mut command: Command, host: &Host) -> Child {
    let before = host.units.state().power_off_calls;
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    wait_for("a power-off call", async || {
        let calls = host.units.state().power_off_calls;
        if calls > before { Ok(()) } else { Err(format!("{calls} calls")) }
    })
    .await;
    child
}

/// Asserts that a forced stop succeeds, and that `host` has killed one VM and runs none.
fn expect_powered_off(force: Child, host: &Host) {
    let (code, out, err) = decode_output(&force.wait_with_output().unwrap());
    assert!(code == 0 && out.ends_with("web is stopped\n"), "{out}{err}");
    assert_eq!(powered_off(host), 1);
    assert!(host.units.state().observed.vms.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn start_and_stop_wait_for_every_instance() {
    let fixture = Fixture::start().await;
    fixture.ok(&create("zone=a", &[&runner("web-0"), &runner("web-1")]));
    assert!(fixture.ok(&["vm", "start", "web", "--wait"]).ends_with("web is running\n"));
    assert_eq!(fixture.host.units.state().observed.vms.len(), 2);
    assert!(fixture.ok(&["vm", "stop", "web", "--wait", "--timeout", "10m"]).ends_with("web is stopped\n"));
    assert!(fixture.host.units.state().observed.vms.is_empty());
    assert_eq!(fixture.ok(&["vm", "stop", "web", "--force", "--yes"]), "web is stopped\n");
    assert_eq!(powered_off(&fixture.host), 0);
    for command in ["start", "stop"] {
        assert_eq!(fixture.run(&["vm", command, "web", "--timeout", "1s"]).0, 2, "--timeout requires --wait");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_runs_an_exited_instance_again_and_spares_the_others() {
    let fixture = start_without_restarts(&[&runner("web-0"), &runner("web-1")]).await;
    for (code, state) in [(0, "stopped"), (1, "failed")] {
        fixture.host.units.exit_vm("web-0", Exit::Exited(code));
        fixture.agent.wait_for_status("the exit", |status| status.instances[0].state == state).await;
        assert!(fixture.ok(&["vm", "start", "web", "--wait"]).ends_with("web is running\n"));
    }
    assert!(!fixture.host.units.state().requests.iter().any(|request| request == "stop web-1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_does_not_overtake_the_stop_of_an_exited_instance() {
    let fixture = start_without_restarts(&[&runner("web-0")]).await;
    fixture.host.units.exit_vm("web-0", Exit::Exited(0));
    fixture.agent.wait_for_status("the exit", |status| status.instances[0].state == "stopped").await;
    fixture.host.units.change(|units| units.blocked_operation = Some("stop"));
    fixture.ok(&["vm", "stop", "web"]);
    fixture.agent.wait_for_status("the stop", |status| status.instances[0].state == "stopping").await;
    assert!(fixture.fails(&["vm", "start", "web"]).contains("it is still stopping"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_runs_an_exited_instance_that_has_left_its_host() {
    let fixture = start_without_restarts(&[&runner("web-0")]).await;
    fixture.host.units.exit_vm("web-0", Exit::Exited(0));
    fixture.agent.wait_for_status("the exit", |status| status.instances[0].state == "stopped").await;
    fixture.ok(&["node", "cordon", "alpha"]);
    assert!(fixture.fails(&["vm", "start", "web"]).contains("blixard node uncordon alpha"));
    assert_eq!(fixture.run(&["node", "drain", "alpha", "--no-wait"]).0, 0);
    fixture.agent.wait_for_status("the drain", |status| status.instances[0].node.is_empty()).await;
    fixture.ok(&["node", "uncordon", "alpha"]);
    assert!(fixture.ok(&["vm", "start", "web", "--wait"]).ends_with("web is running\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_start_of_an_exited_instance_outlives_its_command_and_its_agent() {
    let fixture = start_without_restarts(&[&runner("web-0")]).await;
    fixture.host.units.exit_vm("web-0", Exit::Exited(0));
    let before = fixture.agent.wait_for_status("the exit", |status| status.instances[0].state == "stopped").await;
    fixture.host.units.change(|units| units.blocked_operation = Some("stop"));
    for _ in 0..2 {
        fixture.ok(&["vm", "start", "web"]);
        assert!(fixture.ok(&["explain", "web"]).starts_with("web-0 is stopping"));
    }
    let fixture = fixture.restart(|host| host.units.change(|units| units.blocked_operation = None)).await;
    let status = fixture.agent.wait_for_status("the start", |status| status.instances[0].state == "running").await;
    assert_eq!(status.instances[0].generation, before.instances[0].generation + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_that_cannot_succeed_fails_with_the_reason() {
    for (zone, reason) in [("zone=b", "web-0 is pending: "), ("zone=a", "no-such-luck")] {
        let fixture = Fixture::start().await;
        fixture.host.units.state().broken = Some("no-such-luck".to_owned());
        fixture.ok(&create(zone, &[&runner("web-0")]));
        let (code, _, err) = fixture.run(&["vm", "start", "web", "--wait", "--timeout", "1m"]);
        assert!(code == 1 && err.contains(reason), "{err}");
        assert!(fixture.ok(FORCE).ends_with("web is stopped\n"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn force_ends_a_hanging_stop_and_kills_only_the_stopped_generation() {
    let fixture = Fixture::start().await;
    fixture.host.units.state().ignores_shutdown = true;
    fixture.ok(&create("zone=a", &[&runner("web-0")]));
    let accepts = async |generation| {
        let request = proto::PowerOffInstanceRequest { host: "alpha".into(), instance: "web-0".into(), generation };
        fixture.agent.client().await.power_off_instance(request).await.unwrap().into_inner().accepted
    };
    fixture.ok(&["vm", "start", "web", "--wait"]);
    let first = fixture.agent.wait_until_healthy().await.instances[0].generation;
    assert!(!accepts(first).await, "the instance is not being stopped");
    assert!(fixture.ok(&["vm", "stop", "web", "--force"]).ends_with("web is stopped\n"));

    fixture.ok(&["vm", "start", "web", "--wait"]);
    let (code, _, err) = fixture.run(&["vm", "stop", "web", "--wait", "--timeout", "1s", "--json"]);
    assert!(code == 1 && err.contains("\"timeout\"") && err.contains("web is not stopped yet"), "{err}");
    assert!(!accepts(first).await, "the request is for an earlier run");
    assert_eq!(powered_off(&fixture.host), 1);
    assert!(fixture.ok(&["vm", "stop", "web", "--force", "--timeout", "1m"]).ends_with("web is stopped\n"));
    assert!(fixture.host.units.state().observed.vms.is_empty());
    wait_for("two audit events", async || {
        let events = fixture.ok(&["events"]);
        if events.matches("power off web-0").count() == 2 { Ok(()) } else { Err(events) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn force_reaches_a_worker_or_says_that_the_ordinary_stop_remains() {
    let [mut alpha, mut beta] = Host::uninitialised(["alpha", "beta"]);
    beta.role = "worker";
    beta.zone = "b";
    alpha.servers.truncate(1);
    beta.servers.truncate(1);
    beta.units.state().ignores_shutdown = true;
    let server = alpha.start();
    let worker = beta.start();
    server.wait_for_status("two hosts", |status| status.nodes.len() == 2 && status.problems.is_empty()).await;
    let socket = alpha.dir.path().join("run/api.sock").display().to_string();
    let cli = |arguments: &[&str], expected| {
        let (code, out, err) = run(&[arguments, &["--socket", &socket]].concat());
        assert_eq!(code, expected, "{arguments:?}: {out}{err}");
        err
    };
    cli(&create("zone=b", &[&runner("web-0")]), 0);
    cli(&["vm", "start", "web", "--wait"], 0);
    cli(&["vm", "stop", "web", "--force"], 0);
    assert_eq!((powered_off(&alpha), powered_off(&beta)), (0, 1));

    cli(&["vm", "start", "web", "--wait"], 0);
    worker.stop().await;
    let err = cli(&["vm", "stop", "web", "--force"], 1);
    assert!(
        err.contains("cannot power off web-0 on beta") && err.contains("ordinary stop is still in effect"),
        "{err}"
    );
    beta.units.state().ignores_shutdown = false;
    let _worker = beta.start();
    server.wait_for_status("the stop", |status| status.instances[0].state == "stopped").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn force_kills_a_vm_whose_unit_is_still_being_installed() {
    let fixture = Fixture::start().await;
    let host = &fixture.host;
    host.units.change(|state| (state.ignores_shutdown, state.blocked_operation) = (true, Some("start")));
    fixture.ok(&create("zone=a", &[&runner("web-0")]));
    fixture.ok(&["vm", "start", "web"]);
    wait_until_begun(host, "start").await;
    let force = begin_force(fixture.command(FORCE), host).await;
    assert_eq!(powered_off(host), 0, "there is no process yet");
    host.units.change(|state| state.blocked_operation = None);
    expect_powered_off(force, host);

    host.units.state().ignores_shutdown = false;
    fixture.ok(&["vm", "start", "web", "--wait"]);
    fixture.ok(&["vm", "stop", "web", "--wait"]);
    assert_eq!(powered_off(host), 1, "the next stop is an ordinary one");
}

#[tokio::test(flavor = "multi_thread")]
async fn force_cancels_the_start_that_waits_for_a_hanging_stop() {
    for is_restart in [true, false] {
        let fixture = start_hung_guest().await;
        if is_restart {
            let request = proto::RestartInstanceRequest { instance: "web-0".into(), ..<_>::default() };
            fixture.agent.client().await.restart_instance(request).await.unwrap();
        } else {
            fixture.ok(&["vm", "stop", "web"]);
            wait_until_begun(&fixture.host, "stop").await;
            fixture.ok(&["vm", "start", "web"]);
        }
        wait_until_begun(&fixture.host, "stop").await;
        expect_powered_off(begin_force(fixture.command(FORCE), &fixture.host).await, &fixture.host);
        fixture.agent.wait_for_status("the stop", |status| status.instances[0].state == "stopped").await;
        assert_eq!(fixture.host.units.state().begun, ["start", "stop"], "restart: {is_restart}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn force_ends_a_hanging_stop_after_an_agent_restart() {
    let fixture = start_hung_guest().await;
    fixture.ok(&["vm", "stop", "web"]);
    wait_until_begun(&fixture.host, "stop").await;
    let fixture = fixture.restart(|host| host.units.state().begun.clear()).await;
    wait_until_begun(&fixture.host, "stop").await;
    expect_powered_off(begin_force(fixture.command(FORCE), &fixture.host).await, &fixture.host);
}

#[tokio::test(flavor = "multi_thread")]
async fn force_can_be_repeated_and_reports_no_stop_before_the_host_confirms_it() {
    let fixture = start_hung_guest().await;
    let host = &fixture.host;
    host.units.state().blocked_operation = Some("stop");
    fixture.ok(&["vm", "stop", "web"]);
    wait_until_begun(host, "stop").await;
    let mut interrupted = begin_force(fixture.command(FORCE), host).await;
    interrupted.kill().unwrap();
    interrupted.wait().unwrap();
    let waiting = begin_force(fixture.command(FORCE), host).await;
    let (code, _, err) = fixture.run(&["vm", "stop", "web", "--force", "--timeout", "1s"]);
    assert!(code == 1 && err.contains("web is not stopped yet"), "{err}");
    host.units.change(|state| state.blocked_operation = None);
    expect_powered_off(waiting, host);
}

#[tokio::test(flavor = "multi_thread")]
async fn force_completes_if_the_leader_changes_before_and_after_the_kill() {
    let mut hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    hosts[0].zone = "b";
    let agents = hosts.each_ref().map(Host::start);
    let alpha = &hosts[0];
    alpha.units.change(|state| (state.ignores_shutdown, state.blocked_operation) = (true, Some("stop")));
    agents[0].wait_for_status("three hosts", |status| status.nodes.len() == 3 && status.problems.is_empty()).await;
    let socket = alpha.dir.path().join("run/api.sock").display().to_string();
    let command = |arguments: &[&str]| {
        let mut command = blixard();
        command.args(arguments).args(["--socket", &socket]);
        command
    };
    let cli = |arguments: &[&str]| {
        let (code, out, err) = decode_output(&command(arguments).output().unwrap());
        if code == 0 { Ok(()) } else { Err(format!("{arguments:?}: {out}{err}")) }
    };
    let change_leader = async || {
        let has_quorum = |status: &proto::StatusReply| status.cluster.as_ref().is_some_and(|cluster| cluster.quorum);
        let before = agents[0].wait_for_status("a leader", has_quorum).await.cluster.unwrap().leader;
        let next = if before == "beta" { "gamma" } else { "beta" };
        wait_for("the transfer", async || cli(&["cluster", "transfer-leader", next])).await;
        agents[0].wait_for_status("a leader", has_quorum).await;
    };
    cli(&create("zone=b", &[&runner("web-0")])).unwrap();
    cli(&["vm", "start", "web", "--wait"]).unwrap();
    cli(&["vm", "stop", "web"]).unwrap();
    wait_until_begun(alpha, "stop").await;
    change_leader().await;
    let force = begin_force(command(FORCE), alpha).await;
    change_leader().await;
    alpha.units.change(|state| state.blocked_operation = None);
    expect_powered_off(force, alpha);
}
