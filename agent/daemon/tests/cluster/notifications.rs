//! The notifications about crashes and failed tasks, from a unit's exit to the target.

use blixard_model::types::{Exit, ExitCause};
use blixard_model::unit::{CrashLoop, ExitRecord};
use blixard_proto::api::SetVmRunningRequest;
use blixard_testkit::agents::{Agent, Host, manifest, wait_for};

use super::units::{run_task, wait_for_task};
use super::{apply, start, wait_for_running};

async fn wait_for_text(host: &Host, file: &str, wanted: &str) -> String {
    wait_for(wanted, async || {
        let text = std::fs::read_to_string(host.dir.path().join(file)).unwrap_or_default();
        if text.contains(wanted) { Ok(text) } else { Err(text) }
    })
    .await
}

/// Starts a host that runs the VM `web`, and appends its notifications to the file `sent`.
async fn start_notifying() -> (Host, Agent) {
    let mut hosts = Host::uninitialised(["alpha"]);
    let command = format!(r#"["sh", "-c", "cat >> {}/sent"]"#, hosts[0].dir.path().display());
    hosts[0].tables = format!("[notifications]\ndelay_seconds = 0\ntargets.file.command = {command}\n");
    let [agent] = start(&hosts).await;
    let [host] = hosts;
    apply(&agent, manifest(&[("web", "")])).await.unwrap();
    wait_for_running(&agent, 1).await;
    wait_for_text(&host, "data/notifications/cluster.json", r#""is_tracking":true"#).await;
    (host, agent)
}

fn crash(host: &Host) {
    host.units.change(|state| {
        let vm = state.observed.vms.values_mut().next().unwrap();
        let generation = vm.installed.as_ref().unwrap().generation;
        vm.restarts = 1;
        vm.last_exit = Some(ExitRecord { generation, exit: Exit::Cause(ExitCause::OutOfMemory) });
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_is_sent_although_the_vm_is_stopped_at_once() {
    let (host, agent) = &start_notifying().await;
    crash(host);
    agent.wait_for_status("the restart", |status| status.instances[0].restarts == 1).await;
    agent.client().await.set_vm_running(SetVmRunningRequest { name: "web".to_owned(), running: false }).await.unwrap();
    wait_for_text(host, "sent", "web-0 has crashed on alpha, and was restarted: out of memory\n").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_and_a_failed_task_are_each_sent_once_with_their_cause() {
    let (host, agent) = &start_notifying().await;
    for (exit, state) in [(Exit::Exited(0), "done"), (Exit::Exited(3), "failed")] {
        let task = run_task(agent, "job", 1).await;
        host.units.exit_task(&task, exit).await;
        wait_for_task(agent, &task, state).await;
    }
    wait_for_text(host, "sent", "task-failed: task-2 has failed on alpha: exit status 3\n").await;

    crash(host);
    let sent = wait_for_text(host, "sent", "web-0 has crashed on alpha, and was restarted: out of memory\n").await;
    assert_eq!(sent.matches("task-failed: ").count(), 1, "{sent}");

    let crash_loop = CrashLoop { exits: 3, backoff_seconds: 0 };
    host.units.change(|state| state.observed.crash_loops = [("web-0".parse().unwrap(), crash_loop)].into());
    wait_for_text(host, "sent", "3 times in a row (last exit: out of memory)").await;
}
