//! Data that released agents have left: this one opens all of it, and makes the same bytes of the same log.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command as Process;

use blixard::agent::recovery;
use blixard::log::{Log, Replay};
use blixard::seat::Seat;
use blixard::store::{Loaded, Store, read_backup};
use blixard_core::command::{Command, Entry, Reply, Request, TaskPhase};
use blixard_core::driver::{Content, Driver, Message, Position, Recovered, Role, Settings, Write};
use blixard_core::manifest::Manifest;
use blixard_core::state::{Change, Loading, Owner, State, Table};
use blixard_core::types::{ClientId, Exit, Failover, Level, Priority, RaftId, Term, Timestamp, TokenId, VmName};

use super::support::Host;

const SERVERS: [&str; 2] = ["beta", "gamma"];
/// Ticks within which two servers elect one of them, and agree.
const MAX_TICKS: u32 = 1_000;

const RELEASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released");

/// The folder of each release.
fn releases() -> Vec<PathBuf> {
    let entries = std::fs::read_dir(RELEASES).unwrap().map(|entry| entry.unwrap().path());
    entries.filter(|path| path.is_dir()).collect()
}

/// That of the first one.
fn first() -> PathBuf {
    Path::new(RELEASES).join("1")
}

/// A host of this name, with the cluster's secret.
fn blank(name: &'static str) -> Host {
    let [host] = Host::blank([name]);
    Host { secret: "only-for-tests-0123456789abcdef0123456789abcdef", ..host }
}

/// A host with a copy of what the server of this name has left.
fn host(release: &Path, name: &'static str) -> Host {
    let host = blank(name);
    let data = host.dir.path().join("data");
    std::fs::create_dir(&data).unwrap();
    let copied = Process::new("cp").arg("-r").args([release.join(name), data.join("raft")]).status().unwrap();
    assert!(copied.success());
    host
}

fn open_log(host: &Host) -> (Log, Replay) {
    Log::open(&host.dir.path().join("data/raft/log")).unwrap()
}

fn open_store(host: &Host) -> Store {
    Store::open(&host.dir.path().join("data/raft/state.redb")).unwrap().expect("it is there")
}

/// Rows as they were written.
#[derive(Default, PartialEq)]
struct Rows(BTreeMap<(Table, Vec<u8>), Vec<u8>>);

impl<'a> Extend<(Table, &'a [u8], &'a [u8])> for Rows {
    fn extend<T: IntoIterator<Item = (Table, &'a [u8], &'a [u8])>>(&mut self, rows: T) {
        self.0.extend(rows.into_iter().map(|(table, key, value)| ((table, key.to_vec()), value.to_vec())));
    }
}

impl Rows {
    fn of(state: &State) -> Self {
        let row = |Change { table, key, value }| ((table, key), value.expect("it is a row that there is").to_vec());
        Self(state.all_rows().into_iter().map(row).collect())
    }

    fn state(&self) -> State {
        State::from_rows(self.0.iter().map(|((table, key), value)| (*table, key, value))).unwrap()
    }

    /// Names the rows that are others, since all of them are too many to read.
    fn are(&self, expected: &Self, whose: &str) {
        let keys = self.0.keys().chain(expected.0.keys());
        let others: BTreeSet<_> = keys.filter(|key| self.0.get(key) != expected.0.get(key)).collect();
        assert!(others.is_empty(), "{whose}: {others:02x?}");
    }
}

/// The rows of both stores and of the backup, and the last log entry that is in each.
fn released(release: &Path) -> [(&'static str, Rows, Position); 3] {
    let [beta, gamma] = SERVERS.map(|name| {
        let Loaded { rows, checkpoint, .. } = open_store(&host(release, name)).load().unwrap();
        (name, rows, checkpoint.position)
    });
    let (file, mut rows) = (std::fs::File::open(release.join("beta.backup")).unwrap(), Rows::default());
    let head = read_backup(file, |_| (), |row| rows.extend([row])).unwrap();
    [beta, gamma, ("the backup", rows, head.position)]
}

/// Old and new servers of one cluster compare their states, byte by byte.
#[test]
fn a_state_of_released_rows_gives_back_every_byte_of_them() {
    for (whose, rows, _) in releases().iter().flat_map(|release| released(release)) {
        assert!(rows.0.len() > 30, "{whose} has {} rows", rows.0.len());
        Rows::of(&rows.state()).are(&rows, whose);
    }
}

#[test]
fn a_released_log_makes_the_rows_that_it_made_then() {
    for release in releases() {
        // It begins with the cluster's first entry, and has all that the others had.
        let (_, Replay { base, entries, .. }) = open_log(&host(&release, "beta"));
        assert_eq!(base, Position::default());
        let log = Recovered { base, entries, ..Recovered::default() };
        for (whose, rows, position) in released(&release) {
            let mut state = State::default();
            for (Position { index, term }, command) in log.unapplied().filter(|(at, _)| *at <= position) {
                state.apply(index, Term(term), &Entry::decode(command).unwrap());
            }
            Rows::of(&state).are(&rows, whose);
        }
    }
}

/// The answers to clients are a row of the state. Two releases that word a refusal differently would have unequal states,
/// and one of their servers would stop: other words need a later feature level.
#[test]
fn a_refusal_keeps_the_words_of_its_feature_level() {
    let [(_, rows, position), ..] = released(&first());
    let mut state = rows.state();
    let nobody: VmName = "nobody".parse().unwrap();
    let refused = [
        (Command::SetVmRunning { name: nobody, running: true }, "there is no VM nobody: see `blixard vm ls`"),
        (Command::ResumeTakeover, "takeover is not frozen: there is nothing to resume"),
        (
            Command::RevokeToken { token: TokenId(7) },
            "there is no token 0000000000000007 (any more): see `blixard token ls`",
        ),
    ];
    for (sequence, (command, words)) in (1..).zip(refused) {
        let request = Request::new(ClientId(7), sequence, 1, u64::MAX);
        let entry = Entry { at: Timestamp(1_800_000_000_000), decided_in: None, request: Some(request), command };
        let answer = state.apply(position.index + sequence, Term(9), &entry).answer;
        assert_eq!(answer.reply, Reply::Refused(words.to_owned()));
        let kept = state.sessions_row().value.unwrap();
        assert!(kept.windows(words.len()).any(|bytes| bytes == words.as_bytes()), "{words}");
    }
}

/// All that was declared, submitted and created.
fn is_whole(state: &State) {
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

    // As the released agent computed it.
    let head = state.head().unwrap().hash;
    assert_eq!(head.to_string(), "580d64ced0e311b8987ae39f2ef77a379c53bd5a2f08e31657ae699449e25ceb");
    let manifest = Manifest::parse(&std::fs::read(first().join("manifest.json")).unwrap()).unwrap();
    assert_eq!(manifest.hash(), head);
    assert_eq!(state.head().unwrap().manifest.as_ref(), Some(&manifest));

    let events: Vec<_> = state.events_after(0).map(|(_, event)| (event.kind(), event.reason())).collect();
    assert_eq!(events.iter().filter(|(kind, _)| *kind == "joined").count(), 3, "{events:?}");
    assert!(events.contains(&("fenced", "its lease of epoch 1 has ended".to_owned())), "{events:?}");
}

#[test]
fn all_that_released_servers_knew_is_in_their_data_and_in_the_backup() {
    for name in SERVERS {
        let survivor = recovery::examine(host(&first(), name).config(), Level::NEWEST).unwrap();
        assert!(survivor.cluster().to_string().starts_with("9461f712"));
        is_whole(survivor.state());
    }
    let backup = first().join("beta.backup");
    is_whole(recovery::examine_backup(&backup, blank("alpha").config(), Level::NEWEST).unwrap().state());
}

/// A server without its connections: the addresses in the data are those of hosts that are gone.
struct Server {
    /// Its disk.
    _host: Host,
    id: RaftId,
    driver: Driver,
    log: Log,
    state: State,
}

impl Server {
    fn start(host: Host) -> Self {
        let (log, Replay { base, entries, hard_state }) = open_log(&host);
        let Loaded { rows, checkpoint, identity, .. } = open_store(&host).load::<Loading>().unwrap();
        let id = Seat::of(&identity.unwrap()).and_then(|seat| seat.raft).expect("it was a server");
        let (membership, applied) = (checkpoint.membership, checkpoint.position.index);
        let recovered = Recovered { base, entries, hard_state, membership, applied };
        let driver = Driver::new(Settings::new(id, 7), recovered).unwrap();
        Self { _host: host, id, driver, log, state: rows.finish().unwrap() }
    }

    /// Does all that raft wants done; the messages that it has for others.
    fn turns(&mut self) -> Vec<Message> {
        let mut messages = Vec::new();
        while let Some(turn) = self.driver.turn() {
            messages.extend(turn.send);
            for entry in turn.committed {
                let Position { index, term } = entry.position;
                match entry.content {
                    Content::Nothing => {}
                    Content::Command(command) => {
                        self.state.apply(index, Term(term), &Entry::decode(&command).unwrap());
                    }
                    Content::Membership { change, .. } => _ = self.driver.apply_membership(index, change).unwrap(),
                }
                self.driver.applied(index);
            }
            let durable = Write::write_all(turn.write.into_iter().collect(), &mut self.log).unwrap();
            messages.extend(durable.into_iter().flat_map(|durable| self.driver.persisted(durable)));
        }
        messages
    }
}

/// Lets time pass until both have applied the same entries, behind `index`, and one of them leads: which one.
fn agree(servers: &mut [Server; 2], index: u64) -> usize {
    for _ in 0..MAX_TICKS {
        for at in 0..2 {
            servers[at].driver.tick();
            for message in servers[at].turns() {
                // The third one is lost.
                if let Some(to) = servers.iter_mut().find(|server| server.id.0 == message.to) {
                    to.driver.step(message).unwrap();
                }
            }
        }
        let status = servers.each_ref().map(|server| server.driver.status());
        let leader = status.iter().position(|status| status.soft.role == Role::Leader);
        let are_equal = status.iter().all(|one| one.applied > index && one.applied == status[0].last_index);
        if let Some(leader) = leader.filter(|_| are_equal) {
            return leader;
        }
    }
    panic!("last seen: {:?}", servers.each_ref().map(|server| server.driver.status()));
}

#[test]
fn two_released_servers_go_on_as_a_quorum_and_stay_equal() {
    let mut servers = SERVERS.map(|name| Server::start(host(&first(), name)));
    let last = servers.iter().map(|server| server.driver.status().last_index).max().unwrap();
    let leader = agree(&mut servers, last);
    for server in &servers {
        is_whole(&server.state);
    }
    let db: VmName = "db".parse().unwrap();
    let command = Command::SetVmRunning { name: db.clone(), running: true };
    let entry = Entry { at: Timestamp(1_800_000_000_000), decided_in: None, request: None, command };
    let proposed = servers[leader].driver.propose(entry.encode()).unwrap();
    agree(&mut servers, proposed.index - 1);
    assert!(servers.iter().all(|server| server.state.vm(&db).unwrap().running));
    let [one, other] = servers.each_ref().map(|server| Rows::of(&server.state));
    one.are(&other, "beta and gamma");
}
