//! The main process of a copy's unit. It starts the runner, checks the guest, and reports to the job.

use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_model::types::HealthCheck;
use blixard_model::unit::GuestAccess;
use blixard_model::untrusted::abbreviate;
use blixard_sys::duration::age;
use blixard_sys::{ErrorText, error_chain};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::unix::OwnedWriteHalf;
use tokio::net::{UnixListener, UnixStream};
use tokio::process::Child;
use tokio::sync::Mutex;

use super::attach::{self, Output, Server};
use super::protocol::{self, Failure, JOB_SOCKET, Plan, Report, System};
use super::verdict::{CheckResult, Judge, Verdict};
use super::{TrialName, directory, hypervisor, isolation, network};
use crate::account::{AccountIds, KVM_GROUP};
use crate::files::pinned::Pinned;
use crate::guest::exec::{self, Connection, FIRST_ATTEMPT_TIMEOUT, SSH_PORT};
use crate::guest::login_key::LoginKey;
use crate::health::run_check;
use crate::run_dir::{self, RunDir};
use crate::runner::Runner;
use crate::shell::quoted;

/// The pause between two checks is as long as the last one took, within these limits.
const MIN_PAUSE: Duration = Duration::from_millis(250);
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// Timeout for a command that reads the guest's failed units or their logs.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the output of a runner may continue after its exit, because it has left a process behind.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const LIST_FAILED_UNITS: &str = "systemctl list-units --state=failed,auto-restart --no-legend --plain --full";
const MAX_LOGGED_UNITS: usize = 5;
const LOG_LINES: usize = 15;
const MAX_LINE_BYTES: usize = 300;

/// Runs a copy until it ends, or its job does. systemd then kills the unit's other processes.
///
/// # Errors
/// The job cannot be reached.
pub fn run(run_dir: &RunDir, name: &TrialName, dnsmasq: &Path) -> io::Result<()> {
    let directory = name.run_path(run_dir);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let ended = runtime.block_on(async {
        let socket = Pinned::socket(&directory, Path::new(JOB_SOCKET))?;
        let (from_job, to_job) = UnixStream::connect(socket.path()).await?.into_split();
        sd_notify::notify(&[sd_notify::NotifyState::Ready])?;

        let mut from_job = BufReader::new(from_job);
        let mut plan = String::new();
        from_job.read_line(&mut plan).await?;
        let plan: Plan = serde_json::from_str(&plan)?;

        let job = Job(Mutex::new(to_job));
        tokio::select! {
            _closed = from_job.read_u8() => {}
            last = boot(&plan, &directory, dnsmasq, &job) => {
                let aborted = |error| Report::Aborted(format!("cannot set up the copy: {}", error_chain(&error)));
                job.send(last.unwrap_or_else(aborted)).await;
            }
        }
        Ok(())
    });

    // A check may be waiting for the guest agent, and dropping the runtime would wait for that check.
    runtime.shutdown_background();
    ended
}

struct Job(Mutex<OwnedWriteHalf>);

impl Job {
    async fn send(&self, report: Report) {
        // If the job has exited, the sandbox is about to notice.
        _ = self.0.lock().await.write_all(&protocol::line(&report)).await;
    }
}

/// Boots the copy, and returns the report of its end.
async fn boot(plan: &Plan, directory: &Path, dnsmasq: &Path, job: &Job) -> io::Result<Report> {
    let runner = Runner::of(&plan.system.unit.runner);
    let owner = AccountIds::lookup(&plan.account, Some(KVM_GROUP)).map_err(io::Error::other)?;

    let login = directory.join(attach::LOGIN_KEY);
    let public_key = if runner.expects_login_key() { Some(create_key(&login)?) } else { None };
    let addresses = network::create(&plan.system, owner.uid, dnsmasq)?;
    let guest_agent = if public_key.is_none() && runner.has_guest_agent() { Some(plan.work_dir.clone()) } else { None };
    let access = GuestAccess { addresses, guest_agent, login, ..GuestAccess::default() };

    let listener = directory::listen(directory, attach::SOCKET)?;
    listener.set_nonblocking(true)?;
    let listener = UnixListener::from_std(listener)?;

    let mut child = match hypervisor::start(plan, &owner, public_key) {
        Ok(child) => child,
        Err(error) => {
            let reason = format!("it cannot start: {}", ErrorText::of(&*error).message);
            return Ok(Report::Exited(Failure { reason, ..Failure::default() }));
        }
    };

    let console = Arc::new(Output::new());
    let keyboard = Mutex::new(child.stdin.take().expect("stdin is piped"));
    let server = Server { addresses: access.addresses.clone(), console: Arc::clone(&console), keyboard };
    job.send(Report::Started { has_network: !access.addresses.is_empty() }).await;

    let observe = async {
        tokio::join!(server.run(listener), await_ssh(&access, job), judge(&plan.system, &access, &console, job));
        std::future::pending().await
    };
    tokio::select! {
        exited = await_exit(child, &console) => exited,
        never = observe => never,
    }
}

/// Stores a new private key at `path`, and returns the public key. The copy's key does not open the original.
fn create_key(path: &Path) -> io::Result<String> {
    let key = LoginKey::generate().map_err(|_| io::Error::other("the random number generator failed"))?;
    run_dir::write_bytes(path, key.private.as_bytes()).map_err(io::Error::other)?;
    Ok(key.public)
}

/// Records the runner's output until it exits.
async fn await_exit(mut child: Child, console: &Output) -> io::Result<Report> {
    let messages = Output::new();
    let stdout = child.stdout.take().expect("stdout is piped");
    let stderr = child.stderr.take().expect("stderr is piped");
    let mut recording = std::pin::pin!(async { tokio::join!(console.record(stdout), messages.record(stderr)) });
    let status = tokio::select! {
        status = child.wait() => {
            _ = tokio::time::timeout(DRAIN_TIMEOUT, recording).await;
            status
        }
        _ = &mut recording => child.wait().await,
    };
    Ok(report_of_exit(status?, last_lines(&console.tail()), last_lines(&messages.tail())))
}

fn report_of_exit(status: ExitStatus, console: Vec<String>, messages: Vec<String>) -> Report {
    if status.code() == Some(isolation::REFUSED.into()) {
        return Report::Aborted(format!("it cannot be isolated: {}", messages.last().map_or("", String::as_str)));
    }
    if status.signal() == Some(libc::SIGKILL) {
        return Report::Aborted("its hypervisor was killed, probably because the host ran out of memory".to_owned());
    }
    // QEMU handles SIGTERM, and exits with 0 as if the guest had powered off.
    if let Some(message) = messages.iter().find(|message| message.contains("terminating on signal")) {
        return Report::Aborted(format!("its hypervisor was stopped: {message}"));
    }
    let reason = if status.success() {
        "the guest has powered off, rebooted or crashed".to_owned()
    } else {
        format!("its runner has ended with {status}")
    };
    let log = if status.success() { console } else { [console, messages].concat() };
    Report::Exited(Failure { reason, units: Vec::new(), log })
}

async fn await_ssh(access: &GuestAccess, job: &Job) {
    if access.addresses.is_empty() {
        return;
    }
    while exec::connect(&access.addresses, SSH_PORT, FIRST_ATTEMPT_TIMEOUT).await.is_err() {
        tokio::time::sleep(MIN_PAUSE).await;
    }
    job.send(Report::Listening).await;
}

/// Checks the guest's readiness until there is a verdict, and reports that.
async fn judge(system: &System, access: &GuestAccess, console: &Output, job: &Job) {
    let verdict = match &system.unit.ready {
        None => Report::Unchecked,
        Some(check) => match await_readiness(system, check, access, job).await {
            Ok(()) => Report::Ready,
            Err(reason) => Report::Unready(inspect(reason, access, console).await),
        },
    };
    job.send(verdict).await;
}

/// Returns the reason if the guest does not become ready.
async fn await_readiness(system: &System, check: &HealthCheck, access: &GuestAccess, job: &Job) -> Result<(), String> {
    let started = Instant::now();
    let start_timeout = system.unit.start_timeout(true).expect("there is a default");
    let mut judge = Judge::new(system.settle, start_timeout);
    let mut reason = String::new();

    loop {
        let began = Instant::now();
        let checked = run_check(check, &|| access.clone(), system.unit.checks.ready.timeout()).await;
        let result = match &checked {
            Ok(()) => CheckResult::Passed,
            Err(error) if error.is_broken() => CheckResult::Broken,
            Err(_) => CheckResult::Failed,
        };

        let latest = checked.err().map(|error| abbreviate(&error.to_string(), MAX_LINE_BYTES)).unwrap_or_default();
        if latest != reason {
            reason = latest;
            job.send(Report::Waiting(reason.clone())).await;
        }

        match judge.record(result, started.elapsed()) {
            Some(Verdict::Ready) => return Ok(()),
            Some(Verdict::Unready) if result == CheckResult::Broken => return Err(reason),
            Some(Verdict::Unready) => {
                let elapsed_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
                return Err(format!("after {}, {reason}", age(elapsed_ms)));
            }
            None => tokio::time::sleep(began.elapsed().clamp(MIN_PAUSE, MAX_PAUSE)).await,
        }
    }
}

/// Reads the guest's failed units and their logs. If it has none, or does not say, the log is the end of its console.
async fn inspect(reason: String, access: &GuestAccess, console: &Output) -> Failure {
    let output = async |command: &str| {
        exec::output(access, command, INSPECTION_TIMEOUT, Connection::Shared).await.unwrap_or_default()
    };
    let listing = if access.login.exists() { output(LIST_FAILED_UNITS).await } else { String::new() };
    let units: Vec<_> = listing.lines().filter_map(|line| line.split_whitespace().next()).map(str::to_owned).collect();
    let mut log = if units.is_empty() { last_lines(&console.tail()) } else { Vec::new() };
    for (number, unit) in units.iter().enumerate() {
        log.push(format!("{}:", abbreviate(unit, MAX_LINE_BYTES)));
        if number < MAX_LOGGED_UNITS {
            let command = format!("journalctl --boot --output=cat --lines={LOG_LINES} --unit={}", quoted(unit));
            log.extend(last_lines(output(&command).await.as_bytes()).iter().map(|line| format!("  {line}")));
        }
    }
    Failure { reason, units, log }
}

/// Returns the last lines that are not blank, shortened and without control characters.
fn last_lines(output: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(output);
    let lines: Vec<_> = text.lines().map(str::trim_end).filter(|line| !line.is_empty()).collect();
    lines[lines.len().saturating_sub(LOG_LINES)..].iter().map(|line| abbreviate(line, MAX_LINE_BYTES)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refused_or_killed_hypervisor_is_no_failure_of_the_guest() {
        let report = |wait_status| {
            report_of_exit(ExitStatus::from_raw(wait_status), last_lines(b"panic\x1b[0m\r\n\n"), last_lines(b"a\nb\n"))
        };
        assert_eq!(report(79 << 8), Report::Aborted("it cannot be isolated: b".to_owned()));
        assert!(matches!(report(libc::SIGKILL), Report::Aborted(_)));
        let terminated = last_lines(b"qemu-system-x86_64: terminating on signal 15 from pid 812 (earlyoom)\n");
        assert!(matches!(report_of_exit(ExitStatus::default(), Vec::new(), terminated), Report::Aborted(_)));
        assert!(matches!(report(0), Report::Exited(Failure { log, .. }) if log == [r"panic\u001b[0m"]));
        assert!(matches!(report(1 << 8), Report::Exited(Failure { log, .. }) if log.ends_with(&["b".to_owned()])));
    }
}
