//! Summarises and prints the verdicts of both checkers.

use std::fmt;
use std::path::Path;

use blixard_history::{Operation, Request, Response};

use crate::replay::{self, Violation};
use crate::search;

/// Maximum number of violations shown per checker and history.
const MAX_VIOLATIONS: usize = 3;

#[derive(Default)]
pub struct Report {
    operations: usize,
    /// Successful changes and reads.
    pub succeeded: usize,
    refused: usize,
    not_done: usize,
    unknown: usize,
    unread: usize,
    retried: usize,
    replay: replay::Verdict,
    search: search::Verdict,
}

impl Report {
    /// Checks a history.
    pub fn of(operations: &[Operation]) -> Self {
        let mut report = Self { operations: operations.len(), ..Self::default() };
        for operation in operations {
            let counter = match (operation.response(), &operation.request) {
                (Some(Response::Done { .. } | Response::Cells { .. }), _) => &mut report.succeeded,
                (Some(Response::Refused { .. }), _) => &mut report.refused,
                (Some(Response::Nothing), _) => &mut report.not_done,
                (None, Request::Change { .. }) => &mut report.unknown,
                (None, Request::Read { .. }) => &mut report.unread,
            };
            *counter += 1;
            report.retried += operation.responses.len().saturating_sub(1);
        }
        report.replay = replay::check(operations);
        report.search = search::check(operations);
        report
    }

    pub fn violations(&self) -> usize {
        self.replay.violations.len() + self.search.violations.len()
    }

    /// Returns whether more than 1% of the registers or of the windows have no verdict.
    pub fn is_undecided(&self) -> bool {
        let is_many = |without: usize, all: usize| without * 100 > all;
        is_many(self.replay.given_up, self.replay.registers) || is_many(self.search.unknown, self.search.windows)
    }

    pub fn add(&mut self, other: Self) {
        self.operations += other.operations;
        self.succeeded += other.succeeded;
        self.refused += other.refused;
        self.not_done += other.not_done;
        self.unknown += other.unknown;
        self.unread += other.unread;
        self.retried += other.retried;
        self.replay.violations.extend(other.replay.violations);
        self.replay.registers += other.replay.registers;
        self.replay.given_up += other.replay.given_up;
        self.search.violations.extend(other.search.violations);
        self.search.windows += other.search.windows;
        self.search.unknown += other.search.unknown;
    }

    pub fn print_violations(&self, history: &Path) {
        for (checker, violations) in [("replay", &self.replay.violations), ("porcupine", &self.search.violations)] {
            for Violation { what, operations } in violations.iter().take(MAX_VIOLATIONS) {
                println!("{}: {checker}: {what}", history.display());
                for operation in operations {
                    println!("    {operation}");
                }
            }
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { operations, succeeded, refused, not_done, unknown, unread, retried, replay, search } = self;
        write!(
            f,
            "{operations} operations: {succeeded} ok, {refused} refused, {not_done} not done, {unknown} of unknown \
             outcome, {unread} reads without a response; {retried} retried\n\
             replay: {} registers, {} given up, {} violations; porcupine: {} windows, {} unknown, {} violations",
            replay.registers,
            replay.given_up,
            replay.violations.len(),
            search.windows,
            search.unknown,
            search.violations.len(),
        )
    }
}
