//! The per-host agent: wires up the subsystems, starts them, and shuts them down in order. Its threads are:
//!
//! | thread | work |
//! | --- | --- |
//! | `servers` | the connections to other servers, and the node's event loop |
//! | `log`, `store` | disk writes that are slow enough to be worth moving off the event loop |
//! | `snapshot`, `backup` | reading rows for a follower's snapshot or a user's backup |
//! | two tokio workers | everything else: API, web UI, metrics, units, reconciler, manifest |
//!
//! The `store`, `snapshot` and `backup` threads run at background CPU priority.

use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use blixard_cluster::pki::{CertificateClock, SecretError, Secrets};
use blixard_cluster::server::{self, Handle, LoopExit, NodeError};
use blixard_cluster::store::StoreError;
use blixard_cluster::transport::TransportError;
use blixard_cluster::wal::WalError;
use blixard_core::REPLACE_NODE_HINT;
use blixard_core::driver::{ELECTION_TICKS, RecoveredStateError};
use blixard_core::state::RowError;
use blixard_host::inventory;
use blixard_host::inventory::{InventoryError, MachineId};
use blixard_host::nix::{self, NixCommand, PeerFetcher};
use blixard_host::run_dir::{Account, FileError, RunDir};
use blixard_host::systemd::{self, HostUnits, Systemd, UnitsError};
use blixard_model::types::Level;
use blixard_sys::durable;
use sd_notify::NotifyState;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};

use crate::api::{self, AgentStage, ApiError};
use crate::config::{Config, ConfigError};
use crate::enrollment::EnrollmentError;
use crate::notifications::{Notifier, agent_failure};
use crate::telemetry::traces;
use crate::{telemetry, web};

mod api_certificate;
pub mod boot;
mod certificate_renewal;
mod data;
mod degraded;
mod file_access;
mod huge_pages;
mod inbound;
mod left_out;
mod local_instances;
mod machine;
mod peer_store;
mod ports;
pub mod recovery;
mod registration;
mod relay_facts;
mod resolver;
mod role;
mod runner_inventory;
mod runtime_thread;
mod uplinks;
mod watchdog;

use data::Data;
use machine::{MachineError, QuarantineReason};
use role::HostContext;
use runtime_thread::RuntimeThread;

/// Exit status after a disk or data error: `EX_IOERR` from `sysexits.h`.
pub const EXIT_DISK: u8 = 74;
/// Timeout for downloading a runner.
const RUNNER_DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(1800);

/// A fatal agent error.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    #[error("cannot start the agent")]
    Config(#[source] ConfigError),
    #[error("cannot start the agent")]
    Secret(#[source] SecretError),
    #[error(
        "cannot use the directory {path}\n\
         hint: check that root can write to it and that its disk is healthy and has free space, or configure another \
         directory"
    )]
    MakeDir { path: PathBuf, source: std::io::Error },
    #[error("cannot open the Raft log")]
    OpenWal(#[source] WalError),
    #[error("cannot open the store")]
    OpenStore(#[source] StoreError),
    #[error("cannot use this host's data")]
    Machine(#[source] MachineError),
    #[error(
        "the store {path} is missing, but its Raft log exists\n\
         hint: if the store was moved, move it back; otherwise {REPLACE_NODE_HINT}"
    )]
    StoreMissing { path: PathBuf },
    #[error("cannot load the state from {path}")]
    Load { path: PathBuf, source: RowError },
    #[error("cannot resume from the data in {path}")]
    Resume { path: PathBuf, source: RecoveredStateError },
    #[error("cannot join the cluster")]
    Enrollment(#[source] EnrollmentError),
    #[error("cannot detect this machine's CPUs, memory and disk")]
    Inventory(#[source] InventoryError),
    #[error("cannot read or write the boot ID")]
    Boot(#[source] FileError),
    #[error("cannot use systemd on this host")]
    Units(#[source] UnitsError),
    #[error("cannot serve connections from other hosts")]
    Transport(#[source] TransportError),
    #[error("cannot serve the API")]
    Api(#[source] ApiError),
    #[error(transparent)]
    Node(NodeError),
    #[error("cannot listen for signals")]
    Signals(#[source] std::io::Error),
}

impl AgentError {
    /// Returns whether a restart cannot help until an operator has repaired the disk or its data.
    fn is_disk_error(&self) -> bool {
        match self {
            // Another running agent holds the lock and owns the API socket.
            Self::OpenWal(WalError::Locked { .. }) | Self::OpenStore(StoreError::Locked { .. }) => false,
            Self::MakeDir { .. }
            | Self::OpenWal(_)
            | Self::OpenStore(_)
            | Self::Machine(_)
            | Self::StoreMissing { .. }
            | Self::Load { .. }
            | Self::Resume { .. }
            | Self::Enrollment(EnrollmentError::Persist(_) | EnrollmentError::Decode { .. })
            | Self::Node(_) => true,
            _ => false,
        }
    }

    /// Returns why the agent must not start with this host's data again, if the error shows that.
    fn quarantine_reason(&self) -> Option<QuarantineReason> {
        match self {
            // A restart would supersede the other agent in turn.
            Self::Node(NodeError::Superseded { .. }) => Some(QuarantineReason::Copied),
            // After a restart this server would vote before a leader could detect its outdated WAL again.
            Self::Node(NodeError::LostLog(_)) => Some(QuarantineReason::Outdated),
            _ => None,
        }
    }
}

/// Runs the agent until a signal or an error stops it; the last log line gives the cause.
///
/// `connect` is called once this host is a cluster member.
pub fn run<U: HostUnits, C>(config: &Path, options: AgentOptions, connect: impl Fn(Config) -> C) -> ExitCode
where
    C: Future<Output = Result<U, UnitsError>>,
{
    blixard_sys::memory::merge_on_free();
    telemetry::start();
    // Abort on any panic: a node with a broken invariant must not keep running on its remaining threads.
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        tracing::error!(error = %panic, "the agent is exiting because of a broken invariant");
        print(panic);
        std::process::abort();
    }));
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build();
    let runtime = runtime.expect("threads can be spawned at startup");
    runtime.block_on(run_service(config, options, connect))
}

/// Agent settings that are not user-configurable. Tests override them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AgentOptions {
    /// The newest feature level that the agent supports.
    pub max_level: Level,
    /// Interval between state consistency checks, in ticks of [`server::TICK`]. Skipped if nothing has changed.
    pub check_ticks: u64,
    /// See [`Settings::election_ticks`].
    pub election_ticks: u16,
    /// The clock used to issue, validate and renew certificates.
    pub clock: CertificateClock,
    /// The id of the machine that the agent runs on, if it has one.
    pub machine: Option<MachineId>,
}

impl AgentOptions {
    /// Returns the default options with this machine's id.
    pub fn for_this_machine() -> Self {
        Self { machine: inventory::machine_id(), ..Self::default() }
    }
}

impl Default for AgentOptions {
    /// Returns the production options, without a machine id.
    fn default() -> Self {
        Self {
            max_level: Level::NEWEST,
            check_ticks: 60_000,
            election_ticks: ELECTION_TICKS,
            clock: CertificateClock::default(),
            machine: None,
        }
    }
}

/// A control message for a running agent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Control {
    /// Transfer leadership and exit. Units keep running.
    Stop,
    /// Offer the manifest again.
    Reload,
}

async fn run_service<U: HostUnits, C>(path: &Path, options: AgentOptions, connect: impl Fn(Config) -> C) -> ExitCode
where
    C: Future<Output = Result<U, UnitsError>>,
{
    let config = match Config::load(path) {
        Ok(config) => config,
        Err(error) => return log_fatal(&AgentError::Config(error)),
    };
    let mut control = match signals() {
        Ok(control) => control,
        Err(error) => return log_fatal(&AgentError::Signals(error)),
    };

    let warn = |error| tracing::warn!(error = blixard_sys::error_chain(&error), "cannot export traces");
    if let Some(collector) = &config.traces {
        traces::start(collector.endpoint.as_str(), "blixard-agent", config.name().as_str()).unwrap_or_else(warn);
    }

    let started = Instant::now();
    let served = serve(config.clone(), options, connect, &mut control).await;
    if started.elapsed() >= agent_failure::RECOVERY_TIME {
        agent_failure::forget(&config);
    }
    traces::flush().await.unwrap_or_else(warn);

    let Err(error) = served else { return ExitCode::SUCCESS };
    let status = log_fatal(&error);
    if error.is_disk_error() {
        degraded::run(&config, &error, &mut control).await;
    }
    status
}

/// Logs a fatal error and returns its exit status.
fn log_fatal(error: &AgentError) -> ExitCode {
    // The error is part of the message: `journalctl` hides fields by default, and operators look for this line.
    tracing::error!("the agent is exiting: {}", blixard_sys::error_chain(error));
    if error.is_disk_error() { ExitCode::from(EXIT_DISK) } else { ExitCode::FAILURE }
}

/// Reads this host's cluster secrets. Returns `None` if it joins without the secret.
fn secrets(config: &Config) -> Result<Option<Secrets>, SecretError> {
    let next = config.cluster.next_secret_file.as_deref();
    config.cluster.secret_file.as_deref().map(|current| Secrets::read(current, next)).transpose()
}

/// Translates Unix signals into control messages. The channel closes after [`Control::Stop`].
fn signals() -> Result<mpsc::Receiver<Control>, std::io::Error> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hang_up = signal(SignalKind::hangup())?;
    let (sender, control) = mpsc::channel(8);
    tokio::spawn(async move {
        loop {
            let message = tokio::select! {
                _ = terminate.recv() => Control::Stop,
                _ = interrupt.recv() => Control::Stop,
                _ = hang_up.recv() => Control::Reload,
            };
            if sender.send(message).await.is_err() || message == Control::Stop {
                return;
            }
        }
    });
    Ok(control)
}

/// Connects to this host's systemd, with the unit settings from `config`.
///
/// # Errors
/// Fails if systemd is unreachable or rejects the subscription.
pub async fn systemd(config: Config) -> Result<Systemd<NixCommand>, UnitsError> {
    let account = |user: &str, group: &str| Account { user: user.to_owned(), group: group.to_owned() };
    let settings = systemd::UnitSettings {
        run_dir: config.node.run_dir.clone(),
        data_dir: config.node.data_dir.clone(),
        vms: account(&config.vms.user, &config.vms.group),
        tasks: account(config.tasks.user(), &config.tasks.group),
        bridge: config.vms.bridge.clone(),
        control_dir: PathBuf::from(blixard_host::run_dir::CONTROL_DIR),
        backups: config.backups.schedule(),
    };
    let list = config.manifest.as_ref().and_then(|manifest| manifest.store_paths.clone());
    let incoming = config.node.data_dir.join("incoming");
    if let Err(error) = nix::remove_partial_copies(&incoming) {
        tracing::warn!(%error, path = %incoming.display(), "cannot remove a partial copy");
    }
    let copies = Some(PeerFetcher::new(list, config.node.data_dir.join("runner-hashes"), incoming));
    Systemd::connect(settings, NixCommand::new(nix::ROOTS, RUNNER_DOWNLOAD_TIMEOUT, copies)).await
}

/// Runs the agent until it is stopped or fails. `connect` is called once this host is a cluster member.
///
/// # Errors
/// Returns the error that prevented startup or stopped the agent.
pub async fn serve<U, C>(
    config: Config,
    options: AgentOptions,
    connect: impl Fn(Config) -> C,
    control: &mut mpsc::Receiver<Control>,
) -> Result<(), AgentError>
where
    U: HostUnits,
    C: Future<Output = Result<U, UnitsError>>,
{
    let secrets = secrets(&config).map_err(AgentError::Secret)?;
    let data = open_data(&config)?;
    machine::check(&data.dir, options.machine.as_ref()).map_err(AgentError::Machine)?;

    let (stage, stages) = watch::channel(AgentStage::Starting);
    let socket = api::listen(&config.node.run_dir.join("api.sock")).map_err(AgentError::Api)?;
    let (stop_api, api_stopped) = tokio::sync::oneshot::channel::<()>();
    let service = api::ApiService::new(stages, secrets.clone());
    let notifier = Arc::new(Notifier::new(&config));
    service.set_notifier(Arc::clone(&notifier));

    let routes = web::routes(service.clone(), config.name().clone());
    let mut ports = ports::open(&config, &service, &routes);
    let api = tokio::spawn(api::serve(socket, routes.into(), async {
        let _ = api_stopped.await;
    }));

    let resolver = tokio::spawn(resolver::follow(RunDir::new(&config.node.run_dir)));
    let lease_thread = RuntimeThread::start("lease");
    let watchdog = watchdog::start(lease_thread.runtime());
    let mut host = HostContext {
        config,
        options,
        secrets,
        stage,
        api: service,
        notifier,
        manifest_problems: watch::Sender::default(),
        connect,
        units: None,
        watchdog,
        lease_thread,
    };
    let mut result = host.run(data, control).await;

    if let Err(AgentError::Node(NodeError::Removed { own, .. })) = &result {
        host.stop_all_units(*own, control).await;
    }
    if let Err(error) = &result
        && let Some(reason) = error.quarantine_reason()
    {
        result = machine::quarantine(&host.config.raft_dir(), reason).map_err(AgentError::Machine).and(result);
    }

    let _ = stop_api.send(());
    drop(host);
    resolver.abort();
    // Abort open client streams instead of waiting for them.
    api.abort();
    ports.shutdown().await;
    result
}

/// Creates this host's directories, and opens its data.
fn open_data(config: &Config) -> Result<Data, AgentError> {
    let raft_dir = config.raft_dir();
    make_dir(&config.node.data_dir, 0o755)?;
    make_dir(&config.node.run_dir, 0o755)?;
    // A sandboxed backup can write there only if the directory exists when it starts.
    make_dir(&RunDir::new(&config.node.run_dir).volume_jobs(), 0o700)?;
    make_dir(&raft_dir, 0o700)?;

    // Sync the parent so that a new directory entry survives a power failure. No lease is renewed until the data is
    // open, so both run in parallel.
    std::thread::scope(|scope| {
        let syncing = scope.spawn(|| durable::sync_directory(&config.node.data_dir));
        let data = Data::open(raft_dir);
        let synced = syncing.join().expect("a sync does not panic");
        synced.map_err(|source| AgentError::MakeDir { path: config.node.data_dir.clone(), source })?;
        data
    })
}

async fn stop(handle: &Handle, ended: &mut server::LoopExitReceiver) -> Result<LoopExit, AgentError> {
    notify(&[NotifyState::Stopping]);
    tracing::info!("stopping the agent; VMs keep running");
    handle.stop().await;
    ended.await.expect("the event loop reports its exit").map_err(AgentError::Node)
}

fn make_dir(path: &Path, mode: u32) -> Result<(), AgentError> {
    let result = std::fs::DirBuilder::new().recursive(true).mode(mode).create(path);
    result.map_err(|source| AgentError::MakeDir { path: path.to_owned(), source })
}

/// Sends a notification to systemd, if the agent runs under it.
fn notify(message: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(message) {
        tracing::warn!(%error, "cannot notify systemd of the agent's state");
    }
}

/// Waits for a stop. Reloads are ignored, because the files are read later anyway.
async fn wait_for_stop(control: &mut mpsc::Receiver<Control>) {
    while control.recv().await == Some(Control::Reload) {}
}
