//! Periodic readiness and liveness checks of the guests on this host.
//!
//! A check of a guest starts only after the previous one of its kind has ended, so a slow guest gets fewer checks.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use blixard_model::command::InstancePhase;
use blixard_model::health::{CheckTarget, Health};
use blixard_model::types::{CheckMethod, HealthCheck, InstanceId};
use blixard_model::unit::{GuestAccess, Unready};
use http_body_util::Empty;
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde::{Deserialize, Serialize};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::task::AbortHandle;

pub(crate) mod failures;
mod forwarded;
mod liveness;
mod readiness;
mod serving;

pub use liveness::{LivenessChecks, Suppressed, Verdicts};
use readiness::GuestReadiness;

use crate::guest::exec::{self, ExecConnection, ExecError};
use crate::guest::units;
use crate::run_dir;

/// Exit statuses with which a command reports that the guest is still starting (`EX_TEMPFAIL`), or has started and is
/// broken (`EX_CONFIG`). The last line on standard error is then the complete reason. See `modules/guest/ready.sh`.
const STARTING: i32 = 75;
const BROKEN: i32 = 78;
/// How often the logs of an unready guest's units are saved. A rollback begins after 30 seconds at the earliest.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Why a check failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CheckError {
    #[error("{0} is unreachable: {1}")]
    Unreachable(HealthCheck, #[source] io::Error),
    #[error("{0} returned an invalid HTTP response: {1}")]
    NotHttp(HealthCheck, #[source] hyper::Error),
    #[error("{0} returned {1}")]
    HttpStatus(HealthCheck, hyper::StatusCode),
    #[error("{0} timed out after {seconds} s", seconds = .1.as_secs())]
    TimedOut(HealthCheck, Duration),
    #[error("{0} failed with {1}")]
    Failed(HealthCheck, #[source] ExecError),
    #[error("{0} failed: {1}")]
    NotRun(HealthCheck, #[source] ExecError),
    #[error("{0} cannot run: {1}; allow it there, or check with exec:true, tcp:// or http://")]
    Forbidden(HealthCheck, #[source] ExecError),
    #[error("{0}")]
    Starting(String),
    #[error("{0}")]
    Broken(String),
}

/// How a check has failed, without the details that differ between two runs of one guest.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CheckFailure {
    NoResponse,
    InvalidResponse,
    HttpStatus(u16),
    ExitStatus(i32),
    /// The guest names the units that are the cause.
    Units,
}

impl CheckError {
    pub const fn kind(&self) -> CheckFailure {
        match self {
            Self::NotHttp(..) => CheckFailure::InvalidResponse,
            Self::HttpStatus(_, status) => CheckFailure::HttpStatus(status.as_u16()),
            Self::Failed(_, ExecError::Failed { status, .. }) => CheckFailure::ExitStatus(*status),
            Self::Starting(_) | Self::Broken(_) => CheckFailure::Units,
            Self::Unreachable(..) | Self::TimedOut(..) | Self::Failed(..) | Self::NotRun(..) | Self::Forbidden(..) => {
                CheckFailure::NoResponse
            }
        }
    }

    fn from_command(check: &HealthCheck, error: ExecError) -> Self {
        match error {
            ExecError::Failed { status: STARTING, line } if !line.is_empty() => Self::Starting(line),
            ExecError::Failed { status: BROKEN, line } if !line.is_empty() => Self::Broken(line),
            ExecError::Failed { .. } => Self::Failed(check.clone(), error),
            ExecError::Forbidden(_) => Self::Forbidden(check.clone(), error),
            _ => Self::NotRun(check.clone(), error),
        }
    }

    /// Returns whether the guest has finished booting, and will not become ready by itself.
    pub const fn is_broken(&self) -> bool {
        matches!(self, Self::Broken(_) | Self::Forbidden(..))
    }

    /// Returns whether the guest accepted no connection, which is normal during boot.
    const fn is_unreachable(&self) -> bool {
        matches!(self, Self::Unreachable(..) | Self::NotRun(_, ExecError::NoAddress | ExecError::Unreachable(_)))
    }
}

/// Looks up the current endpoints of a guest on this host.
pub type FindGuest = Arc<dyn Fn(&InstanceId) -> GuestAccess + Send + Sync>;

/// The readiness and liveness checks of this host's guests.
pub struct HealthChecks {
    find: FindGuest,
    guests: BTreeMap<InstanceId, Probe<Option<Unready>>>,
    pub liveness: LivenessChecks,
    changes: watch::Sender<u64>,
}

/// A periodic check of one guest. Dropping it stops the check.
struct Probe<T> {
    target: CheckTarget,
    status: watch::Receiver<T>,
    task: AbortHandle,
}

impl<T> Drop for Probe<T> {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl HealthChecks {
    pub fn new(find: FindGuest) -> Self {
        let changes_tx = watch::Sender::new(0);
        Self {
            guests: BTreeMap::new(),
            liveness: LivenessChecks::new(find.clone(), changes_tx.clone()),
            find,
            changes: changes_tx,
        }
    }

    /// Sets the guests whose readiness is checked. A guest that the cluster considers ready stays ready until it fails
    /// several checks. A guest that was paused continues with the readiness that it had.
    pub fn set_targets(&mut self, wanted: BTreeMap<InstanceId, (CheckTarget, Health)>) {
        let mut before = std::mem::take(&mut self.guests);
        for (id, (target, health)) in wanted {
            let known = before.remove(&id);
            let probe = match known.filter(|known| known.target.check == target.check && known.target.run == target.run)
            {
                Some(known) if known.target == target => known,
                Some(known) => self.spawn(&id, target, known.status.borrow().clone()),
                None => {
                    let unready = readiness::initial(&target.check, self.last_phase(&id, health));
                    self.spawn(&id, target, unready)
                }
            };
            self.guests.insert(id, probe);
        }
    }

    /// Returns the phase in which a guest last executed.
    fn last_phase(&self, id: &InstanceId, health: Health) -> InstancePhase {
        let recorded = || run_dir::read(&(self.find)(id).readiness).ok().flatten();
        match health {
            Health::Ready => InstancePhase::Running,
            Health::Unready => InstancePhase::Unready,
            Health::Paused => recorded().unwrap_or(InstancePhase::Running),
            Health::WaitingForDisk => recorded().unwrap_or(InstancePhase::Starting),
            Health::Starting | Health::Reconfiguring | Health::Exited(_) | Health::Stopped => InstancePhase::Starting,
        }
    }

    fn spawn(&self, id: &InstanceId, target: CheckTarget, unready: Option<Unready>) -> Probe<Option<Unready>> {
        let (failure_tx, status) = watch::channel(unready.clone());
        let find = guest_locator(&self.find, id);
        let readiness = GuestReadiness::new(&target.check, target.timing, unready);
        save(&(self.find)(id).readiness, &readiness.phase());
        let checks = watch_readiness(target.clone(), find, readiness, failure_tx, self.changes.clone());
        let logs = save_unit_logs(guest_locator(&self.find, id), status.clone());
        let task = tokio::spawn(async { tokio::join!(checks, logs) });
        Probe { target, status, task: task.abort_handle() }
    }

    /// Returns the guests that are not ready.
    pub fn unready(&self) -> BTreeMap<InstanceId, Unready> {
        let unready =
            |(id, guest): (&InstanceId, &Probe<Option<Unready>>)| Some((id.clone(), guest.status.borrow().clone()?));
        self.guests.iter().filter_map(unready).collect()
    }

    /// Returns a counter that increases when a guest's readiness changes or a liveness verdict may have.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }
}

/// Returns a function that looks up a guest's endpoints. A bridge ages out an idle guest, and a re-created bridge has
/// no entries. The last known addresses are tried then, also by the next agent, and the guest's response
/// restores the entry.
fn guest_locator(find: &FindGuest, id: &InstanceId) -> impl Fn() -> GuestAccess + Send + 'static {
    let find = Arc::clone(find);
    let id = id.clone();
    let last = Mutex::new(Vec::new());
    move || {
        let mut ways = find(&id);
        let mut last = last.lock().unwrap_or_else(PoisonError::into_inner);
        if ways.addresses.is_empty() {
            if last.is_empty() {
                *last = run_dir::read(&ways.last_addresses).ok().flatten().unwrap_or_default();
            }
            ways.addresses.clone_from(&last);
        } else if *last != ways.addresses {
            last.clone_from(&ways.addresses);
            save(&ways.last_addresses, &*last);
        }
        ways
    }
}

/// Saves a value for the next agent. The checks of this agent do not depend on it. A host without a run directory has
/// empty paths.
fn save(path: &Path, value: &impl Serialize) {
    if !path.is_empty()
        && let Err(error) = run_dir::write(path, value)
    {
        tracing::debug!(error = blixard_sys::error_chain(&error), "cannot save the state of a health check");
    }
}

/// Checks a guest until the task is aborted, never twice at a time.
async fn watch_readiness(
    CheckTarget { check, timing, service_ports, .. }: CheckTarget,
    find: impl Fn() -> GuestAccess,
    mut readiness: GuestReadiness,
    failure_tx: watch::Sender<Option<Unready>>,
    changes_tx: watch::Sender<u64>,
) {
    loop {
        let began = Instant::now();
        let result = run_check(&check, &find, timing.timeout()).await;
        let ended = Instant::now();
        let serves = match (&result, &service_ports) {
            (Err(error), Some(ports)) => {
                let is_past_start = readiness.is_past_start(ended);
                serving::still_serves(&find(), error, is_past_start, ports, timing.timeout()).await
            }
            _ => false,
        };
        let pause = readiness.record(result, began, ended);
        if service_ports.is_some()
            && let Some(unready) = &mut readiness.unready
        {
            unready.serves = Some(serves);
        }

        if *failure_tx.borrow() != readiness.unready {
            save(&find().readiness, &readiness.phase());
            failure_tx.send_replace(readiness.unready.clone());
            changes_tx.send_modify(|count| *count += 1);
        }
        tokio::time::sleep(pause).await;
    }
}

/// Copies the logs of a guest's faulty units to its console whenever it stays unready, so that they outlive a rollback.
async fn save_unit_logs(find: impl Fn() -> GuestAccess, mut status: watch::Receiver<Option<Unready>>) {
    while status.wait_for(Option::is_some).await.is_ok() {
        if tokio::time::timeout(LOG_INTERVAL, status.wait_for(Option::is_none)).await.is_ok() {
            continue;
        }

        // A guest from a disk image keeps its own journal, and gets no command that its user has not declared.
        let access = find();
        if access.guest_agent.is_none() {
            units::log_to_console(&access).await;
        }
    }
}

pub(crate) async fn run_check(
    check: &HealthCheck,
    find: &impl Fn() -> GuestAccess,
    timeout: Duration,
) -> Result<(), CheckError> {
    let began = Instant::now();
    let port = match &check.method {
        CheckMethod::Tcp(port) | CheckMethod::Http(port, _) => *port,
        CheckMethod::Exec(command) => {
            let ran = exec::run(&find(), command, timeout, ExecConnection::Shared).await;
            return ran.map_err(|error| CheckError::from_command(check, error));
        }
    };
    let addresses = check.ip.map_or_else(|| find().addresses, |ip| vec![SocketAddr::new(ip, port)]);
    let connected = exec::connect(&addresses, port, timeout).await;
    let (stream, at) = connected.map_err(|source| CheckError::Unreachable(check.clone(), source))?;

    let remaining = timeout.saturating_sub(began.elapsed());
    if let CheckMethod::Http(_, path) = &check.method {
        let response = tokio::time::timeout(remaining, get(check, stream, at, path)).await;
        return response.map_err(|_| CheckError::TimedOut(check.clone(), timeout))?;
    }
    if forwarded::ends_on_this_host(&stream) && find().forwarded_ports.contains(&port) {
        let confirmed = forwarded::confirm(stream, remaining).await;
        return confirmed.map_err(|source| CheckError::Unreachable(check.clone(), source));
    }
    Ok(())
}

async fn get(check: &HealthCheck, stream: TcpStream, at: SocketAddr, path: &str) -> Result<(), CheckError> {
    let not_http = |source| CheckError::NotHttp(check.clone(), source);
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(not_http)?;
    let request = hyper::Request::get(path)
        .header(hyper::header::HOST, SocketAddr::new(at.ip(), at.port()).to_string())
        .header(hyper::header::USER_AGENT, "blixard")
        .body(Empty::<Bytes>::new())
        .expect("the path of a check is a valid URI");
    // The connection must be polled while the response is awaited. It closes when this function returns.
    let response = sender.send_request(request);
    tokio::pin!(response, connection);
    let response = tokio::select! {
        biased;
        response = &mut response => response,
        ended = &mut connection => match ended {
            Ok(()) => response.await,
            Err(error) => Err(error),
        },
    };
    let status = response.map_err(not_http)?.status();
    let is_ready = status.is_success() || status.is_redirection();
    if is_ready { Ok(()) } else { Err(CheckError::HttpStatus(check.clone(), status)) }
}

#[cfg(test)]
mod tests {
    use blixard_model::types::CheckTiming;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;
    use crate::guest::exec::FIRST_ATTEMPT_TIMEOUT;

    const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

    /// An address that only these tests use. On a shared address, another test could reuse a closed listener's port.
    const OWN_ADDRESS: &str = "127.0.0.77:0";

    /// Starts a fake guest that sends `response` on one connection. Its task returns the request.
    async fn guest(response: &'static str) -> (String, tokio::task::JoinHandle<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let at = listener.local_addr().unwrap().to_string();
        let request = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 500];
            let length = stream.read(&mut request).await.unwrap();
            stream.write_all(response.as_bytes()).await.unwrap();
            String::from_utf8(request[..length].to_vec()).unwrap()
        });
        (at, request)
    }

    async fn outcome(check: &str) -> String {
        match run_check(&check.parse().unwrap(), &GuestAccess::default, RESPONSE_TIMEOUT).await {
            Ok(()) => "ready".to_owned(),
            Err(error) => error.to_string(),
        }
    }

    #[tokio::test]
    async fn a_guest_is_ready_if_it_responds_with_success() {
        for (response, expected) in [
            ("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok", "ready"),
            ("HTTP/1.0 302 Found\r\nlocation: /login\r\n\r\n", "ready"),
            ("HTTP/1.1 503 Service Unavailable\r\ncontent-length: 0\r\n\r\n", "returned 503 Service Unavailable"),
            ("SSH-2.0-OpenSSH\r\n", "returned an invalid HTTP response"),
            ("", "returned an invalid HTTP response"),
        ] {
            let (at, request) = guest(response).await;
            let outcome = outcome(&format!("http://{at}/health?a=b")).await;
            assert!(outcome.contains(expected), "{response:?}: {outcome}");
            let request = request.await.unwrap();
            assert!(request.starts_with("GET /health?a=b HTTP/1.1\r\n") && request.contains(&at), "{request}");
        }
        let listener = TcpListener::bind(OWN_ADDRESS).await.unwrap();
        let at = listener.local_addr().unwrap();
        assert_eq!(outcome(&format!("tcp://{at}")).await, "ready", "a connection is enough");
        let found = || GuestAccess {
            addresses: vec!["127.0.0.9:0".parse().unwrap(), OWN_ADDRESS.parse().unwrap()],
            ..GuestAccess::default()
        };
        run_check(&format!("tcp://:{}", at.port()).parse().unwrap(), &found, RESPONSE_TIMEOUT).await.unwrap();
        // Bound but not listening, so no other test can listen there.
        let silent = tokio::net::TcpSocket::new_v4().unwrap();
        silent.bind(OWN_ADDRESS.parse().unwrap()).unwrap();
        let at = silent.local_addr().unwrap();
        assert!(outcome(&format!("tcp://{at}")).await.contains("is unreachable: "));
        let known = Mutex::new(vec![vec!["10.0.0.9:0".parse().unwrap()], Vec::new()]);
        let find: FindGuest =
            Arc::new(move |_| GuestAccess { addresses: known.lock().unwrap().remove(0), ..GuestAccess::default() });
        let find = guest_locator(&find, &"web-0".parse().unwrap());
        assert_eq!(find(), find(), "the bridge has forgotten it");
        for check in ["tcp://:80", "exec:true"] {
            let message = outcome(check).await;
            assert!(message.contains("the guest's address is not known to its host"), "{message}");
        }
    }

    #[tokio::test]
    async fn a_response_may_take_longer_than_a_connection() {
        let listener = TcpListener::bind(OWN_ADDRESS).await.unwrap();
        let check = format!("http://{}/", listener.local_addr().unwrap());
        let slow_guest = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let hung_up =
                tokio::time::timeout(FIRST_ATTEMPT_TIMEOUT * 3 / 2, stream.read_to_end(&mut Vec::new())).await;
            assert!(hung_up.is_err(), "the host gave up");
            stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.unwrap();
        };
        assert_eq!(tokio::join!(outcome(&check), slow_guest).0, "ready");
    }

    #[tokio::test]
    async fn a_starting_guest_is_ready_after_a_passed_check_and_a_running_guest_immediately() {
        let listener = TcpListener::bind(OWN_ADDRESS).await.unwrap();
        let check: HealthCheck = format!("tcp://{}", listener.local_addr().unwrap()).parse().unwrap();
        let id: InstanceId = "web-0".parse().unwrap();
        let target = CheckTarget { check, timing: CheckTiming::default(), run: 0, service_ports: None };
        let wanted = |health| BTreeMap::from([(id.clone(), (target.clone(), health))]);
        let mut checks = HealthChecks::new(Arc::new(|_| GuestAccess::default()));
        let mut changes = checks.changes();
        checks.set_targets(wanted(Health::Starting));
        assert!(!checks.unready()[&id].was_ready);
        changes.changed().await.unwrap();
        assert_eq!(checks.unready(), BTreeMap::new());
        checks.set_targets(BTreeMap::new());
        drop(listener);
        checks.set_targets(wanted(Health::Ready));
        assert_eq!(checks.unready(), BTreeMap::new(), "the agent has only started again");
        changes.changed().await.unwrap();
        let unready = checks.unready();
        assert!(unready[&id].was_ready && unready[&id].why.contains("is unreachable"), "{unready:?}");
        let timing = CheckTiming { failure_threshold: 9.try_into().ok(), ..target.timing };
        checks.set_targets([(id.clone(), (CheckTarget { timing, ..target }, Health::Starting))].into());
        assert_eq!(checks.unready(), unready, "other options do not make the guest subject to its start timeout");
    }

    #[tokio::test]
    async fn a_pause_does_not_change_whether_a_guest_is_or_was_ready_even_for_the_next_agent() {
        let dir = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind(OWN_ADDRESS).await.unwrap();
        let check = format!("tcp://{}", listener.local_addr().unwrap()).parse().unwrap();
        let id: InstanceId = "web-0".parse().unwrap();
        let target = CheckTarget { check, timing: CheckTiming::default(), run: 0, service_ports: None };
        let agent = |health| {
            let access = GuestAccess { readiness: dir.path().join("readiness"), ..GuestAccess::default() };
            let mut checks = HealthChecks::new(Arc::new(move |_| access.clone()));
            checks.set_targets([(id.clone(), (target.clone(), health))].into());
            checks
        };
        assert!(!agent(Health::WaitingForDisk).unready()[&id].was_ready, "there is no record");
        for health in [Health::Ready, Health::Unready, Health::Starting] {
            assert_eq!(agent(health).unready(), agent(Health::Paused).unready(), "{health:?}");
        }
        let passing = agent(Health::Paused);
        passing.changes().changed().await.unwrap();
        assert_eq!(agent(Health::Paused).unready(), BTreeMap::new());
    }

    #[tokio::test]
    async fn a_connection_may_take_longer_than_its_first_attempt() {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(OWN_ADDRESS.parse().unwrap()).unwrap();
        // Linux queues one connection more than the backlog, and then drops each SYN.
        let listener = socket.listen(0).unwrap();
        let at = listener.local_addr().unwrap();
        let _queued = TcpStream::connect(at).await.unwrap();
        let check = format!("tcp://{at}");
        let mut passed = std::pin::pin!(outcome(&check));
        let early = tokio::time::timeout(FIRST_ATTEMPT_TIMEOUT * 5 / 4, &mut passed).await;
        assert!(early.is_err(), "{early:?}");
        listener.accept().await.unwrap();
        assert_eq!(passed.await, "ready");
    }

    #[test]
    fn the_next_agent_knows_the_last_address_of_a_guest() {
        let dir = tempfile::tempdir().unwrap();
        let agent = |addresses| {
            let access = GuestAccess { addresses, last_addresses: dir.path().join("a"), ..GuestAccess::default() };
            let find: FindGuest = Arc::new(move |_| access.clone());
            guest_locator(&find, &"web-0".parse().unwrap())().addresses
        };
        assert_eq!(agent(vec!["[fe80::9%3]:0".parse().unwrap()]), agent(Vec::new()));
    }
}
