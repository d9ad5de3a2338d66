//! Simulated hosts: a real agent and fence process each, with fake units that only record their starts.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use blixard_daemon::agent::AgentOptions;
use blixard_host::fence::{self, FenceSettings};
use blixard_host::systemd::{HostUnits, UnitsError, call_fence};
use blixard_model::fence::{FenceReply, FenceRequest, FenceStage};
use blixard_model::types::{BootTime, LeaseTerms, NodeEpoch};
use blixard_model::unit::{Observed, ObservedVm, UnitChange, UnitPhase, Usage, VmUnit};
use blixard_sys::boot_time;
use blixard_testkit::address::free_address;
use blixard_testkit::machine_load::pause;
use blixard_testkit::member::MAX_WAIT;
use blixard_testkit::process::Process;
use tokio::sync::watch;

use crate::servers::Servers;

/// Environment variables that make a process run as a host's agent or fence. The value is the host's directory.
const AGENT: &str = "BLIXARD_HOST_AGENT";
const FENCE: &str = "BLIXARD_HOST_FENCE";
/// Interval at which conditions are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A host's directory, and its processes while they run.
pub struct Host {
    dir: PathBuf,
    running: Option<[Process; 2]>,
}

/// Runs the agent or fence if [`Host::start`] started this process, and returns its exit status. Otherwise `None`.
pub fn run_if_host() -> Option<ExitCode> {
    if let Some(dir) = std::env::var_os(FENCE).map(PathBuf::from) {
        let settings = FenceSettings {
            socket: fence::socket_path(&dir.join("run")),
            control_groups: dir.join("groups"),
            watchdog: None,
            hypervisor: None,
        };
        return Some(fence::run(settings).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS));
    }
    let dir = PathBuf::from(std::env::var_os(AGENT)?);
    let units = || FakeUnits { dir: dir.clone(), observed: Mutex::default(), changes: watch::Sender::new(0) };
    let connect = |_| std::future::ready(Ok(units()));
    Some(blixard_daemon::agent::run(&dir.join("config.toml"), AgentOptions::default(), connect))
}

impl Host {
    /// Configures a worker of `servers` with capacity for `vms` single-CPU VMs. Does not start it.
    pub fn new(dir: &Path, name: &str, servers: &Servers, vms: u32) -> Self {
        let dir = dir.join(name);
        let at = dir.display();
        let address = free_address();
        let secret = servers.members[0].dir.join("secret");
        let secret = secret.display();
        let listed: Vec<_> =
            servers.members.iter().map(|server| format!("{}@{}", server.name, server.address)).collect();
        let config = format!(
            "[node]\nname = \"{name}\"\ndata_dir = \"{at}/data\"\nrun_dir = \"{at}/run\"\nlisten = \"{address}\"\n\
             address = \"{address}\"\nrole = \"worker\"\n\
             [cluster]\nservers = {listed:?}\nsecret_file = \"{secret}\"\n\
             [resources]\ncpus = {vms}\nmemory_mib = 1000000\nhypervisors = [\"qemu\"]\n"
        );
        // The fence kills by cgroup, so each host has a directory that looks like one.
        let own = fs::read_to_string("/proc/self/cgroup").expect("this is Linux");
        let own = own.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
        let group = dir.join("groups").join(own);
        let made = [&group, &dir.join("run")].into_iter().try_for_each(fs::create_dir_all);
        let written = made
            .and_then(|()| fs::write(group.join("cgroup.kill"), ""))
            .and_then(|()| fs::write(dir.join("config.toml"), config));
        written.expect("the directory is writable");
        Self { dir, running: None }
    }

    pub fn start(&mut self) {
        self.running = Some([FENCE, AGENT].map(|role| {
            let mut command = Command::new(std::env::current_exe().expect("the executable's path is available"));
            command.env(role, &self.dir).env_remove("JOURNAL_STREAM").env_remove("NOTIFY_SOCKET").stdin(Stdio::null());
            Process::start(command, &self.dir.join("log"))
        }));
    }

    /// Kills the agent and fence right after a lease renewal. Returns the time from which other hosts may run the
    /// host's VMs, counted from when it requested that renewal.
    pub async fn lose(&mut self, terms: LeaseTerms) -> BootTime {
        let before = self.deadline();
        let renewed = until("a renewal", || self.deadline().filter(|deadline| Some(*deadline) > before)).await;
        self.running = None;
        // The fence deadline precedes that time by the difference between the wait and the lease.
        renewed.after(terms.wait().saturating_sub(terms.lease()))
    }

    /// Returns the time until which the fence allows VMs to run.
    pub fn deadline(&self) -> Option<BootTime> {
        match fence::send_request(&fence::socket_path(&self.dir.join("run")), &FenceRequest::Status) {
            Ok(FenceReply::Status(status)) => match status.stage {
                FenceStage::Armed { deadline, .. } => deadline,
                FenceStage::Clearing
                | FenceStage::Unable(_)
                | FenceStage::Idle { .. }
                | FenceStage::Suspended { .. } => None,
            },
            _ => None,
        }
    }

    /// Returns the VMs that the agent has started, with their start times, in order.
    pub fn starts(&self) -> Vec<(String, BootTime)> {
        let noted = fs::read_to_string(self.dir.join("starts")).unwrap_or_default();
        let line = |line: &str| {
            let (instance, at) = line.split_once(' ')?;
            Some((instance.to_owned(), BootTime(at.parse().ok()?)))
        };
        noted.lines().filter_map(line).collect()
    }
}

/// Polls until the closure returns a value.
pub async fn until<T>(what: &str, poll: impl Fn() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(started.elapsed() < MAX_WAIT, "waited {MAX_WAIT:?} for {what}");
        pause(POLL_INTERVAL).await;
    }
}

/// Fake units that run as soon as they are started and disappear with the agent.
struct FakeUnits {
    dir: PathBuf,
    observed: Mutex<Observed>,
    changes: watch::Sender<u64>,
}

impl FakeUnits {
    async fn allow(&self, vm: &VmUnit, epoch: NodeEpoch) {
        let instance = vm.instance.clone();
        let generation = vm.generation;
        let allowed = call_fence(&self.dir.join("run"), FenceRequest::Allow { epoch, instance, generation }).await;
        assert!(
            matches!(allowed, Ok(FenceReply::Done)),
            "the fence does not allow {} to start: {allowed:?}",
            vm.instance
        );
    }

    fn record_start(&self, vm: &VmUnit) {
        let line = format!("{} {}\n", vm.instance, boot_time::now().0);
        let noted = File::options().create(true).append(true).open(self.dir.join("starts"));
        noted.and_then(|mut file| file.write_all(line.as_bytes())).expect("the directory is writable");
    }
}

impl HostUnits for FakeUnits {
    async fn observe(&self) -> Result<Observed, UnitsError> {
        Ok(self.observed.lock().expect("the lock is not poisoned").clone())
    }

    fn is_prepared(&self, _unit: &VmUnit) -> bool {
        true
    }

    async fn prepare(&self, _unit: &VmUnit) -> Result<(), UnitsError> {
        Ok(())
    }

    async fn perform(&self, change: &UnitChange) -> Result<(), UnitsError> {
        if let UnitChange::StartVm(vm, epoch, _) | UnitChange::UpdateVm(vm, epoch) = change {
            self.allow(vm, *epoch).await;
        }
        let vms = &mut self.observed.lock().expect("the lock is not poisoned").vms;
        match change {
            UnitChange::StartVm(vm, ..) | UnitChange::UpdateVm(vm, _) => {
                self.record_start(vm);
                let phase = UnitPhase::Running;
                let seen = ObservedVm { phase, installed: Some(vm.clone()), restarts: 0, last_exit: None };
                vms.insert(vm.instance.clone(), seen);
            }
            UnitChange::StopVm(instance) => _ = vms.remove(instance),
            UnitChange::SetAside(..)
            | UnitChange::RecordRunner(..)
            | UnitChange::StartTask(_)
            | UnitChange::StopTask(_) => {}
            UnitChange::ReceiveVm(..) | UnitChange::DiscardVm(..) => unreachable!("no guest migrates"),
        }
        self.changes.send_modify(|count| *count += 1);
        Ok(())
    }

    async fn usage(&self, _vm: &VmUnit) -> Result<Usage, UnitsError> {
        Ok(Usage::default())
    }

    fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }
}
