//! The replay checker, which replays a history in the order of the log indexes in its responses.
//!
//! It does not search for an order, so it can check a long history in full. It requires more than linearizability: the
//! log indexes must agree with the real-time order of the operations. Only changes with an unknown outcome cause
//! branching. They are rare, and the checker follows every branch. A response without an index (a rejection or an
//! explanation) must match a value that its register could have had at the time.

use std::collections::{BTreeMap, BTreeSet};

use blixard_history::{Answer, Ask, Cell, Change, Operation, Seen, Shown};

/// Maximum number of branches followed for one register.
const MAX_WAYS: usize = 2000;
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
    verdict.violations.extend(answered_in_two_ways(operations));
    verdict.violations.extend(entries_named_twice(operations));
    verdict.violations.extend(times.out_of_order(operations));
    let mut lives = BTreeMap::new();
    for (name, register) in registers(operations, &times) {
        verdict.registers += 1;
        match register.replay() {
            Ok(Some(life)) => _ = lives.insert(name, life),
            Ok(None) => verdict.given_up += 1,
            Err(violation) => verdict.violations.push(violation),
        }
    }
    verdict.violations.extend(unfitting(operations, &times, &lives));
    verdict
}

fn answered_in_two_ways(operations: &[Operation]) -> impl Iterator<Item = Violation> {
    let differ = |operation: &&Operation| operation.answers.windows(2).any(|two| two[0] != two[1]);
    operations.iter().filter(differ).map(|operation| Violation {
        what: format!("a request that was sent again was answered otherwise: {:?}", operation.answers),
        operations: vec![operation.clone()],
    })
}

fn entries_named_twice(operations: &[Operation]) -> Vec<Violation> {
    let mut named: BTreeMap<u64, &Operation> = BTreeMap::new();
    let changes = operations.iter().filter(|operation| matches!(operation.ask, Ask::Change { .. }));
    let twice = changes.filter_map(|operation| {
        let index = operation.index()?;
        let other = named.insert(index, operation)?;
        let what = format!("two changes were answered to be entry {index}");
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
        let answers = operations.iter().enumerate();
        let answers = answers.filter_map(|(at, operation)| Some((operation.returned?, true, at)));
        let mut events: Vec<_> = calls.chain(answers).collect();
        events.sort_unstable();
        let (mut before, mut highest) = (vec![(0, None); operations.len()], (0, None));
        for (_, is_answer, at) in &events {
            match operations[*at].index().filter(|_| *is_answer) {
                Some(index) if index > highest.0 => highest = (index, Some(*at)),
                None if !is_answer => before[*at] = highest,
                _ => {}
            }
        }
        let (mut latest, mut lowest) = (vec![u64::MAX; operations.len()], u64::MAX);
        for (_, is_answer, at) in events.iter().rev() {
            match operations[*at].index().filter(|_| !is_answer) {
                Some(index) => lowest = lowest.min(index - u64::from(is_change(&operations[*at]))),
                None if *is_answer => latest[*at] = lowest,
                None => {}
            }
        }
        Self { before, latest, events: events.into_iter().map(|(_, is_answer, at)| (is_answer, at)).collect() }
    }

    fn out_of_order<'a>(&'a self, operations: &'a [Operation]) -> impl Iterator<Item = Violation> + 'a {
        self.before.iter().zip(operations).filter_map(move |((highest, by), operation)| {
            let (index, other) = (operation.index()?, &operations[(*by)?]);
            // A change needs a new entry, while a read may see the same index.
            if index >= highest + u64::from(is_change(operation)) {
                return None;
            }
            let what = format!("entry {index} is answered, and entry {highest} had been before this was asked");
            let register = &other.registers()[0];
            Some(Violation { what, operations: vec![other.narrowed(register), operation.narrowed(register)] })
        })
    }
}

fn is_change(operation: &Operation) -> bool {
    matches!(operation.ask, Ask::Change { .. })
}

/// All observations of one register.
struct Register<'a> {
    name: &'a str,
    /// Operations with a known log index, in index order. A change precedes the reads at its index.
    facts: Vec<(u64, Seen, &'a Operation)>,
    /// Changes with an unknown outcome, each with the highest index that it must follow.
    perhaps: Vec<(u64, Change, &'a Operation)>,
}

fn registers<'a>(operations: &'a [Operation], times: &Times) -> BTreeMap<&'a str, Register<'a>> {
    let mut registers: BTreeMap<&str, Register> = BTreeMap::new();
    for (operation, (before, _)) in operations.iter().zip(&times.before) {
        for name in operation.registers() {
            let register = registers.entry(name).or_insert(Register { name, facts: Vec::new(), perhaps: Vec::new() });
            match (operation.in_register(name), operation.index()) {
                (Some(Seen::Perhaps(change)), _) => register.perhaps.push((*before, change, operation)),
                (Some(seen), Some(index)) => register.facts.push((index, seen, operation)),
                _ => {}
            }
        }
    }
    for register in registers.values_mut() {
        register.facts.sort_by_key(|(index, seen, _)| (*index, matches!(seen, Seen::Held(_))));
    }
    registers
}

/// One possible execution: the register's value, and the unknown-outcome changes that were applied to reach it.
#[derive(Clone)]
struct Way {
    cell: Cell,
    taken: BTreeSet<usize>,
}

/// Possible values of a register over a range of log indexes.
struct Stretch {
    from: u64,
    to: u64,
    cells: BTreeSet<Cell>,
}

impl Register<'_> {
    /// Returns the register's possible values over time, or `None` if there are too many branches.
    fn replay(&self) -> Result<Option<Vec<Stretch>>, Violation> {
        let mut ways = vec![Way { cell: None, taken: BTreeSet::new() }];
        let (mut life, mut from) = (Vec::new(), 0);
        for (at, (index, seen, _)) in self.facts.iter().enumerate() {
            let to = if matches!(seen, Seen::Held(_)) { *index } else { index - 1 };
            if !self.spread(&mut ways, to) {
                return Ok(None);
            }
            life.push(Stretch::of(from, to, &ways));
            let after = ways.iter().filter_map(|way| Some(Way { cell: settle(*seen, way.cell)?, ..way.clone() }));
            let after = fewest(after.collect());
            if after.is_empty() {
                return Err(self.violation(at, &ways));
            }
            (ways, from) = (after, *index);
        }
        if !self.spread(&mut ways, u64::MAX) {
            return Ok(None);
        }
        life.push(Stretch::of(from, u64::MAX, &ways));
        Ok(Some(life))
    }

    /// Adds the branches in which unknown-outcome changes were applied by index `to`. Returns `false` on overflow.
    fn spread(&self, ways: &mut Vec<Way>, to: u64) -> bool {
        let mut at = 0;
        while at < ways.len() {
            for (number, (after, change, _)) in self.perhaps.iter().enumerate() {
                let way = &ways[at];
                if *after >= to || way.taken.contains(&number) {
                    continue;
                }
                if let Some(cell) = change.carry_out(way.cell).filter(|cell| *cell != way.cell) {
                    let mut taken = way.taken.clone();
                    taken.insert(number);
                    add(ways, Way { cell, taken });
                }
            }
            at += 1;
            if ways.len() > MAX_WAYS {
                return false;
            }
        }
        true
    }

    fn violation(&self, at: usize, ways: &[Way]) -> Violation {
        let cells: BTreeSet<_> = ways.iter().map(|way| Shown(way.cell).to_string()).collect();
        let cells: Vec<_> = cells.into_iter().collect();
        let what = format!("{} can hold nothing but this before the last of these: {}", self.name, cells.join(", or "));
        let known = self.facts[..=at].iter().map(|(_, _, operation)| *operation);
        let perhaps = self.perhaps.iter().map(|(_, _, operation)| *operation);
        let (known, perhaps) = (known.rev().take(MAX_SHOWN / 2), perhaps.rev().take(MAX_SHOWN / 2));
        let mut operations: Vec<_> = known.chain(perhaps).map(|operation| operation.narrowed(self.name)).collect();
        operations.reverse();
        Violation { what, operations }
    }
}

/// Returns the register's value after the observation, or `None` if the observation is impossible.
fn settle(seen: Seen, cell: Cell) -> Option<Cell> {
    match seen {
        Seen::Changed(change) => change.carry_out(cell),
        Seen::Refused(change) => change.carry_out(cell).is_none().then_some(cell),
        Seen::Held(held) => (held == cell).then_some(cell),
        Seen::Perhaps(_) => Some(cell),
    }
}

/// Adds a branch unless another reaches the same value with a subset of its changes. Unused changes can apply later.
fn add(ways: &mut Vec<Way>, way: Way) {
    if !ways.iter().any(|other| other.cell == way.cell && other.taken.is_subset(&way.taken)) {
        ways.push(way);
    }
}

fn fewest(mut ways: Vec<Way>) -> Vec<Way> {
    ways.sort_by_key(|way| way.taken.len());
    let mut kept = Vec::new();
    for way in ways {
        add(&mut kept, way);
    }
    kept
}

impl Stretch {
    fn of(from: u64, to: u64, ways: &[Way]) -> Self {
        Self { from, to, cells: ways.iter().map(|way| way.cell).collect() }
    }

    fn fits(&self, seen: Seen) -> bool {
        self.cells.iter().any(|cell| settle(seen, *cell).is_some())
    }
}

/// Returns violations for operations without a log index that fit nowhere in the history.
///
/// Each operation is placed at the earliest index that fits, which leaves the most freedom for later operations.
fn unfitting(operations: &[Operation], times: &Times, lives: &BTreeMap<&str, Vec<Stretch>>) -> Vec<Violation> {
    let mut violations = Vec::new();
    let (mut placed, mut earliest) = (vec![0; operations.len()], 0);
    for (is_answer, at) in &times.events {
        let operation = &operations[*at];
        if *is_answer {
            earliest = earliest.max(operation.index().unwrap_or(placed[*at]));
            continue;
        }
        let latest = times.latest[*at];
        let [register] = operation.registers() else { continue };
        let Some(seen) = operation.in_register(register).filter(|_| operation.index().is_none()) else { continue };
        let Some(life) = lives.get(register.as_str()).filter(|_| !matches!(seen, Seen::Perhaps(_))) else { continue };
        let from = life.partition_point(|stretch| stretch.to < earliest);
        let place = life[from..].iter().find(|stretch| stretch.fits(seen)).map(|stretch| stretch.from.max(earliest));
        match place.filter(|place| *place <= latest) {
            Some(place) => placed[*at] = place,
            None => violations.push(misfit(operations, operation, earliest, latest)),
        }
    }
    violations
}

fn misfit(operations: &[Operation], operation: &Operation, earliest: u64, latest: u64) -> Violation {
    let register = &operation.registers()[0];
    let upper = if latest == u64::MAX { "the end".to_owned() } else { format!("entry {latest}") };
    let what = format!("{register} holds nothing from entry {earliest} to {upper} that fits the last of these");
    let of_register = operations.iter().filter(|other| other.registers().contains(register));
    let before =
        of_register.filter(|other| other.called < operation.called && other.answer() != Some(&Answer::Nothing));
    let before: Vec<_> = before.collect();
    let mut shown: Vec<_> = before.iter().rev().take(MAX_SHOWN).rev().map(|other| other.narrowed(register)).collect();
    shown.push(operation.clone());
    Violation { what, operations: shown }
}
