//! A primary and a standby, each with a relay in a process of its own, and a stand-in for their agents.

use std::fs;
use std::io::Write as _;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use blixard_cluster::pki::{Authority, generate_cluster_id};
use blixard_host::account::AccountIds;
use blixard_host::hypervisor::qmp::Monitor;
use blixard_host::relay::{ControlRequest, OrdersFile, statuses, write_line};
use blixard_host::run_dir::{self, RunDir};
use blixard_host::volumes::VolumeDir;
use blixard_model::replication::{CopyMode, CopyReport, CopyState, PrimaryOrder, ReplicationOrder, StandbyOrder};
use blixard_model::types::{Attempt, Generation, Hash, InstanceId, NodeId};
use blixard_relay::qemu::{Activity, Hypervisors, MirrorError, attach};
use blixard_relay::{Relay, RelaySettings, STALL_TIMEOUT};
use blixard_testkit::address::free_address;
use tempfile::TempDir;

use crate::Options;
use crate::process::{Process, wait_for};
use crate::qemu::{self, QMP_SOCKET};

const INSTANCE: &str = "db-0";
/// Holds the pid of the host's QEMU while it runs.
const PID_FILE: &str = "qemu.json";

fn instance() -> InstanceId {
    INSTANCE.parse().expect("the name is valid")
}

/// The hypervisor in a VM's directory, which has no unit.
struct Hypervisor(PathBuf);

impl Hypervisors for Hypervisor {
    fn activity(&self, _: &InstanceId) -> Activity {
        run_dir::read(Path::new(PID_FILE)).ok().flatten().map_or(Activity::Idle, Activity::Qemu)
    }

    fn monitor(&self, _: &InstanceId, _: i32) -> Result<Monitor, MirrorError> {
        Ok(Monitor::connect(&self.0, QMP_SOCKET)?)
    }

    fn attach(&self, _: &InstanceId, _: i32, images: &[(String, u64)]) -> Result<Vec<String>, MirrorError> {
        attach(&mut Monitor::connect(&self.0, QMP_SOCKET)?, &self.0, images)
    }
}

/// Runs the relay of the host in the working directory.
pub fn run_relay(listen: SocketAddr) {
    let directory = std::env::current_dir().expect("the directory exists");
    let run_dir = RunDir::new(&directory);
    let volumes = VolumeDir::new(&directory);
    let control = UnixListener::bind(run_dir.relay_socket()).expect("the directory is writable");
    let uid = rustix::process::getuid().as_raw();
    let gid = rustix::process::getgid().as_raw();
    let owner = AccountIds { uid, gid, groups: Vec::new() };
    let hypervisors = Arc::new(Hypervisor(volumes.path(INSTANCE)));
    let settings = RelaySettings {
        run_dir,
        volumes,
        owner,
        listen,
        bandwidth_mib: None,
        migration_bandwidth_mib: Some(NonZeroU32::MAX),
        compare_interval: None,
        stall_timeout: STALL_TIMEOUT,
        hypervisors,
    };
    Relay::new(settings).and_then(|relay| relay.run(&control)).expect("the relay can run");
}

pub struct Host {
    pub relay: Process,
    watcher: UnixStream,
    address: SocketAddr,
    directory: TempDir,
}

impl Host {
    fn start(parent: &Path, authority: &Authority, node: NodeId) -> Self {
        let directory = tempfile::tempdir_in(parent).expect("the directory is writable");
        let address = free_address();
        let run_dir = RunDir::new(directory.path());
        let identity = authority.identify(node).expect("a certificate");
        run_dir::write(&run_dir.relay_identity(), &identity).expect("the directory is writable");
        let mut command = Command::new(std::env::current_exe().expect("this is Linux"));
        let mut relay = Process::start(command.current_dir(&directory).args(["--relay", &address.to_string()]));
        let watcher = relay.wait_for(|| UnixStream::connect(run_dir.relay_socket()).ok());
        write_line(&watcher, &ControlRequest::Watch).expect("the relay is running");
        Self { relay, watcher, address, directory }
    }

    fn order(&self, order: ReplicationOrder) {
        let file =
            OrdersFile { boot: Hash::of(b"a boot"), orders: [(instance(), order)].into(), migrations: [].into() };
        run_dir::write(&RunDir::new(self.directory.path()).relay_orders(), &file).expect("the directory is writable");
        (&self.watcher).write_all(b"\n").expect("the relay is running");
    }

    fn report(&self, attempt: Attempt) -> Option<CopyReport> {
        let status = statuses(&RunDir::new(self.directory.path())).remove(&instance())?;
        assert_eq!(status.error, None);
        status.report.filter(|(reported, _)| *reported == attempt).map(|(_, report)| report)
    }

    fn volumes(&self) -> VolumeDir {
        VolumeDir::new(self.directory.path())
    }
}

pub struct Pair {
    guest: Option<Process>,
    pub primary: Host,
    pub standby: Host,
    mode: CopyMode,
    attempt: Attempt,
}

impl Pair {
    /// Starts both relays in `parent`, without orders. `create` writes the image into the directory that it is given.
    pub fn start(parent: &Path, mode: CopyMode, create: impl FnOnce(&Path)) -> Self {
        let authority = Authority::create(generate_cluster_id()).expect("a CA");
        let [primary, standby] = [1, 2].map(|node| Host::start(parent, &authority, NodeId(node)));
        let pair = Self { guest: None, primary, standby, mode, attempt: Attempt(0) };
        fs::create_dir_all(pair.volumes()).expect("the directory is writable");
        create(&pair.volumes());
        pair.primary.volumes().update_note(INSTANCE, |_| {}).expect("the directory is writable");
        pair
    }

    pub fn volumes(&self) -> PathBuf {
        self.primary.volumes().path(INSTANCE)
    }

    pub fn copy(&self) -> PathBuf {
        self.standby.volumes().standby_path(&instance()).join("images")
    }

    /// Starts QEMU, after killing any that runs.
    pub fn start_guest(&mut self, options: &Options) {
        self.guest = None;
        let guest = self.guest.insert(qemu::start(options, &self.primary.volumes().path(INSTANCE)));
        run_dir::write(&self.primary.directory.path().join(PID_FILE), &guest.pid()).expect("the directory is writable");
    }

    fn order(&self, copy: CopyState) {
        let attempt = self.attempt;
        let mode = self.mode;
        let is_placed = self.guest.is_some();
        self.standby.order(ReplicationOrder::Standby(StandbyOrder {
            attempt,
            copy,
            mode,
            primary: NodeId(1),
            is_stopped: !is_placed,
            complete_at: None,
            base: None,
            continues: None,
        }));
        self.primary.order(ReplicationOrder::Primary(PrimaryOrder {
            attempt,
            copy,
            standby: NodeId(2),
            address: self.standby.address.to_string().parse().ok(),
            since: Generation::default(),
            is_placed,
            may_fail: false,
            is_faulty: false,
            continues: None,
            is_standby_draining: false,
            awaits_seal: false,
            successor: None,
            bandwidth_mib: None,
        }));
    }

    /// Begins a new attempt, and returns once the copy is in sync, or sealed if no guest runs.
    pub fn sync(&mut self) {
        loop {
            self.attempt.0 += 1;
            self.order(CopyState::OutOfSync);
            if wait_for(|| self.primary.report(self.attempt)) == CopyReport::InSync {
                break;
            }
        }
        self.order(CopyState::InSync);
        match self.guest {
            Some(_) => wait_for(|| self.primary.report(self.attempt).is_none().then_some(())),
            None => wait_for(|| (self.standby.report(self.attempt)? == CopyReport::Sealed).then_some(())),
        }
    }
}
