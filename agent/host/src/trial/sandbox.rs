//! The main process of a copy's unit. It starts the runner, has the guest examined, and reports to the job.

use std::io;
use std::path::Path;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use blixard_model::types::ExitCause;
use blixard_model::unit::GuestAccess;
use blixard_sys::{ErrorText, error_chain};
use rustix::process::Pid;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::unix::OwnedWriteHalf;
use tokio::net::{UnixListener, UnixStream};
use tokio::process::Child;
use tokio::sync::{Mutex, Notify};

use super::attach::{self, AttachServer, Output};
use super::console::{self, ConsoleReader};
use super::examiner::{Examiner, last_lines};
use super::exit::{RunnerExit, unmet_need};
use super::hypervisor::{self, RunnerStartError};
use super::protocol::{self, JOB_SOCKET, SandboxPlan, SandboxReport, TrialFailure};
use super::{TrialName, directory, network};
use crate::account::{AccountIds, KVM_GROUP};
use crate::files::pinned::Pinned;
use crate::guest::exec::{self, FIRST_ATTEMPT_TIMEOUT, SSH_PORT};
use crate::guest::login_key::LoginKey;
use crate::memory_events::MemoryEvents;
use crate::run_dir::{self, RunDir};
use crate::runner::Runner;

const SSH_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the output of a runner may continue after its exit, because it has left a process behind.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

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
        let plan: Arc<SandboxPlan> = Arc::new(serde_json::from_str(&plan)?);

        let job = JobConnection { reports: Mutex::new(to_job), shutdown_request: Notify::new() };
        let read_requests = async {
            while from_job.read_u8().await.is_ok() {
                job.shutdown_request.notify_one();
            }
        };
        tokio::select! {
            () = read_requests => {}
            last = boot(&plan, &directory, dnsmasq, &job) => {
                let aborted = |error| SandboxReport::Aborted(format!("cannot set up the copy: {}", error_chain(&error)));
                job.send(last.unwrap_or_else(aborted)).await;
            }
        }
        Ok(())
    });

    // A check may be waiting for the guest agent, and dropping the runtime would wait for that check.
    runtime.shutdown_background();
    ended
}

/// The sandbox's connection to its job.
pub(super) struct JobConnection {
    reports: Mutex<OwnedWriteHalf>,
    shutdown_request: Notify,
}

impl JobConnection {
    pub(super) async fn send(&self, report: SandboxReport) {
        // If the job has exited, the sandbox is about to notice.
        _ = self.reports.lock().await.write_all(&protocol::line(&report)).await;
    }
}

/// Boots the copy, and returns the report of its end.
async fn boot(
    plan: &Arc<SandboxPlan>,
    directory: &Path,
    dnsmasq: &Path,
    job: &JobConnection,
) -> io::Result<SandboxReport> {
    let runner = Runner::of(&plan.system.unit.runner);
    let owner = AccountIds::lookup(&plan.account, Some(KVM_GROUP)).map_err(io::Error::other)?;
    console::log(format!("blixard test copy: booting {}", plan.system.unit.runner).as_bytes());

    let login = directory.join(attach::LOGIN_KEY);
    let public_key = if runner.expects_login_key() { Some(create_key(&login)?) } else { None };
    let addresses = network::create(&plan.system, owner.uid, dnsmasq)?;
    let guest_agent = if public_key.is_none() && runner.has_guest_agent() { Some(plan.work_dir.clone()) } else { None };
    let forwarded_ports = runner.script().forwarded_ports();
    let login_port = runner.login_port();
    let access = GuestAccess { addresses, guest_agent, login, login_port, forwarded_ports, ..GuestAccess::default() };

    let listener = directory::listen(directory, attach::SOCKET)?;
    listener.set_nonblocking(true)?;
    let listener = UnixListener::from_std(listener)?;

    let mut child = match hypervisor::start(plan, &owner, public_key) {
        Ok(child) => child,
        Err(error) => return Ok(report_of_failed_start(&error)),
    };
    let pid = child.id().and_then(|pid| Pid::from_raw(pid.try_into().ok()?)).expect("the child has not been awaited");

    let console = Arc::new(Output::new());
    let console_reader = std::sync::Mutex::new(ConsoleReader::new(Instant::now()));
    let keyboard = Mutex::new(child.stdin.take().expect("stdin is piped"));
    let server =
        AttachServer { addresses: access.addresses.clone(), login_port, console: Arc::clone(&console), keyboard };
    job.send(SandboxReport::Started { has_network: !access.addresses.is_empty() }).await;

    let examiner = Examiner { plan, access: &access, console: &console, console_reader: &console_reader, job };
    let observe = async {
        let examine = async { job.send(examiner.verdict().await).await };
        tokio::join!(server.run(listener), await_ssh(&access, job), examine, serve_shutdown(plan, owner, pid, job));
        std::future::pending().await
    };
    tokio::select! {
        exited = await_exit(child, &console, &console_reader) => Ok(exited?.into_report()),
        never = observe => never,
    }
}

/// Stores a new private key at `path`, and returns the public key. The copy's key does not open the original.
fn create_key(path: &Path) -> io::Result<String> {
    let key = LoginKey::generate().map_err(|_| io::Error::other("the random number generator failed"))?;
    run_dir::write_bytes(path, key.private.as_bytes()).map_err(io::Error::other)?;
    Ok(key.public)
}

fn report_of_failed_start(error: &RunnerStartError) -> SandboxReport {
    let cause = ErrorText::of(&**error).message;
    if hypervisor::is_unmet_need(error) {
        return SandboxReport::Aborted(unmet_need(&cause));
    }
    SandboxReport::Exited(TrialFailure {
        reason: format!("it cannot start: {cause}"),
        detail: cause,
        ..TrialFailure::default()
    })
}

/// Records the runner's output until it exits.
async fn await_exit(
    mut child: Child,
    console: &Output,
    console_reader: &std::sync::Mutex<ConsoleReader>,
) -> io::Result<RunnerExit> {
    let reader = || console_reader.lock().unwrap_or_else(PoisonError::into_inner);
    let messages = Output::new();
    let stdout =
        console.record(child.stdout.take().expect("stdout is piped"), |read| reader().read(read, Instant::now()));
    let stderr = messages.record(child.stderr.take().expect("stderr is piped"), |_| {});
    let mut recording = std::pin::pin!(async { tokio::join!(stdout, stderr) });
    let status = tokio::select! {
        status = child.wait() => {
            _ = tokio::time::timeout(DRAIN_TIMEOUT, recording).await;
            status
        }
        _ = &mut recording => child.wait().await,
    };

    reader().flush(Instant::now());
    let messages = last_lines(&messages.tail());
    for message in &messages {
        console::log(message.as_bytes());
    }

    let memory = MemoryEvents::of_own_unit();
    Ok(RunnerExit {
        status: status?,
        cause: reader().cause_at_exit(Instant::now()),
        has_exceeded_memory_limit: memory.has_oom_kill && memory.has_reached_limit,
        console: last_lines(&console.tail()),
        messages,
    })
}

async fn await_ssh(access: &GuestAccess, job: &JobConnection) {
    if access.addresses.is_empty() {
        return;
    }
    let port = exec::network_port(SSH_PORT, access.login_port);
    while exec::connect(&access.addresses, port, FIRST_ATTEMPT_TIMEOUT).await.is_err() {
        tokio::time::sleep(SSH_POLL_INTERVAL).await;
    }
    job.send(SandboxReport::Listening).await;
}

/// Shuts the guest down once the job requests that. A success is reported as the runner's exit.
async fn serve_shutdown(plan: &Arc<SandboxPlan>, owner: AccountIds, pid: Pid, job: &JobConnection) {
    job.shutdown_request.notified().await;

    let plan = Arc::clone(plan);
    let outcome = tokio::task::spawn_blocking(move || hypervisor::shut_down(&plan, &owner, pid)).await;
    let cause = outcome.expect("a panic aborts the process").unwrap_or_else(|error| {
        eprintln!("blixard test copy: cannot shut the guest down: {}", error_chain(&*error));
        ExitCause::NoShutdownRequest
    });
    if cause != ExitCause::Shutdown {
        job.send(SandboxReport::NotShutDown(cause)).await;
    }
}
