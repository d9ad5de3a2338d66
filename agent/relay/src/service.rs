//! The relay's process: reads the orders, keeps a thread for each instance, and serves the two sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader, Read as _};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsFd as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use blixard_host::relay::{ControlRequest, ControlResponse, OrdersFile, is_primary, write_line};
use blixard_host::run_dir;
use blixard_model::limits;
use blixard_model::migration::{MigrationFailure, MigrationOrders, MigrationStep};
use blixard_model::replication::{CopyMode, Denial, ReplicationOrder};
use blixard_model::types::{Attempt, Hash, InstanceId, NodeId};
use blixard_sys::{error_chain, input};
use rustix::event::{PollFd, PollFlags};
use rustix::net::{SendFlags, send};

use crate::channel::Channel;
use crate::handoff::Handoff;
use crate::mailbox::{IncomingPrimary, Mailbox, ReplicationInbox};
use crate::migration::{self, Migrator};
use crate::primary::nbd::NbdServer;
use crate::standby::StandbyCopyError;
use crate::worker::Worker;
use crate::{RelaySettings, wire};

/// The relay exits after it has had nothing to do for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Replaces it while a former primary may yet become a standby, which takes longer if the new primary is lost.
const HANDOFF_TIMEOUT: Duration = Duration::from_secs(120);
const TICK: Duration = Duration::from_secs(1);
/// Maximum number of TCP connections that are not authenticated yet.
const MAX_HANDSHAKES: usize = 64;

/// An instance's thread.
type Thread<I = ReplicationInbox> = (Arc<Mailbox<I>>, JoinHandle<()>);

/// What the threads of a relay share.
pub(crate) struct Shared {
    pub settings: RelaySettings,
    /// The agents' connections, which get a byte whenever a status changes.
    watchers: Mutex<Vec<Arc<UnixStream>>>,
    /// Open while other hosts need to connect to this one.
    listener: Mutex<Option<Arc<TcpListener>>>,
    /// Why the relay is not listening for other hosts.
    pub listen_error: Mutex<Option<String>>,
    /// Each large resync that is running has a clone.
    pub resync_turns: Mutex<Arc<()>>,
    /// The scheduled comparison that is running has a clone.
    pub comparison_turn: Mutex<Arc<()>>,
    /// They outlive an instance's thread, because a former primary has no order until the new one has installed its copy.
    pub handoffs: Mutex<BTreeMap<InstanceId, Handoff>>,
    /// The NBD servers of the hypervisors that wait for a guest, until the primary's role takes them over.
    pub arrivals: Mutex<BTreeMap<InstanceId, NbdServer>>,
    workers: Mutex<BTreeMap<InstanceId, Thread>>,
    migrators: Mutex<BTreeMap<InstanceId, Thread<migration::MigrationInbox>>>,
    /// Wakes the main thread.
    mailbox: Arc<Mailbox>,
    clients: AtomicUsize,
    handshakes: AtomicUsize,
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no thread panics with this lock")
}

/// A host's relay.
#[derive(Clone)]
pub struct Relay(Arc<Shared>);

impl Relay {
    /// # Errors
    /// The process has too many open files.
    pub fn new(settings: RelaySettings) -> io::Result<Self> {
        Ok(Self(Arc::new(Shared {
            settings,
            watchers: Mutex::default(),
            listener: Mutex::default(),
            listen_error: Mutex::default(),
            resync_turns: Mutex::default(),
            comparison_turn: Mutex::default(),
            handoffs: Mutex::default(),
            arrivals: Mutex::default(),
            workers: Mutex::default(),
            migrators: Mutex::default(),
            mailbox: Mailbox::new(ReplicationInbox::default())?,
            clients: AtomicUsize::new(0),
            handshakes: AtomicUsize::new(0),
        })))
    }

    /// Makes [`Self::run`] sync all copies and return.
    pub fn stop(&self) {
        self.0.mailbox.deliver(|inbox| inbox.is_stopping = true);
    }

    /// Serves the `control` socket until the relay is stopped or idle.
    ///
    /// # Errors
    /// The socket is unusable.
    pub fn run(&self, control: &UnixListener) -> io::Result<()> {
        let shared = &self.0;
        control.set_nonblocking(true)?;

        let mut busy_at = Instant::now();
        let mut loaded_at = None::<Instant>;
        while !shared.mailbox.lock().is_stopping {
            if loaded_at.is_none_or(|at| at.elapsed() >= TICK) {
                shared.load_orders();
                loaded_at = Some(Instant::now());
            }

            let listener = lock(&shared.listener).clone();
            shared.accept_connections(control, listener.as_deref());

            if shared.is_busy() {
                busy_at = Instant::now();
            } else if busy_at.elapsed() >= shared.idle_timeout() {
                break;
            }

            let sockets = [Some(control.as_fd()), listener.as_deref().map(TcpListener::as_fd)].into_iter().flatten();
            let is_woken =
                shared.mailbox.wait(sockets.map(|socket| PollFd::from_borrowed_fd(socket, PollFlags::IN)), TICK);
            if is_woken {
                loaded_at = None;
            }
        }

        self.stop();
        shared.shut_down();
        Ok(())
    }
}

impl Shared {
    /// Accepts all waiting connections. One from another host is dropped if too many handshakes are in progress.
    fn accept_connections(self: &Arc<Self>, control: &UnixListener, listener: Option<&TcpListener>) {
        while let Ok((client, _)) = control.accept() {
            self.spawn(|shared| &shared.clients, move |shared| shared.serve_client(client));
        }

        let Some(listener) = listener else { return };
        while let Ok((socket, _)) = listener.accept() {
            if self.handshakes.load(Ordering::Relaxed) < MAX_HANDSHAKES {
                self.spawn(|shared| &shared.handshakes, move |shared| shared.serve_peer(socket));
            }
        }
    }

    /// Returns whether a client is connected, or an instance has a thread.
    fn is_busy(&self) -> bool {
        let has_workers = !lock(&self.workers).is_empty();
        self.clients.load(Ordering::Relaxed) > 0 || has_workers || !lock(&self.migrators).is_empty()
    }

    /// Stops the instances' threads, waits for them to exit, and then disconnects the agents.
    fn shut_down(&self) {
        let workers = std::mem::take(&mut *lock(&self.workers));
        let migrators = std::mem::take(&mut *lock(&self.migrators));
        self.set_listening(false);

        for (mailbox, _) in migrators.values() {
            mailbox.deliver(|inbox| inbox.is_stopping = true);
        }
        for (mailbox, _) in workers.values() {
            mailbox.deliver(|inbox| inbox.is_stopping = true);
        }

        let migrators = migrators.into_values().map(|(_, thread)| thread);
        for thread in workers.into_values().map(|(_, thread)| thread).chain(migrators) {
            thread.join().expect("a worker does not panic");
        }

        for watcher in lock(&self.watchers).drain(..) {
            _ = watcher.shutdown(std::net::Shutdown::Both);
        }
    }

    /// Serves a connection on a thread of its own, which `counter` counts.
    fn spawn(
        self: &Arc<Self>,
        counter: fn(&Self) -> &AtomicUsize,
        serve: impl FnOnce(&Arc<Self>) -> io::Result<()> + Send + 'static,
    ) {
        let shared = Arc::clone(self);
        counter(self).fetch_add(1, Ordering::Relaxed);
        thread::spawn(move || {
            if let Err(error) = serve(&shared) {
                tracing::debug!(%error, "a connection failed");
            }
            counter(&shared).fetch_sub(1, Ordering::Relaxed);
        });
    }

    fn set_listening(&self, is_wanted: bool) {
        let mut listener = lock(&self.listener);
        if !is_wanted {
            *listener = None;
        } else if listener.is_none() {
            *listener = self.listen().map(Arc::new);
        }
    }

    fn listen(&self) -> Option<TcpListener> {
        let address = self.settings.listen;
        let bound = TcpListener::bind(address).and_then(|listener| listener.set_nonblocking(true).map(|()| listener));
        *lock(&self.listen_error) = bound.as_ref().err().map(|error| {
            format!("cannot listen on {address}: {error}\nhint: check relay.port and relay.address on this host")
        });
        bound.ok()
    }

    /// Passes the orders to the instances' threads, and opens or closes the port for other hosts.
    fn load_orders(self: &Arc<Self>) {
        // The lock keeps older orders from being delivered after newer ones.
        let mut workers = lock(&self.workers);
        let RelaySettings { run_dir, volumes, .. } = &self.settings;
        let OrdersFile { boot, orders, migrations } = match run_dir::read(&run_dir.relay_orders()) {
            Ok(Some(file)) if !self.mailbox.lock().is_stopping => file,
            // Without orders nothing is known, so nothing may be removed.
            Ok(_) => return self.set_listening(false),
            Err(error) => {
                tracing::error!(error = error_chain(&error), "cannot read the orders; keeping the previous ones");
                return self.set_listening(!workers.is_empty());
            }
        };

        // A source connects as soon as the target's thread has reported that it is ready, so the port is opened before
        // that thread gets its order.
        self.set_listening(
            orders.values().any(|order| matches!(order, ReplicationOrder::Standby(_)))
                || migrations.values().any(|order| matches!(order.step, MigrationStep::Receive { .. })),
        );
        self.order_migrations(&migrations);

        let known = orders.keys().chain(workers.keys()).cloned();
        let all: BTreeSet<_> = known.chain(run_dir.relay_primaries()).chain(volumes.standby_copies()).collect();
        for instance in all {
            let order = orders.get(&instance).cloned();
            let is_migrating = migrations
                .get(&instance)
                .is_some_and(|order| matches!(order.step, MigrationStep::Send { .. } | MigrationStep::Release));
            if let Some((mailbox, _)) = workers.get(&instance) {
                mailbox.lock().is_migrating = is_migrating;
            }

            match workers.get(&instance) {
                Some((mailbox, _)) if mailbox.lock().order == order => {}
                Some((mailbox, _)) => mailbox.deliver(|inbox| inbox.order = order),
                None => match self.start_worker(
                    &instance,
                    boot,
                    ReplicationInbox { order, is_migrating, ..ReplicationInbox::default() },
                ) {
                    Ok(worker) => drop(workers.insert(instance, worker)),
                    Err(error) => tracing::error!(%instance, %error, "cannot start a thread"),
                },
            }
        }
    }

    fn order_migrations(self: &Arc<Self>, orders: &MigrationOrders) {
        let mut migrators = lock(&self.migrators);
        migrators.retain(|_, (_, thread)| !thread.is_finished());
        let interrupted = blixard_host::migration::statuses(&self.settings.run_dir);
        for instance in
            orders.keys().chain(migrators.keys()).chain(interrupted.keys()).cloned().collect::<BTreeSet<_>>()
        {
            let order = orders.get(&instance).cloned();
            match migrators.get(&instance) {
                Some((mailbox, _)) if mailbox.lock().order == order => {}
                Some((mailbox, _)) => mailbox.deliver(|inbox| inbox.order = order),
                None => match self.start_migrator(&instance, migration::MigrationInbox { order, ..Default::default() })
                {
                    Ok(migrator) => drop(migrators.insert(instance, migrator)),
                    Err(error) => tracing::error!(%instance, %error, "cannot start a thread"),
                },
            }
        }
    }

    fn start_migrator(
        self: &Arc<Self>,
        instance: &InstanceId,
        inbox: migration::MigrationInbox,
    ) -> io::Result<Thread<migration::MigrationInbox>> {
        let mailbox = Mailbox::new(inbox)?;
        let migrator = Migrator::new(Arc::clone(self), instance.clone(), Arc::clone(&mailbox));
        Ok((mailbox, thread::Builder::new().name(instance.to_string()).spawn(move || migrator.run())?))
    }

    /// Asks an instance's thread to seal the copy of `attempt`. The channel is closed if the copy is not complete.
    pub(crate) fn seal(&self, instance: &InstanceId, attempt: Attempt) -> mpsc::Receiver<Result<(), StandbyCopyError>> {
        let (sender, result) = mpsc::sync_channel(1);
        if let Some(mailbox) = self.mailbox_of(instance) {
            mailbox.deliver(|inbox| inbox.sealing = Some((attempt, sender)));
        }
        result
    }

    /// Asks an instance's thread to pass the current note of its volumes on to the standby.
    pub(crate) fn send_note(&self, instance: &InstanceId) {
        if let Some(mailbox) = self.mailbox_of(instance) {
            mailbox.deliver(|inbox| inbox.sends_note = true);
        }
    }

    fn start_worker(
        self: &Arc<Self>,
        instance: &InstanceId,
        boot: Hash,
        inbox: ReplicationInbox,
    ) -> io::Result<Thread> {
        let mailbox = Mailbox::new(inbox)?;
        let worker = Worker::new(Arc::clone(self), instance.clone(), boot, Arc::clone(&mailbox));
        Ok((mailbox, thread::Builder::new().name(instance.to_string()).spawn(move || worker.run())?))
    }

    /// Forgets an instance's thread, unless an order has arrived for it. Returns whether the thread may exit.
    pub(crate) fn retire(&self, instance: &InstanceId) -> bool {
        let mut workers = lock(&self.workers);
        let has_order = workers.get(instance).is_some_and(|(mailbox, _)| mailbox.lock().order.is_some());
        if !has_order {
            workers.remove(instance);
        }
        !has_order
    }

    /// Returns whether this host's copy of an instance's volumes is a replica, so that they get a standby after a move.
    pub(crate) fn has_replica(&self, instance: &InstanceId) -> bool {
        let order = self.mailbox_of(instance).and_then(|mailbox| mailbox.lock().order.clone());
        matches!(order, Some(ReplicationOrder::Standby(order)) if order.mode != CopyMode::Move)
    }

    fn idle_timeout(&self) -> Duration {
        if lock(&self.handoffs).is_empty() { IDLE_TIMEOUT } else { HANDOFF_TIMEOUT }
    }

    fn mailbox_of(&self, instance: &InstanceId) -> Option<Arc<Mailbox>> {
        lock(&self.workers).get(instance).map(|(mailbox, _)| Arc::clone(mailbox))
    }

    pub(crate) fn notify_watchers(&self) {
        // A watcher whose socket is full has unread notifications.
        lock(&self.watchers)
            .iter()
            .for_each(|watcher| _ = send(watcher, b"\n", SendFlags::DONTWAIT | SendFlags::NOSIGNAL));
    }

    fn serve_client(self: &Arc<Self>, client: UnixStream) -> io::Result<()> {
        let request = serde_json::from_str(&input::read_line(BufReader::new(&client), limits::MESSAGE)?)?;

        // The client has seen the current orders, so load them before handling its request.
        self.load_orders();
        self.mailbox.deliver(|_| {});

        let (ControlRequest::Diverge(instance)
        | ControlRequest::Start(instance)
        | ControlRequest::Verify(instance)
        | ControlRequest::SendNote(instance)) = &request
        else {
            self.watch(&Arc::new(client));
            return Ok(());
        };

        // An instance's thread takes over the socket, and a client must not be able to block that thread.
        client.set_nonblocking(true)?;
        let mailbox = self
            .mailbox_of(instance)
            .filter(|mailbox| matches!(mailbox.lock().order, Some(ReplicationOrder::Primary(_))));
        match (mailbox, &request) {
            (Some(mailbox), ControlRequest::Diverge(_)) => mailbox.deliver(|inbox| inbox.diverging.push(client)),
            (Some(mailbox), ControlRequest::Start(_)) => mailbox.deliver(|inbox| inbox.starting.push(client)),
            (Some(mailbox), ControlRequest::SendNote(_)) => mailbox.deliver(|inbox| inbox.awaiting_note.push(client)),
            (Some(mailbox), _) => mailbox.deliver(|inbox| inbox.verifying = Some(client)),
            // The orders may make this host the primary although no thread has them yet.
            (None, ControlRequest::Diverge(_) | ControlRequest::Start(_))
                if matches!(is_primary(&self.settings.run_dir, instance), Ok(false)) =>
            {
                write_line(&client, &ControlResponse::Done)?;
            }
            (None, _) => {
                write_line(
                    &client,
                    &ControlResponse::Failed(format!("this host is not copying the volumes of {instance}")),
                )?;
            }
        }
        Ok(())
    }

    fn watch(&self, client: &Arc<UnixStream>) {
        lock(&self.watchers).push(Arc::clone(client));
        self.notify_watchers();
        while matches!((&**client).read(&mut [0; 256]), Ok(1..)) {
            self.mailbox.deliver(|_| {});
        }
        lock(&self.watchers).retain(|watcher| !Arc::ptr_eq(watcher, client));
    }

    fn serve_peer(&self, socket: TcpStream) -> io::Result<()> {
        let (channel, from) = Channel::accept(&self.settings.run_dir, socket)?;
        if channel.protocol() == Some(migration::wire::PROTOCOL) {
            self.serve_source(channel, from)
        } else {
            self.serve_primary(channel, from)
        }
    }

    fn serve_source(&self, mut channel: Channel, from: NodeId) -> io::Result<()> {
        let (hello, hardware) = channel.first_message::<migration::wire::MigrationHello>()?;
        let mailbox = lock(&self.migrators).get(&hello.instance).map(|(mailbox, _)| Arc::clone(mailbox));
        let is_expected = |mailbox: &Arc<Mailbox<migration::MigrationInbox>>| {
            mailbox.lock().order.as_ref().is_some_and(|order| {
                order.attempt == hello.attempt
                    && matches!(order.step, MigrationStep::Receive { from: source, .. } if source == from)
            })
        };
        if let Some(mailbox) = mailbox.filter(is_expected) {
            mailbox
                .deliver(|inbox| inbox.incoming = Some(migration::IncomingSource { channel, from, hello, hardware }));
            return Ok(());
        }
        let failure = MigrationFailure::Error("the target does not expect this migration".to_owned());
        channel.send(&migration::wire::MigrationResponse::Failed(failure), &[]);
        channel.flush()
    }

    fn serve_primary(&self, mut channel: Channel, from: NodeId) -> io::Result<()> {
        let (hello, note) = channel.first_message::<wire::ReplicationHello>()?;
        let is_expected = |mailbox: &Arc<Mailbox>| matches!(&mailbox.lock().order, Some(ReplicationOrder::Standby(order)) if order.primary == from);
        if let Some(mailbox) = self.mailbox_of(&hello.instance).filter(is_expected) {
            mailbox.deliver(|inbox| inbox.incoming = Some(IncomingPrimary { channel, from, hello, note }));
            return Ok(());
        }
        channel.send(&wire::ReplicationResponse::Denied(Denial::Unexpected), &[]);
        channel.flush()
    }
}
