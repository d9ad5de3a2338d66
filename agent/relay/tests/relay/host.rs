//! A host: its directories, its relay and its hypervisor.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use blixard_cluster::pki::NodeIdentity;
use blixard_host::account::AccountIds;
use blixard_host::relay::{ControlRequest, OrdersFile, ReplicationStatus, statuses, write_line};
use blixard_host::run_dir::{self, RunDir};
use blixard_host::volumes::VolumeDir;
use blixard_host::volumes::set_aside::SetAsideReason;
use blixard_host::volumes::watch::Watch;
use blixard_model::migration;
use blixard_model::replication::ReplicationOrder;
use blixard_model::types::Hash;
use blixard_relay::{Relay, RelaySettings};
use blixard_testkit::address::free_address;
use rustix::event::{PollFd, PollFlags, poll};
use tempfile::TempDir;

use crate::cluster::POLL_INTERVAL;
use crate::guest::FakeGuest;
use crate::instance;

pub struct Host {
    pub directory: TempDir,
    pub run_dir: RunDir,
    pub volumes: VolumeDir,
    pub address: SocketAddr,
    pub identity: NodeIdentity,
    pub guest: Arc<FakeGuest>,
    pub boot: Hash,
    /// Applies from the relay's next start.
    pub stall_timeout: Duration,
    pub migration_bandwidth_mib: Option<std::num::NonZeroU32>,
    pub compare_interval: Option<Duration>,
    control: UnixListener,
    relay: Option<(Relay, JoinHandle<()>)>,
    /// The agent's connection to the relay.
    pub watcher: Option<UnixStream>,
    ordered: Option<OrdersFile>,
}

/// The content of the images in a directory, by name.
#[derive(Clone, PartialEq)]
pub struct Images(pub BTreeMap<String, Vec<u8>>);

impl Images {
    pub fn of(directory: &Path) -> Self {
        let files = fs::read_dir(directory).unwrap().flatten().filter(|entry| entry.file_type().unwrap().is_file());
        Self(files.map(|file| (file.file_name().into_string().unwrap(), fs::read(file.path()).unwrap())).collect())
    }
}

impl std::fmt::Debug for Images {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let chunks =
            |data: &[u8]| data.chunks(1 << 20).map(|chunk| blake3::hash(chunk).as_bytes()[0]).collect::<Vec<_>>();
        f.debug_map().entries(self.0.iter().map(|(name, data)| (name, (data.len(), chunks(data))))).finish()
    }
}

/// Writes to a file behind the back of any relay. It is created if necessary.
pub fn edit(path: &Path, offset: u64, data: &[u8]) {
    File::options().write(true).create(true).truncate(false).open(path).unwrap().write_all_at(data, offset).unwrap();
}

/// Changes a file as a failing disk does, which leaves its time alone.
pub fn rot(path: &Path, offset: u64) {
    let modified = fs::metadata(path).unwrap().modified().unwrap();
    edit(path, offset, b"a flipped bit");
    File::open(path).unwrap().set_modified(modified).unwrap();
}

pub fn resize(path: &Path, bytes: u64) {
    File::options().write(true).open(path).unwrap().set_len(bytes).unwrap();
}

pub fn allocated_bytes(path: &Path) -> u64 {
    fs::metadata(path).unwrap().blocks() * 512
}

/// Makes a panic of an instance's thread abort the process, as in `blixard relay`. A relay would start it again.
fn abort_on_panics() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        if thread::current().name() == Some("db-0") {
            // The test's captured output is lost.
            _ = writeln!(std::io::stderr(), "{panic}");
            std::process::abort();
        }
    }));
}

impl Host {
    pub fn new(identity: NodeIdentity) -> Self {
        static HOOK: Once = Once::new();
        HOOK.call_once(abort_on_panics);
        let directory = tempfile::tempdir().unwrap();
        let run_dir = RunDir::new(directory.path().join("run"));
        let volumes = VolumeDir::new(directory.path());
        run_dir::write(&run_dir.relay_identity(), &identity).unwrap();
        volumes.create().unwrap();
        Self {
            control: UnixListener::bind(run_dir.relay_socket()).unwrap(),
            guest: Arc::new(FakeGuest::new(volumes.path("db-0"))),
            directory,
            run_dir,
            volumes,
            address: free_address(),
            identity,
            boot: Hash::of(b"the first boot"),
            // A busy machine must not look like a slow standby.
            stall_timeout: Duration::from_secs(600),
            migration_bandwidth_mib: None,
            compare_interval: None,
            relay: None,
            watcher: None,
            ordered: None,
        }
    }

    pub fn start_relay(&mut self) {
        let uid = rustix::process::getuid().as_raw();
        let gid = rustix::process::getgid().as_raw();
        let relay = Relay::new(RelaySettings {
            run_dir: self.run_dir.clone(),
            volumes: self.volumes.clone(),
            owner: AccountIds { uid, gid, groups: Vec::new() },
            listen: self.address,
            bandwidth_mib: None,
            migration_bandwidth_mib: self.migration_bandwidth_mib,
            compare_interval: self.compare_interval,
            stall_timeout: self.stall_timeout,
            hypervisors: self.guest.clone(),
        });
        let watcher = UnixStream::connect(self.run_dir.relay_socket()).unwrap();
        write_line(&watcher, &ControlRequest::Watch).unwrap();
        watcher.set_nonblocking(true).unwrap();
        let relay = relay.unwrap();
        let control = self.control.try_clone().unwrap();
        self.relay = Some((relay.clone(), thread::spawn(move || relay.run(&control).unwrap())));
        self.watcher = Some(watcher);
    }

    pub fn stop_relay(&mut self) {
        self.watcher = None;
        if let Some((relay, thread)) = self.relay.take() {
            relay.stop();
            assert!(thread.join().is_ok() || thread::panicking(), "the relay has panicked");
        }
    }

    pub fn set_identity(&mut self, identity: NodeIdentity) {
        run_dir::write(&self.run_dir.relay_identity(), &identity).unwrap();
        self.identity = identity;
    }

    pub fn order(&mut self, order: Option<ReplicationOrder>) {
        self.write_orders(order, None);
    }

    pub fn write_orders(&mut self, order: Option<ReplicationOrder>, migration: Option<migration::MigrationOrder>) {
        let file = OrdersFile {
            boot: self.boot,
            orders: order.map(|order| (instance(), order)).into_iter().collect(),
            migrations: migration.map(|order| (instance(), order)).into_iter().collect(),
        };
        if self.ordered.as_ref() != Some(&file) {
            run_dir::write(&self.run_dir.relay_orders(), &file).unwrap();
            self.watcher.iter_mut().for_each(|watcher| _ = watcher.write(b"\n"));
            self.ordered = Some(file);
        }
    }

    /// Waits briefly for the relay to announce a change.
    pub fn await_status(&self) {
        let mut watcher = self.watcher.as_ref().expect("the relay is running");
        _ = poll(&mut [PollFd::new(watcher, PollFlags::IN)], Some(&POLL_INTERVAL));
        _ = watcher.read(&mut [0; 256]);
    }

    pub fn status(&self) -> ReplicationStatus {
        statuses(&self.run_dir).remove(&instance()).unwrap_or_default()
    }

    pub fn has_error(&self, text: &str) -> bool {
        self.status().error.is_some_and(|error| error.contains(text))
    }

    /// Returns the reason and the content of each set-aside directory.
    pub fn set_aside(&self) -> Vec<(SetAsideReason, Images)> {
        let directories = self.volumes.set_aside_directories().into_iter();
        directories.map(|(name, found)| (found.reason, Images::of(&self.volumes.path(&name)))).collect()
    }

    /// Makes earlier edits count as a guest's writes, as a start does. The relay must be stopped.
    pub fn expect_edits(&self) {
        self.volumes.update_note("db-0", |note| note.watch = Watch::default()).unwrap();
    }

    /// Returns a path among the instance's volumes.
    pub fn volume(&self, name: &str) -> PathBuf {
        self.volumes.path("db-0").join(name)
    }

    /// Returns a path among the images of the standby's copy.
    pub fn copy(&self, name: &str) -> PathBuf {
        self.volumes.standby_path(&instance()).join("images").join(name)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.guest.kill();
        self.stop_relay();
    }
}
