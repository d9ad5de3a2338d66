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
use blixard_cluster::store::Store;
use blixard_cluster::transport::{self, Directory, Transport};
use blixard_core::driver::{Driver, Settings};
use blixard_core::types::{ClientId, Hash, NodeId, RaftId};
use blixard_host::systemd::{Units, UnitsError};
use sd_notify::NotifyState;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::api_certificate::ApiCertificate;
use super::certificate_renewal::{self, Renewer};
use super::consensus_thread::ServerThread;
use super::data::{Data, Replica};
use super::inbound::Inward;
use super::local_instances::Reached;
use super::peer_store::Others;
use super::registration::start_worker;
use super::{AgentError, Told, Traits, notify, offer, stop, stopped};
use crate::api::{self, Stage};
use crate::config::Config;
use crate::enrollment::Seat;
use crate::reconciler;
use crate::reconciler::lease::{self, HeldLease};
use crate::reconciler::manifest_offer::Occasion;

/// The parts of an agent that persist across role changes.
pub struct Host<U, F> {
    pub config: Config,
    pub traits: Traits,
    /// `None` on a host that joins without the cluster secret.
    pub secrets: Option<Secrets>,
    pub stage: watch::Sender<Stage>,
    /// This host's API, as served to other hosts.
    pub api: api::Service,
    pub connect: F,
    /// `None` until the first connection to systemd.
    pub units: Option<Arc<U>>,
    /// The node whose liveness feeds the systemd watchdog.
    pub watchdog: watch::Sender<Option<Handle>>,
}

impl<U, F, C> Host<U, F>
where
    U: Units,
    F: Fn(Config) -> C,
    C: Future<Output = Result<U, UnitsError>>,
{
    /// Runs this host in successive roles until the agent is stopped or fails.
    pub async fn run(&mut self, mut data: Data, told: &mut mpsc::Receiver<Told>) -> Result<(), AgentError> {
        let dir = data.dir.clone();
        loop {
            let Some(seat) = Box::pin(self.live(data, told)).await? else { return Ok(()) };
            self.stage.send_replace(Stage::Changing);
            tracing::info!(node = %seat.identity.node, raft = ?seat.raft, "this host's role has changed");
            data = Data::begin_anew(dir.clone(), &seat.encode(&self.config)).await?;
        }
    }

    /// Stops all VMs and tasks after this host was removed from the cluster, because they may be running elsewhere.
    /// Returns when they have stopped, or when the agent is stopped.
    pub async fn clear(&mut self, own: NodeId, told: &mut mpsc::Receiver<Told>) {
        let reason = "this host was removed from the cluster, and its VMs and tasks are being stopped".to_owned();
        self.stage.send_replace(Stage::Broken(reason));
        let cleared = async {
            match reached(self.units.clone(), &self.connect, &self.config, &self.api).await {
                Ok(units) => reconciler::clear(own, &units).await,
                Err(error) => {
                    tracing::error!(error = blixard_sys::error_chain(&error), "cannot stop this host's VMs and tasks");
                }
            }
        };
        tokio::select! {
            () = cleared => {}
            () = stopped(told) => {}
        }
    }

    /// Runs this host in its current role. Returns the enrollment for the next role, or `None` on shutdown.
    async fn live(&mut self, mut data: Data, told: &mut mpsc::Receiver<Told>) -> Result<Option<Seat>, AgentError> {
        let Self { config, traits, secrets, .. } = &*self;
        let (directory, directories) = watch::channel(Arc::default());
        let kept = data.kept.as_deref().and_then(Seat::cluster_of);
        let inward = Arc::new(Inward::new(secrets.clone(), traits.clock, kept, self.api.clone()));
        let settings = transport::Settings {
            listen: config.node.listen,
            own: config.own(),
            servers: config.servers().to_vec(),
            secrets: secrets.clone(),
            clock: traits.clock,
        };
        let servers = ServerThread::start();
        let transport = servers.run(Transport::start(settings, inward.clone(), directories.clone())).await;
        let transport = Arc::new(transport.map_err(AgentError::Transport)?);
        // Signal readiness now, so that dependent units do not wait for other hosts.
        notify(&[NotifyState::Ready]);

        let tell = |reason| _ = self.stage.send_replace(Stage::Waiting(reason));
        let kept = data.kept.take();
        let seat = tokio::select! {
            seat = Seat::take(config, secrets.as_ref(), &mut data.store, kept, traits.understands, tell) => {
                seat.map_err(AgentError::Seat)?
            }
            () = stopped(told) => return Ok(None),
        };
        let identity = certificate_renewal::newest(&data.dir, &seat.identity);
        transport.become_member(&identity, seat.raft).map_err(AgentError::Transport)?;
        let (dir, clock) = (data.dir.clone(), traits.clock);
        directory.send_replace(Arc::new(seat.members.clone()));
        let common = CommonParts {
            node: seat.identity.node,
            client: ClientId(u128::from_be_bytes(pki::random())),
            supported_level: traits.understands,
            transport: transport.clone(),
            directory,
        };
        if seat.raft.is_none() {
            data.give_up_replica()?;
        }
        let (store, (handle, ended)) = if let Some(raft) = seat.raft {
            let parts = self.parts(&seat, raft, data, common)?;
            (None, servers.run(async { server::start(parts) }).await)
        } else {
            let spent = seat.spent;
            (Some(data.store), servers.run(async move { blixard_cluster::worker::follow(common, spent) }).await)
        };
        inward.open(handle.clone(), seat.identity.cluster);
        self.watchdog.send_replace(Some(handle.clone()));
        tracing::info!(node = %seat.identity.node, cluster = %seat.identity.cluster, raft = ?seat.raft, "this host is a member");

        let mut renewing = JoinSet::new();
        if self.config.web.is_some() {
            let (dir, api, inward, transport) = (dir.clone(), self.api.clone(), inward.clone(), transport.clone());
            renewing.spawn(ApiCertificate { dir, clock, api, inward, transport }.run());
        }
        let renewer = Renewer { dir, clock, handle: handle.clone(), inward, transport: transport.clone() };
        renewing.spawn(renewer.run(identity));
        let life = Life { handle, ended, seat, store, directories };
        let result = self.attend(life, told).await;
        self.watchdog.send_replace(None);
        // The next role's renewer writes the same file.
        renewing.shutdown().await;
        transport.shutdown().await;
        result
    }

    /// Builds the parts of a server's event loop from the on-disk data.
    fn parts(&self, seat: &Seat, raft: RaftId, data: Data, common: CommonParts) -> Result<ServerParts, AgentError> {
        let Data { dir, store, replica, .. } = data;
        let Replica { log, recovered, state } = replica.expect("a server's data has one");
        if state.cluster().is_some() {
            common.directory.send_replace(Arc::new(server::directory_of(&state)));
        }
        let seed = u64::from_be_bytes(pki::random());
        let Traits { election_ticks, heartbeat_ticks, check_ticks, .. } = self.traits;
        let level_ticks = server::ticks_of(self.config.cluster.raise_level_after_seconds);
        let settings = Settings { election_ticks, heartbeat_ticks, ..Settings::new(raft, seed) };
        let driver = Driver::new(settings, recovered).map_err(|source| AgentError::Resume { path: dir, source })?;
        let founding = seat.founding.clone().filter(|_| state.cluster().is_none());
        let ahead = Prefetcher::new(Arc::new(Others::of(self.config.name(), &self.api)));
        Ok(ServerParts {
            common,
            raft,
            driver,
            wal: log,
            store,
            state,
            bootstrap: founding,
            consistency_check_ticks: check_ticks,
            level_raise_delay_ticks: level_ticks,
            prefetcher: ahead,
        })
    }

    /// Supervises a member and handles control messages until it is stopped, changes role or fails.
    async fn attend(&mut self, life: Life, told: &mut mpsc::Receiver<Told>) -> Result<Option<Seat>, AgentError> {
        let Life { handle, mut ended, mut seat, mut store, mut directories } = life;
        if store.is_some() {
            self.stage.send_replace(Stage::Worker(handle.clone()));
        }
        let (mut tasks, mut offering) = (JoinSet::new(), JoinSet::new());
        let (config, connect) = (self.config.clone(), &self.connect);
        let lease = self.keep_lease(&handle, &mut tasks).await;
        let (founded, connected) =
            (handle.wait_for_cluster(), reached(self.units.clone(), connect, &config, &self.api));
        let of_now = seat.clone();
        let same_cluster = of_now.check_cluster(&config, self.secrets.as_ref());
        tokio::pin!(same_cluster, founded, connected);
        let (mut checked, mut is_member, mut works) = (false, false, false);
        let result = loop {
            tokio::select! {
                result = &mut ended => break result.expect("the loop says how it ended").map_err(AgentError::Node),
                same = &mut same_cluster, if !checked => match same {
                    Ok(()) => checked = true,
                    Err(error) => break stop(&handle, &mut ended).await.and(Err(AgentError::Seat(error))),
                },
                known = &mut founded, if !is_member => {
                    is_member = true;
                    // If the event loop exited instead, `ended` yields the cause.
                    if known.is_ok() {
                        if store.is_none() {
                            self.stage.send_replace(Stage::Member(handle.clone()));
                        }
                        offer(&config, &handle, Occasion::Start, &mut offering);
                    }
                }
                units = &mut connected, if is_member && !works => {
                    works = true;
                    let started = match units {
                        Ok(units) => {
                            self.units = Some(units.clone());
                            start_worker(self, &handle, (units, lease.clone()), &mut tasks)
                        }
                        Err(error) => Err(AgentError::Units(error)),
                    };
                    if let Err(error) = started {
                        break stop(&handle, &mut ended).await.and(Err(error));
                    }
                }
                changed = directories.changed(), if store.is_some() => if changed.is_ok() {
                    seat.members = directories.borrow_and_update().as_ref().clone();
                    let store = store.as_mut().expect("it is there, or this isn't waited for");
                    if let Err(error) = seat.keep(&config, store) {
                        break stop(&handle, &mut ended).await.and(Err(AgentError::Seat(error)));
                    }
                },
                news = told.recv() => match news {
                    Some(Told::Stop) | None => break stop(&handle, &mut ended).await,
                    Some(Told::Reload) => offer(&config, &handle, Occasion::Reload, &mut offering),
                },
            }
        };
        tasks.shutdown().await;
        offering.shutdown().await;
        let servers = directories.borrow().servers_and(seat.identity.node);
        let end = result?;
        if end != LoopExit::Stopped {
            // Wait for in-flight requests: their responses arrive on connections that are about to close.
            handle.wait_for_proposals().await;
        }
        Ok(match end {
            LoopExit::Stopped => None,
            LoopExit::Promoted(raft) => Some(seat.enlisted(raft)),
            LoopExit::Demoted => Some(seat.dismissed(servers)),
        })
    }

    /// Starts lease renewal. Returns the lease state and a sender for signalling that this boot is registered.
    async fn keep_lease(
        &self,
        handle: &Handle,
        tasks: &mut JoinSet<()>,
    ) -> (watch::Receiver<HeldLease>, watch::Sender<bool>) {
        let (registered, is_registered) = watch::channel(false);
        let machine = self.traits.machine.as_ref().map(|machine| Hash::of(machine.as_str().as_bytes()));
        let held = lease::keep(handle.clone(), &self.config.node.run_dir, machine, is_registered, tasks).await;
        (held, registered)
    }
}

/// Returns this host's units. The first call connects to systemd and makes the units available to the API.
async fn reached<U, F, C>(
    known: Option<Arc<U>>,
    connect: &F,
    config: &Config,
    api: &api::Service,
) -> Result<Arc<U>, UnitsError>
where
    U: Units,
    F: Fn(Config) -> C,
    C: Future<Output = Result<U, UnitsError>>,
{
    if let Some(units) = known {
        return Ok(units);
    }
    let units = Arc::new(connect(config.clone()).await?);
    api.reach(Box::new(Reached { units: units.clone(), config: config.clone() }));
    units.set_peers(Arc::new(Others::of(config.name(), api)));
    Ok(units)
}

/// The state of a member in its current role.
struct Life {
    handle: Handle,
    ended: LoopExitReceiver,
    seat: Seat,
    /// A worker's store, which holds its enrollment. On a server, the event loop owns the store.
    store: Option<Store>,
    directories: watch::Receiver<Arc<Directory>>,
}
