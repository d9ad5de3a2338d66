//! Reports a test that cannot run on this machine.
//!
//! This file uses only std, so that a test program can include it without depending on the test kit.

use std::io::{self, Write as _};

/// Reports that `what` is not tested, for the summary of the test scripts.
///
/// Call it only for a prerequisite that is known to be missing. Any other error must fail the test.
pub fn report_skipped(what: &str, why: &str) {
    // libtest discards what a passing test prints with `eprintln!`. It may also be in the middle of a line of its own.
    let line = format!("\nskipped {what}: {why}\n");
    io::stderr().write_all(line.as_bytes()).expect("standard error is open");
}
