//! The third-party checker, Porcupine. It searches for a linearization, one register at a time, without using log
//! indexes. A history is linearizable if and only if the history of each register is.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_history::{Cell, Observation, Operation, Request};
use porcupine_rs::{CheckResult, Model, Operation as Event, check_operations_timeout};

use crate::replay::Violation;

/// Timeout for the search of one register.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of operations shown with a violation.
const MAX_SHOWN: usize = 12;

#[derive(Debug, Default)]
pub struct Verdict {
    pub violations: Vec<Violation>,
    /// Registers searched, each over its entire lifetime.
    pub windows: usize,
    /// Searches that timed out.
    pub unknown: usize,
}

#[derive(Clone)]
struct Register;

impl Model for Register {
    type State = Cell;
    type Op = Observation;
    type Metadata = ();

    fn init() -> Cell {
        None
    }

    fn step(cell: &Cell, seen: &Observation) -> (bool, Cell) {
        match seen {
            Observation::Changed(change) => change.apply_to(*cell).map_or((false, *cell), |after| (true, after)),
            Observation::Refused(change) => (change.apply_to(*cell).is_none(), *cell),
            // A change that was never applied can be linearized at the end, after all reads.
            Observation::Unknown(change) => (true, change.apply_to(*cell).unwrap_or(*cell)),
            Observation::Read(held) => (held == cell, *cell),
        }
    }
}

/// Checks a history that is sorted by call time.
pub fn check(operations: &[Operation]) -> Verdict {
    let mut by_register: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
    for operation in operations {
        for register in operation.registers().iter().collect::<BTreeSet<_>>() {
            by_register.entry(register).or_default().push(operation);
        }
    }
    let mut verdict = Verdict { windows: by_register.len(), ..Verdict::default() };
    for (register, operations) in by_register {
        match search(register, &operations, u64::MAX) {
            CheckResult::Ok => {}
            CheckResult::Unknown => verdict.unknown += 1,
            CheckResult::Illegal => verdict.violations.push(explain(register, &operations)),
        }
    }
    verdict
}

/// Checks a register's history up to time `end`. Operations that return later count as pending.
fn search(register: &str, operations: &[&Operation], end: u64) -> CheckResult {
    let events: Vec<_> = operations.iter().filter_map(|operation| event(register, operation, end)).collect();
    check_operations_timeout::<Register>(&events, SEARCH_TIMEOUT)
}

fn event(register: &str, operation: &Operation, end: u64) -> Option<Event<Register>> {
    let returned = operation.returned.filter(|returned| *returned <= end);
    let seen = operation.in_register(register)?;
    let op = match (seen, &operation.request) {
        _ if operation.called > end => return None,
        (Observation::Read(_), _) if returned.is_none() => return None,
        (_, Request::Change { change, .. }) if returned.is_none() => Observation::Unknown(*change),
        (seen, _) => seen,
    };
    let time = |nanos: u64| i64::try_from(nanos).unwrap_or(i64::MAX);
    let return_time = returned.map_or(i64::MAX, time);
    Some(Event { client_id: None, call_time: time(operation.called), return_time, op, metadata: None })
}

/// Finds the first response that makes the history non-linearizable, and the operations before it.
fn explain(register: &str, operations: &[&Operation]) -> Violation {
    let mut ends: Vec<_> = operations.iter().filter_map(|operation| operation.returned).collect();
    ends.sort_unstable();
    let first = ends.partition_point(|end| search(register, operations, *end) != CheckResult::Illegal);
    let end = ends.get(first).copied().unwrap_or(u64::MAX);
    let tells = |operation: &&&Operation| operation.called <= end && operation.in_register(register).is_some();
    let mut shown: Vec<_> = operations.iter().filter(tells).copied().collect();
    shown.sort_by_key(|operation| operation.returned.filter(|returned| *returned <= end).unwrap_or(0));
    let shown = shown.iter().rev().take(MAX_SHOWN).rev().map(|operation| operation.narrowed(register));
    Violation {
        what: format!("{register}: no order of these operations explains the last response"),
        operations: shown.collect(),
    }
}
