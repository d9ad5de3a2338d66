//! Runs a host in successive roles: as a server with a WAL and state, or as a worker that follows a server.
//!
//! ```text
//!             promotion: update the enrollment, then start with an empty WAL
//!   worker ──────────────────────────────────────────────────────────────────────────▶ server
//!            ◀────────────────────────────────────────────────────────────────────────
//!             demotion: update the enrollment, then remove the WAL and state
//! ```
//! The stored enrollment changes first and the files follow, so a restart finds one role or the other. API requests
//! wait during the change. Units are unaffected: they are observed again, as after an agent restart.

use std::sync::Arc;

use blixard_cluster::pki::{self, Secrets};
use blixard_cluster::server::{self, CommonParts, Handle, LoopExit, LoopExitReceiver, Prefetcher, ServerParts};
use blixard_cluster::store::StateStore;
use blixard_cluster::transport::{self, MemberDirectory, Transport};
use blixard_core::driver::{Driver, DriverSettings};
use blixard_host::run_dir::RunDir;
use blixard_host::systemd::{HostUnits, UnitsError};
use blixard_model::types::{ClientId, Hash, NodeId, RaftId};
use sd_notify::NotifyState;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::api_certificate::ApiCertificate;
use super::certificate_renewal::{self, Renewer};
use super::data::{Data, ServerData};
use super::inbound::InboundHandler;
use super::local_instances::LocalInstances;
use super::peer_store::PeerStore;
use super::registration::start_reconciler;
use super::runtime_thread::RuntimeThread;
use super::{AgentError, AgentOptions, Control, boot, left_out, notify, stop, wait_for_stop};
use crate::api::{self, AgentStage};
use crate::config::Config;
use crate::enrollment::Enrollment;
use crate::notifications::{Notifier, agent_failure};
use crate::reconciler;
use crate::reconciler::lease::{HeldLease, LeaseRenewer};
use crate::reconciler::manifest_offer::{Offer, OfferTrigger};
use crate::reconciler::suspension;

/// What the reconciler shares with the renewal of the lease.
#[derive(Clone)]
pub struct LeaseLink {
    pub held: watch::Receiver<HeldLease>,
    /// Set once this boot is registered.
    pub registered: watch::Sender<bool>,
}

/// The parts of an agent that persist across role changes.
pub struct HostContext<U, F> {
    pub config: Config,
    pub options: AgentOptions,
    /// `None` on a host that joins without the cluster secret.
    pub secrets: Option<Secrets>,
    pub stage: watch::Sender<AgentStage>,
    /// This host's API, as served to other hosts.
    pub api: api::ApiService,
    pub notifier: Arc<Notifier>,
    /// Whether the cluster has refused this host's manifest.
    pub manifest_problems: watch::Sender<Vec<blixard_proto::api::Problem>>,
    pub connect: F,
    /// `None` until the first connection to systemd.
    pub units: Option<Arc<U>>,
    /// The node whose liveness feeds the systemd watchdog.
    pub watchdog: watch::Sender<Option<Handle>>,
    pub lease_thread: RuntimeThread,
}

impl<U, F, C> HostContext<U, F>
where
    U: HostUnits,
    F: Fn(Config) -> C,
    C: Future<Output = Result<U, UnitsError>>,
{
    /// Offers the manifest. Aborts any earlier offer, so that an old manifest is never proposed after a new one.
    fn offer(&self, handle: &Handle, trigger: OfferTrigger, offering: &mut JoinSet<()>) {
        offering.abort_all();
        let offer = Offer { handle: handle.clone(), api: self.api.clone(), config: self.config.clone() };
        offering.spawn(offer.run(trigger, self.manifest_problems.clone()));
    }

    /// Runs this host in successive roles until the agent is stopped or fails.
    pub async fn run(&mut self, mut data: Data, control: &mut mpsc::Receiver<Control>) -> Result<(), AgentError> {
        while let Some(next) = Box::pin(self.run_role(data, control)).await? {
            data = next;
        }
        Ok(())
    }

    /// Stops all VMs and tasks after this host was removed from the cluster, because they may be running elsewhere.
    /// Returns when they have stopped, or when the agent is stopped.
    pub async fn stop_all_units(&mut self, own: NodeId, control: &mut mpsc::Receiver<Control>) {
        let reason = "this host was removed from the cluster, and its VMs and tasks are being stopped".to_owned();
        self.stage.send_replace(AgentStage::Failed(reason));
        crate::network::leave(&RunDir::new(&self.config.node.run_dir));
        let cleared = async {
            match connect_units(self.units.clone(), &self.connect, &self.config, &self.api).await {
                Ok(units) => reconciler::stop_all(own, &units).await,
                Err(error) => {
                    tracing::error!(error = blixard_sys::error_chain(&error), "cannot stop this host's VMs and tasks");
                }
            }
        };
        tokio::select! {
            () = cleared => {}
            () = wait_for_stop(control) => {}
        }
    }

    /// Runs this host in its current role. Returns the data for the next role, or `None` on shutdown.
    async fn run_role(
        &mut self,
        mut data: Data,
        control: &mut mpsc::Receiver<Control>,
    ) -> Result<Option<Data>, AgentError> {
        let Self { config, options, secrets, .. } = &*self;
        let (directory, directories) = watch::channel(Arc::default());
        let stored = data.enrollment.as_deref().and_then(Enrollment::stored_cluster);
        let inbound = Arc::new(InboundHandler::new(secrets.clone(), options.clock, stored, self.api.clone()));
        let settings = transport::TransportSettings {
            listen: config.node.listen,
            own: config.advertised(),
            servers: config.servers().to_vec(),
            secrets: secrets.clone(),
            clock: options.clock,
        };
        let servers = RuntimeThread::start("servers");
        let transport = servers.run(Transport::start(settings, inbound.clone(), directories.clone())).await;
        let transport = Arc::new(transport.map_err(AgentError::Transport)?);
        // Signal readiness now, so that dependent units do not wait for other hosts.
        notify(&[NotifyState::Ready]);

        let on_wait = |reason| _ = self.stage.send_replace(AgentStage::Waiting(reason));
        let stored = data.enrollment.take();
        let has_rebooted = stored.is_some() && !boot::file(&config.node.run_dir).exists();
        let enrollment = tokio::select! {
            // A member that must stop already does so in order, renewing its lease while it closes its store.
            biased;
            enrollment = Enrollment::load_or_enroll(config, secrets.as_ref(), &mut data.store, stored, options.max_level, on_wait) => {
                enrollment.map_err(AgentError::Enrollment)?
            }
            () = wait_for_stop(control) => return Ok(None),
        };
        let identity = certificate_renewal::load_identity(&data.dir, &enrollment.identity);
        // The old servers may still have a quorum, and would start VMs that now run elsewhere. Only a host that runs
        // nothing yet is held, so that a recovery by mistake stops no VM.
        if has_rebooted {
            let members = match &data.replica {
                Some(replica) if replica.state.cluster().is_some() => server::directory_of(&replica.state),
                _ => enrollment.members.clone(),
            };
            let found = transport.find_later_epoch(&identity, &members).await;
            if let Some(reason) = left_out::reason(&data.dir, found) {
                transport.shutdown().await;
                tracing::error!("no VM is started: {reason}");
                self.stage.send_replace(AgentStage::Failed(reason.clone()));
                tokio::select! {
                    () = agent_failure::report(config, &reason) => {}
                    () = wait_for_stop(control) => return Ok(None),
                }
                wait_for_stop(control).await;
                return Ok(None);
            }
        }
        transport.become_member(&identity, enrollment.raft).map_err(AgentError::Transport)?;
        let dir = data.dir.clone();
        let clock = options.clock;
        directory.send_replace(Arc::new(enrollment.members.clone()));
        let common = CommonParts {
            node: enrollment.identity.node,
            client: ClientId(u128::from_be_bytes(pki::random())),
            supported_level: options.max_level,
            transport: transport.clone(),
            directory,
        };
        if enrollment.raft.is_none() {
            data.discard_replica()?;
        }
        let (store, (handle, ended)) = if let Some(raft) = enrollment.raft {
            let parts = self.parts(&enrollment, raft, data, common)?;
            (None, servers.run(async { server::start(parts) }).await)
        } else {
            let spent = enrollment.last_raft_id;
            (Some(data.store), servers.run(async move { blixard_cluster::worker::follow(common, spent) }).await)
        };
        inbound.open(handle.clone(), enrollment.identity.cluster);
        self.watchdog.send_replace(Some(handle.clone()));
        tracing::info!(node = %enrollment.identity.node, cluster = %enrollment.identity.cluster, raft = ?enrollment.raft, "this host is a cluster member");

        let mut renewing = JoinSet::new();
        if self.config.web.is_some() {
            let dir = dir.clone();
            let api = self.api.clone();
            let inbound = inbound.clone();
            let transport = transport.clone();
            renewing.spawn(ApiCertificate { dir, clock, api, inbound, transport }.run());
        }
        let relay_file = RunDir::new(&self.config.node.run_dir).relay_identity();
        let renewer = Renewer { dir, relay_file, clock, handle: handle.clone(), inbound, transport: transport.clone() };
        renewing.spawn(renewer.run(identity));
        renewing.spawn(transport.clone().watch_epochs());
        let mut lease_tasks = JoinSet::new();
        let lease = self.start_lease_renewal(&handle, &mut lease_tasks).await;
        let role_state = RoleState { handle, ended, enrollment, store, directories, lease };
        let result = self.supervise(role_state, control).await;
        self.watchdog.send_replace(None);
        // The next role's renewer writes the same file.
        renewing.shutdown().await;
        // The change takes dozens of syncs, so the lease is renewed until it is complete.
        let next = match result {
            Ok(Some(enrollment)) => self.change_role(&enrollment).await.map(Some),
            stopped => stopped.map(|_| None),
        };
        lease_tasks.shutdown().await;
        transport.shutdown().await;
        next
    }

    /// Replaces the on-disk data with that of the role in `enrollment`.
    async fn change_role(&mut self, enrollment: &Enrollment) -> Result<Data, AgentError> {
        self.stage.send_replace(AgentStage::ChangingRole);
        tracing::info!(node = %enrollment.identity.node, raft = ?enrollment.raft, "this host's role has changed");
        Data::reset(self.config.raft_dir(), &enrollment.encode(&self.config)).await
    }

    /// Builds the parts of a server's event loop from the on-disk data.
    fn parts(
        &self,
        enrollment: &Enrollment,
        raft: RaftId,
        data: Data,
        common: CommonParts,
    ) -> Result<ServerParts, AgentError> {
        let Data { dir, store, replica, .. } = data;
        let ServerData { wal, recovered, state } = replica.expect("a server's data includes a replica");
        if state.cluster().is_some() {
            common.directory.send_replace(Arc::new(server::directory_of(&state)));
        }

        let seed = u64::from_be_bytes(pki::random());
        let AgentOptions { election_ticks, check_ticks, .. } = self.options;
        let settings = DriverSettings { election_ticks, ..DriverSettings::new(raft, seed) };
        let driver = Driver::new(settings, recovered).map_err(|source| AgentError::Resume { path: dir, source })?;

        let bootstrap = if state.cluster().is_none() { enrollment.bootstrap_command.clone() } else { None };
        let level_raise_delay_ticks = server::ticks_of(self.config.cluster.raise_level_after_seconds);
        let prefetcher = Prefetcher::new(Arc::new(PeerStore::new(self.config.name(), &self.api)));
        Ok(ServerParts {
            common,
            raft,
            driver,
            wal,
            store,
            state,
            bootstrap,
            consistency_check_ticks: check_ticks,
            level_raise_delay_ticks,
            prefetcher,
        })
    }

    /// Supervises a member and handles control messages until it is stopped, changes role or fails.
    async fn supervise(
        &mut self,
        role_state: RoleState,
        control: &mut mpsc::Receiver<Control>,
    ) -> Result<Option<Enrollment>, AgentError> {
        let RoleState { handle, mut ended, mut enrollment, mut store, mut directories, lease } = role_state;
        if store.is_some() {
            self.stage.send_replace(AgentStage::Worker(handle.clone()));
        }

        let mut tasks = JoinSet::new();
        let mut offering = JoinSet::new();
        tasks.spawn(Arc::clone(&self.notifier).run(handle.clone(), self.api.clone()));

        // The steps of the startup run within the loop, so that a stop or a failure can interrupt them.
        let config = self.config.clone();
        let initial_enrollment = enrollment.clone();
        let founded = handle.wait_for_cluster();
        let api = self.api.clone();
        let supported = wait_for_supported_level(&handle, &config, &api);
        let connected = connect_units(self.units.clone(), &self.connect, &config, &self.api);
        let same_cluster = initial_enrollment.check_cluster(&config, self.secrets.as_ref());
        tokio::pin!(same_cluster, founded, supported, connected);
        let mut is_cluster_checked = false;
        let mut is_member = false;
        let mut is_supported = false;
        let mut is_connected = false;
        let mut is_reconciling = false;
        let mut first_trigger = OfferTrigger::Start;

        let result = loop {
            tokio::select! {
                result = &mut ended => break result.expect("the event loop reports its exit").map_err(AgentError::Node),
                same = &mut same_cluster, if !is_cluster_checked => match same {
                    Ok(()) => is_cluster_checked = true,
                    Err(error) => break stop(&handle, &mut ended).await.and(Err(AgentError::Enrollment(error))),
                },
                known = &mut founded, if !is_member => {
                    is_member = true;
                    // If the event loop exited instead, `ended` yields the cause.
                    if known.is_ok() && store.is_none() {
                        self.stage.send_replace(AgentStage::Member(handle.clone()));
                    }
                }
                waited = &mut supported, if is_member && !is_supported => {
                    is_supported = true;
                    if let Err(error) = waited {
                        break stop(&handle, &mut ended).await.and(Err(error));
                    }
                    self.offer(&handle, first_trigger, &mut offering);
                }
                // The API needs the units at an outdated level too, as for `doctor` and `logs`.
                units = &mut connected, if is_member && !is_connected => {
                    is_connected = true;
                    match units {
                        Ok(units) => self.units = Some(units),
                        Err(error) => break stop(&handle, &mut ended).await.and(Err(AgentError::Units(error))),
                    }
                }
                () = std::future::ready(()), if is_supported && is_connected && !is_reconciling => {
                    is_reconciling = true;
                    let units = self.units.clone().expect("the units are connected");
                    if let Err(error) = start_reconciler(self, &handle, units, lease.clone(), &mut tasks) {
                        break stop(&handle, &mut ended).await.and(Err(error));
                    }
                }
                changed = directories.changed(), if store.is_some() => if changed.is_ok() {
                    enrollment.members = directories.borrow_and_update().as_ref().clone();
                    let store = store.as_mut().expect("this branch is enabled only with a store");
                    if let Err(error) = enrollment.persist(&config, store) {
                        break stop(&handle, &mut ended).await.and(Err(AgentError::Enrollment(error)));
                    }
                },
                message = control.recv() => match message {
                    Some(Control::Stop) | None => {
                        handle.announce_stop();
                        // Closing takes several syncs, so a worker does it while its lease is still renewed.
                        if let Some(store) = store.take() {
                            store.close().await;
                        }
                        break stop(&handle, &mut ended).await;
                    }
                    Some(Control::Reload) if is_supported => self.offer(&handle, OfferTrigger::Reload, &mut offering),
                    Some(Control::Reload) if is_member => first_trigger = OfferTrigger::Reload,
                    // The first offer reads the new manifest anyway.
                    Some(Control::Reload) => {}
                },
            }
        };

        tasks.shutdown().await;
        offering.shutdown().await;

        let servers = directories.borrow().servers_and(enrollment.identity.node);
        let end = result?;
        if end != LoopExit::Stopped {
            // Wait for in-flight requests: their responses arrive on connections that are about to close.
            handle.wait_for_proposals().await;
        }
        Ok(match end {
            LoopExit::Stopped => None,
            LoopExit::Promoted(raft) => Some(enrollment.promoted(raft)),
            LoopExit::Demoted => Some(enrollment.demoted(servers)),
        })
    }

    /// Starts lease renewal.
    async fn start_lease_renewal(&self, handle: &Handle, tasks: &mut JoinSet<()>) -> LeaseLink {
        let (registered, is_registered) = watch::channel(false);
        let machine = self.options.machine.as_ref().map(|machine| Hash::of(machine.as_str().as_bytes()));
        let (renewer, held) = LeaseRenewer::new(handle.clone(), &self.config, machine, is_registered).await;
        tasks.spawn_on(renewer.run(), self.lease_thread.runtime());
        tasks.spawn_on(suspension::show(held.clone(), self.api.clone()), self.lease_thread.runtime());
        tasks.spawn(suspension::report(held.clone(), handle.clone()));
        LeaseLink { held, registered }
    }
}

/// Waits while the cluster's feature level is outdated; see [`blixard_core::upgrade`]. The manifest is offered, and the
/// host is registered and reconciled, only afterwards.
async fn wait_for_supported_level(handle: &Handle, config: &Config, api: &api::ApiService) -> Result<(), AgentError> {
    // Meanwhile, the boot ID lets `status` show that this host's VMs have ended with a reboot.
    api.set_boot(boot::boot(&config.node.run_dir).map_err(AgentError::Boot)?);
    handle.await_level(handle.minimum_level()).await;
    Ok(())
}

/// Returns this host's units. The first call connects to systemd and makes the units available to the API.
async fn connect_units<U, F, C>(
    known: Option<Arc<U>>,
    connect: &F,
    config: &Config,
    api: &api::ApiService,
) -> Result<Arc<U>, UnitsError>
where
    U: HostUnits,
    F: Fn(Config) -> C,
    C: Future<Output = Result<U, UnitsError>>,
{
    if let Some(units) = known {
        return Ok(units);
    }
    let units = Arc::new(connect(config.clone()).await?);
    api.set_instances(Arc::new(LocalInstances { units: units.clone(), config: config.clone() }));
    units.set_peers(Arc::new(PeerStore::new(config.name(), api)));
    Ok(units)
}

/// The state of a member in its current role.
struct RoleState {
    handle: Handle,
    ended: LoopExitReceiver,
    enrollment: Enrollment,
    /// A worker's store, which holds its enrollment. On a server, the event loop owns the store.
    store: Option<StateStore>,
    directories: watch::Receiver<Arc<MemberDirectory>>,
    lease: LeaseLink,
}
