//! Finds the VMs that have crashed and restarted, and the tasks that have failed. A status shows neither as a problem.
//!
//! Events are not enough: tasks have none, and a restart has one only when the count doubles.

use std::collections::{BTreeMap, BTreeSet};

use blixard_core::state::{EventKind, Instance, InstanceEvent, State, Task};
use blixard_model::command::TaskPhase;
use blixard_model::types::{Exit, ExitCause, Failover, InstanceId, RestartPolicy, TaskId};
use blixard_proto::api::{Problem, ProblemSubject};
use blixard_proto::problem::Severity;
use serde::{Deserialize, Serialize};

use super::alerts::Key;

mod throttle;

pub use throttle::Throttle;

/// Maximum number of failed tasks that are examined and remembered, which bounds the size of the ledger.
const MAX_TASKS: usize = 1000;
/// The number of events that are searched for the cause of a crash just before a stop or a move.
const RECENT_EVENTS: u64 = 200;

/// The crashes of one instance, or the failures of the tasks with one name. The texts describe the latest.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Crash {
    pub(super) key: Key,
    message: String,
    hint: String,
    count: u32,
}

impl Crash {
    fn of_instance(name: &str, host: &str, exit: Exit, count: u32) -> Self {
        Self {
            key: Key { code: "instance-crashed".into(), kind: "instance".into(), name: name.into(), ..Key::default() },
            message: format!("{name} has crashed on {host}, and was restarted: {exit}"),
            hint: format!("see `blixard logs {name}`"),
            count,
        }
    }

    /// Returns the failure of a task, unless it is retried.
    fn of_task(state: &State, id: TaskId, task: &Task) -> Option<Self> {
        let Some(TaskPhase::Ended(exit)) = task.phase else { return None };
        if !is_failure(exit) || task.ordering.retry.is_some() {
            return None;
        }
        let host = state.name_of(task.node?);
        let name = task.spec.terms.name.as_ref().map_or_default(ToString::to_string);
        let title = if name.is_empty() { id.to_string() } else { format!("task {name} ({id})") };
        let cause = if task.aborted.is_some() { task.status_message() } else { exit.to_string() };
        Some(Self {
            key: Key { code: "task-failed".into(), kind: "task".into(), name, ..Key::default() },
            message: format!("{title} has failed on {host}: {cause}"),
            hint: match exit {
                Exit::NotStarted => format!("see `journalctl -u blixard -u blixard-task@{id}` on {host}"),
                _ => format!("see `blixard task logs {id}`"),
            },
            count: 1,
        })
    }

    /// Returns whether one of these problems has the same subject.
    pub fn is_of_any(&self, problems: &[&Key]) -> bool {
        problems.iter().any(|key| key.kind == self.key.kind && key.name == self.key.name)
    }

    fn into_problem(self) -> Problem {
        let Self { key, message, hint, count } = self;
        Problem {
            code: key.code,
            severity: Severity::Error.as_str().to_owned(),
            subject: Some(ProblemSubject { kind: key.kind, name: key.name }),
            message: if count > 1 { format!("{message} (the last of {count})") } else { message },
            hint,
            ..Problem::default()
        }
    }
}

/// Returns whether nobody has asked for this exit.
fn is_failure(exit: Exit) -> bool {
    let is_requested =
        matches!(exit, Exit::Cancelled | Exit::Skipped) || exit.cause().is_some_and(ExitCause::is_forced_stop);
    !exit.is_success() && !is_requested
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct Counts {
    /// A live migration keeps this count, and any other move resets it.
    restarts: u32,
    /// Each of these adds a restart too, which is reported as a failover.
    fence_kills: u32,
}

impl Counts {
    fn of(instance: &Instance) -> Self {
        Self { restarts: instance.restarts_on_host(), fence_kills: instance.fencing().kills }
    }

    fn exits_since(self, earlier: Self) -> u32 {
        let fence_kills = self.fence_kills.saturating_sub(earlier.fence_kills);
        self.restarts.saturating_sub(earlier.restarts).saturating_sub(fence_kills)
    }
}

struct Restarts {
    counts: Counts,
    host: String,
    last_exit: Option<Exit>,
}

impl Restarts {
    /// Returns `None` if nothing is known about the last restart of an instance without a placement.
    fn of(state: &State, id: &InstanceId, instance: &Instance, recent: &RecentRestarts) -> Option<Self> {
        let counts = Counts::of(instance);
        // A stop erases the last exit. A failed update has a message of its own.
        if instance.placement.as_ref().is_none_or(|placement| placement.restarts == 0)
            && state.rollout(&id.vm).is_none_or(|rollout| rollout.reason.is_empty())
            && let Some(event) = recent.get(&id.to_string())
        {
            return Some(Self { counts, host: event.host.clone(), last_exit: Some(event.exit) });
        }
        let placement = instance.placement.as_ref()?;
        // Only SIGKILL restarts such a VM. It leaves no record, because that would end the VM.
        let is_unrecorded =
            placement.unit.failover == Failover::Automatic && placement.unit.restart == RestartPolicy::Never;
        let last_exit = if is_unrecorded { Some(Exit::Killed(9)) } else { instance.last_exit() };
        Some(Self { counts, host: state.name_of(placement.node), last_exit })
    }
}

struct RestartEvent {
    number: u64,
    host: String,
    times: u32,
    exit: Exit,
}

/// Each instance's last restart among the newest events.
type RecentRestarts = BTreeMap<String, RestartEvent>;

fn recent_restarts(state: &State) -> RecentRestarts {
    let events = state.events_after(state.newest_event().saturating_sub(RECENT_EVENTS));
    let restarts = events.filter_map(|(number, event)| match event.what {
        EventKind::Instance { instance, node, what: InstanceEvent::RestartedAfter { times, exit } } => {
            Some((instance.to_string(), RestartEvent { number, host: node.to_string(), times, exit }))
        }
        _ => None,
    });
    restarts.collect()
}

/// What a state says about past runs.
#[derive(Default)]
pub struct Exits {
    /// The instances that have restarted.
    instances: BTreeMap<String, Option<Restarts>>,
    /// The restarts of instances that have moved since, which resets their counts.
    uncounted: RecentRestarts,
    /// The newest tasks that have failed, by id.
    tasks: BTreeMap<u64, Crash>,
}

impl Exits {
    pub fn of(state: &State) -> Self {
        let restarted = state.instances().iter().filter(|(_, instance)| Counts::of(instance) != Counts::default());
        let mut recent = recent_restarts(state);
        let instances: BTreeMap<_, _> =
            restarted.map(|(id, instance)| (id.to_string(), Restarts::of(state, id, instance, &recent))).collect();
        recent.retain(|name, _| !instances.contains_key(name));
        let failed =
            state.tasks().iter().rev().filter_map(|(id, task)| Some((id.0, Crash::of_task(state, *id, task)?)));
        Self { instances, uncounted: recent, tasks: failed.take(MAX_TASKS).collect() }
    }
}

/// The part of the ledger that is about crashes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Crashes {
    /// Whether any exits have been recorded. Those from before the first time are history, and are not reported.
    is_tracking: bool,
    restarts: BTreeMap<String, Counts>,
    /// The numbers of the events in [`Exits::uncounted`].
    uncounted: BTreeSet<u64>,
    failed_tasks: BTreeSet<u64>,
    /// The crashes that no message has yet.
    pub pending: Vec<Crash>,
}

impl Crashes {
    /// Adds the crashes that are new since the last call.
    pub fn record(&mut self, exits: &Exits) {
        // This goes first, because it needs the counts of the moved instances, which the next step forgets.
        self.record_restarts_before_moves(&exits.uncounted);
        self.record_restarts(&exits.instances);
        self.record_failed_tasks(&exits.tasks);
        self.is_tracking = true;
    }

    /// Adds the crashes that only events show, because a move has reset the instance's counts.
    fn record_restarts_before_moves(&mut self, events: &RecentRestarts) {
        let seen = std::mem::replace(&mut self.uncounted, events.values().map(|event| event.number).collect());
        for (name, event) in events {
            let known = self.restarts.get(name).map_or(0, |counts| counts.restarts);
            if !seen.contains(&event.number) && event.times > known && is_failure(event.exit) {
                self.add(Crash::of_instance(name, &event.host, event.exit, event.times - known));
            }
        }
    }

    /// Adds the crashes of the instances whose restart counts have risen.
    fn record_restarts(&mut self, instances: &BTreeMap<String, Option<Restarts>>) {
        self.restarts.retain(|name, _| instances.contains_key(name));
        for (name, restarts) in instances {
            let Some(restarts) = restarts else { continue };
            let known = self.restarts.insert(name.clone(), restarts.counts).unwrap_or_default();
            let count = restarts.counts.exits_since(known);
            if count > 0
                && let Some(exit) = restarts.last_exit
                && is_failure(exit)
            {
                self.add(Crash::of_instance(name, &restarts.host, exit, count));
            }
        }
    }

    /// Adds the failures of tasks that were not known.
    fn record_failed_tasks(&mut self, tasks: &BTreeMap<u64, Crash>) {
        let known = std::mem::replace(&mut self.failed_tasks, tasks.keys().copied().collect());

        // The removal of a task from a full list uncovers an older failure, which must not be reported as new.
        let oldest = match known.first() {
            Some(first) if known.len() == MAX_TASKS => *first,
            _ => 0,
        };
        for (id, failure) in tasks.range(oldest..) {
            if !known.contains(id) {
                self.add(failure.clone());
            }
        }
    }

    fn add(&mut self, crash: Crash) {
        match self.pending.iter_mut().find(|earlier| earlier.key == crash.key) {
            Some(earlier) => *earlier = Crash { count: earlier.count.saturating_add(crash.count), ..crash },
            None if self.is_tracking => self.pending.push(crash),
            None => {}
        }
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Returns the exits of a cluster in which only web-0 has restarted.
    pub fn restarted(host: &str, count: u32, cause: ExitCause) -> Exits {
        counted(host, Counts { restarts: count, fence_kills: 0 }, cause)
    }

    fn counted(host: &str, counts: Counts, cause: ExitCause) -> Exits {
        let placed = Restarts { counts, host: host.to_owned(), last_exit: Some(Exit::Cause(cause)) };
        Exits { instances: [("web-0".to_owned(), Some(placed))].into(), ..Exits::default() }
    }

    fn moved_after(number: u64, times: u32) -> Exits {
        let event = RestartEvent { number, host: "alpha".to_owned(), times, exit: Exit::Killed(11) };
        Exits { uncounted: [("web-0".to_owned(), event)].into(), ..Exits::default() }
    }

    #[test]
    fn only_a_new_restart_after_a_failure_is_a_crash() {
        let mut crashes = Crashes::default();
        for (case, exits, expected) in [
            ("before the first look", restarted("alpha", 2, ExitCause::KernelPanic), None),
            ("the third has no event", restarted("alpha", 3, ExitCause::KernelPanic), Some(1)),
            ("stopped", Exits { instances: [("web-0".to_owned(), None)].into(), ..Exits::default() }, None),
            ("started again", restarted("alpha", 3, ExitCause::KernelPanic), None),
            ("a reboot", restarted("alpha", 4, ExitCause::Reboot), None),
            ("a slow stop", restarted("alpha", 5, ExitCause::StopTimeout), None),
            ("moved with a restart", moved_after(7, 4), None),
            ("crashed and moved between two looks", moved_after(9, 1), Some(1)),
            ("the same event", moved_after(9, 1), None),
            ("on the new host", restarted("beta", 2, ExitCause::OutOfMemory), Some(2)),
            ("migrated live", restarted("alpha", 2, ExitCause::OutOfMemory), None),
            ("fenced", counted("alpha", Counts { restarts: 3, fence_kills: 1 }, ExitCause::OutOfMemory), None),
            ("afterwards", counted("alpha", Counts { restarts: 4, fence_kills: 1 }, ExitCause::Reset), Some(1)),
            ("restored from an older backup", restarted("alpha", 1, ExitCause::KernelPanic), None),
            ("after the restore", restarted("alpha", 2, ExitCause::KernelPanic), Some(1)),
        ] {
            crashes.record(&exits);
            assert_eq!(crashes.pending.pop().map(|crash| crash.count), expected, "{case}");
        }
    }
}
