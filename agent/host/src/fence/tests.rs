use std::ffi::OsString;
use std::fs;
use std::os::unix::net::UnixDatagram;
use std::sync::{Arc, Mutex};
use std::thread::{JoinHandle, spawn};
use std::time::{Duration, Instant};

use blixard_model::fence::{FenceStage, FenceStatus, MAX_ALLOWED};
use blixard_model::types::{Generation, InstanceId, LeaseTerms, NodeEpoch, Nonce};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketAddrUnix, SocketType, connect, recv, send, socket};
use rustix::process::{Pid, getpid};

use super::*;

mod clearing;
mod shared_storage;
mod suspension;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const EPOCH: NodeEpoch = NodeEpoch(1);
const GENERATION: Generation = Generation(3);

fn at(ms: u64) -> BootTime {
    BootTime(ms * 1_000_000)
}

fn web() -> InstanceId {
    "web-0".parse().unwrap()
}

/// The state of a fake watchdog, and the shortest timeout that it supports.
#[derive(Debug, Default)]
struct WatchdogState {
    is_open: bool,
    timeout: Option<u32>,
    pets: u32,
    shortest: u32,
}

#[derive(Clone, Debug, Default)]
struct FakeWatchdog(Arc<Mutex<WatchdogState>>);

impl Watchdog for FakeWatchdog {
    fn open(&mut self) -> Result<(), Unable> {
        self.0.lock().unwrap().is_open = true;
        Ok(())
    }

    fn set_timeout(&mut self, seconds: u32) -> Result<(), Unable> {
        let mut told = self.0.lock().unwrap();
        if seconds < told.shortest {
            return Err(Unable::Watchdog { device: "fake".into(), reason: format!("not {seconds} s") });
        }
        told.timeout = Some(seconds);
        Ok(())
    }

    fn pet(&mut self) -> io::Result<()> {
        self.0.lock().unwrap().pets += 1;
        Ok(())
    }

    fn disarm(&mut self) {
        self.0.lock().unwrap().is_open = false;
    }
}

/// A fake cgroup tree with the files that the fence uses.
struct Groups(tempfile::TempDir);

impl Groups {
    fn new() -> Self {
        let groups = Self(tempfile::tempdir().unwrap());
        fs::create_dir_all(groups.slice()).unwrap();
        fs::write(groups.slice().join("cgroup.kill"), "").unwrap();
        populate(&groups.slice(), false);
        groups
    }

    fn slice(&self) -> PathBuf {
        self.0.path().join("blixard.slice/blixard-fenced.slice")
    }

    /// Sets the processes in web-0's unit.
    fn run(&self, processes: &[Pid]) {
        let unit = self.slice().join("blixard-auto@web-0.service");
        for group in [&self.slice(), &unit] {
            populate(group, !processes.is_empty());
        }
        let lines: Vec<_> = processes.iter().map(|pid| pid.as_raw_nonzero().to_string()).collect();
        fs::write(unit.join("cgroup.procs"), lines.join("\n")).unwrap();
    }

    fn was_killed(&self) -> bool {
        let kill = self.slice().join("cgroup.kill");
        let was_killed = fs::read_to_string(&kill).unwrap() == "1";
        fs::write(kill, "").unwrap();
        was_killed
    }
}

fn populate(group: &Path, is_populated: bool) {
    fs::create_dir_all(group).unwrap();
    let events = format!("populated {}\nfrozen 0\n", u8::from(is_populated));
    fs::write(group.join("cgroup.events"), events).unwrap();
}

/// A fence with fake cgroups, watchdog and PID 1, driven by the test's clock.
struct Host {
    groups: Groups,
    watchdog: FakeWatchdog,
    systemd: UnixDatagram,
    process: FenceProcess,
}

impl Host {
    fn new() -> Self {
        let groups = Groups::new();
        let notify = groups.0.path().join("notify");
        let systemd = UnixDatagram::bind(&notify).unwrap();
        systemd.set_nonblocking(true).unwrap();
        let watchdog = FakeWatchdog::default();
        let process = FenceProcess::new(
            Slice::new(groups.0.path()),
            unsynced::directory(&RunDir::new(groups.0.path()), Failover::Automatic),
            Box::new(watchdog.clone()),
            FenceNotifier::new(Some(OsString::from(notify)), Box::new(io::sink())),
            None,
        );
        Self { groups, watchdog, systemd, process }
    }

    /// Returns a host that is armed with the fast profile, holds a lease until 5 s, and runs web-0.
    fn running() -> Self {
        let mut host = Self::new();
        let nonce = host.clear(0);
        assert_eq!(host.arm(0, nonce), FenceReply::Done);
        assert_eq!(host.request(0, &FenceRequest::Renewed { epoch: EPOCH, sent: at(0) }), FenceReply::Done);
        let allow = FenceRequest::Allow { epoch: EPOCH, instance: web(), generation: GENERATION };
        assert_eq!(host.request(0, &allow), FenceReply::Done);
        host.groups.run(&[getpid()]);
        assert_eq!(host.start(0), FenceReply::Done);
        host.notifications();
        host
    }

    fn clear(&mut self, ms: u64) -> Nonce {
        self.process.step(at(ms));
        self.process.step(at(ms));
        match self.stage(ms) {
            FenceStage::Idle { nonce } => nonce,
            stage => panic!("{stage:?}"),
        }
    }

    fn request(&mut self, ms: u64, request: &FenceRequest) -> FenceReply {
        self.process.handle(at(ms), request, getpid())
    }

    fn arm(&mut self, ms: u64, nonce: Nonce) -> FenceReply {
        self.request(ms, &FenceRequest::Arm { nonce, epoch: EPOCH, terms: LeaseTerms::FAST })
    }

    fn start(&mut self, ms: u64) -> FenceReply {
        self.request(ms, &FenceRequest::Start { instance: web(), generation: GENERATION })
    }

    fn stage(&mut self, ms: u64) -> FenceStage {
        match self.request(ms, &FenceRequest::Status) {
            FenceReply::Status(status) => status.stage,
            reply => panic!("{reply:?}"),
        }
    }

    fn pets(&self) -> u32 {
        self.watchdog.0.lock().unwrap().pets
    }

    /// Returns the notifications that PID 1 has received since the last call.
    fn notifications(&self) -> String {
        let mut told = String::new();
        let mut message = [0; 4096];
        while let Ok(length) = self.systemd.recv(&mut message) {
            told.push_str(std::str::from_utf8(&message[..length]).unwrap());
        }
        told
    }
}

#[test]
fn leftover_processes_are_killed_first_at_startup() {
    let mut host = Host::new();
    host.groups.run(&[getpid()]);
    host.process.step(at(0));
    assert!(host.groups.was_killed());
    assert_eq!(host.stage(0), FenceStage::Clearing);
    assert!(!host.watchdog.0.lock().unwrap().is_open, "a watchdog left by an earlier fence keeps counting");
    assert!(!host.notifications().contains("READY=1"));
    host.groups.run(&[]);
    host.clear(20);
    assert!(host.watchdog.0.lock().unwrap().is_open);
    assert!(host.notifications().contains("READY=1"));
}

#[test]
fn nonces_are_unique() {
    let mut host = Host::new();
    let mut other = Host::new();
    assert_ne!(host.clear(0), other.clear(0));
}

#[test]
fn only_a_process_in_the_unit_may_request_its_start() {
    let mut host = Host::running();
    let start = FenceRequest::Start { instance: web(), generation: GENERATION };
    let outsider = Pid::from_raw(1).unwrap();
    assert_eq!(host.process.handle(at(0), &start, outsider), FenceReply::Refused(FenceRefusal::Outside));
    host.groups.run(&[]);
    assert_eq!(host.start(0), FenceReply::Refused(FenceRefusal::Outside));
}

#[test]
fn a_stop_is_confirmed_once_the_unit_is_empty_or_gone() {
    let mut host = Host::running();
    let stop = FenceRequest::Stop { instance: web(), generation: GENERATION };
    assert_eq!(host.request(0, &stop), FenceReply::Refused(FenceRefusal::Runs));
    let unit = host.groups.slice().join("blixard-auto@web-0.service");
    fs::write(unit.join("cgroup.events"), "").unwrap();
    assert_eq!(host.request(0, &stop), FenceReply::Refused(FenceRefusal::Runs), "unreadable does not mean empty");
    fs::remove_file(unit.join("cgroup.events")).unwrap();
    assert_eq!(host.request(0, &stop), FenceReply::Refused(FenceRefusal::Runs));
    fs::remove_dir_all(unit).unwrap();
    assert_eq!(host.request(0, &stop), FenceReply::Done);
}

#[test]
fn at_the_deadline_the_whole_slice_is_killed() {
    let mut host = Host::running();
    assert!(host.process.step(at(4_999)).is_some() && !host.groups.was_killed());
    host.process.step(at(5_000));
    assert!(host.groups.was_killed());
    host.groups.run(&[]);
    host.clear(5_010);
    assert!(!host.groups.was_killed());
    fs::remove_dir_all(host.groups.slice()).unwrap();
    host.process.step(at(6_000));
    host.clear(6_000);
}

#[test]
fn a_host_that_resumes_after_the_deadline_refuses_starts_and_kills() {
    let mut host = Host::running();
    assert_eq!(host.start(3_600_000), FenceReply::Refused(FenceRefusal::NotArmed));
    host.process.step(at(3_600_000));
    assert!(host.groups.was_killed());
}

#[test]
fn an_unkillable_process_lets_the_watchdog_expire() {
    let mut host = Host::running();
    host.process.step(at(5_000));
    let pets = host.pets();
    assert!(pets > 0);
    host.process.step(at(5_490));
    assert_eq!(host.pets(), pets + 1, "the fence allows half a second");
    for ms in [5_500, 5_600, 9_000] {
        host.process.step(at(ms));
    }
    assert_eq!(host.pets(), pets + 1);
    assert!(host.notifications().contains("WATCHDOG=1"), "the fence itself is healthy");
}

#[test]
fn both_watchdog_timeouts_follow_the_lease_terms() {
    let mut host = Host::new();
    let nonce = host.clear(0);
    assert_eq!(host.watchdog.0.lock().unwrap().timeout, None);
    assert_eq!(host.arm(0, nonce), FenceReply::Done);
    assert_eq!(host.watchdog.0.lock().unwrap().timeout, Some(2));
    assert!(host.notifications().contains("WATCHDOG_USEC=1000000\n"));
    // PID 1 may have missed the message.
    host.process.step(at(1_000));
    assert!(
        host.notifications().contains("WATCHDOG_USEC=1000000\nWATCHDOG=1"),
        "the timeout is sent with each heartbeat"
    );
}

#[test]
fn an_unsupported_watchdog_timeout_is_reported_and_arming_is_not_retried() {
    let mut host = Host::new();
    host.watchdog.0.lock().unwrap().shortest = 3;
    let nonce = host.clear(0);
    let reply = host.arm(0, nonce);
    assert!(
        matches!(&reply, FenceReply::Refused(FenceRefusal::Unable(unable)) if unable.to_string().contains("2 s")),
        "{reply:?}"
    );
    host.process.step(at(1_000));
    host.process.step(at(2_000));
    assert!(matches!(host.stage(2_000), FenceStage::Unable(_)));
    assert!(host.notifications().contains("cannot be armed"));
}

#[test]
fn a_hung_pid_1_does_not_block_the_fence() {
    let mut host = Host::running();
    for second in 0..5_000 {
        let now = second * 1_000;
        assert_eq!(host.request(now, &FenceRequest::Renewed { epoch: EPOCH, sent: at(now) }), FenceReply::Done);
        host.process.step(at(now));
    }
    let received = host.notifications().matches("WATCHDOG=1").count();
    assert!(received < 5_000, "the queue is bounded: {received}");
    host.process.step(at(5_004_000));
    assert!(host.groups.was_killed());
}

#[test]
fn the_device_follows_the_kernel_watchdog_protocol() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("watchdog");
    let mut device = Device::new(&path, &RunDir::new(dir.path()));
    let error = device.open().unwrap_err().to_string();
    assert!(error.contains("watchdog") && error.contains("fence.watchdog"), "{error}");
    device.pet().unwrap();
    fs::write(&path, "").unwrap();
    device.open().unwrap();
    device.pet().unwrap();
    device.open().unwrap();
    device.pet().unwrap();
    let error = device.set_timeout(2).unwrap_err().to_string();
    assert!(error.contains("2 s"), "{error}");
    device.disarm();
    device.pet().unwrap();
    assert_eq!(fs::read_to_string(path).unwrap(), "11V");
}

/// A fence that serves its socket, driven by the real clock.
struct RunningFence {
    groups: Groups,
    watchdog: FakeWatchdog,
    thread: Option<JoinHandle<()>>,
}

impl RunningFence {
    fn start() -> Self {
        let groups = Groups::new();
        let watchdog = FakeWatchdog::default();
        let root = groups.0.path().to_owned();
        let fake = watchdog.clone();
        let listener = Listener::bind(&socket_path(&root)).unwrap();
        let thread = spawn(move || {
            let process = FenceProcess::new(
                Slice::new(&root),
                root.join("unsynced"),
                Box::new(fake),
                FenceNotifier::new(None, Box::new(io::sink())),
                None,
            );
            serve(process, &listener).unwrap();
        });
        Self { groups, watchdog, thread: Some(thread) }
    }

    fn path(&self) -> PathBuf {
        socket_path(self.groups.0.path())
    }

    fn request(&self, request: &FenceRequest) -> FenceReply {
        send_request(&self.path(), request).unwrap()
    }

    /// Arms the fence with a lease that starts now.
    fn lease(&self) {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let nonce = loop {
            match self.request(&FenceRequest::Status) {
                FenceReply::Status(FenceStatus { stage: FenceStage::Idle { nonce }, .. }) => break nonce,
                reply => assert!(Instant::now() < deadline, "{reply:?}"),
            }
        };
        let terms = LeaseTerms::RELAXED;
        assert_eq!(self.request(&FenceRequest::Arm { nonce, epoch: EPOCH, terms }), FenceReply::Done);
        assert_eq!(self.request(&FenceRequest::Renewed { epoch: EPOCH, sent: now() }), FenceReply::Done);
    }
}

fn connect_client(path: &Path) -> OwnedFd {
    let caller = socket(AddressFamily::UNIX, SocketType::SEQPACKET, None).unwrap();
    connect(&caller, &SocketAddrUnix::new(path).unwrap()).unwrap();
    caller
}

impl Drop for RunningFence {
    fn drop(&mut self) {
        let Some(thread) = self.thread.take() else { return };
        self.groups.run(&[]);
        send_request(&self.path(), &FenceRequest::End).unwrap();
        thread.join().unwrap();
    }
}

#[test]
fn a_launcher_in_its_unit_is_allowed_to_start() {
    let fence = RunningFence::start();
    fence.lease();
    fence.request(&FenceRequest::Allow { epoch: EPOCH, instance: web(), generation: GENERATION });
    let start = FenceRequest::Start { instance: web(), generation: GENERATION };
    assert_eq!(fence.request(&start), FenceReply::Refused(FenceRefusal::Outside));
    fence.groups.run(&[getpid()]);
    assert_eq!(fence.request(&start), FenceReply::Done);
}

#[test]
fn the_socket_is_accessible_only_to_its_owner() {
    use std::os::unix::fs::PermissionsExt as _;
    let fence = RunningFence::start();
    assert_eq!(fs::metadata(fence.path()).unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn a_connection_serves_one_request() {
    let fence = RunningFence::start();
    let caller = connect_client(&fence.path());
    let status = postcard::to_vec(&FenceRequest::Status).unwrap();
    send(&caller, &status, SendFlags::NOSIGNAL).unwrap();
    assert!(receive(&caller).is_ok_and(|packet| !packet.is_empty()));
    // Sending a second request may or may not succeed, but it gets no reply.
    let _ = send(&caller, &status, SendFlags::NOSIGNAL);
    let next = receive(&caller);
    assert!(next.as_ref().map_or(true, Vec::is_empty), "{next:?}");
}

fn receive(caller: &OwnedFd) -> Result<Vec<u8>, Errno> {
    let mut packet = vec![0; 64];
    let (_, length) = recv(caller, &mut packet[..], RecvFlags::empty())?;
    packet.truncate(length);
    Ok(packet)
}

#[test]
fn accepted_clients_are_limited() {
    let dir = tempfile::tempdir().unwrap();
    let listener = Listener::bind(&socket_path(dir.path())).unwrap();
    let _callers: Vec<OwnedFd> = (0..=MAX_CLIENTS).map(|_| connect_client(&socket_path(dir.path()))).collect();
    let mut clients = Vec::new();
    listener.accept(&mut clients, at(0));
    assert_eq!(clients.len(), MAX_CLIENTS);
    clients.pop();
    listener.accept(&mut clients, at(0));
    assert_eq!(clients.len(), MAX_CLIENTS);
}

#[test]
fn idle_clients_do_not_starve_others() {
    let fence = RunningFence::start();
    fence.lease();
    let silent: Vec<OwnedFd> = (0..2 * MAX_CLIENTS).map(|_| connect_client(&fence.path())).collect();
    assert!(matches!(retry_status(&fence), FenceReply::Status(_)));
    drop(silent);
}

/// Requests the status, retrying after timeouts.
fn retry_status(fence: &RunningFence) -> FenceReply {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        match send_request(&fence.path(), &FenceRequest::Status) {
            Ok(reply) => return reply,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
    }
}

#[test]
fn unknown_requests_are_refused() {
    let fence = RunningFence::start();
    let caller = connect_client(&fence.path());
    send(&caller, &[200, 1, 2, 3], SendFlags::NOSIGNAL).unwrap();
    let reply: FenceReply = postcard::from_bytes(&receive(&caller).unwrap()).unwrap();
    assert_eq!(reply, FenceReply::Refused(FenceRefusal::Unknown));
}

#[test]
fn the_largest_status_fits_in_a_reply() {
    let fence = RunningFence::start();
    fence.lease();
    for number in 0..MAX_ALLOWED {
        let instance = format!("{}{number:05}-65535", "a".repeat(52)).parse().unwrap();
        let allow = FenceRequest::Allow { epoch: EPOCH, instance, generation: Generation(u64::MAX) };
        assert_eq!(fence.request(&allow), FenceReply::Done);
    }
    let FenceReply::Status(status) = fence.request(&FenceRequest::Status) else { panic!("no status") };
    assert_eq!(status.allowed.len(), MAX_ALLOWED);
}

#[test]
fn shutdown_is_acknowledged_after_the_slice_is_empty_and_the_device_is_closed() {
    let mut fence = RunningFence::start();
    fence.lease();
    fence.groups.run(&[getpid()]);
    let path = fence.path();
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let told = spawn(move || send_request(&path, &FenceRequest::End).unwrap());
    while !fence.groups.was_killed() {
        assert!(Instant::now() < deadline && !told.is_finished(), "a fence that is exiting kills nothing");
    }
    assert!(fence.watchdog.0.lock().unwrap().is_open);
    fence.groups.run(&[]);
    assert_eq!(told.join().unwrap(), FenceReply::Done);
    assert!(!fence.watchdog.0.lock().unwrap().is_open);
    fence.thread.take().unwrap().join().unwrap();
    // A child that another test has just forked also holds the socket until it calls exec.
    while !send_request(&fence.path(), &FenceRequest::Status).unwrap_err().to_string().contains("blixard-fence.service")
    {
        assert!(Instant::now() < deadline, "its socket is still there");
    }
}
