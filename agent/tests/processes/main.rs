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

/// Each server of these tests is this program again, which runs only this function and becomes an agent in it.
#[test]
fn a_server_exits_successfully_on_sigterm() {
    if let Some(ended) = blixard_testkit::member::be_member() {
        let status = (0..=u8::MAX).find(|status| ExitCode::from(*status) == ended);
        std::process::exit(status.map_or(-1, i32::from));
    }

    let dir = tempfile::tempdir().unwrap();
    let [mut member] = Member::write(dir.path(), ["alpha"]);
    start(&mut member);
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(member.wait_for_status("a cluster of one", |status| status.nodes.len() == 1));

    let ended = member.process.take().unwrap().stop();
    assert!(ended.success(), "{ended}");
}
