//! Injects a disk error at each write of a server's WAL and store. The server must report the error, lose nothing, and
//! recover once the disk works again.

use std::ops::RangeInclusive;

use blixard_testkit::faulty_disk::Fault;
use blixard_testkit::random::Random;

use super::power_cut::{Acknowledged, Machine, STATES, Server, bootstrapped, rows};

/// Errors for a full disk, an I/O failure, a read-only file system, an exceeded quota and an oversized file.
const ERRORS: [i32; 5] = [libc::ENOSPC, libc::EIO, libc::EROFS, libc::EDQUOT, libc::EFBIG];
/// Text expected in a disk error (`FIX`), and text that would wrongly suggest data loss (`LOSS`).
const FIX: &str = "has free space";
const LOSS: [&str; 3] = ["is corrupt", "restore", "not a"];

#[derive(Default, Debug)]
struct Counts {
    failures: u32,
    of_log: u32,
    of_store: u32,
    starts_refused: u32,
    kept_more_than_acknowledged: u32,
}

/// Asserts that the message names the file and the fix, and does not report a write failure as data loss.
fn assert_actionable(message: &str, at: &str) {
    assert!(message.contains("/power/") || message.contains("state.redb"), "{at}: {message}");
    assert!(message.contains(FIX) && message.contains("os error"), "{at}: {message}");
    assert!(!LOSS.iter().any(|word| message.contains(word)), "{at}: {message}");
}

/// Starts a server and returns the number of commands that its state reflects, which must be in `expected`.
fn start(machine: &Machine, expected: RangeInclusive<u64>, at: &str) -> (Server, u64) {
    let server = machine.start().unwrap_or_else(|error| panic!("{at}: {error}"));
    let found = expected.clone().find(|number| rows(&server.state) == STATES[usize::try_from(*number).unwrap()]);
    let found = found.unwrap_or_else(|| panic!("{at}: the state differs from the state after {expected:?} commands"));
    (server, found)
}

fn fail(fault: fn(i32) -> Fault, counts: &mut Counts) {
    let (machine, mut server) = bootstrapped();
    let before = machine.power.writes();
    server.work(1, &mut Acknowledged::default()).unwrap();
    let writes = machine.power.writes() - before;
    drop(server);
    for failing in 0..writes {
        let fault = fault(ERRORS[failing % ERRORS.len()]);
        let at = format!("write {failing} of {writes}, {fault:?}");
        let (machine, mut server) = bootstrapped();
        let mut acknowledged = Acknowledged::default();
        machine.power.fail_after(failing, fault);
        let message = server.work(1, &mut acknowledged).expect_err(&at);
        assert_actionable(&message, &at);
        counts.failures += 1;
        counts.of_log += u32::from(message.contains("/power/"));
        counts.of_store += u32::from(message.contains("state.redb"));
        // The server exits. Any writes during shutdown go to the same faulty disk.
        drop(server);
        let mut random = Random::new(failing as u64);
        // The server may be restarted before the disk is fixed.
        machine.power.fail_after(random.index(12), fault);
        if let Err(message) = machine.start() {
            assert_actionable(&message, &at);
            counts.starts_refused += 1;
        }
        machine.power.cut_after(usize::MAX);
        let (server, found) = start(&machine, acknowledged.0..=acknowledged.0 + 1, &at);
        counts.kept_more_than_acknowledged += u32::from(found > acknowledged.0);
        // The state that the server exposed must be durable, not only in the page cache.
        drop(server);
        let machine = machine.after_power_cut(&mut random);
        let (mut server, again) = start(&machine, found..=found, &at);
        server.work(again + 1, &mut acknowledged).unwrap_or_else(|error| panic!("{at}: {error}"));
        assert_eq!(Some(&rows(&server.state)), STATES.last(), "{at}");
    }
}

fn a_failing_disk_loses_nothing(fault: fn(i32) -> Fault) {
    let mut counts = Counts::default();
    fail(fault, &mut counts);
    println!("{counts:?}");
    assert!(counts.of_log > 50 && counts.of_store > 50 && counts.starts_refused > 50, "{counts:?}");
}

#[test]
fn a_permanent_disk_failure_stops_the_server_and_loses_nothing() {
    a_failing_disk_loses_nothing(Fault::Permanent);
}

#[test]
fn a_disk_that_fails_once_stops_the_server_and_loses_nothing() {
    a_failing_disk_loses_nothing(Fault::Once);
}
