//! Compatibility with data from released versions: all of it opens, and replaying a log yields the same bytes.

mod levels_2_to_5;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::num::{NonZeroU16, NonZeroU32};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command as Process;

use blixard_cluster::store::{Loaded, StateStore, read_backup};
use blixard_cluster::wal::{Replay, Wal};
use blixard_core::driver::{Driver, DriverSettings, EntryContent, LogPosition, Message, RaftRole, Recovered, WalWrite};
use blixard_core::state::{MAX_LISTED_MANIFESTS, Owner, RolloutPhase, RowChange, State, StateLoader, StateTable};
use blixard_daemon::agent::recovery;
use blixard_daemon::enrollment::Enrollment;
use blixard_daemon::volume_jobs::{JobDir, JobId, StopRequest};
use blixard_host::backup::targets::BackupStore as _;
use blixard_host::backup::targets::directory::DirectoryStore;
use blixard_host::run_dir::RunDir;
use blixard_host::volumes::VolumeDir;
use blixard_host::volumes::backup_history::BackupSchedule;
use blixard_host::volumes::progress::VolumeProgress;
use blixard_model::command::{Command, LogEntry, TaskPhase};
use blixard_model::manifest::Manifest;
use blixard_model::replication::CopyState;
use blixard_model::types::{
    BootTime, Exit, Failover, Level, Priority, RaftId, Term, Timestamp, TokenId, UserRole, VmName,
};
use blixard_model::unit::VmUnit;
use blixard_proto::state::{JobState, VolumeOperation};
use blixard_testkit::agents::Host;
use prost::Message as _;

const SERVERS: [&str; 2] = ["beta", "gamma"];
/// Maximum number of ticks for two servers to elect a leader and converge.
const MAX_TICKS: u32 = 1_000;

const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/released");
/// The feature levels whose fixtures `tests/upgrade/record.py` has written.
const RECORDED_LEVELS: RangeInclusive<u64> = 7..=11;

/// Returns the fixture directory of each release.
fn releases() -> Vec<PathBuf> {
    let entries = std::fs::read_dir(RELEASES).unwrap().map(|entry| entry.unwrap().path());
    entries.filter(|path| path.is_dir()).collect()
}

/// Returns the fixture directory of the release with this feature level.
fn release_of(level: u64) -> PathBuf {
    Path::new(RELEASES).join(level.to_string())
}

/// Returns an uninitialised host with the fixture cluster's secret.
fn uninitialised_host(name: &'static str) -> Host {
    let [host] = Host::uninitialised([name]);
    Host { secret: "only-for-tests-0123456789abcdef0123456789abcdef", ..host }
}

/// Returns a host with a copy of the named server's data.
fn host(release: &Path, name: &'static str) -> Host {
    let host = uninitialised_host(name);
    let data = host.dir.path().join("data");
    std::fs::create_dir(&data).unwrap();
    let copied = Process::new("cp").arg("-r").args([release.join(name), data.join("raft")]).status().unwrap();
    assert!(copied.success());
    host
}

fn open_wal(host: &Host) -> (Wal, Replay) {
    Wal::open(&host.dir.path().join("data/raft/log")).unwrap()
}

fn open_store(host: &Host) -> StateStore {
    StateStore::open(&host.dir.path().join("data/raft/state.redb")).unwrap().expect("the file exists")
}

/// Raw table rows, as stored.
#[derive(Default, PartialEq)]
struct Rows(BTreeMap<(StateTable, Vec<u8>), Vec<u8>>);

impl<'a> Extend<(StateTable, &'a [u8], &'a [u8])> for Rows {
    fn extend<T: IntoIterator<Item = (StateTable, &'a [u8], &'a [u8])>>(&mut self, rows: T) {
        self.0.extend(rows.into_iter().map(|(table, key, value)| ((table, key.to_vec()), value.to_vec())));
    }
}

impl Rows {
    fn of(state: &State) -> Self {
        let row = |RowChange { table, key, value }| ((table, key), value.expect("the row has a value").to_vec());
        Self(state.all_rows().into_iter().map(row).collect())
    }

    fn state(&self) -> State {
        State::from_rows(self.0.iter().map(|((table, key), value)| (*table, key, value))).unwrap()
    }

    /// Asserts equality. Prints only the keys that differ, because the full set is too large to read.
    fn assert_matches(&self, expected: &Self, source: &str) {
        let keys = self.0.keys().chain(expected.0.keys());
        let others: BTreeSet<_> = keys.filter(|key| self.0.get(key) != expected.0.get(key)).collect();
        assert!(others.is_empty(), "{source}: {others:02x?}");
    }
}

/// Returns the rows of both stores and of the backup, each with the position of its last applied entry.
fn released(release: &Path) -> [(&'static str, Rows, LogPosition); 3] {
    let [beta, gamma] = SERVERS.map(|name| {
        let Loaded { rows, checkpoint, .. } = open_store(&host(release, name)).load().unwrap();
        (name, rows, checkpoint.position)
    });
    let file = std::fs::File::open(release.join("beta.backup")).unwrap();
    let mut rows = Rows::default();
    let head = read_backup(file, |_| (), |row| rows.extend([row])).unwrap();
    [beta, gamma, ("the backup", rows, head.position)]
}

/// Old and new servers in one cluster compare their states byte for byte.
#[test]
fn released_rows_round_trip_byte_for_byte() {
    for (source, rows, _) in releases().iter().flat_map(|release| released(release)) {
        assert!(rows.0.len() > 30, "{source} has {} rows", rows.0.len());
        Rows::of(&rows.state()).assert_matches(&rows, source);
    }
}

#[test]
fn replaying_a_released_log_yields_the_released_rows() {
    for release in releases() {
        // beta's log starts at the cluster's first entry, and contains all entries of the other servers.
        let (_, Replay { base, entries, .. }) = open_wal(&host(&release, "beta"));
        assert_eq!(base, LogPosition::default());
        let log = Recovered { base, entries, ..Recovered::default() };
        for (source, rows, position) in released(&release) {
            let mut state = State::default();
            for (LogPosition { index, term }, command) in log.unapplied().filter(|(at, _)| *at <= position) {
                state.apply(index, Term(term), &LogEntry::decode(command).unwrap());
            }
            Rows::of(&state).assert_matches(&rows, source);
        }
    }
}

/// Asserts that the state has everything that was declared, submitted and created in the first release.
fn assert_first_release_state(state: &State) {
    let names: Vec<String> = state.instances().keys().map(ToString::to_string).collect();
    assert_eq!(names, ["db-0", "db-1", "solo-0", "web-0", "web-1"]);
    let vm = |name: &str| {
        let vm = state.vm(&name.parse().unwrap()).unwrap();
        (vm.owner, vm.running, vm.spec.priority, vm.spec.disk_mib, vm.spec.failover)
    };
    let priority = |priority| Priority::try_from(priority).unwrap();
    assert_eq!(vm("db"), (Owner::Cli, false, priority(700), 100, Failover::Automatic));
    assert_eq!(vm("solo"), (Owner::Cli, true, priority(500), 0, Failover::Manual));
    assert_eq!(vm("web"), (Owner::Manifest, true, priority(500), 0, Failover::Automatic));

    let tasks: Vec<_> = state.tasks().values().map(|task| (task.spec.command.join(" "), task.phase)).collect();
    let ended = |status| Some(TaskPhase::Ended(Exit::Exited(status)));
    assert_eq!(tasks, [("/bin/echo hello".to_owned(), ended(0)), ("/bin/false".to_owned(), ended(1))]);
    let token: TokenId = "854d3b66ab099126".parse().unwrap();
    assert!(state.tokens().contains_key(&token), "{:?}", state.tokens());

    // The hash that the released agent computed.
    let head = state.current_manifest().unwrap().hash;
    assert_eq!(head.to_string(), "580d64ced0e311b8987ae39f2ef77a379c53bd5a2f08e31657ae699449e25ceb");
    let manifest = Manifest::parse(&std::fs::read(release_of(1).join("manifest.json")).unwrap()).unwrap();
    assert_eq!(manifest.hash(), head);
    assert_eq!(state.load_current_manifest(), Some(manifest));

    let events: Vec<_> = state.events_after(0).map(|(_, event)| (event.kind(), event.reason())).collect();
    assert_eq!(events.iter().filter(|(kind, _)| *kind == "joined").count(), 3, "{events:?}");
    assert!(events.contains(&("fenced", "lease expired (epoch 1)".to_owned())), "{events:?}");
}

/// Asserts that the state has everything that was created in the release with feature level 6.
fn assert_level_6_state(state: &State) {
    let names: Vec<String> = state.instances().keys().map(ToString::to_string).collect();
    assert_eq!(names, ["app-0", "db-0", "solo-0", "web-0", "web-1"]);
    let manifest = Manifest::parse(&std::fs::read(release_of(6).join("manifest.json")).unwrap()).unwrap();
    assert_eq!(manifest.hash().short(), "197cbeaa038e");
    assert_eq!(state.load_current_manifest(), Some(manifest));
    assert_eq!(state.pending_manifests().len(), 1);

    // The first IPv6 address is the network address. A running VM keeps it, whatever later levels would assign.
    let web = &state.instances()[&"web-0".parse().unwrap()];
    let addresses: Vec<_> = web.addresses()[0].ips.iter().map(ToString::to_string).collect();
    assert_eq!(addresses, ["192.168.1.200", "fd00::"]);
    let alpha = state.node_named(&"alpha".parse().unwrap()).unwrap().0;
    assert_eq!(state.volumes_on(&"db-0".parse().unwrap()), Some(alpha));
    assert!(state.retained_volumes(&"old-0".parse().unwrap()).is_some());
    let rollouts: Vec<_> = state.rollouts().map(|(vm, rollout)| (vm.as_str(), rollout.phase)).collect();
    assert_eq!(rollouts, [("app", RolloutPhase::Waiting)]);

    let tasks: Vec<_> = state.tasks().values().map(|task| task.phase).collect();
    assert_eq!(tasks, [Exit::Exited(0), Exit::TimedOut, Exit::Exited(0)].map(|exit| Some(TaskPhase::Ended(exit))));
    assert_eq!(state.last_scheduled().map(|(name, _)| name.to_string()).collect::<Vec<_>>(), ["tick"]);
    assert_eq!(state.users()[&"oncall".parse().unwrap()].role, UserRole::Operator);
    assert!(state.tokens().contains_key(&"0ba49fb2d0d1593d".parse().unwrap()));
    assert!(state.events_after(0).any(|(_, event)| event.kind() == "cordoned"));
    assert!(state.events_after(0).any(|(_, event)| event.user().is_some()));
}

/// Asserts that the state has everything that `tests/upgrade/record.py` created with this feature level.
fn assert_recorded_state(state: &State, level: u64) {
    assert_eq!(state.level(), Some(Level(level)));
    let mut expected = vec!["app-0", "mail-0", "solo-0", "web-0", "web-1"];
    if level >= 8 {
        assert_level_8_features(state);
    }
    if level >= 9 {
        assert_level_9_features(state);
        expected.extend(["client-0", "router-0", "seeded-0", "shop-0"]);
    }
    if level >= 10 {
        assert_level_10_features(state);
        expected.push("post-0");
    }
    if level >= 11 {
        assert_level_11_features(state);
    }
    expected.sort_unstable();
    let names: Vec<String> = state.instances().keys().map(ToString::to_string).collect();
    assert_eq!(names, expected);
    let manifest = Manifest::parse(&std::fs::read(release_of(level).join("manifest.json")).unwrap()).unwrap();
    assert_eq!(manifest.hash(), state.current_manifest().unwrap().hash);
    assert_eq!(state.load_current_manifest(), Some(manifest));

    let mail = "mail-0".parse().unwrap();
    assert_eq!(state.standby(&mail).unwrap().copy, CopyState::InSync);
    assert!(state.events_after(0).any(|(_, event)| event.kind() == "migrated"));
    let rollouts: Vec<_> = state.rollouts().map(|(vm, rollout)| (vm.as_str(), rollout.phase)).collect();
    assert_eq!(rollouts, [("app", RolloutPhase::Waiting)]);
    let tasks: Vec<_> = state.tasks().values().map(|task| task.phase).collect();
    assert_eq!(tasks, [Exit::Exited(0), Exit::TimedOut].map(|exit| Some(TaskPhase::Ended(exit))));
    assert_eq!(state.users()[&"oncall".parse().unwrap()].role, UserRole::Operator);
    assert_eq!(state.tokens().len(), 1);
}

/// Disk limits, a user with a scope, and a suspension.
fn assert_level_8_features(state: &State) {
    let mail = state.vm(&"mail".parse().unwrap()).unwrap();
    assert_eq!(mail.spec.disk_limits.iops, NonZeroU32::new(5000));
    assert_eq!(state.users()[&"tenant".parse().unwrap()].vms, ["web".parse().unwrap()].into());
    assert_eq!(state.instances()[&"mail-0".parse().unwrap()].fencing().suspensions, 1);
}

/// A private network, a service, firewalls and a disk image.
fn assert_level_9_features(state: &State) {
    assert_eq!(state.private_networks().len(), 1);
    assert!(state.nodes().keys().all(|node| state.tunnel(*node).is_some()));
    assert_eq!(state.service_address(&"shop".parse().unwrap()), Some(Ipv4Addr::new(10, 80, 0, 190)));
    assert!(state.holders().contains_key(&Ipv4Addr::new(192, 168, 1, 80)));
    assert_eq!(["shop", "client", "router"].map(|vm| state.has_firewall(&vm.parse().unwrap())), [true, true, false]);
    assert!(state.vm(&"router".parse().unwrap()).unwrap().spec.router);
    assert!(state.placement(&"seeded-0".parse().unwrap()).unwrap().equivalent_runner.is_some());
}

/// Host ports, and a shared address that follows a VM with a range of ports.
fn assert_level_10_features(state: &State) {
    assert!(state.private_networks().values().all(|network| network.host_ports.len() == 2));
    let public = Ipv4Addr::new(203, 0, 113, 10);
    let post = &state.services()[&"post".parse::<VmName>().unwrap()];
    assert!(post.keep_client_address && post.shares_addresses);
    assert_eq!(post.outbound_address, Some(public));
    assert_eq!(post.publish.iter().map(|port| port.last_port).collect::<Vec<_>>(), [NonZeroU16::new(99)]);
    assert_eq!(state.floating_services(public).count(), 2);
    assert!(state.holders().contains_key(&public));
}

/// A history that has kept the hosts' manifest beyond the listed ones, and a user's manifest that a host has since declared.
fn assert_level_11_features(state: &State) {
    let history: Vec<_> = state.manifests().values().collect();
    assert_eq!(history.len(), 1 + MAX_LISTED_MANIFESTS);
    let [of_hosts, of_users @ .., amended] = &history[..] else { panic!("the history is too short") };
    assert!(state.is_earlier_manifest(of_hosts.hash) && of_hosts.differences.is_empty());
    assert!(of_users.iter().all(|record| record.is_undeclared));
    assert!(!of_hosts.is_undeclared && !amended.is_undeclared);
}

#[test]
fn servers_and_the_backups_since_level_6_keep_all_data() {
    recover(&release_of(6), assert_level_6_state);
    for level in RECORDED_LEVELS {
        recover(&release_of(level), |state| assert_recorded_state(state, level));
    }
}

/// Loads each server and the backup of a release as a recovery does, and checks their states.
fn recover(release: &Path, assert_state: impl Fn(&State)) {
    for name in SERVERS {
        assert_state(recovery::load_survivor(host(release, name).config(), Level::NEWEST).unwrap().state());
    }
    let backup = release.join("beta.backup");
    assert_state(recovery::load_backup(&backup, uninitialised_host("alpha").config(), Level::NEWEST).unwrap().state());
}

#[test]
fn the_files_of_a_host_of_level_6_are_read() {
    let dir = tempfile::tempdir().unwrap();
    let db = "db-0".parse().unwrap();
    let copy = |name: &str, to: PathBuf| {
        std::fs::create_dir_all(to.parent().unwrap()).unwrap();
        std::fs::copy(release_of(6).join("host").join(name), to).unwrap();
    };
    copy("volume-note.json", dir.path().join("vms/.volumes/db-0.json"));
    std::fs::create_dir(dir.path().join("vms/db-0")).unwrap();
    std::fs::write(dir.path().join("vms/db-0/data.img"), "data").unwrap();
    let found = VolumeDir::new(dir.path()).find(&BackupSchedule::default(), Timestamp(0)).unwrap();
    let found: Vec<_> = found.iter().map(|volumes| (&*volumes.name, volumes.since.0, volumes.backed_up.0)).collect();
    assert_eq!(found, [("db-0", 1, 1_798_232_376_645)]);

    copy("backup.json", dir.path().join("backups/db-0/2026-12-25T20-59-36Z/backup.json"));
    let catalog =
        DirectoryStore::backups(&dir.path().join("backups"), &db).catalog(&VolumeProgress::default()).unwrap();
    let about = catalog.choose(None, &BTreeSet::new(), None).unwrap().metadata.clone();
    assert_eq!((about.instance, about.images["data.img"]), (db, 4 << 20));
}

/// An unreadable record counts as missing, and an unreadable renewal ends its test copy.
#[test]
fn released_volume_jobs_keep_their_records_renewals_and_stop_requests() {
    let directory = &release_of(*RECORDED_LEVELS.end()).join("run/jobs");
    let jobs = JobDir::new(&RunDir::new(directory));
    let mut copies = Vec::new();
    for file in std::fs::read_dir(directory.join("volume-jobs")).unwrap().map(Result::unwrap) {
        let name = file.file_name().into_string().unwrap();
        let Some(id) = name.strip_suffix(".job") else { continue };
        let id: JobId = id.parse().unwrap();
        let record = jobs.read(&id).unwrap();
        assert!(record.encode_to_vec() == std::fs::read(file.path()).unwrap(), "{name} loses a field");
        assert!(record.job.state().is_some() && record.job.operation().is_some(), "{record:?}");
        if record.job.operation() == Some(VolumeOperation::Try) {
            copies.push((id, record));
        }
    }

    copies.sort_by_key(|(_, record)| record.created_ns);
    let [(finished, _), (running, record)] = copies.try_into().unwrap();
    assert_eq!([&finished, &running].map(|id| jobs.stop_request(id)), [Some(StopRequest::Done), None]);
    assert_eq!(record.job.state(), Some(JobState::Running));
    assert!(!jobs.is_abandoned(&running, BootTime(record.created_ns)));
    assert!(record.has_viewed_original && record.trial_status.unwrap().is_running);
    serde_json::from_slice::<VmUnit>(&record.trial.unwrap().system.unwrap().unit).unwrap();
}

#[test]
fn servers_and_the_backup_of_the_first_release_keep_all_data() {
    for name in SERVERS {
        let survivor = recovery::load_survivor(host(&release_of(1), name).config(), Level::NEWEST).unwrap();
        assert!(survivor.cluster().to_string().starts_with("9461f712"));
        assert_first_release_state(survivor.state());
    }
    let backup = release_of(1).join("beta.backup");
    assert_first_release_state(
        recovery::load_backup(&backup, uninitialised_host("alpha").config(), Level::NEWEST).unwrap().state(),
    );
}

/// A server without a transport, because the addresses in the data belong to hosts that no longer exist.
struct Server {
    /// Keeps the data directory alive.
    _host: Host,
    id: RaftId,
    driver: Driver,
    log: Wal,
    state: State,
}

impl Server {
    fn start(host: Host) -> Self {
        let (log, Replay { base, entries, hard_state }) = open_wal(&host);
        let Loaded { rows, checkpoint, identity, .. } = open_store(&host).load::<StateLoader>().unwrap();
        let id = Enrollment::decode_unchecked(&identity.unwrap())
            .and_then(|enrollment| enrollment.raft)
            .expect("the host was a server");
        let membership = checkpoint.membership;
        let applied = checkpoint.position.index;
        let recovered = Recovered { base, entries, hard_state, membership, applied };
        let driver = Driver::new(DriverSettings::new(id, 7), recovered).unwrap();
        Self { _host: host, id, driver, log, state: rows.finish().unwrap() }
    }

    /// Processes all pending Raft work, and returns the outgoing messages.
    fn process_ready(&mut self) -> Vec<Message> {
        let mut messages = Vec::new();
        while let Some(turn) = self.driver.next_batch() {
            messages.extend(turn.send);
            for entry in turn.committed {
                let LogPosition { index, term } = entry.position;
                match entry.content {
                    EntryContent::Empty => {}
                    EntryContent::Command(command) => {
                        self.state.apply(index, Term(term), &LogEntry::decode(&command).unwrap());
                    }
                    EntryContent::Membership { change, .. } => _ = self.driver.apply_membership(index, change).unwrap(),
                }
                self.driver.applied(index);
            }
            let durable = WalWrite::write_all(turn.write.into_iter().collect(), &mut self.log).unwrap();
            messages.extend(durable.into_iter().flat_map(|durable| self.driver.persisted(durable)));
        }
        messages
    }
}

/// Ticks both servers until one leads and both have applied the same entries past `index`. Returns the leader's index.
fn converge(servers: &mut [Server; 2], index: u64) -> usize {
    for _ in 0..MAX_TICKS {
        for at in 0..2 {
            servers[at].driver.tick();
            for message in servers[at].process_ready() {
                // Messages to the third server are dropped.
                if let Some(to) = servers.iter_mut().find(|server| server.id.0 == message.to) {
                    to.driver.step(message).unwrap();
                }
            }
        }
        let status = servers.each_ref().map(|server| server.driver.status());
        let leader = status.iter().position(|status| status.soft.role == RaftRole::Leader);
        let are_equal = status.iter().all(|one| one.applied > index && one.applied == status[0].last_index);
        if are_equal && let Some(leader) = leader {
            return leader;
        }
    }
    panic!("last seen: {:?}", servers.each_ref().map(|server| server.driver.status()));
}

#[test]
fn two_released_servers_resume_as_a_quorum_and_stay_consistent() {
    resume_as_quorum(&release_of(1), assert_first_release_state, "db");
    resume_as_quorum(&release_of(6), assert_level_6_state, "solo");
    for level in RECORDED_LEVELS {
        resume_as_quorum(&release_of(level), |state| assert_recorded_state(state, level), "solo");
    }
}

/// Starts both servers of a release, checks their states, and starts a `stopped` VM.
fn resume_as_quorum(release: &Path, assert_state: impl Fn(&State), stopped: &str) {
    let mut servers = SERVERS.map(|name| Server::start(host(release, name)));
    let last = servers.iter().map(|server| server.driver.status().last_index).max().unwrap();
    let leader = converge(&mut servers, last);
    for server in &servers {
        assert_state(&server.state);
    }
    let vm: VmName = stopped.parse().unwrap();
    let command = Command::SetVmRunning { name: vm.clone(), running: true };
    let entry = LogEntry { at: Timestamp(1_800_000_000_000), decided_in: None, request: None, command };
    let proposed = servers[leader].driver.propose(entry.encode()).unwrap();
    converge(&mut servers, proposed.index - 1);
    assert!(servers.iter().all(|server| server.state.vm(&vm).unwrap().running));
    let [one, other] = servers.each_ref().map(|server| Rows::of(&server.state));
    one.assert_matches(&other, "beta and gamma");
}

/// A released agent cannot read a newer manifest, so the client plans from that agent's backup.
#[test]
fn a_newer_manifest_is_planned_from_a_released_backup() {
    for release in releases() {
        let json = std::fs::read(release.join("manifest.json")).unwrap();
        let mut manifest = Manifest::parse(&json).unwrap();
        for spec in manifest.vms.values_mut() {
            spec.guest_module = true;
            spec.memory_mib += 1;
        }
        let backup = std::fs::read(release.join("beta.backup")).unwrap();
        let plan = blixard_daemon::api::plan_from_backup(&backup, &manifest).unwrap();
        assert!(plan.planned.iter().any(|change| change.why.contains("memory")), "{}: {plan:?}", release.display());
    }
}
