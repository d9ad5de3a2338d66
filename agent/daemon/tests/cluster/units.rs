//! The cluster status reflects the state of systemd units.

use blixard_model::types::Exit;
use blixard_model::unit::UnitPhase;
use blixard_proto::api::{ListTasksRequest, RunTaskRequest, StatusReply, Task};
use blixard_testkit::agents::{Api, Host, manifest, wait_for};

use super::{apply, instance, start, wait_for_running};

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_that_cannot_start_is_shown_as_failed_with_the_reason_and_retried() {
    let hosts = Host::uninitialised(["alpha"]);
    let [agent] = start(&hosts).await;
    hosts[0].units.state().broken = Some("no such kernel".to_owned());
    apply(&agent, manifest(&[("web", "")])).await.unwrap();
    let failed = |status: &StatusReply| instance(status, "web-0").is_some_and(|vm| vm.state == "failed");
    let status = agent.wait_for_status("a failed VM", failed).await;
    let vm = instance(&status, "web-0").unwrap();
    assert!(vm.reason.contains("no such kernel"), "{}", vm.reason);
    assert!(status.problems.iter().any(|problem| problem.contains("web-0") && problem.contains("no such kernel")));

    hosts[0].units.state().broken = None;
    let status = wait_for_running(&agent, 1).await;
    assert_eq!((&*instance(&status, "web-0").unwrap().reason, &*status.problems), ("", &[][..]));

    hosts[0].units.state().broken = Some("failed".to_owned());
    hosts[0].units.exit_vm("web-0", Exit::Exited(3));
    let has_cause = |problem: &String| problem.contains(r#""failed" (last exit: exit status 3)"#);
    agent.wait_for_status("the cause", |status| status.problems.iter().any(has_cause)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_that_exits_without_a_restart_policy_shows_its_exit_and_stays_stopped() {
    let hosts = Host::uninitialised(["alpha"]);
    let [agent] = start(&hosts).await;
    let json = manifest(&[("bad", r#", "restart": "never""#), ("good", r#", "restart": "on-failure""#)]);
    apply(&agent, json.clone()).await.unwrap();
    wait_for_running(&agent, 2).await;
    hosts[0].units.exit_vm("bad-0", Exit::Exited(3));
    hosts[0].units.exit_vm("good-0", Exit::Exited(0));
    let ended = |status: &StatusReply| {
        let state = |name| instance(status, name).map(|vm| vm.state.as_str());
        (state("bad-0"), state("good-0")) == (Some("failed"), Some("stopped"))
    };
    let status = agent.wait_for_status("both VMs to exit", ended).await;
    assert_eq!(instance(&status, "bad-0").unwrap().reason, "exit status 3");
    assert_eq!(instance(&status, "good-0").unwrap().reason, "exited on its own");
    assert_eq!(
        status.problems,
        ["bad-0 is failed: exit status 3; hint: see `blixard logs bad-0`"],
        "a clean exit is not a problem"
    );

    // An agent restart does not start them either.
    agent.stop().await;
    let agent = hosts[0].start();
    agent.wait_for_status("both VMs to exit", ended).await;
    apply(&agent, manifest(&[("bad", r#", "restart": "never""#)])).await.unwrap();
    agent.wait_for_status("one VM", |status| status.instances.len() == 1).await;
    let mut actions = hosts[0].units.state().requests.clone();
    // The VMs are started concurrently.
    actions.sort();
    assert_eq!(actions, ["start bad-0", "start good-0", "stop good-0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn systemd_restarts_are_counted_and_a_restarting_vm_is_shown_as_starting() {
    let hosts = Host::uninitialised(["alpha"]);
    let [agent] = start(&hosts).await;
    apply(&agent, manifest(&[("web", "")])).await.unwrap();
    wait_for_running(&agent, 1).await;
    let shown = |phase, restarts| {
        hosts[0].units.change(|held| {
            let vm = held.observed.vms.values_mut().next().unwrap();
            vm.phase = phase;
            vm.restarts = restarts;
        });
    };
    let sees = async |state, restarts| {
        let wanted = |status: &StatusReply| {
            instance(status, "web-0").is_some_and(|vm| vm.state == state && vm.restarts == restarts)
        };
        agent.wait_for_status(state, wanted).await;
    };
    shown(UnitPhase::Starting, 1);
    sees("starting", 1).await;
    shown(UnitPhase::Running, 1);
    sees("running", 1).await;
    assert_eq!(hosts[0].units.state().requests, ["start web-0"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_loop_is_a_problem_while_the_guest_is_up() {
    let hosts = Host::uninitialised(["alpha"]);
    let [agent] = start(&hosts).await;
    apply(&agent, manifest(&[("web", "")])).await.unwrap();
    wait_for_running(&agent, 1).await;
    for (exits, is_reported) in [(3, true), (2, false)] {
        let crash_loop = blixard_model::unit::CrashLoop { exits, backoff_seconds: 0 };
        hosts[0].units.change(|held| held.observed.crash_loops = [("web-0".parse().unwrap(), crash_loop)].into());
        let matches = |status: &StatusReply| {
            status.problem_details.iter().any(|problem| problem.code == "instance-crash-loop") == is_reported
        };
        let status = agent.wait_for_status("the crash loop to be reported or cleared", matches).await;
        assert_eq!((&*instance(&status, "web-0").unwrap().state, status.is_healthy()), ("running", !is_reported));
    }
}

pub(super) async fn run_task(api: &Api, command: &str, cpus: u32) -> String {
    let request = RunTaskRequest { command: vec![command.to_owned()], cpus, memory_mib: 100, ..Default::default() };
    api.client().await.run_task(request).await.unwrap().into_inner().task
}

pub(super) async fn wait_for_task(api: &Api, name: &str, state: &str) -> Task {
    let mut client = api.client().await;
    wait_for(&format!("{name} to be {state}"), async || {
        let tasks =
            client.list_tasks(ListTasksRequest::default()).await.map_err(|status| status.message().to_owned())?;
        let task = tasks.into_inner().tasks.into_iter().find(|task| task.name == name);
        task.clone().filter(|task| task.state == state).ok_or_else(|| format!("{task:?}"))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_waits_only_while_its_task_has_not_got_far_enough() {
    let hosts = Host::uninitialised(["alpha"]);
    let [agent] = start(&hosts).await;
    let task = run_task(&agent, "true", 1).await;
    wait_for_task(&agent, &task, "running").await;
    let client = agent.client().await;
    let hold = async |wait_ms: u32, until_running: bool| {
        let request = ListTasksRequest { task: task.clone(), wait_ms, until_running, ..Default::default() };
        client.clone().list_tasks(request).await.unwrap().into_inner().tasks.remove(0).state
    };

    let began = std::time::Instant::now();
    assert_eq!(hold(100, false).await, "running");
    assert!(began.elapsed().as_millis() >= 100);

    tokio::select! {
        state = hold(u32::MAX, true) => assert_eq!(state, "running"),
        _ = hold(1500, false) => panic!("the request for a running task was held"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_runs_once_and_its_exit_status_is_kept() {
    let hosts = Host::uninitialised(["alpha"]);
    let [agent] = start(&hosts).await;
    let units = &hosts[0].units;
    let good = run_task(&agent, "true", 1).await;
    let bad = run_task(&agent, "false", 1).await;
    for (name, exit, state, status) in
        [(&good, Exit::Exited(0), "done", Some(0)), (&bad, Exit::Exited(7), "failed", Some(7))]
    {
        wait_for_task(&agent, name, "running").await;
        units.exit_task(name, exit).await;
        assert_eq!(wait_for_task(&agent, name, state).await.status, status);
    }
    let killed = run_task(&agent, "sleep", 1).await;
    wait_for_task(&agent, &killed, "running").await;
    units.exit_task(&killed, Exit::Killed(9)).await;
    let task = wait_for_task(&agent, &killed, "failed").await;
    assert_eq!((&*task.exit, task.status), ("killed by signal 9", None));
    wait_for("the units to be gone", async || {
        if units.state().observed.tasks.is_empty() { Ok(()) } else { Err(format!("{:?}", units.state().observed)) }
    })
    .await;

    let too_large = run_task(&agent, "true", 5).await;
    let waiting = wait_for_task(&agent, &too_large, "pending").await;
    assert!(waiting.reason.contains("CPU"), "{}", waiting.reason);

    agent.stop().await;
    let agent = hosts[0].start();
    assert_eq!(wait_for_task(&agent, &bad, "failed").await.status, Some(7));
    let starts = units.state().requests.iter().filter(|actions| actions.starts_with("start")).count();
    assert_eq!(starts, 3, "{:?}", units.state().requests);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_task_that_cannot_start_fails_with_the_reason() {
    let hosts = Host::uninitialised(["alpha"]);
    let [agent] = start(&hosts).await;
    hosts[0].units.state().broken = Some("no such template".to_owned());
    let name = run_task(&agent, "true", 1).await;
    let task = wait_for_task(&agent, &name, "failed").await;
    assert!(task.reason.contains("no such template"), "{task:?}");
}
