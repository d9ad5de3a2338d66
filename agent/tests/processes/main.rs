//! Tests that run agents as separate processes, because signals and file size limits cannot be applied to the test's
//! own process.

mod boot_notification;
mod convergence;
mod disk_errors;
mod kills;
mod limits;
mod stalls;
mod writer;

use std::process::ExitCode;

use blixard_testkit::member::Member;
use blixard_testkit::process::Process;

fn start(member: &mut Member) {
    member.process = Some(Process::start(member.command(), &member.log()));
}

/// Not a test: the entry point of the server processes that the other tests spawn.
#[test]
fn the_server_that_other_tests_start() {
    let Some(ended) = blixard_testkit::member::be_member() else { return };
    let status = (0..=u8::MAX).find(|status| ExitCode::from(*status) == ended);
    std::process::exit(status.map_or(-1, i32::from));
}
