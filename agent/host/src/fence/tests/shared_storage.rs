//! Tests of the fence with writes that have not reached their shared storage.

use super::*;
use crate::shared_storage::SharedStorage;

/// Returns a host whose lease has expired at 5 s, and whose VM has died without syncing its writes.
fn fenced_with_record(failover: Failover) -> (Host, RunDir) {
    let mut host = Host::running();
    let run_dir = RunDir::new(host.groups.0.path());
    unsynced::add(&run_dir, &web(), failover, &SharedStorage::default()).unwrap();
    host.process.step(at(5000));
    assert!(host.groups.was_killed());
    host.groups.run(&[]);
    (host, run_dir)
}

#[test]
fn unsynced_writes_let_the_watchdog_reset_the_host_within_the_kill_timeout() {
    let (mut host, _) = fenced_with_record(Failover::Automatic);
    let mut last_pet_ms = 5000;
    for ms in (5010..9000).step_by(10) {
        let before = host.pets();
        host.process.step(at(ms));
        if host.pets() > before {
            last_pet_ms = ms;
        }
    }
    assert_eq!(host.stage(9000), FenceStage::Clearing, "arming again would release the instance");
    let timeout = Duration::from_secs(host.watchdog.0.lock().unwrap().timeout.unwrap().into());
    assert!(at(last_pet_ms).after(timeout) < at(5000).after(LeaseTerms::FAST.kill()));
}

#[test]
fn a_host_that_syncs_in_time_is_not_reset() {
    let (mut host, run_dir) = fenced_with_record(Failover::Automatic);
    host.process.step(at(6000));
    let before = host.pets();
    fs::remove_file(&unsynced::all(&run_dir).unwrap()[0].path).unwrap();
    host.clear(6010);
    assert!(host.pets() > before);
}

#[test]
fn the_writes_of_a_manual_vm_never_reset_the_host() {
    let (mut host, _) = fenced_with_record(Failover::Manual);
    let before = host.pets();
    host.clear(7000);
    assert!(host.pets() > before);
}

#[test]
fn only_a_fence_with_a_watchdog_device_can_reset() {
    let mut host = Host::running();
    assert_eq!(host.request(0, &FenceRequest::CanReset), FenceReply::Done);
    let root = host.groups.0.path();
    let systemd = FenceNotifier::new(None, Box::new(io::sink()));
    host.process = FenceProcess::new(Slice::new(root), root.join("unsynced"), Box::new(NoWatchdog), systemd, None);
    assert_eq!(host.request(0, &FenceRequest::CanReset), FenceReply::Refused(FenceRefusal::NoWatchdog));
}
