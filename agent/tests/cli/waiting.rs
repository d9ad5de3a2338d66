//! `--wait` and `--no-wait`.

use blixard_model::types::Exit;
use blixard_testkit::agents::wait_for;

use super::agent_commands::Fixture;
use super::copies::cluster::{BETA, Cluster, assert_says};

#[tokio::test(flavor = "multi_thread")]
async fn the_last_wait_flag_overrides_the_default() {
    let fixture = Fixture::running_web("").await;
    for (line, expected) in [
        ("vm restart web --no-wait --wait", "web-0 was restarted"),
        ("vm restart web --wait --no-wait", "web-0 is being restarted"),
        ("vm stop web --wait --no-wait", "web is being stopped"),
        ("vm stop web --force --no-wait", "web is being stopped"),
        ("vm stop web --no-wait --wait", "web is stopped"),
        ("vm start web --no-wait", "web is being started"),
        ("node drain alpha --wait", "alpha is empty"),
    ] {
        let (code, out, err) = fixture.run(&line.split(' ').collect::<Vec<_>>());
        assert!(code == 0 && out.contains(expected), "{line}: {out}{err}");
    }
    assert_eq!(fixture.run(&["vm", "stop", "web", "--force", "--no-wait", "--timeout", "1s"]).0, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replacement_need_not_wait_for_the_new_host() {
    let mut cluster = Cluster::start(1).await;
    cluster.stop(BETA).await;
    cluster.wait_until_lost().await;
    assert_says(&cluster.run("node replace beta --yes --no-wait").await, 0, &["the new host can then join"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_status_of_a_task_and_its_retry_is_read_without_waiting() {
    let fixture = Fixture::start().await;
    fixture.ok(&["task", "run", "--memory", "1", "--retries", "1", "--", "/bin/report"]);
    for (attempt, exit) in [("task-1", Exit::Exited(3)), ("task-2", Exit::Exited(4))] {
        let unfinished = wait_for(attempt, async || {
            let (code, _, err) = fixture.run(&["task", "wait", "task-1", "--no-wait"]);
            err.contains(&format!("{attempt}: not finished")).then_some(code).ok_or(err)
        });
        assert_eq!(unfinished.await, 125);
        fixture.host.units.exit_task(attempt, exit).await;
    }
    for flag in ["--wait", "--no-wait"] {
        assert_eq!(fixture.run(&["task", "wait", "task-1", flag]).0, 4, "{flag}");
    }
}
