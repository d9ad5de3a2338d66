//! The relay's process: reads the orders, keeps a thread for each instance, and serves the two sockets.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufReader, Read as _};
use std::net::{TcpListener, TcpStream};
use std::os::fd::AsFd as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use blixard_core::limits;
use blixard_core::replication::{Denial, Order};
use blixard_core::types::{Hash, InstanceId};
use blixard_host::relay::{OrdersFile, Request, Response, write_line};
use blixard_host::run_dir;
use blixard_sys::{error_chain, input};
use rustix::event::{PollFd, PollFlags};
use rustix::net::{SendFlags, send};

use crate::channel::Channel;
use crate::mailbox::{Incoming, Mailbox};
use crate::worker::Worker;
use crate::{Settings, wire};

/// The relay exits after it has had nothing to do for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
const TICK: Duration = Duration::from_secs(1);
/// Maximum number of TCP connections that are not authenticated yet.
const MAX_HANDSHAKES: usize = 64;

/// An instance's thread.
type Thread = (Arc<Mailbox>, JoinHandle<()>);

/// What the threads of a relay share.
pub(crate) struct Shared {
    pub settings: Settings,
    /// The agents' connections, which get a byte whenever a status changes.
    watchers: Mutex<Vec<Arc<UnixStream>>>,
    /// Why the relay is not listening for other hosts.
    pub listen_error: Mutex<Option<String>>,
    /// Each large resync that is running has a clone.
    pub resync_turns: Mutex<Arc<()>>,
    workers: Mutex<BTreeMap<InstanceId, Thread>>,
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
    pub fn new(settings: Settings) -> io::Result<Self> {
        Ok(Self(Arc::new(Shared {
            settings,
            watchers: Mutex::default(),
            listen_error: Mutex::default(),
            resync_turns: Mutex::default(),
            workers: Mutex::default(),
            mailbox: Mailbox::new()?,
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
        let (mut listener, mut busy_at, mut loaded_at) = (None, Instant::now(), None::<Instant>);
        let mut is_standby = false;
        while !shared.mailbox.lock().is_stopping && busy_at.elapsed() < IDLE_TIMEOUT {
            if loaded_at.is_none_or(|at| at.elapsed() >= TICK) {
                (is_standby, loaded_at) = (shared.load_orders(), Some(Instant::now()));
            }
            listener = is_standby.then(|| listener.or_else(|| shared.listen())).flatten();
            while let Ok((client, _)) = control.accept() {
                shared.spawn(|shared| &shared.clients, move |shared| shared.serve_client(client));
            }
            while let Some((socket, _)) = listener.as_ref().and_then(|listener: &TcpListener| listener.accept().ok()) {
                if shared.handshakes.load(Ordering::Relaxed) < MAX_HANDSHAKES {
                    shared.spawn(|shared| &shared.handshakes, move |shared| shared.serve_peer(socket));
                }
            }
            if shared.clients.load(Ordering::Relaxed) > 0 || !lock(&shared.workers).is_empty() {
                busy_at = Instant::now();
            }
            let sockets = [Some(control.as_fd()), listener.as_ref().map(TcpListener::as_fd)].into_iter().flatten();
            if shared.mailbox.wait(sockets.map(|socket| PollFd::from_borrowed_fd(socket, PollFlags::IN)), TICK) {
                loaded_at = None;
            }
        }
        self.stop();
        let workers = std::mem::take(&mut *lock(&shared.workers));
        for (mailbox, _) in workers.values() {
            mailbox.deliver(|inbox| inbox.is_stopping = true);
        }
        for (_, thread) in workers.into_values() {
            thread.join().expect("a worker does not panic");
        }
        lock(&shared.watchers).drain(..).for_each(|watcher| drop(watcher.shutdown(std::net::Shutdown::Both)));
        Ok(())
    }
}

impl Shared {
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

    fn listen(&self) -> Option<TcpListener> {
        let address = self.settings.listen;
        let bound = TcpListener::bind(address).and_then(|listener| listener.set_nonblocking(true).map(|()| listener));
        *lock(&self.listen_error) = bound.as_ref().err().map(|error| {
            format!("cannot listen on {address}: {error}\nhint: check relay.port and relay.address on this host")
        });
        bound.ok()
    }

    /// Passes the orders to the instances' threads. Returns whether this host is a standby.
    fn load_orders(self: &Arc<Self>) -> bool {
        // The lock keeps older orders from being delivered after newer ones.
        let mut workers = lock(&self.workers);
        let Settings { run_dir, volumes, .. } = &self.settings;
        let OrdersFile { boot, orders } = match run_dir::read(&run_dir.relay_orders()) {
            Ok(Some(file)) if !self.mailbox.lock().is_stopping => file,
            // Without orders nothing is known, so nothing may be removed.
            Ok(_) => return false,
            Err(error) => {
                tracing::error!(error = error_chain(&error), "cannot read the orders; keeping the previous ones");
                return !workers.is_empty();
            }
        };
        workers.retain(|_, (_, thread)| !thread.is_finished());
        let known = orders.keys().chain(workers.keys()).cloned();
        let all: BTreeSet<_> = known.chain(run_dir.relay_primaries()).chain(volumes.standby_copies()).collect();
        for instance in all {
            let order = orders.get(&instance).cloned();
            match workers.get(&instance) {
                Some((mailbox, _)) if mailbox.lock().order == order => {}
                Some((mailbox, _)) => mailbox.deliver(|inbox| inbox.order = order),
                None => match self.start_worker(&instance, boot, order) {
                    Ok(worker) => drop(workers.insert(instance, worker)),
                    Err(error) => tracing::error!(%instance, %error, "cannot start a thread"),
                },
            }
        }
        orders.values().any(|order| matches!(order, Order::Standby(_)))
    }

    fn start_worker(self: &Arc<Self>, instance: &InstanceId, boot: Hash, order: Option<Order>) -> io::Result<Thread> {
        let mailbox = Mailbox::new()?;
        mailbox.lock().order = order;
        let worker = Worker::new(Arc::clone(self), instance.clone(), boot, Arc::clone(&mailbox));
        Ok((mailbox, thread::Builder::new().name(instance.to_string()).spawn(move || worker.run())?))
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
        // The client has seen the current orders.
        self.load_orders();
        self.mailbox.deliver(|_| {});
        let (Request::Diverge(instance) | Request::Verify(instance)) = &request else {
            self.watch(&Arc::new(client));
            return Ok(());
        };
        // A client must not block an instance's thread.
        client.set_nonblocking(true)?;
        let mailbox =
            self.mailbox_of(instance).filter(|mailbox| matches!(mailbox.lock().order, Some(Order::Primary(_))));
        match (mailbox, &request) {
            (Some(mailbox), Request::Diverge(_)) => mailbox.deliver(|inbox| inbox.diverging.push(client)),
            (Some(mailbox), _) => mailbox.deliver(|inbox| inbox.verifying = Some(client)),
            (None, Request::Diverge(_)) if !self.is_primary(instance) => write_line(&client, &Response::Done)?,
            (None, _) => {
                write_line(&client, &Response::Failed(format!("this host is not copying the volumes of {instance}")))?;
            }
        }
        Ok(())
    }

    /// Returns whether the orders may make this host the primary of `instance`, although no thread has them.
    fn is_primary(&self, instance: &InstanceId) -> bool {
        let file = run_dir::read::<OrdersFile>(&self.settings.run_dir.relay_orders());
        !file.is_ok_and(|file| {
            !matches!(file.as_ref().and_then(|file| file.orders.get(instance)), Some(Order::Primary(_)))
        })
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
        let (mut channel, from, hello, note) = Channel::accept::<wire::Hello>(&self.settings.run_dir, socket)?;
        let is_expected = |mailbox: &Arc<Mailbox>| matches!(&mailbox.lock().order, Some(Order::Standby(order)) if order.primary == from);
        if let Some(mailbox) = self.mailbox_of(&hello.instance).filter(is_expected) {
            mailbox.deliver(|inbox| inbox.incoming = Some(Incoming { channel, from, hello, note }));
            return Ok(());
        }
        channel.send(&wire::Response::Denied(Denial::Unexpected), &[]);
        channel.flush()
    }
}
