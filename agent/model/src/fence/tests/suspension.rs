//! Tests of a fence that may suspend for a minute, and whose lease expires at 5 s.

use super::*;

const EPOCH: NodeEpoch = NodeEpoch(1);

fn freezing() -> Host {
    let mut host = Host::placed();
    assert_eq!(host.call(0, &FenceRequest::LimitSuspension { epoch: EPOCH, seconds: 60 }), FenceReply::Done);
    assert_eq!(
        step(&mut host, 5_000, SliceState::Frozen),
        (FenceAction::Freeze, true),
        "an earlier freeze proves nothing"
    );
    host
}

fn suspended() -> Host {
    let mut host = freezing();
    assert_eq!(step(&mut host, 5_010, SliceState::Frozen), (FenceAction::Wait, true));
    host
}

fn step(host: &mut Host, ms: u64, slice: SliceState) -> (FenceAction, bool) {
    let step = host.fence.tick(at(ms), slice);
    (step.action, step.pet)
}

fn outcome(host: &Host) -> Option<SuspensionOutcome> {
    host.fence.last_suspension.as_ref().unwrap().outcome
}

#[test]
fn only_a_current_renewal_of_the_same_epoch_ends_a_suspension() {
    let mut host = suspended();
    assert_eq!(host.stage(), FenceStage::Suspended { epoch: EPOCH, terms: FAST, until: at(65_000) });
    assert_eq!(
        step(&mut host, 30_000, SliceState::Running),
        (FenceAction::Wait, true),
        "a refused start is in the slice"
    );
    assert_eq!(host.start(30_000, 3), refused(FenceRefusal::Ending));
    assert_eq!(host.renewed(30_000, 1, 25_000), refused(FenceRefusal::Late));
    assert!(matches!(host.renewed(30_000, 2, 30_000), FenceReply::Refused(FenceRefusal::Epoch { .. })));
    assert_eq!(host.arm(30_000, FIRST, 2), refused(FenceRefusal::Nonce));
    assert_eq!(outcome(&host), None);

    assert_eq!(host.renewed(30_000, 1, 29_900), FenceReply::Done);
    assert_eq!(host.deadline(), Some(at(34_900)));
    assert_eq!(outcome(&host), Some(SuspensionOutcome::Resumed));
    assert_eq!(host.fence.last_suspension.as_ref().unwrap().duration(), Duration::from_secs(25));
    assert_eq!(host.start(30_000, 3), FenceReply::Done);
    assert_eq!(step(&mut host, 34_900, SliceState::Running), (FenceAction::Freeze, true));
}

#[test]
fn the_limit_kills_with_a_keepalive_window_of_its_own() {
    let mut host = suspended();
    assert_eq!(host.fence.tick(at(64_900), SliceState::Frozen).wake, at(65_000));
    assert_eq!(host.renewed(65_000, 1, 65_000), refused(FenceRefusal::NotArmed));
    assert_eq!(step(&mut host, 65_499, SliceState::Frozen), (FenceAction::Kill, true));
    assert_eq!(step(&mut host, 65_500, SliceState::Frozen), (FenceAction::Kill, false));
    assert_eq!(outcome(&host), Some(SuspensionOutcome::TimedOut));
}

#[test]
fn a_denial_kills_only_suspended_instances_of_its_epoch() {
    let mut host = Host::placed();
    host.call(1_000, &FenceRequest::Denied { epoch: EPOCH });
    assert_eq!(host.deadline(), Some(at(5_000)));
    let mut host = suspended();
    host.call(9_000, &FenceRequest::Denied { epoch: NodeEpoch(0) });
    assert_eq!(outcome(&host), None);
    host.call(9_000, &FenceRequest::Denied { epoch: EPOCH });
    assert_eq!(step(&mut host, 9_000, SliceState::Frozen), (FenceAction::Kill, true));
    assert_eq!(outcome(&host), Some(SuspensionOutcome::EpochEnded));
}

#[test]
fn an_unconfirmed_freeze_never_postpones_the_reset() {
    let mut host = freezing();
    assert_eq!(step(&mut host, 5_499, SliceState::Running), (FenceAction::Wait, true));
    assert_eq!(step(&mut host, 5_500, SliceState::Running), (FenceAction::KillUnfrozen, false));
    assert_eq!(step(&mut host, 5_600, SliceState::Frozen), (FenceAction::Wait, true), "the others stay suspended");

    for request in [FenceRequest::Denied { epoch: EPOCH }, FenceRequest::End] {
        let mut host = freezing();
        host.call(5_400, &request);
        assert_eq!(step(&mut host, 5_500, SliceState::Running), (FenceAction::Kill, false), "{request:?}");
    }
}

#[test]
fn unsynced_writes_turn_a_suspension_into_a_kill() {
    let mut host = suspended();
    assert_eq!(step(&mut host, 5_500, SliceState::Unsynced), (FenceAction::Kill, false));
    assert_eq!(outcome(&host), Some(SuspensionOutcome::UnsyncedWrites));
}

#[test]
fn an_epoch_without_a_limit_or_without_a_renewal_is_not_suspended() {
    let mut host = suspended();
    host.call(6_000, &FenceRequest::Denied { epoch: EPOCH });
    host.clear(6_000, SECOND);
    host.arm(6_000, SECOND, 2);
    host.renewed(6_000, 2, 6_000);
    assert_eq!(host.tick(11_000, false), FenceAction::Kill);

    let mut host = Host::idle();
    host.arm(0, FIRST, 1);
    host.call(0, &FenceRequest::LimitSuspension { epoch: EPOCH, seconds: 60 });
    assert_eq!(host.tick(5_000, false), FenceAction::Kill);
}
