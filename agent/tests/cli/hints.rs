//! Each test raises a problem, runs the command in its hint as printed, and sees the problem end.

mod storage;
mod tasks;

use std::process::Stdio;

use blixard_host::relay::ReplicationStatus;
use blixard_model::replication::{CopyState, ReplicationOrder};
use blixard_model::types::Exit;
use blixard_proto::api::{self as proto, Problem, StatusReply};
use blixard_testkit::agents::{Host, manifest, manifest_of};

use super::agent_commands::Fixture;
use super::copies::cluster::{ALPHA, BETA, Cluster, GAMMA, Output, assert_says, finish};
use super::{blixard, write};

fn find<'a>(status: &'a StatusReply, code: &str) -> Option<&'a Problem> {
    status.problem_details.iter().find(|problem| problem.code == code)
}

async fn hint(host: &Host, code: &str) -> String {
    let status = host.api().wait_for_status(code, |status| find(status, code).is_some()).await;
    find(&status, code).unwrap().hint.clone()
}

/// Runs the command in `hint` that starts with `choice`, and returns its output.
async fn run_hinted(host: &Host, hint: &str, choice: &str) -> String {
    let mut lines = hint.split('`').filter_map(|part| part.strip_prefix("blixard "));
    let line = lines.find(|line| line.starts_with(choice)).unwrap_or_else(|| panic!("no {choice} in: {hint}"));
    let mut command = blixard();
    command.args(line.split(' ')).arg("--socket").arg(host.dir.path().join("run/api.sock"));
    let Output { code, text } = finish(command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()).await;
    assert_eq!(code, 0, "{line}: {text}");
    text
}

async fn wait_for_end(host: &Host, code: &str) {
    host.api().wait_for_status("the end of the problem", |status| find(status, code).is_none()).await;
}

/// Runs the hinted command that starts with `choice`, waits for the end of the problem, and returns the output.
async fn follow_hint(host: &Host, code: &str, choice: &str) -> String {
    let said = run_hinted(host, &hint(host, code).await, choice).await;
    wait_for_end(host, code).await;
    said
}

impl Fixture {
    /// Starts a host that runs the VM `web`, with these further fields.
    pub async fn running_web(fields: &str) -> Self {
        let fixture = Self::start().await;
        fixture.ok(&["apply", &fixture.manifest(&[("web", fields)])]);
        fixture.ok(&["vm", "start", "web", "--wait"]);
        fixture
    }

    /// Gives `web` another runner, and waits until that runs.
    async fn update_web(&self, fields: &str) {
        let new = String::from_utf8(manifest(&[("web", fields)])).unwrap().replace("web-0", "new-0");
        self.ok(&["apply", &write(self.host.dir.path(), "new.json", new)]);
        self.wait_for_runner("new-0").await;
    }

    async fn wait_for_runner(&self, name: &str) {
        let runs =
            |status: &StatusReply| status.instances[0].runner.ends_with(name) && status.instances[0].state == "running";
        self.agent.wait_for_status(name, runs).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_reboot_advises_a_command_only_once_it_has_halted() {
    let fixture = Fixture::start().await;
    fixture.ok(&["task", "run", "--memory", "1", "--", "/bin/endless"]);
    fixture.agent.wait_for_status("a task, which delays the reboot", |status| status.nodes[0].held == 1).await;
    assert_eq!(fixture.run(&["node", "reboot", "alpha", "--yes"]).0, 0);
    let hint = hint(&fixture.host, "host-reboot-pending").await;
    assert!(hint.starts_with("wait") && !hint.contains('`'), "{hint}");

    fixture.ok(&["node", "uncordon", "alpha"]);
    let said = follow_hint(&fixture.host, "rolling-reboot-halted", "rollout reboot").await;
    assert!(said.contains("rolling reboot of alpha resumed"), "{said}");
    fixture.ok(&["node", "uncordon", "alpha"]);
    follow_hint(&fixture.host, "rolling-reboot-halted", "rollout end").await;
    fixture.agent.wait_until_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_an_operator_has_drained_for_a_reboot_is_uncordoned() {
    let fixture = Fixture::start().await;
    fixture.ok(&["node", "drain", "alpha", "--until-boot"]);
    follow_hint(&fixture.host, "host-reboot-pending", "node uncordon").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_update_is_retried_or_rolled_back() {
    for (disk_mib, code, choice, runner) in
        [(0, "update-rolled-back", "vm update", "new-0"), (8, "update-halted", "vm rollback", "web-0")]
    {
        let fields = format!(r#", "restart": "never", "diskMiB": {disk_mib}"#);
        let fixture = Fixture::running_web(&fields).await;
        fixture.update_web(&fields).await;
        fixture.host.units.exit_vm("web-0", Exit::Exited(1));
        if disk_mib == 0 {
            fixture.wait_for_runner("web-0").await;
        }
        follow_hint(&fixture.host, code, choice).await;
        fixture.wait_for_runner(runner).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_update_of_a_stopped_vm_continues_with_its_start() {
    let fixture = Fixture::running_web("").await;
    fixture.update_web(r#", "minHealthySeconds": 600"#).await;
    fixture.ok(&["vm", "stop", "web", "--wait"]);
    follow_hint(&fixture.host, "update-waiting", "vm start").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_is_cancelled_while_guests_stop() {
    let fixture = Fixture::running_web("").await;
    fixture.host.units.state().ignores_shutdown = true;
    assert_eq!(fixture.ok(&["cluster", "shutdown", "--yes", "--no-wait"]), "the cluster is shutting down\n");
    follow_hint(&fixture.host, "cluster-shutdown", "cluster shutdown").await;
    fixture.host.units.change(|state| state.ignores_shutdown = false);
    fixture.agent.wait_until_healthy().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cordoned_standby_is_uncordoned_and_a_lost_host_is_removed() {
    let mut cluster = Cluster::start(2).await;
    cluster.sync(ALPHA).await;
    cluster.until("vm show db", "in sync").await;
    assert_says(&cluster.run("node cordon beta").await, 0, &[]);
    follow_hint(&cluster.hosts[GAMMA], "standby-unavailable", "node uncordon").await;
    cluster.stop(BETA).await;
    follow_hint(&cluster.hosts[GAMMA], "host-unreachable", "node remove").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ending_the_stuck_move_of_a_drain_or_a_rolling_reboot_leaves_the_cluster_healthy() {
    let cluster = Cluster::start(1).await;
    let fields = r#", "diskMiB": 8, "requires": { "zone": "a" }, "minHealthySeconds": 0"#;
    let file = write(cluster.hosts[GAMMA].dir.path(), "ready.json", manifest(&[("db", fields)]));
    assert_says(&cluster.run(&format!("apply {file}")).await, 0, &[]);
    for (operation, choice) in [("drain alpha --no-wait", "node uncordon"), ("reboot alpha", "rollout end")] {
        assert_says(&cluster.run(&format!("node {operation} --with-volumes --yes")).await, 0, &[]);
        cluster.primary_order(ALPHA, CopyState::OutOfSync).await;
        cluster.set_status(ALPHA, &ReplicationStatus { error: Some("no route".to_owned()), ..<_>::default() });
        assert_says(&cluster.run("vm move db --cancel").await, 1, &[choice]);
        follow_hint(&cluster.hosts[GAMMA], "move-stuck", choice).await;
        cluster.hosts[GAMMA].api().wait_until_healthy().await;
        cluster.order(ALPHA, |order| (!matches!(order, Some(ReplicationOrder::Primary(_)))).then_some(())).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_was_confirmed_dead_is_removed() {
    let mut cluster = Cluster::start(1).await;
    cluster.stop(BETA).await;
    cluster.wait_until_lost().await;
    assert_says(&cluster.run("node confirm-dead beta --yes").await, 0, &[]);
    follow_hint(&cluster.hosts[GAMMA], "host-dead", "node remove").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_guest_is_resumed() {
    let fixture = Fixture::running_web(r#", "live": "exec:true""#).await;
    fixture.ok(&["vm", "pause", "web"]);
    follow_hint(&fixture.host, "liveness-paused", "vm resume").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_manifest_that_only_one_host_declares_is_accepted() {
    let mut cluster = Cluster::start(1).await;
    let of_vms = |vms: &[_]| manifest_of(r#""adopt": "most-hosts""#, vms);
    let file = write(cluster.hosts[GAMMA].dir.path(), "empty.json", of_vms(&[]));
    assert_says(&cluster.run(&format!("apply {file} --yes")).await, 0, &[]);
    cluster.stop(BETA).await;
    std::fs::write(cluster.hosts[BETA].manifest(), of_vms(&[("web", "")])).unwrap();
    let _beta = cluster.hosts[BETA].start();
    follow_hint(&cluster.hosts[GAMMA], "manifest-pending", "manifest accept").await;
    cluster.until("vm ls", "web-0 running").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_blocked_drain_is_repeated_with_its_options() {
    use proto::Availability::{Draining, Rebooting};
    for (availability, live, choice) in [
        (Draining, proto::Live::Never, "node drain alpha --with-volumes"),
        (Rebooting, proto::Live::Auto, "node drain alpha --until-boot --with-volumes"),
    ] {
        let fixture = Fixture::running_web(r#", "migration": { "live": "always" }"#).await;
        // The plan had no downtime, as if another host had been lost since.
        let drain = proto::SetAvailabilityRequest {
            name: "alpha".to_owned(),
            availability: availability.into(),
            accepted_downtime: Some(proto::AcceptedDowntime::default()),
            abandon_volumes: false,
            with_volumes: true,
            live: live.into(),
        };
        fixture.agent.client().await.set_availability(drain).await.unwrap();
        let said = follow_hint(&fixture.host, "drain-blocked", choice).await;
        assert!(said.contains("alpha is empty"), "{said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_replaces_an_address_that_has_become_reserved() {
    let fixture = Fixture::start().await;
    let mut declared: serde_json::Value =
        serde_json::from_slice(&manifest(&[("web", r#", "addresses": ["default"]"#)])).unwrap();
    for prefix in [24, 30] {
        declared["networks"] = serde_json::json!({ "default": [format!("192.0.2.4-192.0.2.6/{prefix}")] });
        fixture.ok(&["apply", &write(fixture.host.dir.path(), "range.json", declared.to_string())]);
        fixture.wait_for_runner("web-0").await;
    }
    follow_hint(&fixture.host, "address-conflict", "vm restart").await;
    assert!(fixture.ok(&["vm", "show", "web"]).contains("192.0.2.5"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prepared_secret_is_rotated() {
    let [mut host] = Host::uninitialised(["alpha"]);
    host.next_secret = Some("a new secret of thirty-two bytes, at least");
    let _agent = host.start();
    follow_hint(&host, "secret-rotation-ready", "cluster rotate-secret").await;
}
