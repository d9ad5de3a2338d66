//! The replay checker, which replays a history in the order of the log indexes in its responses.
//!
//! It does not search for an order, so it can check a long history in full. It requires more than linearizability: the
//! log indexes must agree with the real-time order of the operations. Only changes with an unknown outcome cause
//! branching. They are rare, and the checker follows every branch. A response without an index (a rejection or an
//! explanation) must match a value that its register could have had at the time.

use std::collections::{BTreeMap, BTreeSet};

use blixard_history::{Cell, Change, DisplayCell, Observation, Operation, Request, Response};

/// Maximum number of branches followed for one register.
const MAX_BRANCHES: usize = 2000;
/// Maximum number of operations shown with a violation.
const MAX_SHOWN: usize = 12;

/// Why a history is not linearizable.
#[derive(Debug)]
pub struct Violation {
    pub what: String,
    /// The operations that demonstrate the violation, in call order.
    pub operations: Vec<Operation>,
}

#[derive(Debug, Default)]
pub struct Verdict {
    pub violations: Vec<Violation>,
    pub registers: usize,
    /// Registers abandoned because they had too many changes with an unknown outcome.
    pub given_up: usize,
}

/// Checks a history that is sorted by call time.
pub fn check(operations: &[Operation]) -> Verdict {
    let times = Times::of(operations);
    let mut verdict = Verdict::default();
    verdict.violations.extend(conflicting_responses(operations));
    verdict.violations.extend(duplicate_indexes(operations));
    verdict.violations.extend(times.out_of_order(operations));
    let mut timelines = BTreeMap::new();
    for (name, register) in registers(operations, &times) {
        verdict.registers += 1;
        match register.replay() {
            Ok(Some(timeline)) => _ = timelines.insert(name, timeline),
            Ok(None) => verdict.given_up += 1,
            Err(violation) => verdict.violations.push(violation),
        }
    }
    verdict.violations.extend(check_unindexed(operations, &times, &timelines));
    verdict
}

fn conflicting_responses(operations: &[Operation]) -> impl Iterator<Item = Violation> {
    let differ = |operation: &&Operation| operation.responses.windows(2).any(|two| two[0] != two[1]);
    operations.iter().filter(differ).map(|operation| Violation {
        what: format!("a retried request got different responses: {:?}", operation.responses),
        operations: vec![operation.clone()],
    })
}

fn duplicate_indexes(operations: &[Operation]) -> Vec<Violation> {
    let mut named: BTreeMap<u64, &Operation> = BTreeMap::new();
    let changes = operations.iter().filter(|operation| matches!(operation.request, Request::Change { .. }));
    let twice = changes.filter_map(|operation| {
        let index = operation.index()?;
        let other = named.insert(index, operation)?;
        let what = format!("two changes both report entry {index}");
        Some(Violation { what, operations: vec![other.clone(), operation.clone()] })
    });
    twice.collect()
}

/// Real-time bounds on log indexes: a response is at least as recent as every entry reported before its request.
struct Times {
    /// For each operation, the highest index reported before its call, and the position of the reporting operation.
    before: Vec<(u64, Option<usize>)>,
    /// For each operation, the highest index after which it can have taken effect, according to later calls.
    latest: Vec<u64>,
    /// Calls and responses in time order: whether the event is a response, and the operation's position.
    events: Vec<(bool, usize)>,
}

impl Times {
    fn of(operations: &[Operation]) -> Self {
        let calls = operations.iter().enumerate().map(|(at, operation)| (operation.called, false, at));
        let responses = operations.iter().enumerate();
        let responses = responses.filter_map(|(at, operation)| Some((operation.returned?, true, at)));
        let mut events: Vec<_> = calls.chain(responses).collect();
        events.sort_unstable();
        let mut before = vec![(0, None); operations.len()];
        let mut highest = (0, None);
        for (_, is_response, at) in &events {
            if !is_response {
                before[*at] = highest;
            } else if let Some(index) = operations[*at].index()
                && index > highest.0
            {
                highest = (index, Some(*at));
            }
        }
        let mut latest = vec![u64::MAX; operations.len()];
        let mut lowest = u64::MAX;
        for (_, is_response, at) in events.iter().rev() {
            if *is_response {
                latest[*at] = lowest;
            } else if let Some(index) = operations[*at].index() {
                lowest = lowest.min(index - u64::from(is_change(&operations[*at])));
            }
        }
        Self { before, latest, events: events.into_iter().map(|(_, is_response, at)| (is_response, at)).collect() }
    }

    fn out_of_order<'a>(&'a self, operations: &'a [Operation]) -> impl Iterator<Item = Violation> + 'a {
        self.before.iter().zip(operations).filter_map(move |((highest, by), operation)| {
            let index = operation.index()?;
            let other = &operations[(*by)?];
            // A change needs a new entry, while a read may see the same index.
            if index >= highest + u64::from(is_change(operation)) {
                return None;
            }
            let what = format!("the response reports entry {index}, but entry {highest} was reported before the call");
            let register = &other.registers()[0];
            Some(Violation { what, operations: vec![other.narrowed(register), operation.narrowed(register)] })
        })
    }
}

fn is_change(operation: &Operation) -> bool {
    matches!(operation.request, Request::Change { .. })
}

/// All observations of one register.
struct Register<'a> {
    name: &'a str,
    /// Operations with a known log index, in index order. A change precedes the reads at its index.
    facts: Vec<(u64, Observation, &'a Operation)>,
    /// Changes with an unknown outcome, each with the highest index that it must follow.
    unknown_changes: Vec<(u64, Change, &'a Operation)>,
}

fn registers<'a>(operations: &'a [Operation], times: &Times) -> BTreeMap<&'a str, Register<'a>> {
    let mut registers: BTreeMap<&str, Register> = BTreeMap::new();
    for (operation, (before, _)) in operations.iter().zip(&times.before) {
        for name in operation.registers() {
            let register =
                registers.entry(name).or_insert(Register { name, facts: Vec::new(), unknown_changes: Vec::new() });
            match (operation.in_register(name), operation.index()) {
                (Some(Observation::Unknown(change)), _) => register.unknown_changes.push((*before, change, operation)),
                (Some(seen), Some(index)) => register.facts.push((index, seen, operation)),
                _ => {}
            }
        }
    }
    for register in registers.values_mut() {
        register.facts.sort_by_key(|(index, seen, _)| (*index, matches!(seen, Observation::Read(_))));
    }
    registers
}

/// One possible execution: the register's value, and the unknown-outcome changes that were applied to reach it.
#[derive(Clone)]
struct Branch {
    cell: Cell,
    taken: BTreeSet<usize>,
}

/// Possible values of a register over a range of log indexes.
struct Interval {
    from: u64,
    to: u64,
    cells: BTreeSet<Cell>,
}

impl Register<'_> {
    /// Returns the register's possible values over time, or `None` if there are too many branches.
    fn replay(&self) -> Result<Option<Vec<Interval>>, Violation> {
        let mut branches = vec![Branch { cell: None, taken: BTreeSet::new() }];
        let mut timeline = Vec::new();
        let mut from = 0;
        for (at, (index, seen, _)) in self.facts.iter().enumerate() {
            let to = if matches!(seen, Observation::Read(_)) { *index } else { index - 1 };
            if !self.spread(&mut branches, to) {
                return Ok(None);
            }
            timeline.push(Interval::of(from, to, &branches));
            let after = branches
                .iter()
                .filter_map(|branch| Some(Branch { cell: settle(*seen, branch.cell)?, ..branch.clone() }));
            let after = minimal_branches(after.collect());
            if after.is_empty() {
                return Err(self.violation(at, &branches));
            }
            branches = after;
            from = *index;
        }
        if !self.spread(&mut branches, u64::MAX) {
            return Ok(None);
        }
        timeline.push(Interval::of(from, u64::MAX, &branches));
        Ok(Some(timeline))
    }

    /// Adds the branches in which unknown-outcome changes were applied by index `to`. Returns `false` on overflow.
    fn spread(&self, branches: &mut Vec<Branch>, to: u64) -> bool {
        let mut at = 0;
        while at < branches.len() {
            for (number, (after, change, _)) in self.unknown_changes.iter().enumerate() {
                let branch = &branches[at];
                if *after >= to || branch.taken.contains(&number) {
                    continue;
                }
                if let Some(cell) = change.apply_to(branch.cell).filter(|cell| *cell != branch.cell) {
                    let mut taken = branch.taken.clone();
                    taken.insert(number);
                    add(branches, Branch { cell, taken });
                }
            }
            at += 1;
            if branches.len() > MAX_BRANCHES {
                return false;
            }
        }
        true
    }

    fn violation(&self, at: usize, branches: &[Branch]) -> Violation {
        let cells: BTreeSet<_> = branches.iter().map(|branch| DisplayCell(branch.cell).to_string()).collect();
        let cells: Vec<_> = cells.into_iter().collect();
        let what =
            format!("{} can have only these values before the last operation: {}", self.name, cells.join(", or "));
        let known = self.facts[..=at].iter().map(|(_, _, operation)| *operation);
        let unknown_changes = self.unknown_changes.iter().map(|(_, _, operation)| *operation);
        let known = known.rev().take(MAX_SHOWN / 2);
        let unknown_changes = unknown_changes.rev().take(MAX_SHOWN / 2);
        let mut operations: Vec<_> =
            known.chain(unknown_changes).map(|operation| operation.narrowed(self.name)).collect();
        operations.reverse();
        Violation { what, operations }
    }
}

/// Returns the register's value after the observation, or `None` if the observation is impossible.
fn settle(seen: Observation, cell: Cell) -> Option<Cell> {
    match seen {
        Observation::Changed(change) => change.apply_to(cell),
        Observation::Refused(change) => change.apply_to(cell).is_none().then_some(cell),
        Observation::Read(value) => (value == cell).then_some(cell),
        Observation::Unknown(_) => Some(cell),
    }
}

/// Adds a branch unless another reaches the same value with a subset of its changes. Unused changes can apply later.
fn add(branches: &mut Vec<Branch>, branch: Branch) {
    if !branches.iter().any(|other| other.cell == branch.cell && other.taken.is_subset(&branch.taken)) {
        branches.push(branch);
    }
}

fn minimal_branches(mut branches: Vec<Branch>) -> Vec<Branch> {
    branches.sort_by_key(|branch| branch.taken.len());
    let mut kept = Vec::new();
    for branch in branches {
        add(&mut kept, branch);
    }
    kept
}

impl Interval {
    fn of(from: u64, to: u64, branches: &[Branch]) -> Self {
        Self { from, to, cells: branches.iter().map(|branch| branch.cell).collect() }
    }

    fn fits(&self, seen: Observation) -> bool {
        self.cells.iter().any(|cell| settle(seen, *cell).is_some())
    }
}

/// Returns violations for operations without a log index that fit nowhere in the history.
///
/// Each operation is placed at the earliest index that fits, which leaves the most freedom for later operations.
fn check_unindexed(
    operations: &[Operation],
    times: &Times,
    timelines: &BTreeMap<&str, Vec<Interval>>,
) -> Vec<Violation> {
    let mut violations = Vec::new();
    let mut placed = vec![0; operations.len()];
    let mut earliest = 0;
    for (is_response, at) in &times.events {
        let operation = &operations[*at];
        if *is_response {
            earliest = earliest.max(operation.index().unwrap_or(placed[*at]));
            continue;
        }
        let latest = times.latest[*at];
        let [register] = operation.registers() else { continue };
        let Some(seen) = operation.in_register(register) else { continue };
        if operation.index().is_some() || matches!(seen, Observation::Unknown(_)) {
            continue;
        }

        let Some(timeline) = timelines.get(register.as_str()) else { continue };
        let from = timeline.partition_point(|interval| interval.to < earliest);
        let place =
            timeline[from..].iter().find(|interval| interval.fits(seen)).map(|interval| interval.from.max(earliest));
        match place.filter(|place| *place <= latest) {
            Some(place) => placed[*at] = place,
            None => violations.push(unindexed_violation(operations, operation, earliest, latest)),
        }
    }
    violations
}

fn unindexed_violation(operations: &[Operation], operation: &Operation, earliest: u64, latest: u64) -> Violation {
    let register = &operation.registers()[0];
    let upper = if latest == u64::MAX { "the end".to_owned() } else { format!("entry {latest}") };
    let what = format!("{register} has no value from entry {earliest} to {upper} that fits the last operation");
    let of_register = operations.iter().filter(|other| other.registers().contains(register));
    let before =
        of_register.filter(|other| other.called < operation.called && other.response() != Some(&Response::Nothing));
    let before: Vec<_> = before.collect();
    let mut shown: Vec<_> = before.iter().rev().take(MAX_SHOWN).rev().map(|other| other.narrowed(register)).collect();
    shown.push(operation.clone());
    Violation { what, operations: shown }
}
