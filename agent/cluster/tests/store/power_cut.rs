//! Cuts power to a server's WAL and store at every write. Acknowledged entries must survive, and the WAL and the store
//! must stay consistent with each other.

use std::sync::LazyLock;

use blixard_cluster::store::StateStore;
use blixard_cluster::wal::Wal;
use blixard_core::driver::{
    Checkpoint, Driver, DriverSettings, EntryContent, LogPosition, Membership, Recovered, WalWrite,
};
use blixard_core::state::{RowChange, State, StateLoader, StateTable};
use blixard_model::command::{Command, LogEntry, NewNode};
use blixard_model::manifest::VmSpec;
use blixard_model::types::{ClusterId, Hash, Hypervisor, Level, RaftId, Term, Timestamp};
use blixard_testkit::faulty_disk::FaultyDisk;
use blixard_testkit::random::Random;

use super::faulty_dir::FaultyStoreDir;
use super::seeds;

const SERVER: RaftId = RaftId(1);
/// Segment size, small enough that segments are created and removed during a test.
const SEGMENT: u64 = 1_500;
/// Number of commands in each run, excluding the bootstrap command.
const COMMANDS: u64 = 40;
const CHECKPOINT_EVERY: u64 = 5;

/// The disk of one server.
pub struct Machine {
    pub power: FaultyDisk,
    place: FaultyStoreDir,
}

/// A single-server cluster, driven synchronously without threads.
pub struct Server {
    driver: Driver,
    log: Wal<FaultyDisk>,
    store: StateStore<FaultyStoreDir>,
    pub state: State,
    applied: LogPosition,
    pending: Vec<RowChange>,
    checkpointed: u64,
}

/// Number of commands acknowledged to clients.
#[derive(Default, Clone, Copy, Debug)]
pub struct Acknowledged(pub u64);

impl Machine {
    fn new() -> Self {
        let power = FaultyDisk::default();
        let place = FaultyStoreDir::new(&power);
        StateStore::create_in(place.clone()).unwrap();
        Self { power, place }
    }

    pub fn after_power_cut(&self, random: &mut Random) -> Self {
        let power = self.power.after_power_cut(random);
        let place = self.place.after_power_cut(&power, random);
        Self { power, place }
    }

    /// Starts the server as the agent does.
    pub fn start(&self) -> Result<Server, String> {
        let (mut log, mut replay) = Wal::open_on(self.power.clone(), SEGMENT).map_err(error_message)?;
        let store = StateStore::open_in(self.place.clone()).map_err(error_message)?.expect("the store was created");
        let loaded = store.load::<StateLoader>().map_err(error_message)?;
        if loaded.installed {
            log.restart_after_snapshot(&mut replay, loaded.checkpoint.position).map_err(error_message)?;
        }
        let founded = loaded.checkpoint.membership.voters.is_empty();
        let applied = loaded.checkpoint.position;
        let recovered = Recovered {
            base: replay.base,
            entries: replay.entries,
            hard_state: replay.hard_state,
            membership: if founded { Membership::bootstrapped_by(SERVER) } else { loaded.checkpoint.membership },
            applied: applied.index,
        };
        let settings = DriverSettings { cache_bytes: 500, max_cache_bytes: 500, ..DriverSettings::new(SERVER, 7) };
        let mut server = Server {
            driver: Driver::new(settings, recovered).map_err(error_message)?,
            log,
            store,
            state: loaded.rows.finish().map_err(error_message)?,
            applied,
            pending: Vec::new(),
            checkpointed: applied.index,
        };
        server.driver.campaign_if_sole_voter();
        server.process_ready()?;
        Ok(server)
    }
}

impl Server {
    fn process_ready(&mut self) -> Result<(), String> {
        loop {
            let mut writes = Vec::new();
            while let Some(turn) = self.driver.next_batch() {
                writes.extend(turn.write);
                for entry in turn.committed {
                    if let EntryContent::Command(bytes) = &entry.content {
                        let entry_of = LogEntry::decode(bytes).unwrap();
                        let outcome = self.state.apply(entry.position.index, Term(entry.position.term), &entry_of);
                        assert!(outcome.answer.reply.refusal().is_none(), "{:?}", outcome.answer);
                        self.pending.extend(outcome.changes);
                    }
                    self.applied = entry.position;
                    self.driver.applied(entry.position.index);
                }
            }
            let Some(durable) = WalWrite::write_all(writes, &mut self.log).map_err(error_message)? else {
                return Ok(());
            };
            let _ = self.driver.persisted(durable);
        }
    }

    /// Proposes a command and waits until it is applied.
    fn propose(&mut self, number: u64) -> Result<(), String> {
        let at = self.driver.propose(command(number).encode()).map_err(error_message)?;
        self.process_ready()?;
        assert!(self.applied.index >= at.index, "a single-server cluster commits immediately");
        if self.applied.index >= self.checkpointed + CHECKPOINT_EVERY { self.checkpoint() } else { Ok(()) }
    }

    fn checkpoint(&mut self) -> Result<(), String> {
        let checkpoint = Checkpoint { position: self.applied, membership: self.driver.membership() };
        let record = self.driver.record_commit();
        let durable = WalWrite::write_all(vec![record], &mut self.log)
            .map_err(error_message)?
            .expect("the checkpoint is a single write");
        let commit = durable.commit();
        let _ = self.driver.persisted(durable);
        let mut changes = std::mem::take(&mut self.pending);
        changes.push(self.state.sessions_row());
        // Keep only the last change of each row.
        changes.reverse();
        changes.sort_by(|one, other| (one.table, &one.key).cmp(&(other.table, &other.key)));
        changes.dedup_by(|later, first| (later.table, &later.key) == (first.table, &first.key));
        self.store.commit(&changes, &checkpoint, commit).map_err(error_message)?;
        self.checkpointed = checkpoint.position.index;
        let needed = self.driver.checkpointed(checkpoint);
        self.log.release_before(needed).map_err(error_message)
    }

    /// Runs the commands from number `from` to the end, or until a write fails.
    pub fn work(&mut self, from: u64, acknowledged: &mut Acknowledged) -> Result<(), String> {
        for number in from..=COMMANDS {
            self.propose(number)?;
            acknowledged.0 = number;
        }
        Ok(())
    }
}

fn error_message(error: impl std::error::Error + 'static) -> String {
    blixard_sys::error_chain(&error)
}

/// Returns the command with this number. Command 0 bootstraps the cluster.
fn command(number: u64) -> LogEntry {
    let command = match number {
        0 => Command::Bootstrap {
            cluster: ClusterId::from_bytes([7; 16]),
            ca_certificate: vec![1],
            sealed_ca_key: vec![2],
            first: NewNode {
                name: "alpha".parse().unwrap(),
                address: "10.0.0.1:7420".parse().unwrap(),
                key: Hash::of(b"alpha"),
                understands: Level::NEWEST,
                role: blixard_model::types::NodeRole::Auto,
            },
            listed_servers: 1,
        },
        number if number % 7 == 6 => Command::RemoveVm { name: format!("vm{}", number - 1).parse().unwrap() },
        number => Command::PutVm {
            name: format!("vm{number}").parse().unwrap(),
            spec: VmSpec {
                kvm: false,
                ..VmSpec::new(
                    vec![format!("/nix/store/{}-vm{number}", "a".repeat(32)).parse().unwrap()],
                    "x86_64-linux",
                    Hypervisor::Qemu,
                    1,
                    number,
                )
            },
            running: false,
            must: None,
        },
    };
    let decided_in = if number == 0 && command.is_decision() { Some(Term(1)) } else { None };
    LogEntry { at: Timestamp(number), decided_in, request: None, command }
}

/// Returns a state's rows without the event values, whose log indexes depend on the number of elections.
pub fn rows(state: &State) -> Vec<RowChange> {
    let row = |row: RowChange| if row.table == StateTable::Events { RowChange { value: None, ..row } } else { row };
    state.all_rows().into_iter().map(row).collect()
}

/// Rows of the state after each command.
pub static STATES: LazyLock<Vec<Vec<RowChange>>> = LazyLock::new(|| {
    let mut state = State::default();
    let after = |number| {
        state.apply(number + 1, Term(1), &command(number));
        rows(&state)
    };
    (0..=COMMANDS).map(after).collect()
});

/// Returns a bootstrapped server and its machine.
pub fn bootstrapped() -> (Machine, Server) {
    let machine = Machine::new();
    let mut server = machine.start().unwrap();
    server.propose(0).unwrap();
    (machine, server)
}

#[derive(Default, Debug)]
struct Counts {
    cuts: u32,
    cuts_while_it_starts: u32,
    kept_more_than_acknowledged: u32,
    tried_from_a_checkpoint: u32,
}

/// Cuts the power at every `step`-th write, starting with `first`.
fn cut(first: usize, step: usize, seed: u64, counts: &mut Counts) {
    let (machine, mut server) = bootstrapped();
    let before = machine.power.writes();
    server.work(1, &mut Acknowledged::default()).unwrap();
    let writes = machine.power.writes() - before;
    drop(server);
    for cut in (first..writes).step_by(step) {
        let at = format!("cut {cut} of {writes}, seed {seed}");
        let (machine, mut server) = bootstrapped();
        let mut acknowledged = Acknowledged::default();
        machine.power.cut_after(cut);
        server.work(1, &mut acknowledged).expect_err(&at);
        drop(server);
        let mut random = Random::new(seed ^ (cut as u64) << 20);
        let mut machine = machine.after_power_cut(&mut random);
        // The power may fail again during startup.
        machine.power.cut_after(random.index(40));
        let again = machine.start().err();
        counts.cuts_while_it_starts += u32::from(again.is_some());
        machine = machine.after_power_cut(&mut random);
        let mut server = machine.start().unwrap_or_else(|error| panic!("{at}: {error}"));
        let expected = acknowledged.0..=acknowledged.0 + 1;
        let found = expected.clone().find(|number| rows(&server.state) == STATES[usize::try_from(*number).unwrap()]);
        let found =
            found.unwrap_or_else(|| panic!("{at}: the state differs from the state after {expected:?} commands"));
        counts.cuts += 1;
        counts.kept_more_than_acknowledged += u32::from(found > acknowledged.0);
        counts.tried_from_a_checkpoint += u32::from(server.checkpointed > 0);
        // The recovered server must work normally.
        server.work(found + 1, &mut acknowledged).unwrap_or_else(|error| panic!("{at}: {error}"));
        assert_eq!(Some(&rows(&server.state)), STATES.last(), "{at}");
    }
}

fn no_cut_loses_what_was_acknowledged(first: usize) {
    let mut counts = Counts::default();
    let seeds = seeds(3);
    for seed in 0..seeds {
        cut(first, PARTS, seed.into(), &mut counts);
    }
    println!("{counts:?}");
    assert!(counts.cuts >= 90 * seeds && counts.cuts_while_it_starts > 20 * seeds, "{counts:?}");
    assert!(counts.kept_more_than_acknowledged > 20 * seeds, "{counts:?}");
    assert!(counts.tried_from_a_checkpoint > 50 * seeds, "{counts:?}");
}

/// Number of tests that share the cuts, so that they run in parallel.
const PARTS: usize = 2;

#[test]
fn no_cut_at_an_even_write_loses_what_was_acknowledged() {
    no_cut_loses_what_was_acknowledged(0);
}

#[test]
fn no_cut_at_an_odd_write_loses_what_was_acknowledged() {
    no_cut_loses_what_was_acknowledged(1);
}
