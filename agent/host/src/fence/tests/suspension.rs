//! Tests of a fence that freezes its units. The test plays the kernel.

use blixard_model::fence::SuspendedInstances;

use super::*;

/// Returns a host whose lease has expired, and the cgroup that it has begun to freeze for web-0.
fn freezing() -> (Host, PathBuf) {
    let mut host = Host::running();
    host.request(0, &FenceRequest::LimitSuspension { epoch: EPOCH, seconds: 60 });
    host.process.step(at(5000));
    let child = host.groups.slice().join("blixard-auto@web-0.service").join(freezer::CHILD);
    assert_eq!(read(&child, "cgroup.freeze"), "1");
    assert_eq!(read(&child, "cgroup.procs"), getpid().as_raw_nonzero().to_string());
    (host, child)
}

fn read(group: &Path, file: &str) -> String {
    fs::read_to_string(group.join(file)).unwrap_or_default()
}

fn confirm(child: &Path) {
    fs::write(child.join("cgroup.events"), "populated 1\nfrozen 1\n").unwrap();
    fs::write(child.with_file_name("cgroup.procs"), "").unwrap();
}

fn instances(host: &mut Host, ms: u64) -> SuspendedInstances {
    match host.request(ms, &FenceRequest::LastSuspension) {
        FenceReply::LastSuspension(Some(suspension)) => suspension.instances,
        reply => panic!("{reply:?}"),
    }
}

#[test]
fn a_frozen_unit_is_thawed_only_by_an_accepted_renewal() {
    let (mut host, child) = freezing();
    confirm(&child);
    host.process.step(at(5010));
    host.process.step(at(5020));
    let before = host.pets();
    host.process.step(at(30_000));
    assert!(host.pets() > before && !host.groups.was_killed());
    assert_eq!(instances(&mut host, 30_000), SuspendedInstances { frozen: [web()].into(), killed: [].into() });

    host.request(30_000, &FenceRequest::Renewed { epoch: EPOCH, sent: at(20_000) });
    assert_eq!(read(&child, "cgroup.freeze"), "1");
    host.request(30_000, &FenceRequest::Renewed { epoch: EPOCH, sent: at(30_000) });
    assert_eq!(read(&child, "cgroup.freeze"), "0");
}

#[test]
fn a_denied_unit_is_killed_while_it_is_frozen() {
    let (mut host, child) = freezing();
    confirm(&child);
    host.process.step(at(5010));
    host.request(9000, &FenceRequest::Denied { epoch: EPOCH });
    host.process.step(at(9000));
    assert!(host.groups.was_killed());
    host.groups.run(&[]);
    let nonce = host.clear(9010);
    host.arm(10_000, nonce);
    assert_eq!(host.request(10_000, &FenceRequest::Renewed { epoch: EPOCH, sent: at(10_000) }), FenceReply::Done);
    assert_eq!(read(&child, "cgroup.freeze"), "1");
}

#[test]
fn a_unit_with_a_process_outside_its_frozen_child_is_killed_alone() {
    let (mut host, child) = freezing();
    fs::write(child.join("cgroup.events"), "populated 1\nfrozen 1\n").unwrap();
    let unit = child.parent().unwrap();
    host.process.step(at(5490));
    assert_eq!(read(unit, "cgroup.kill"), "");
    let before = host.pets();
    host.process.step(at(5500));
    assert_eq!(read(unit, "cgroup.kill"), "1");
    assert!(host.pets() == before && !host.groups.was_killed());
    assert_eq!(instances(&mut host, 5500), SuspendedInstances { frozen: [].into(), killed: [web()].into() });

    populate(unit, false);
    host.process.step(at(5510));
    host.process.step(at(5520));
    assert!(host.pets() > before);
}
