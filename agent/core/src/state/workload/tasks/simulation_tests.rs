//! Seeded histories of schedules and retries under clock jumps, host loss, cancels and timeouts.
//!
//! The hosts run the real `reconcile` and `report` on their assignments, and their processes take time to start and to
//! stop. The invariants of [`super::ordering`] are checked after every event, and progress once the faults stop.

use std::collections::{BTreeMap, BTreeSet};

use blixard_model::command::{Command, LogEntry, Reply, ScheduledRun, TaskOptions, TaskPhase, TaskSpec};
use blixard_model::types::{Exit, Generation, NodeId, Resources, TaskId, TaskName, Timestamp};
use blixard_model::unit::{ExitRecord, Observed, ObservedTask, UnitChange, UnitPhase};
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};

use crate::reconcile::{KnownAttempts, reconcile, report};
use crate::schedule::schedule;
use crate::state::tests::{Fixture, TERM};
use crate::state::{State, is_in_future};

const HOSTS: usize = 3;
const PERIOD_MS: u64 = 30_000;
const DAY_MS: i64 = 86_400_000;
/// The schedules, each with whether its runs wait.
const SCHEDULES: [(&str, bool); 2] = [("skips", false), ("waits", true)];

#[derive(Clone, Debug)]
enum Event {
    /// Time passes, and the scheduler and all reachable hosts take a step.
    Pass(u64),
    /// A host's timer elapses. The run may require a label that no host has.
    Timer {
        host: usize,
        schedule: usize,
        is_unplaceable: bool,
    },
    /// A user submits an unnamed task with retries.
    Submit,
    /// Sets the error of a host's clock. The first host is the leader.
    SetClock(usize, i64),
    Exit(usize, i32),
    Cancel {
        task: usize,
        removes: bool,
    },
    /// A host becomes unreachable, and its processes continue.
    Partition(usize),
    Return(usize),
    /// A host loses power, and an operator may confirm that.
    PowerOff {
        host: usize,
        is_confirmed: bool,
    },
    RestartAgent(usize),
}

fn event() -> impl Strategy<Value = Event> {
    let host = || 0..HOSTS;
    let rarely = || prop::bool::weighted(0.15);
    let error = prop::sample::select(vec![0, 0, 20_000, -20_000, 600_000, -600_000, 30 * DAY_MS, -30 * DAY_MS]);
    prop_oneof![
        24 => (1..20_000u64).prop_map(Event::Pass),
        10 => (host(), 0..SCHEDULES.len(), rarely())
            .prop_map(|(host, schedule, is_unplaceable)| Event::Timer { host, schedule, is_unplaceable }),
        1 => Just(Event::Submit),
        2 => (host(), error).prop_map(|(host, error)| Event::SetClock(host, error)),
        2 => (host(), 0..2).prop_map(|(host, status)| Event::Exit(host, status)),
        2 => (0..8usize, any::<bool>()).prop_map(|(task, removes)| Event::Cancel { task, removes }),
        1 => host().prop_map(Event::Partition),
        3 => host().prop_map(Event::Return),
        1 => (host(), any::<bool>()).prop_map(|(host, is_confirmed)| Event::PowerOff { host, is_confirmed }),
        1 => host().prop_map(Event::RestartAgent),
    ]
}

#[derive(Default)]
struct Host {
    clock_error_ms: i64,
    observed: Observed,
    attempts: KnownAttempts,
    /// The starts that are in progress and not observable yet, each with its remaining steps.
    starting: BTreeMap<TaskId, u64>,
    /// The remaining steps of each stop.
    stopping: BTreeMap<TaskId, u64>,
}

struct World {
    state: State,
    index: u64,
    /// The true time.
    now: u64,
    hosts: [Host; HOSTS],
    /// The command of every task that was started. The runs of a schedule and the attempts of a task share one.
    started: BTreeMap<TaskId, String>,
    /// The occurrences that each schedule accepted and that the leader's clock has not been set back past.
    accepted: [BTreeSet<Timestamp>; SCHEDULES.len()],
}

fn node(host: usize) -> NodeId {
    NodeId(host as u64 + 1)
}

fn spec(command: String, terms: TaskOptions) -> TaskSpec {
    let terms = TaskOptions { timeout_seconds: 40, retries: 2, ..terms };
    TaskSpec { command: vec![command], request: Resources { cpus: 1, memory_mib: 1, disk_mib: 0 }, terms }
}

impl World {
    fn new() -> Self {
        let Fixture { state, index, .. } = Fixture::of_nodes(HOSTS as u64);
        let (hosts, started, accepted) = Default::default();
        Self { state, index, now: 1_800_000_000_000, hosts, started, accepted }
    }

    fn clock(&self, host: usize) -> Timestamp {
        Timestamp(self.now.saturating_add_signed(self.hosts[host].clock_error_ms))
    }

    fn apply(&mut self, command: Command) -> Reply {
        self.index += 1;
        let entry =
            LogEntry { at: self.clock(0), decided_in: command.is_decision().then_some(TERM), request: None, command };
        self.state.apply(self.index, TERM, &entry).answer.reply
    }

    fn handle(&mut self, event: &Event) {
        match *event {
            Event::Pass(ms) => self.pass(ms),
            Event::Timer { host, schedule, is_unplaceable } => drop(self.timer(host, schedule, is_unplaceable)),
            Event::Submit => drop(self.apply(Command::RunTask(spec(self.index.to_string(), TaskOptions::default())))),
            Event::SetClock(host, error) => self.hosts[host].clock_error_ms = error,
            Event::Exit(host, status) => self.exit(host, status),
            Event::Cancel { task, removes } => {
                let unfinished = self.state.tasks().iter().filter(|(_, task)| !task.is_finished());
                let Some(task) = unfinished.map(|(id, _)| *id).cycle().nth(task) else { return };
                self.apply(Command::CancelTask { task });
                if removes {
                    assert_eq!(self.apply(Command::RemoveTask { task }), Reply::Done);
                }
            }
            Event::Partition(host) => drop(self.apply(Command::SetNodeAlive { node: node(host), alive: false })),
            Event::Return(host) => drop(self.apply(Command::SetNodeAlive { node: node(host), alive: true })),
            Event::PowerOff { host, is_confirmed } => {
                self.hosts[host] = Host { clock_error_ms: self.hosts[host].clock_error_ms, ..Host::default() };
                self.handle(&Event::Partition(host));
                if is_confirmed {
                    self.apply(Command::ConfirmDead { node: node(host), abandon_volumes: false });
                    assert_eq!(self.state.tasks_on(node(host)).next(), None, "a dead host holds no task");
                }
            }
            Event::RestartAgent(host) => {
                self.hosts[host].attempts = KnownAttempts::default();
                self.hosts[host].starting.clear();
            }
        }
        self.check_overlap();
    }

    fn pass(&mut self, ms: u64) {
        self.now += ms;
        for decision in schedule(&self.state, self.clock(0)) {
            assert_eq!(self.apply(decision.clone()), Reply::Done, "{decision:?}");
        }
        for host in 0..HOSTS {
            self.hosts[host].advance();
            if self.state.is_alive(node(host)) {
                self.reconcile(host);
            }
        }
    }

    fn reconcile(&mut self, index: usize) {
        let own = self.state.assignment(node(index), self.index).state().expect("the assignment is valid");
        let host = &mut self.hosts[index];
        host.attempts.in_progress = host.starting.keys().map(ToString::to_string).collect();
        let (_, tasks) = report(node(index), &own, &host.observed, &host.attempts);
        for action in reconcile(node(index), &own, &host.observed, &host.attempts) {
            match action.change {
                UnitChange::StartTask(unit) if !host.starting.contains_key(&unit.task) => {
                    host.starting.insert(unit.task, 1 + self.index % 4);
                    let earlier = self.started.insert(unit.task, unit.command[0].clone());
                    assert_eq!(earlier, None, "{} starts twice", unit.task);
                }
                UnitChange::StopTask(task) => drop(host.stopping.entry(task).or_insert(1 + self.index % 9)),
                _ => {}
            }
        }
        let running = tasks.iter().filter(|report| report.phase == TaskPhase::Running);
        host.attempts.reported_running.extend(running.map(|report| report.task));
        self.apply(Command::Report { node: node(index), vms: vec![], tasks });
    }

    /// Submits the latest occurrence by the host's clock, even if it is not new. Returns the task if it is accepted.
    fn timer(&mut self, host: usize, schedule: usize, is_unplaceable: bool) -> Option<TaskId> {
        let (command, waits) = SCHEDULES[schedule];
        let name: TaskName = command.parse().expect("a name");
        let last = self.state.last_scheduled().find(|(known, _)| **known == name).unzip().1.unwrap_or_default().at;
        let at = Timestamp(self.clock(host).0 / PERIOD_MS * PERIOD_MS);
        let now = self.clock(0);
        let terms = TaskOptions {
            name: Some(name),
            requires: is_unplaceable.then(|| ("zone".to_owned(), "none".to_owned())).into_iter().collect(),
            due: Some(ScheduledRun { at, last, waits, calendar: None }),
            ..TaskOptions::default()
        };
        let Reply::Task(task) = self.apply(Command::RunTask(spec(command.to_owned(), terms))) else { return None };
        let accepted = &mut self.accepted[schedule];
        if is_in_future(last, now) {
            accepted.retain(|earlier| *earlier < at);
        }
        assert!(accepted.insert(at), "the occurrence {at:?} of {command} is accepted twice");
        let is_skipped = self.state.tasks()[&task].is_finished();
        let is_busy = self.processes().any(|other| self.started[&other] == command);
        assert!(if waits { !is_skipped } else { is_skipped || !is_busy }, "{task} breaks its overlap rule");
        Some(task)
    }

    fn exit(&mut self, host: usize, status: i32) {
        for unit in self.hosts[host].observed.tasks.values_mut().filter(|unit| unit.phase == UnitPhase::Running) {
            unit.phase = UnitPhase::Inactive;
            unit.last_exit = Some(ExitRecord { generation: Generation(0), exit: Exit::Exited(status) });
        }
    }

    /// Returns the tasks that have a process, or are about to get one.
    fn processes(&self) -> impl Iterator<Item = TaskId> {
        self.hosts.iter().flat_map(|host| {
            let units = host.observed.tasks.iter().filter(|(_, unit)| unit.phase != UnitPhase::Inactive);
            units.map(|(id, _)| *id).chain(host.starting.keys().copied())
        })
    }

    fn check_overlap(&self) {
        let mut commands = BTreeSet::new();
        for task in self.processes() {
            assert!(commands.insert(&self.started[&task]), "{task} overlaps another run or attempt");
        }
    }

    /// Ends all faults. Asserts that every task finishes, although no process exits by itself, and that every schedule
    /// runs at its next occurrence.
    fn check_progress(&mut self) {
        for host in 0..HOSTS {
            self.handle(&Event::SetClock(host, 0));
            self.handle(&Event::Return(host));
        }
        // The first run may be skipped, because an earlier one is still active.
        for _ in 0..2 {
            self.now += 3 * PERIOD_MS;
            let runs = [0, 1].map(|schedule| self.timer(0, schedule, false).expect("the schedule accepts no run"));
            let is_idle = (0..3000).any(|_| {
                self.handle(&Event::Pass(20_000));
                !self.state.tasks().values().any(super::Task::is_active)
            });
            assert!(is_idle, "stuck: {:?}", self.state.tasks().iter().find(|(_, task)| task.is_active()));
            if runs.iter().all(|run| self.started.contains_key(run)) {
                return;
            }
        }
        panic!("a schedule does not run");
    }
}

impl Host {
    /// Advances the starts and stops that are in progress by one step.
    fn advance(&mut self) {
        let Self { observed, starting, stopping, .. } = self;
        starting.retain(|task, steps| {
            *steps -= 1;
            if *steps == 0 {
                observed
                    .tasks
                    .insert(*task, ObservedTask { phase: UnitPhase::Running, installed: None, last_exit: None });
            }
            *steps > 0
        });
        stopping.retain(|task, steps| {
            *steps -= 1;
            if *steps == 0 {
                observed.tasks.remove(task);
            }
            *steps > 0
        });
    }
}

proptest! {
    #![proptest_config(Config {
        rng_seed: RngSeed::Fixed(7),
        failure_persistence: None,
        max_shrink_iters: 20,
        ..Config::with_cases(128)
    })]

    #[test]
    fn runs_never_overlap_and_schedules_recover_once_faults_stop(events in prop::collection::vec(event(), 20..150)) {
        let mut world = World::new();
        for event in &events {
            world.handle(event);
        }
        world.check_progress();
    }
}
