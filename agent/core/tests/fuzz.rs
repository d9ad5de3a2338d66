//! Checks that arbitrary bytes from the network or from disk neither crash a server nor corrupt its state.
//!
//! `BLIXARD_CASES` sets the number of cases per test. `BLIXARD_CASE` replays a single case. `agent/fuzz` runs the same
//! code under a fuzzer.

use std::panic::AssertUnwindSafe;

use blixard_testkit::fuzz::driver::{self, Counts};
use blixard_testkit::fuzz::{decode, script};

/// Default number of cases per test.
const CASES: u64 = 3_000;
/// Maximum size of a case.
const MAX_BYTES: u64 = 1_000;

#[expect(clippy::disallowed_methods, reason = "the number of cases is configurable through the environment")]
fn number_in(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().expect("the variable is a number"))
}

/// Returns the input for `case`. Uses a local generator, so that no crate update changes the input of a case number.
fn generate_input(case: u64) -> Vec<u8> {
    let mut state = case ^ 0x9e37_79b9_7f4a_7c15;
    let mut draw = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        state >> 33
    };
    draw();
    let length = draw() % MAX_BYTES;
    (0..length).map(|_| draw().to_le_bytes()[1]).collect()
}

#[expect(clippy::disallowed_macros, reason = "prints the failing case")]
fn try_all(mut run: impl FnMut(&[u8])) {
    let only = number_in("BLIXARD_CASE").map(|case| case..case + 1);
    for case in only.unwrap_or(0..number_in("BLIXARD_CASES").unwrap_or(CASES)) {
        let tried = std::panic::catch_unwind(AssertUnwindSafe(|| run(&generate_input(case))));
        tried.unwrap_or_else(|cause| {
            eprintln!("BLIXARD_CASE={case} tries it again");
            std::panic::resume_unwind(cause)
        });
    }
}

#[test]
fn no_message_crashes_or_corrupts_a_server() {
    let mut all = Counts::default();
    let mut tried = 0;
    try_all(|bytes| {
        let Counts { taken, refused, terms_led, committed, installed, lost } = driver::run(bytes);
        all.taken += taken;
        all.refused += refused;
        all.terms_led += terms_led;
        all.committed += committed;
        all.installed += installed;
        all.lost += lost;
        tried += 1;
    });
    let each = [(all.taken, 5), (all.refused, 5), (all.committed, 5)];
    let enough = each.iter().all(|(count, least)| count / tried >= *least);
    let seldom = all.terms_led * 10 > tried && all.installed * 20 > tried && all.lost * 5 > tried;
    assert!(tried == 1 || enough && seldom, "too little happened in {tried} cases: {all:?}");
}

#[test]
fn no_entry_corrupts_the_state() {
    try_all(decode::entries);
}

#[test]
fn no_manifest_crashes_the_parser() {
    try_all(decode::manifest);
}

#[test]
fn no_script_misleads_the_tokeniser() {
    try_all(script::run);
}
