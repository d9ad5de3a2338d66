//! Moves with volumes, and replicated volumes.

pub mod cluster;

use std::num::NonZeroU32;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use blixard_daemon::config::Config;
use blixard_host::relay::{Comparison, ControlRequest, ControlResponse, ReplicationProgress, ReplicationStatus};
use blixard_host::volumes::VolumeDir;
use blixard_model::command::VolumeDirectory;
use blixard_model::replication::{CopyReport, CopyState, ReplicationOrder};
use blixard_model::types::Timestamp;
use blixard_testkit::agents::{Host, manifest, wait_for};
use cluster::{ALPHA, BETA, Cluster, GAMMA, assert_says, db, finish};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};

const HALF_DONE: Option<ReplicationProgress> =
    Some(ReplicationProgress { remaining_bytes: 4 << 20, total_bytes: 8 << 20 });

/// Starts the next volume job that a host's agent requests, as systemd would.
pub async fn spawn_job(host: &Host) -> Child {
    let id = wait_for("the job", async || host.units.state().volume_jobs.pop().ok_or_else(String::new)).await;
    let mut job = crate::blixard();
    job.args(["volume-job", "--config"]).arg(host.dir.path().join("config.toml")).args(["run", &id]);
    job.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

/// Accepts connections to a relay's control socket until one begins with `wanted`.
async fn accept(listener: &UnixListener, wanted: &ControlRequest) -> BufReader<UnixStream> {
    wait_for("a request to the relay", async || {
        let accepted = futures_util::FutureExt::now_or_never(listener.accept()).ok_or("no connection")?;
        let mut socket = BufReader::new(accepted.unwrap().0);
        let mut line = String::new();
        socket.read_line(&mut line).await.unwrap();
        if serde_json::from_str::<ControlRequest>(&line).unwrap() == *wanted { Ok(socket) } else { Err(line) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_move_shows_its_progress_and_ends_once_the_copy_is_installed() {
    let cluster = Cluster::start(1).await;
    assert_says(&cluster.run("vm move db --to gamma").await, 1, &["gamma cannot run db-0: label zone"]);
    assert_says(&cluster.run("vm move db --to alpha").await, 1, &["already"]);
    assert_says(&cluster.run("vm move db --cancel").await, 1, &["no move of its volumes is in progress"]);

    let listener = UnixListener::bind(cluster.run_dir(ALPHA).relay_socket()).unwrap();
    let moving = cluster.spawn("vm move db --to beta --bandwidth-mib 5");
    let mut watcher = accept(&listener, &ControlRequest::Watch).await;
    let order = cluster.primary_order(ALPHA, CopyState::OutOfSync).await;
    assert!(order.bandwidth_mib == NonZeroU32::new(5) && order.may_fail && order.address.is_some(), "{order:?}");
    cluster.set_status(
        ALPHA,
        &ReplicationStatus { progress: HALF_DONE, sent_bytes: 1 << 20, ..ReplicationStatus::default() },
    );
    let shown =
        cluster.until("status", "db-0 on alpha, moving to beta: syncing, 4.0 MiB of 8.0 MiB, 1.0 MiB sent").await;
    assert_says(&shown, 0, &["moving to beta; waiting for the copy of its volumes"]);
    let expected = json!({
        "host": "beta", "purpose": "move", "state": "syncing", "completeAt": null, "unclean": false,
        "remainingBytes": 4 << 20, "totalBytes": 8 << 20, "sentBytes": 1 << 20, "writesWait": false,
    });
    assert_eq!(cluster.standby().await, expected);
    assert_says(&cluster.run("volume ls").await, 0, &[".standby/db-0 beta standby", "db-0 alpha used"]);
    assert_says(&cluster.run("vm move db --to alpha").await, 1, &["--cancel"]);

    // While it is connected, the agent reads the statuses when the relay signals a change.
    cluster.sync(ALPHA).await;
    watcher.write_all(b"\n").await.unwrap();
    let sealed = cluster.seal(BETA).await;
    drop((watcher, listener));
    assert_says(&cluster.run("vm move db --cancel").await, 1, &["it has already switched to beta"]);
    assert_says(&cluster.run("volume ls").await, 0, &["db-0 alpha superseded", "db-0 beta used"]);
    cluster.until("explain db", "waiting for beta to install the copy of its volumes").await;
    cluster.report(BETA, sealed, CopyReport::Installed);
    let plan = "the volumes of db-0 (up to 8 MiB) are copied from alpha while it runs; it is then down for a reboot";
    assert_says(&finish(moving).await, 0, &[plan, "db-0 is running on beta"]);
    cluster.order(ALPHA, |order| matches!(order?, ReplicationOrder::Remove { .. }).then_some(())).await;

    assert_says(&cluster.run("vm stop db").await, 0, &[]);
    cluster.until("vm ls", "db-0 stopped -").await;
    let moving = cluster.spawn("vm move db --to alpha");
    cluster.sync(BETA).await;
    cluster.take_over(ALPHA).await;
    assert_says(&finish(moving).await, 0, &["the volumes of db-0 are on alpha"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_or_cancelled_move_is_an_error_and_an_interrupted_command_leaves_it_running() {
    let cluster = Cluster::start(1).await;
    let moving = cluster.spawn("vm move db --to beta");
    let attempt = cluster.primary_order(ALPHA, CopyState::OutOfSync).await.attempt;
    cluster.report(ALPHA, attempt, CopyReport::Failed("data.img is not raw".to_owned()));
    assert_says(&finish(moving).await, 1, &["error: cannot move db-0 to beta: data.img is not raw"]);

    let mut moving = cluster.spawn("vm move db --to beta");
    let stdout = tokio::process::ChildStdout::from_std(moving.stdout.take().unwrap()).unwrap();
    let mut lines = BufReader::new(stdout).lines();
    assert!(lines.next_line().await.unwrap().is_some(), "the command prints its progress");
    kill_process(Pid::from_child(&moving), Signal::INT).unwrap();
    assert_says(&finish(moving).await, 1, &["interrupted; the move of db-0 to beta continues"]);
    cluster.set_status(
        ALPHA,
        &ReplicationStatus { error: Some("no route\nhint: open the port".to_owned()), ..<_>::default() },
    );
    let stuck = cluster.until("status", "move-stuck: the move of db-0 to beta is stuck: alpha reports: no route").await;
    assert_says(&stuck, 1, &["hint: open the port; to end the move, run `blixard vm move db-0 --cancel`"]);
    assert_says(&cluster.run("doctor alpha").await, 1, &["the copy of db-0 is failing: no route"]);

    let moving = cluster.spawn("vm move db --to beta --bandwidth-mib 1");
    cluster
        .order(ALPHA, |order| if let ReplicationOrder::Primary(order) = order? { order.bandwidth_mib } else { None })
        .await;
    assert_says(&cluster.run("vm move db --cancel").await, 0, &["is cancelled"]);
    assert_says(&finish(moving).await, 1, &["error: the move of db-0 to beta was cancelled"]);
    assert_says(&cluster.run("status").await, 0, &["db-0 running alpha"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_moves_volumes_only_on_request_and_waits_for_the_last_pass() {
    let cluster = Cluster::start(1).await;
    assert_says(&cluster.run("node drain alpha --dry-run").await, 0, &["its volumes stay on this host"]);
    assert_says(&cluster.run("node drain alpha --with-volumes --abandon-volumes").await, 2, &["cannot be used with"]);
    let copied = ["restarts on beta after its volumes are copied"];
    assert_says(&cluster.run("rollout reboot alpha --with-volumes --dry-run").await, 0, &copied);
    assert_says(&cluster.run("node drain alpha --with-volumes --no-wait").await, 0, &copied);
    cluster.until("status", "will leave alpha; waiting for the copy of its volumes to beta").await;
    assert_says(&cluster.run("vm move db --cancel").await, 1, &["blixard node uncordon alpha"]);

    let attempt = cluster.primary_order(ALPHA, CopyState::OutOfSync).await.attempt;
    cluster.report(ALPHA, attempt, CopyReport::Precopied);
    cluster.until("vm ls", "db-0 pending").await;
    assert_says(&cluster.run("node drain alpha --timeout 1s").await, 1, &["waiting for the final pass"]);
    let draining = cluster.spawn("node drain alpha");
    cluster.report(ALPHA, attempt, CopyReport::InSync);
    cluster.take_over(BETA).await;
    assert_says(&finish(draining).await, 0, &["alpha is empty"]);
    cluster.until("vm ls", "db-0 running beta").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_is_not_complete_while_the_standby_cannot_take_its_instance() {
    let cluster = Cluster::start(2).await;
    cluster.sync(ALPHA).await;
    cluster.until("status", "replica on beta: in sync").await;
    assert_says(&cluster.run("node drain alpha --no-wait").await, 0, &[]);
    cluster.until("vm ls", "db-0 pending").await;
    assert_says(&cluster.run("node drain alpha --timeout 1s").await, 1, &["db-0 is down until its standby has synced"]);
    cluster.set_status(
        BETA,
        &ReplicationStatus { error: Some("the disk is full".to_owned()), ..ReplicationStatus::default() },
    );
    let cause = "db-0 is down, and cannot start on beta: beta reports: the disk is full";
    assert_says(&cluster.until("status", cause).await, 1, &["`blixard node uncordon alpha`"]);
    assert_says(&cluster.run("node drain alpha --timeout 1s").await, 1, &[cause]);
    let draining = cluster.spawn("node drain alpha");
    cluster.take_over(BETA).await;
    assert_says(&finish(draining).await, 0, &["alpha is empty"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_timeout_of_a_drain_counts_from_the_last_progress_of_a_copy() {
    const TIMEOUT: Duration = Duration::from_secs(4);
    let cluster = Cluster::start(1).await;
    let mut draining = cluster.spawn("node drain alpha --with-volumes --timeout 4s");
    cluster.primary_order(ALPHA, CopyState::OutOfSync).await;
    let began = Instant::now();
    let mut ticks = tokio::time::interval(TIMEOUT / 40);
    let total_bytes = 8 << 20;
    let report = |remaining_bytes| {
        let progress = Some(ReplicationProgress { remaining_bytes, total_bytes });
        cluster.set_status(ALPHA, &ReplicationStatus { progress, ..ReplicationStatus::default() });
    };
    let mut remaining = total_bytes;
    while began.elapsed() < TIMEOUT * 3 / 2 {
        remaining -= 4096;
        report(remaining);
        ticks.tick().await;
    }
    assert_eq!(draining.try_wait().unwrap(), None, "the copy is progressing");

    // A copy that keeps starting again makes no progress.
    for step in (0..8).cycle().take(600) {
        report(total_bytes - step * 4096);
        ticks.tick().await;
        if draining.try_wait().unwrap().is_some() {
            return assert_says(&finish(draining).await, 1, &["alpha is not empty after 4 s"]);
        }
    }
    panic!("the drain has not timed out");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_in_sync_copy_is_verified_and_takes_over_once_the_primary_is_confirmed_dead() {
    let mut cluster = Cluster::start(2).await;
    assert_says(&cluster.until("status", "notice standby-out-of-sync").await, 0, &["replica on beta: out of sync"]);
    cluster.sync(ALPHA).await;
    cluster.until("status", "replica on beta: in sync").await;
    let warning = "beta is the standby of db-0, which cannot fail over until beta is uncordoned";
    assert_says(&cluster.run("node drain beta --dry-run").await, 0, &[warning]);
    let warning = "alpha becomes the standby of db-0, which cannot fail over until alpha is uncordoned";
    assert_says(&cluster.run("node drain alpha --dry-run").await, 0, &[warning]);

    let listener = UnixListener::bind(cluster.run_dir(ALPHA).relay_socket()).unwrap();
    for (differing_bytes, code, outcome) in [(0, 0, "4096 bytes were not compared"), (1, 1, "data.img on beta differs")]
    {
        let verifying = cluster.spawn("volume verify db --standby");
        let job = spawn_job(&cluster.hosts[ALPHA]).await;
        let differing_images = (differing_bytes > 0).then(|| "data.img".to_owned()).into_iter().collect();
        let result = ControlResponse::Verified(Comparison {
            total_bytes: 8 << 20,
            differing_bytes,
            differing_images,
            busy_bytes: 4096,
        });
        let line = serde_json::to_string(&result).unwrap() + "\n";
        let mut request = accept(&listener, &ControlRequest::Verify(db())).await;
        cluster.until("status", "verify-standby of db-0 on alpha").await;
        request.write_all(line.as_bytes()).await.unwrap();
        assert_says(&finish(verifying).await, code, &[outcome]);
        // A job that its command has seen end is no longer in progress.
        assert_says(&cluster.run("status --json").await, 0, &[r#""volumeJobs":[]"#]);
        assert_eq!(finish(job).await.code, code);
    }

    cluster.stop(ALPHA).await;
    let waiting = cluster.until("status", "effect failover-unconfirmed").await;
    assert_says(&waiting, 1, &["run `blixard node confirm-dead alpha` to start db-0 on beta"]);
    let confirmed = cluster.run("node confirm-dead alpha --abandon-volumes").await;
    assert_says(&confirmed, 0, &["restarts on beta with the in-sync copy of its volumes"]);
    assert!(!confirmed.text.contains("abandoned"), "{confirmed:?}");
    cluster.until("status", "waiting for beta to sync and close its copy").await;
    cluster.take_over(BETA).await;
    cluster.until("status", "db-0 on beta, replica on alpha: out of sync").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_step_towards_the_restore_of_a_lost_hosts_volumes_names_the_next() {
    const RESTORE: &str = "restore a backup with `blixard volume restore db-0 --restart --on HOST`";
    let mut cluster = Cluster::start(1).await;
    cluster.stop(ALPHA).await;
    cluster.wait_until_lost().await;

    let refused = ["its volumes are on alpha, which is unreachable", "`blixard node confirm-dead alpha`, and repeat"];
    for line in ["volume restore db --restart", "volume rollback db --restart"] {
        assert_says(&cluster.run(line).await, 2, &refused);
    }
    assert_says(&cluster.run("node confirm-dead alpha").await, 0, &[RESTORE]);
    let pending = cluster.until("status", "db-0 is pending").await;
    assert_says(&pending, 1, &["its volumes are on alpha, which is confirmed dead", RESTORE]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_older_copy_is_accepted_only_by_the_date_that_status_prints() {
    const ACCEPT: &str = "volume accept-copy db-0 --date 2027-01-15T08:00:00Z";
    let mut cluster = Cluster::start(2).await;
    let attempt = cluster.primary_order(ALPHA, CopyState::OutOfSync).await.attempt;
    cluster.stop(ALPHA).await;
    cluster.wait_until_lost().await;
    assert_says(
        &cluster.run("status").await,
        1,
        &["alpha is unreachable; 1 VM will wait for the host", "effect primary-lost", "there is no complete copy"],
    );
    cluster.report(BETA, attempt, CopyReport::Holds(Some(Timestamp(1_800_000_000_999))));
    cluster.until("status", &format!("run `blixard node confirm-dead alpha`, and then run `blixard {ACCEPT}`")).await;
    assert_says(&cluster.run(ACCEPT).await, 1, &["may still be running"]);
    let plan = ["its copy on beta is not in sync; down until alpha returns", ACCEPT];
    assert_says(&cluster.run("node confirm-dead alpha").await, 0, &plan);
    cluster.until("vm ls", "db-0 pending").await;
    assert_says(&cluster.run(&ACCEPT.replace(":00Z", ":01Z")).await, 1, &["has another date"]);

    let accepting = cluster.spawn(ACCEPT);
    cluster.take_over(BETA).await;
    let outcome = ["db-0 loses every write after 2027-01-15T08:00:00Z", "db-0 is running on beta"];
    assert_says(&finish(accepting).await, 0, &outcome);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_primary_leads_to_its_copy_and_an_unclean_copy_comes_with_a_warning() {
    let mut cluster = Cluster::start(2).await;
    cluster.sync(ALPHA).await;
    cluster.until("status", "replica on beta: in sync").await;
    let attempt = cluster.primary_order(ALPHA, CopyState::InSync).await.attempt;
    cluster.set_status(
        ALPHA,
        &ReplicationStatus { damage: Some("data.img is missing".to_owned()), ..ReplicationStatus::default() },
    );
    let damaged =
        cluster.until("status", "volume-damaged: the volumes of db-0 on alpha are damaged: data.img is").await;
    assert_says(&damaged, 1, &["`blixard vm move db-0 --to beta`"]);

    cluster.report(ALPHA, attempt, CopyReport::Invalidate);
    let attempt = cluster.primary_order(ALPHA, CopyState::OutOfSync).await.attempt;
    cluster.stop(ALPHA).await;
    cluster.wait_until_lost().await;
    let report = Some((attempt, CopyReport::Holds(Some(Timestamp(1_800_000_000_999)))));
    cluster.set_status(BETA, &ReplicationStatus { report, is_unclean: true, ..ReplicationStatus::default() });
    let lost = cluster.until("status", "beta has an unclean copy of 2027-01-15T08:00:00Z").await;
    assert_says(&lost, 1, &["notice copy-unclean", "; unclean copy of"]);
    assert!(!lost.text.contains("--abandon-volumes"), "{lost:?}");
    assert_says(&cluster.run("node confirm-dead alpha").await, 0, &[]);
    cluster.until("vm ls", "db-0 pending").await;
    for line in ["node remove alpha --dead", "node remove alpha --dead --dry-run", "status"] {
        let said = cluster.run(line).await;
        assert!(said.text.contains("accept-copy db-0") && !said.text.contains("--abandon-volumes"), "{line}: {said:?}");
    }
    let plan = cluster.run("volume accept-copy db-0 --date 2027-01-15T08:00:00Z --dry-run").await;
    assert_says(&plan, 0, &["the copy of db-0 is unclean", "may be corrupt"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_standby_is_explained_and_waiting_writes_show_without_a_quorum() {
    let mut cluster = Cluster::start(2).await;
    cluster.sync(ALPHA).await;
    cluster.until("status", "in sync").await;
    assert_says(&cluster.run("what-if lose beta gamma").await, 1, &["db-0", "its writes wait"]);
    assert_says(&cluster.run("node cordon beta").await, 0, &[]);
    assert_says(&cluster.run("status").await, 0, &["notice standby-unavailable", "blixard node uncordon beta"]);
    assert_says(&cluster.run("node remove beta").await, 0, &["beta is the standby of db-0"]);
    let missing = cluster.until("status", "error standby-missing").await;
    assert_says(&missing, 1, &["its volumes are only on alpha", "gamma: label zone"]);

    cluster.stop(GAMMA).await;
    cluster.here = ALPHA;
    cluster.set_status(ALPHA, &ReplicationStatus { writes_wait: true, ..ReplicationStatus::default() });
    cluster.until("status --stale", "writes-waiting: the writes of db-0 on alpha wait").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_that_reaches_no_server_reports_its_waiting_writes() {
    let mut hosts = Host::uninitialised(["alpha", "beta", "gamma"]);
    for host in &mut hosts {
        host.servers.drain(..GAMMA);
        host.role = if host.name == "gamma" { "auto" } else { "worker" };
    }
    let mut cluster = Cluster::of(hosts, 2).await;
    cluster.stop(GAMMA).await;
    cluster.here = ALPHA;
    cluster.set_status(ALPHA, &ReplicationStatus { writes_wait: true, ..ReplicationStatus::default() });
    let error = cluster.until("status", "the writes of db-0 on alpha wait").await.text;
    assert!(error.contains("no server responded"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn volumes_that_move_on_before_their_host_has_reported_them_are_removed_there() {
    let cluster = Cluster::start(1).await;
    assert_says(&cluster.run("vm move db --to beta --no-wait --yes").await, 0, &[]);
    cluster.sync(ALPHA).await;
    cluster.take_over(BETA).await;
    cluster.hosts[ALPHA].units.state().directories.clear();
    cluster.until("vm ls", "db-0 running beta").await;
    assert_says(&cluster.run("vm move db --to alpha --no-wait --yes").await, 0, &[]);
    let since = cluster.primary_order(BETA, CopyState::OutOfSync).await.since;
    cluster.sync(BETA).await;
    cluster.primary_order(BETA, CopyState::InSync).await;
    let directory = VolumeDirectory { name: db().to_string(), since, ..VolumeDirectory::default() };
    cluster.hosts[BETA].units.state().directories = vec![directory];
    let attempt = cluster.seal(ALPHA).await;
    cluster.until("volume ls", "db-0 beta").await;
    cluster.report(ALPHA, attempt, CopyReport::Installed);
    cluster.until("vm ls", "db-0 running alpha").await;
    cluster.order(BETA, |order| (order? == ReplicationOrder::Remove { since }).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replicated_vm_whose_volumes_are_not_reported_is_unhealthy() {
    let cluster = Cluster::start(1).await;
    let fields = r#", "diskMiB": 8, "volumes": { "replicas": 2 }"#;
    let declared = manifest(&[("db", r#", "diskMiB": 8"#), ("blank", fields), ("single", r#", "diskMiB": 8"#)]);
    let file = crate::write(cluster.hosts[GAMMA].dir.path(), "blank.json", declared);
    assert_says(&cluster.run(&format!("apply {file}")).await, 0, &[]);
    cluster.until("vm ls", "blank-0 running").await;
    let shown = cluster.until("status", "single-0 running").await;
    assert_says(&shown, 1, &["error standby-missing: blank-0 has no standby yet"]);
    assert!(!shown.text.contains("single-0 has no standby"), "{shown:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_is_out_of_sync_is_named_if_the_target_is_lost_before_it_installs_its_copy() {
    let mut cluster = Cluster::start(2).await;
    cluster.sync(ALPHA).await;
    assert_says(&cluster.run("vm move db --to beta --no-wait --yes").await, 0, &[]);
    cluster.seal(BETA).await;
    cluster.stop(BETA).await;
    let order = cluster
        .order(ALPHA, |order| if let ReplicationOrder::Standby(order) = order? { Some(order) } else { None })
        .await;
    cluster.report(ALPHA, order.attempt, CopyReport::Invalidate);
    let lost = cluster.until("status", "effect primary-lost").await;
    assert_says(&lost, 1, &["alpha has the volumes from before the VM left it", "`blixard volume restore-copy`"]);

    // Without --restart, a restore that is allowed ends by asking for that flag.
    let host = &cluster.hosts[ALPHA];
    let volumes = VolumeDir::new(&Config::load(&host.dir.path().join("config.toml")).unwrap().node.data_dir);
    std::fs::create_dir_all(volumes.path("db-0.given-up-1")).unwrap();
    std::fs::write(volumes.path("db-0.given-up-1").join("data.img"), "data").unwrap();
    let restore = async || {
        let restoring = cluster.spawn("volume restore-copy db-0.given-up-1 --on alpha");
        finish(spawn_job(host).await).await;
        finish(restoring).await
    };
    assert_says(&restore().await, 1, &["db-0 is moving to another host"]);
    assert_says(&cluster.run("node confirm-dead beta").await, 0, &[]);
    assert_says(&restore().await, 1, &["--restart"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_returns_to_its_source_once_a_target_that_has_not_installed_its_copy_is_confirmed_dead() {
    let mut cluster = Cluster::start(2).await;
    cluster.sync(ALPHA).await;
    assert_says(&cluster.run("vm move db --to beta --no-wait --yes").await, 0, &[]);
    cluster.seal(BETA).await;
    cluster.stop(BETA).await;
    cluster.until("status", "run `blixard node confirm-dead beta` to start db-0 on alpha").await;
    assert_says(&cluster.run("node confirm-dead beta").await, 0, &[]);
    cluster.take_over(ALPHA).await;
    cluster.until("vm ls", "db-0 running alpha").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_with_the_only_reachable_copy_is_not_called_empty() {
    let mut cluster = Cluster::start(2).await;
    cluster.sync(ALPHA).await;
    cluster.primary_order(ALPHA, CopyState::InSync).await;
    cluster.stop(ALPHA).await;
    cluster.wait_until_lost().await;
    let expected =
        ["beta has the only reachable copy of db-0", "beta runs no VMs, but has the only reachable copy of db-0"];
    assert_says(&cluster.run("node drain beta").await, 0, &expected);
}
