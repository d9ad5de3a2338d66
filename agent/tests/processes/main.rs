//! Agents in processes of their own, since a test can't give its own process the signals and the full disk that an
//! agent is to meet.

mod agreement;
mod full;
mod kills;
mod relay;
mod writer;

use std::process::ExitCode;

use blixard_testkit::member::Member;
use blixard_testkit::process::Process;

fn start(member: &mut Member) {
    member.process = Some(Process::start(member.command(), &member.log()));
}

/// No claim of its own: what the other tests start.
#[test]
fn the_server_that_other_tests_start() {
    let Some(ended) = blixard_testkit::member::be_member() else { return };
    let status = (0..=u8::MAX).find(|status| ExitCode::from(*status) == ended);
    std::process::exit(status.map_or(-1, i32::from));
}
