//! Tests of a fence that clears its slice while systemd cleans up the units in it.

use super::*;

#[test]
fn the_cleanup_of_killed_vms_does_not_stop_the_keepalives() {
    let mut host = Host::running();
    let web = host.groups.slice().join("blixard-auto@web-0.service");
    let db = host.groups.slice().join("blixard-auto@db-0.service");
    populate(&db, true);
    host.process.step(at(5000));
    let before = host.pets();

    populate(&web, false);
    host.process.step(at(6000));
    host.process.step(at(6010));
    assert_eq!(host.stage(6010), FenceStage::Clearing, "db-0 still runs");
    assert_eq!(host.pets(), before);

    // The cleanup of web-0 starts before db-0 exits, so the slice is never empty.
    populate(&web, true);
    populate(&db, false);
    host.clear(6020);
    assert!(host.pets() > before);
}

#[test]
fn a_unit_that_was_empty_in_an_earlier_epoch_is_killed_again() {
    let mut host = Host::running();
    host.process.step(at(5000));
    assert!(host.groups.was_killed());
    host.groups.run(&[]);
    let nonce = host.clear(5010);
    assert_eq!(host.arm(6000, nonce), FenceReply::Done);
    host.groups.run(&[getpid()]);
    for ms in [11_000, 11_010, 11_020] {
        host.process.step(at(ms));
        assert!(host.groups.was_killed(), "at {ms} ms");
    }
}

#[test]
fn the_device_of_a_dead_fence_is_stopped_only_after_its_vms() {
    let mut host = Host::new();
    let device = tempfile::NamedTempFile::new().unwrap();
    let root = host.groups.0.path();
    let watchdog = Box::new(Device::new(device.path(), &RunDir::new(root)));
    let systemd = FenceNotifier::new(None, Box::new(io::sink()));
    host.process = FenceProcess::new(Slice::new(root), root.join("unsynced"), watchdog, systemd, None);
    host.groups.run(&[getpid()]);
    host.request(0, &FenceRequest::End);
    for ms in [0, 10, 20] {
        assert!(host.process.step(at(ms)).is_some());
    }
    assert_eq!(fs::read(device.path()).unwrap(), b"");

    host.groups.run(&[]);
    host.process.step(at(30));
    assert_eq!(host.process.step(at(40)), None);
    assert_eq!(fs::read(device.path()).unwrap(), b"V");
}
