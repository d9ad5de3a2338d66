//! Full disks and corrupt data under real agents. The affected agent reports the error and stops, and later recovers
//! with every write that it acknowledged.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use blixard_proto::api::{ListTasksRequest, RunTaskRequest, StatusReply};
use blixard_testkit::client;
use blixard_testkit::member::{MAX_WAIT, Member, POLL};
use blixard_testkit::process::Process;
use blixard_testkit::wrapper::wrap;
use rustix::process::{Resource, Rlimit, WaitId, WaitIdOptions, geteuid, prlimit, waitid};

use crate::convergence::wait_for_convergence;
use crate::start;
use crate::writer::Writers;

/// The exit status of an agent that stopped because of a disk error.
const EXIT_DISK: i32 = 74;
/// How long a degraded agent keeps reporting its error before it exits, if the cause persists.
const DEGRADED_TIMEOUT: Duration = Duration::from_secs(30);
const CLIENTS: u32 = 4;

/// Starts a server after running `script` in its shell. `SIGXFSZ` is ignored, so a write past the size limit fails.
fn start_after(member: &mut Member, script: &str) {
    let mut shell = Command::new("sh");
    shell.arg("-c").arg(format!("trap '' XFSZ; {script}; exec \"$@\"")).arg("sh");
    member.process = Some(Process::start(wrap(shell, &member.command()), &member.log()));
}

fn start_limitable(member: &mut Member) {
    start_after(member, "true");
}

/// Limits the size of the files that the running server writes to `bytes`.
fn limit_file_size(member: &Member, bytes: u64) {
    let pid = member.process.as_ref().expect("the process is running").pid();
    let limit = Rlimit { current: Some(bytes), maximum: None };
    prlimit(Some(pid), Resource::Fsize, limit).expect("a child's limits can be set");
}

/// Returns the path of the newest segment of the server's WAL.
fn newest_segment(member: &Member) -> PathBuf {
    let files = fs::read_dir(member.dir.join("data/raft/log")).expect("the log directory exists");
    let segments = files.map(|file| file.expect("the file exists").path());
    let newest = segments.filter(|path| path.extension().is_some_and(|end| end == "log")).max();
    newest.expect("the log has a segment")
}

/// Waits until the agent is degraded and returns the error from its status RPC.
async fn wait_until_degraded(member: &Member) -> String {
    let started = Instant::now();
    let mut polls = tokio::time::interval(POLL);
    loop {
        polls.tick().await;
        match member.status().await {
            Err(message) if message.contains("agent has stopped") => return message,
            seen => assert!(
                started.elapsed() < MAX_WAIT,
                "{} has not stopped for its disk; last seen: {seen:?}; its journal:\n{}",
                member.name,
                fs::read_to_string(member.log()).expect("the agent's log is readable")
            ),
        }
    }
}

/// Waits until the agent is degraded by a disk error. Asserts that the RPC, the CLI and the log all report `why`.
async fn wait_for_disk_error(member: &Member, why: &str) -> String {
    let message = wait_until_degraded(member).await;
    let data = member.dir.join("data");
    assert!(message.contains(why) && message.contains(&data.display().to_string()), "{message}");
    assert!(message.contains("is healthy") && message.contains("has free space"), "{message}");
    let Output { status, stdout, stderr } = Command::new(env!("CARGO_BIN_EXE_blixard"))
        .args(["status", "--socket"])
        .arg(member.dir.join("run/api.sock"))
        .output()
        .expect("the program can be started");
    let stderr = String::from_utf8_lossy(&stderr);
    assert_eq!((status.code(), &*stdout, stderr.lines().count()), (Some(2), &b""[..], 2), "{stderr}");
    assert!(stderr.contains(&message.replace("; hint: ", "\nhint: ")), "{stderr}");
    let journal = fs::read_to_string(member.log()).expect("the agent's log is readable");
    let logged = journal
        .lines()
        .rfind(|line| line.contains("ERROR") && line.contains("the agent is exiting: ") && line.contains(why));
    assert!(logged.is_some_and(|line| line.contains("has free space")), "{journal}");
    message
}

/// Waits until the agent exits on its own, well before `DEGRADED_TIMEOUT`.
async fn wait_for_exit(member: &mut Member) {
    let started = Instant::now();
    let mut polls = tokio::time::interval(POLL);
    let pid = member.process.as_ref().expect("the degraded agent is still running").pid();
    let look = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    while waitid(WaitId::Pid(pid), look).expect("a child can be polled").is_none() {
        assert!(started.elapsed() < DEGRADED_TIMEOUT / 2, "{} is still degraded", member.name);
        polls.tick().await;
    }
    terminate(member);
}

/// Terminates a degraded agent and asserts that it exits with `EXIT_DISK`.
fn terminate(member: &mut Member) {
    let exit_status = member.process.take().expect("the degraded agent is still running").stop();
    assert_eq!(exit_status.code(), Some(EXIT_DISK), "{}: {exit_status}", member.name);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_cannot_write_reports_it_and_stops_while_the_others_continue() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = Member::write(dir.path(), ["alpha", "beta", "gamma"]);
    let identity = Member::bootstrap(&mut members, start_limitable).await;
    let mut writers = Writers::start(CLIENTS, &members, &identity);
    writers.wait_for_writes(100).await;
    let has_leader = |status: &StatusReply| status.cluster.as_ref().is_some_and(|cluster| !cluster.leader.is_empty());
    let leader = members[0].wait_for_status("a leader", has_leader).await.cluster.expect("checked above").leader;
    let full = members.iter().position(|member| member.name == leader).expect("the leader is one of the members");

    let len = fs::metadata(newest_segment(&members[full])).unwrap().len();
    limit_file_size(&members[full], len + 10_000);
    wait_for_disk_error(&members[full], "File too large").await;
    writers.wait_for_writes(100).await;

    // The cause is not fixed yet: after a restart the agent reports the same error and keeps its data.
    terminate(&mut members[full]);
    start_after(&mut members[full], "ulimit -S -f 16");
    wait_for_disk_error(&members[full], "File too large").await;
    terminate(&mut members[full]);

    start(&mut members[full]);
    members[full].wait_for_status("a healthy cluster", |status| status.problems.is_empty()).await;
    writers.wait_for_writes(100).await;
    let (expected, _) = writers.stop().await;
    wait_for_convergence(&members, &expected).await;
}

/// A small tmpfs, unmounted on drop.
struct Tmpfs(PathBuf);

impl Tmpfs {
    fn mount(path: &Path, mib: u32) -> Self {
        assert!(geteuid().is_root(), "mounting a tmpfs requires root; without root, pass `-- --skip as_root_`");
        fs::create_dir_all(path).unwrap();
        mount(&["-t", "tmpfs", "-o", &format!("size={mib}m"), "tmpfs"], path);
        Self(path.to_owned())
    }

    fn remount(&self, how: &str) {
        mount(&["-o", &format!("remount,{how}")], &self.0);
    }

    /// Uses up all free space.
    fn fill(&self) {
        let mut file = File::create(self.0.join("filler")).unwrap();
        for bytes in [64 << 10, 1] {
            while file.write_all(&vec![7; bytes]).is_ok() {}
        }
    }

    fn free_space(&self) {
        fs::remove_file(self.0.join("filler")).unwrap();
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

fn mount(arguments: &[&str], path: &Path) {
    let mounted = Command::new("mount").args(arguments).arg(path).status().expect("mount is installed");
    assert!(mounted.success(), "mount {arguments:?} {}: {mounted}", path.display());
}

#[tokio::test(flavor = "multi_thread")]
async fn as_root_a_full_or_read_only_disk_stops_an_agent_until_it_is_fixed_and_the_agent_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = Member::write(dir.path(), ["alpha"]);
    let disk = Tmpfs::mount(&members[0].dir.join("data"), 16);
    let identity = Member::bootstrap(&mut members, start).await;
    let mut writers = Writers::start(CLIENTS, &members, &identity);
    let [alpha] = &mut members;
    for round in 0..3 {
        writers.wait_for_writes(100).await;
        disk.fill();
        wait_for_disk_error(alpha, "No space left on device").await;
        let acknowledged = writers.acknowledged();
        terminate(alpha);
        start(alpha);
        let message = wait_for_disk_error(alpha, "No space left on device").await;
        assert!(message.contains("/data/raft/log/"), "the log opens first: {message}");
        terminate(alpha);
        assert_eq!(writers.acknowledged(), acknowledged, "round {round}: something was acknowledged meanwhile");
        disk.free_space();
        start(alpha);
    }
    writers.wait_for_writes(100).await;
    let (expected, _) = writers.stop().await;
    let stopped_well = alpha.process.take().expect("the process is running").stop();
    assert!(stopped_well.success(), "{stopped_well}");

    disk.remount("ro");
    start(alpha);
    wait_for_disk_error(alpha, "Read-only file system").await;
    terminate(alpha);
    disk.remount("rw");
    start(alpha);
    wait_for_convergence(&members, &expected).await;
    members[0].process = None;
    drop(disk);
}

#[tokio::test(flavor = "multi_thread")]
async fn as_root_an_agent_stopped_by_a_full_disk_exits_as_soon_as_space_is_free() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = Member::write(dir.path(), ["alpha"]);
    let disk = Tmpfs::mount(&members[0].dir.join("data"), 64);
    let identity = Member::bootstrap(&mut members, start).await;
    let mut writers = Writers::start(CLIENTS, &members, &identity);
    writers.wait_for_writes(100).await;
    disk.fill();
    wait_for_disk_error(&members[0], "No space left on device").await;

    disk.free_space();
    wait_for_exit(&mut members[0]).await;
    start(&mut members[0]);
    writers.wait_for_writes(100).await;
    let (expected, _) = writers.stop().await;
    wait_for_convergence(&members, &expected).await;
    members[0].process = None;
    drop(disk);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_without_space_for_a_snapshot_stops_and_installs_it_once_space_is_free() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = Member::write(dir.path(), ["alpha", "beta", "gamma"]);
    Member::bootstrap(&mut members, start_limitable).await;
    members[2].process = None;
    let first = |member: &Member| member.dir.join("data/raft/log/0000000000000001.log");
    let mut client = client::connect(&members[0].dir.join("run/api.sock")).await.unwrap();
    // Submit unschedulable tasks of nearly the maximum size until the WAL is compacted.
    let mut tasks = 0;
    while first(&members[0]).exists() || first(&members[1]).exists() {
        let command = vec!["x".repeat(60_000)];
        client
            .run_task(RunTaskRequest { command, cpus: 1_000_000, memory_mib: 1, ..Default::default() })
            .await
            .unwrap();
        tasks += 1;
        assert!(tasks < 1_000, "the log was never compacted");
    }
    let incoming = members[2].dir.join("data/raft/state.redb.incoming");
    for _ in 0..2 {
        let len = fs::metadata(members[2].dir.join("data/raft/state.redb")).unwrap().len();
        start_limitable(&mut members[2]);
        limit_file_size(&members[2], len + 100_000);
        let message = wait_for_disk_error(&members[2], "File too large").await;
        assert!(message.contains("snapshot"), "{message}");
        assert!(incoming.exists(), "the partial snapshot exists");
        terminate(&mut members[2]);
    }
    // With a higher limit the snapshot is received, but writing its rows to the tables fails.
    let snapshot = members[2].dir.join("data/raft/state.redb.snapshot");
    for _ in 0..2 {
        start_limitable(&mut members[2]);
        limit_file_size(&members[2], u64::try_from(tasks).unwrap() * 60_000 + 200_000);
        let message = wait_for_disk_error(&members[2], "File too large").await;
        assert!(message.contains("state.redb") && snapshot.exists(), "{message}");
        terminate(&mut members[2]);
    }
    start(&mut members[2]);
    let opened =
        members[2].wait_for_status("a healthy node", |status| status.cluster.as_ref().is_some_and(|all| all.confirmed));
    opened.await;
    let mut client = client::connect(&members[2].dir.join("run/api.sock")).await.unwrap();
    let found = client.list_tasks(ListTasksRequest::default()).await.unwrap().into_inner().tasks.len();
    assert_eq!((found, incoming.exists()), (tasks, false));
    members[2].process.take().expect("the process is running").stop();
    assert!(!snapshot.exists(), "a clean exit merges the snapshot into the store");

    // The agent removes a leftover partial snapshot when it opens its data.
    fs::write(&incoming, "half of a snapshot").unwrap();
    start(&mut members[2]);
    members[2].wait_for_status("a node", |_| true).await;
    assert!(!incoming.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_with_a_corrupt_wal_or_store_names_the_file_and_leaves_it_unchanged() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = Member::write(dir.path(), ["alpha"]);
    Member::bootstrap(&mut members, start).await;
    let [alpha] = &mut members;
    alpha.process = None;
    for path in [newest_segment(alpha), alpha.dir.join("data/raft/state.redb")] {
        let original = fs::read(&path).unwrap();
        let mut damaged = original.clone();
        let first_record = 64;
        damaged[first_record] ^= 1;
        fs::write(&path, &damaged).unwrap();
        start(alpha);
        let message = wait_until_degraded(alpha).await;
        assert!(message.contains(&path.display().to_string()) && message.contains("corrupt"), "{message}");
        assert!(message.contains("move raft/ out of the data directory"), "{message}");
        terminate(alpha);
        assert_eq!(fs::read(&path).unwrap(), damaged, "{} must not be modified", path.display());
        fs::write(&path, &original).unwrap();
    }
    start(alpha);
    alpha.wait_for_status("a healthy cluster", |status| status.problems.is_empty()).await;
}
