use super::*;

mod model;
mod suspension;

const FIRST: Nonce = Nonce([1; 16]);
const SECOND: Nonce = Nonce([2; 16]);
const FAST: LeaseTerms = LeaseTerms::FAST;

fn at(ms: u64) -> BootTime {
    BootTime(ms * 1_000_000)
}

fn web() -> InstanceId {
    "web-0".parse().unwrap()
}

fn instance(number: usize) -> InstanceId {
    format!("web{number}-0").parse().unwrap()
}

/// A fence under test. By default its slice is empty, and requests come from inside the unit that is starting.
struct Host {
    fence: Fence,
    group: CgroupState,
}

impl Host {
    /// Returns a host whose fence has twice observed an empty slice and has generated a nonce.
    fn idle() -> Self {
        let mut host = Self { fence: Fence::default(), group: CgroupState::Empty };
        host.clear(0, FIRST);
        host
    }

    /// Returns a host whose fence is armed with epoch 1 and holds a lease that expires at 5 s.
    fn leased() -> Self {
        let mut host = Self::idle();
        assert_eq!(host.arm(0, FIRST, 1), FenceReply::Done);
        assert_eq!(host.renewed(0, 1, 0), FenceReply::Done);
        host
    }

    /// Returns a host on which generation 3 of web-0 may start.
    fn placed() -> Self {
        let mut host = Self::leased();
        assert_eq!(host.allow(0, 1, 3), FenceReply::Done);
        host
    }

    fn clear(&mut self, ms: u64, nonce: Nonce) {
        assert_eq!(self.tick(ms, true), FenceAction::Wait, "the fence checks twice");
        assert_eq!(self.tick(ms, true), FenceAction::GenerateNonce);
        self.fence.ready(Ok(nonce));
    }

    fn tick(&mut self, ms: u64, is_empty: bool) -> FenceAction {
        self.fence.tick(at(ms), if is_empty { SliceState::Empty } else { SliceState::Running }).action
    }

    fn call(&mut self, ms: u64, request: &FenceRequest) -> FenceReply {
        let group = self.group;
        self.fence.handle(at(ms), request, |_| group)
    }

    fn arm(&mut self, ms: u64, nonce: Nonce, epoch: u64) -> FenceReply {
        self.call(ms, &FenceRequest::Arm { nonce, epoch: NodeEpoch(epoch), terms: FAST })
    }

    fn renewed(&mut self, ms: u64, epoch: u64, sent: u64) -> FenceReply {
        self.call(ms, &FenceRequest::Renewed { epoch: NodeEpoch(epoch), sent: at(sent) })
    }

    fn allow(&mut self, ms: u64, epoch: u64, generation: u64) -> FenceReply {
        let epoch = NodeEpoch(epoch);
        let generation = Generation(generation);
        self.call(ms, &FenceRequest::Allow { epoch, instance: web(), generation })
    }

    fn start(&mut self, ms: u64, generation: u64) -> FenceReply {
        self.group = CgroupState::ContainsCaller;
        self.call(ms, &FenceRequest::Start { instance: web(), generation: Generation(generation) })
    }

    fn stop(&mut self, ms: u64, generation: u64, group: CgroupState) -> FenceReply {
        self.group = group;
        self.call(ms, &FenceRequest::Stop { instance: web(), generation: Generation(generation) })
    }

    fn stage(&self) -> FenceStage {
        self.fence.status().stage
    }

    fn deadline(&self) -> Option<BootTime> {
        match self.stage() {
            FenceStage::Armed { deadline, .. } => deadline,
            _ => None,
        }
    }
}

fn refused(refusal: FenceRefusal) -> FenceReply {
    FenceReply::Refused(refusal)
}

// Rule 1: arm.

#[test]
fn the_fence_kills_until_it_has_seen_an_empty_slice_twice() {
    let mut host = Host { fence: Fence::default(), group: CgroupState::Empty };
    assert_eq!(host.tick(0, false), FenceAction::Kill);
    assert_eq!(host.tick(10, false), FenceAction::Kill);
    assert_eq!(host.tick(20, true), FenceAction::Wait);
    assert_eq!(host.tick(30, false), FenceAction::Kill, "something appeared after the first check");
    assert_eq!(host.tick(40, true), FenceAction::Wait);
    assert_eq!(host.stage(), FenceStage::Clearing);
    assert_eq!(host.tick(50, true), FenceAction::GenerateNonce);
    host.fence.ready(Ok(FIRST));
    assert_eq!(host.stage(), FenceStage::Idle { nonce: FIRST });
}

#[test]
fn only_the_latest_nonce_arms_the_fence_and_only_once() {
    let mut host = Host { fence: Fence::default(), group: CgroupState::Empty };
    assert_eq!(host.arm(0, FIRST, 1), refused(FenceRefusal::Nonce), "nothing was drawn yet");
    host.clear(0, FIRST);
    assert_eq!(host.arm(0, SECOND, 1), refused(FenceRefusal::Nonce));
    assert_eq!(host.arm(0, FIRST, 1), FenceReply::Done);
    assert_eq!(host.arm(0, FIRST, 2), refused(FenceRefusal::Nonce), "a repeated arm");
}

#[test]
fn a_delayed_arm_with_the_nonce_of_an_ended_epoch_is_refused() {
    let mut host = Host::leased();
    assert_eq!(host.tick(5_000, true), FenceAction::Wait);
    assert_eq!(host.tick(5_010, true), FenceAction::GenerateNonce);
    host.fence.ready(Ok(SECOND));
    assert_eq!(host.arm(5_020, FIRST, 2), refused(FenceRefusal::Nonce));
    assert_eq!(host.stage(), FenceStage::Idle { nonce: SECOND });
}

#[test]
fn allowed_instances_are_cleared_when_their_epoch_ends() {
    let mut host = Host::placed();
    host.clear(5_000, SECOND);
    assert_eq!(host.arm(5_000, SECOND, 2), FenceReply::Done);
    assert_eq!(host.renewed(5_000, 2, 5_000), FenceReply::Done);
    assert_eq!(host.fence.status().allowed, BTreeMap::new());
    let not_allowed = FenceRefusal::NotAllowed { requested: Generation(3), allowed: None };
    assert_eq!(host.start(5_000, 3), refused(not_allowed));
}

#[test]
fn the_fence_cannot_be_armed_while_a_prerequisite_is_missing() {
    let mut host = Host { fence: Fence::default(), group: CgroupState::Empty };
    host.tick(0, true);
    assert_eq!(host.tick(0, true), FenceAction::GenerateNonce);
    let unable = Unable::Watchdog { device: "/dev/watchdog".into(), reason: "it isn't there".into() };
    host.fence.ready(Err(unable.clone()));
    assert_eq!(host.arm(0, FIRST, 1), refused(unable.clone().into()));
    assert_eq!(host.start(0, 3), refused(unable.clone().into()));
    assert_eq!(host.stage(), FenceStage::Unable(unable));
    assert_eq!(host.tick(1_000, false), FenceAction::Wait, "a nonce implies that nothing runs");
    assert_eq!(host.tick(2_000, true), FenceAction::GenerateNonce);
    host.fence.ready(Ok(FIRST));
    assert_eq!(host.arm(2_000, FIRST, 1), FenceReply::Done);
}

#[test]
fn watchdogs_that_reject_the_terms_undo_the_arming() {
    let mut host = Host::idle();
    assert_eq!(host.arm(0, FIRST, 1), FenceReply::Done);
    let unable = Unable::Watchdog { device: "/dev/watchdog".into(), reason: "not in 2 s".into() };
    host.fence.ready(Err(unable.clone()));
    assert_eq!(host.renewed(0, 1, 0), refused(unable.clone().into()));
    assert_eq!(host.stage(), FenceStage::Unable(unable));
}

#[test]
#[should_panic(expected = "must be cleared first")]
fn a_fence_that_may_have_allowed_a_start_accepts_no_new_nonce() {
    Host::leased().fence.ready(Ok(SECOND));
}

// Rule 2, this host's part: renew.

#[test]
fn a_lease_counts_from_when_its_renewal_was_sent_and_never_shrinks() {
    let mut host = Host::idle();
    host.arm(0, FIRST, 1);
    assert_eq!(host.deadline(), None);
    assert_eq!(host.renewed(900, 1, 100), FenceReply::Done);
    assert_eq!(host.deadline(), Some(at(5_100)));
    assert_eq!(host.renewed(2_500, 1, 2_000), FenceReply::Done);
    assert_eq!(host.renewed(2_600, 1, 1_000), FenceReply::Done, "superseded by a later one");
    assert_eq!(host.deadline(), Some(at(7_000)));
}

#[test]
fn a_renewal_that_was_sent_in_the_future_is_refused() {
    let mut host = Host::leased();
    assert_eq!(host.renewed(1_000, 1, 1_001), refused(FenceRefusal::Future));
    assert_eq!(host.deadline(), Some(at(5_000)));
}

#[test]
fn a_renewal_that_arrives_after_expiry_is_ignored() {
    let mut host = Host::leased();
    assert_eq!(host.renewed(4_999, 1, 2_000), FenceReply::Done);
    assert_eq!(host.renewed(7_000, 1, 6_500), refused(FenceRefusal::NotArmed));
    assert_eq!(host.stage(), FenceStage::Clearing);
    host.clear(8_000, SECOND);
    host.arm(8_000, SECOND, 2);
    assert_eq!(host.renewed(11_500, 2, 6_500), refused(FenceRefusal::Late), "the first one, too");
    assert_eq!(host.deadline(), None);
}

#[test]
fn a_renewal_of_another_epoch_is_refused() {
    let mut host = Host::leased();
    for epoch in [0, 2] {
        let refusal = FenceRefusal::Epoch { armed: NodeEpoch(1), requested: NodeEpoch(epoch) };
        assert_eq!(host.renewed(100, epoch, 100), refused(refusal));
    }
    assert_eq!(host.deadline(), Some(at(5_000)));
}

#[test]
fn a_fence_that_is_never_renewed_must_be_armed_again() {
    let mut host = Host::idle();
    assert_eq!(host.arm(1_000, FIRST, 1), FenceReply::Done);
    assert_eq!(host.tick(5_999, true), FenceAction::Wait);
    assert_eq!(host.fence.tick(at(5_900), SliceState::Empty).wake, at(6_000));
    assert_eq!(host.renewed(6_000, 1, 5_900), refused(FenceRefusal::NotArmed));
    assert_eq!(host.stage(), FenceStage::Clearing);
    host.clear(6_000, SECOND);
    assert_eq!(host.arm(6_000, SECOND, 2), FenceReply::Done);
}

// Rule 3: start.

#[test]
fn a_placed_instance_can_start_and_restart_while_the_lease_is_valid() {
    let mut host = Host::placed();
    assert_eq!(host.start(0, 3), FenceReply::Done);
    assert_eq!(host.start(3_999, 3), FenceReply::Done);
}

#[test]
fn nothing_starts_within_the_last_second_of_a_lease() {
    let mut host = Host::placed();
    assert_eq!(host.start(4_000, 3), refused(FenceRefusal::Ending));
    assert_eq!(host.start(4_999, 3), refused(FenceRefusal::Ending));
    assert_eq!(host.renewed(4_999, 1, 4_500), FenceReply::Done);
    assert_eq!(host.start(4_999, 3), FenceReply::Done);
}

#[test]
fn nothing_starts_without_a_lease() {
    let mut host = Host { fence: Fence::default(), group: CgroupState::Empty };
    assert_eq!(host.start(0, 3), refused(FenceRefusal::NotArmed), "while it clears");
    host.clear(0, FIRST);
    assert_eq!(host.start(0, 3), refused(FenceRefusal::NotArmed), "before it is armed");
    host.arm(0, FIRST, 1);
    assert_eq!(host.allow(0, 1, 3), FenceReply::Done);
    assert_eq!(host.start(0, 3), refused(FenceRefusal::Ending), "before it is renewed");
}

#[test]
fn only_the_generation_that_is_placed_starts() {
    let mut host = Host::placed();
    for generation in [2, 4] {
        let refusal = FenceRefusal::NotAllowed { requested: Generation(generation), allowed: Some(Generation(3)) };
        assert_eq!(host.start(0, generation), refused(refusal));
    }
    assert_eq!(host.allow(0, 1, 4), FenceReply::Done);
    assert!(
        matches!(host.start(0, 3), FenceReply::Refused(FenceRefusal::NotAllowed { .. })),
        "the instance has a new placement"
    );
    assert!(matches!(host.allow(0, 1, 3), FenceReply::Refused(FenceRefusal::NotAllowed { .. })), "an older placement");
    assert_eq!(host.start(0, 4), FenceReply::Done);
}

#[test]
fn an_allow_of_another_epoch_is_refused() {
    let mut host = Host::leased();
    host.clear(5_000, SECOND);
    assert_eq!(host.allow(5_000, 1, 3), refused(FenceRefusal::NotArmed));
    host.arm(5_000, SECOND, 2);
    let refusal = FenceRefusal::Epoch { armed: NodeEpoch(2), requested: NodeEpoch(1) };
    assert_eq!(host.allow(5_000, 1, 3), refused(refusal));
    assert_eq!(host.allow(5_000, 2, 3), FenceReply::Done);
}

#[test]
fn a_start_from_outside_the_instances_cgroup_is_refused() {
    let mut host = Host::placed();
    for group in [CgroupState::Empty, CgroupState::Populated] {
        host.group = group;
        let start = FenceRequest::Start { instance: web(), generation: Generation(3) };
        assert_eq!(host.call(0, &start), refused(FenceRefusal::Outside));
    }
}

// Rule 4: stop.

#[test]
fn a_permanently_stopped_generation_never_starts_again() {
    let mut host = Host::placed();
    assert_eq!(host.stop(100, 3, CgroupState::Empty), FenceReply::Done);
    let is_stopped = || refused(FenceRefusal::IsStopped { stopped: Generation(3) });
    assert_eq!(host.start(100, 3), is_stopped(), "a start that was in flight");
    for generation in [2, 3] {
        assert_eq!(host.allow(100, 1, generation), is_stopped(), "a delayed allow");
    }
    host.clear(5_000, SECOND);
    host.arm(5_000, SECOND, 2);
    host.renewed(5_000, 2, 5_000);
    assert_eq!(host.allow(5_000, 2, 3), is_stopped(), "nor under another epoch");
    assert_eq!(host.allow(5_000, 2, 4), FenceReply::Done, "the instance was placed here again");
    assert_eq!(host.start(5_000, 4), FenceReply::Done);
}

#[test]
fn a_stop_is_confirmed_only_when_no_process_remains() {
    let mut host = Host::placed();
    for group in [CgroupState::Populated, CgroupState::ContainsCaller] {
        assert_eq!(host.stop(100, 3, group), refused(FenceRefusal::Runs));
    }
    let is_stopped = refused(FenceRefusal::IsStopped { stopped: Generation(3) });
    assert_eq!(host.start(100, 3), is_stopped, "its unit may start it again as soon as its guest is off");
    assert_eq!(host.stop(100, 3, CgroupState::Empty), FenceReply::Done);
    assert_eq!(host.stop(100, 3, CgroupState::Empty), FenceReply::Done, "the request is idempotent");
}

#[test]
fn a_late_stop_of_an_older_generation_leaves_the_newer_one_alone() {
    let mut host = Host::placed();
    assert_eq!(host.stop(0, 2, CgroupState::Empty), FenceReply::Done);
    assert_eq!(host.start(0, 3), FenceReply::Done);
    assert_eq!(host.stop(0, 3, CgroupState::Empty), FenceReply::Done);
    assert_eq!(host.stop(0, 2, CgroupState::Empty), FenceReply::Done);
    assert_eq!(host.start(0, 3), refused(FenceRefusal::IsStopped { stopped: Generation(3) }));
}

#[test]
fn a_stop_is_confirmed_without_a_lease_too() {
    let mut host = Host::placed();
    assert_eq!(host.stop(5_000, 3, CgroupState::Empty), FenceReply::Done);
    assert_eq!(host.stage(), FenceStage::Clearing);
}

// Rule 5: the deadline.

#[test]
fn at_the_deadline_everything_is_refused_and_killed() {
    let mut host = Host::placed();
    assert_eq!(host.tick(4_999, false), FenceAction::Wait);
    assert_eq!(
        host.fence.tick(at(4_900), SliceState::Running).wake,
        at(5_000),
        "the fence wakes at the deadline, not after"
    );
    assert_eq!(host.start(5_000, 3), refused(FenceRefusal::NotArmed), "before anything was killed");
    assert_eq!(host.tick(5_000, false), FenceAction::Kill);
    assert_eq!(host.fence.tick(at(5_010), SliceState::Running).wake, at(5_020), "the fence polls again soon");
}

#[test]
fn a_host_that_was_suspended_past_the_deadline_starts_nothing_and_kills_first() {
    let mut host = Host::placed();
    let turn = host.fence.tick(at(60_000), SliceState::Running);
    assert_eq!((turn.action, turn.pet), (FenceAction::Kill, false), "the grace period is over");
    let mut host = Host::placed();
    assert_eq!(host.renewed(60_000, 1, 59_900), refused(FenceRefusal::NotArmed));
    assert_eq!(host.start(60_000, 3), refused(FenceRefusal::NotArmed));
}

#[test]
fn the_host_is_reset_in_time_if_something_does_not_die() {
    for terms in [LeaseTerms::FAST, LeaseTerms::DEFAULT, LeaseTerms::RELAXED] {
        let mut fence = Fence::default();
        fence.tick(at(0), SliceState::Empty);
        fence.tick(at(0), SliceState::Empty);
        fence.ready(Ok(FIRST));
        let epoch = NodeEpoch(1);
        fence.handle(at(0), &FenceRequest::Arm { nonce: FIRST, epoch, terms }, |_| CgroupState::Empty);
        fence.handle(at(0), &FenceRequest::Renewed { epoch, sent: at(0) }, |_| CgroupState::Empty);
        let deadline = at(0).after(terms.lease());
        let mut now = deadline;
        let mut last_pet = None;
        while now < deadline.after(terms.kill()) {
            let turn = fence.tick(now, SliceState::Running);
            assert_eq!(turn.action, FenceAction::Kill);
            last_pet = if turn.pet { Some(now) } else { last_pet };
            now = turn.wake;
        }
        let device = Duration::from_secs(terms.device_timeout_seconds().into());
        let reset = last_pet.expect("the fence has time to kill").after(device);
        assert!(reset < deadline.after(terms.kill()), "{terms}: {reset:?}");
        assert!(!fence.tick(now, SliceState::Empty).pet, "seen empty once is not enough");
        assert!(fence.tick(now, SliceState::Empty).pet);
    }
}

#[test]
fn a_new_fence_sends_no_keepalive_until_its_slice_is_empty() {
    let mut host = Host { fence: Fence::default(), group: CgroupState::Empty };
    assert!(!host.fence.tick(at(0), SliceState::Running).pet);
    assert!(!host.fence.tick(at(10), SliceState::Empty).pet);
    assert!(host.fence.tick(at(20), SliceState::Empty).pet);
}

#[test]
fn keepalives_are_sent_three_times_per_watchdog_timeout() {
    let mut host = Host::idle();
    assert_eq!(host.fence.tick(at(0), SliceState::Empty).wake, at(200));
    host.arm(0, FIRST, 1);
    assert_eq!(host.fence.tick(at(0), SliceState::Empty).wake, at(0).after(FAST.fence_watchdog() / 3));
    host.renewed(0, 1, 0);
    host.clear(5_000, SECOND);
    let wake = host.fence.tick(at(5_000), SliceState::Empty).wake;
    assert_eq!(wake, at(5_000).after(FAST.fence_watchdog() / 3), "the watchdogs still use the previous lease terms");
}

#[test]
fn an_end_request_exits_the_fence_once_nothing_runs() {
    let mut host = Host::placed();
    assert_eq!(host.call(100, &FenceRequest::End), FenceReply::Done);
    assert_eq!(host.start(100, 3), refused(FenceRefusal::NotArmed));
    assert_eq!(host.tick(100, false), FenceAction::Kill);
    assert_eq!(host.call(105, &FenceRequest::End), FenceReply::Done, "the request is idempotent");
    assert_eq!(host.tick(110, true), FenceAction::Wait);
    assert_eq!(host.tick(120, true), FenceAction::Exit);
    for mut host in [Host::idle(), Host { fence: Fence::default(), group: CgroupState::Empty }] {
        host.call(0, &FenceRequest::End);
        assert_eq!(host.arm(0, FIRST, 1), refused(FenceRefusal::Nonce));
        assert_eq!(host.tick(0, true), FenceAction::Wait);
        assert_eq!(host.tick(0, true), FenceAction::Exit);
    }
}

// Limits.

#[test]
fn an_instance_is_allowed_only_if_its_tombstone_fits() {
    let mut host = Host::leased();
    let ask = |host: &mut Host, request| host.fence.handle(at(0), &request, |_| CgroupState::Empty);
    let generation = Generation(1);
    let allow = |number| FenceRequest::Allow { epoch: NodeEpoch(1), instance: instance(number), generation };
    let stop = |number| FenceRequest::Stop { instance: instance(number), generation };
    for number in 0..MAX_INSTANCES - 2 {
        assert_eq!(ask(&mut host, stop(number)), FenceReply::Done);
    }
    assert_eq!(ask(&mut host, allow(MAX_INSTANCES)), FenceReply::Done);
    assert_eq!(ask(&mut host, allow(MAX_INSTANCES + 1)), FenceReply::Done);
    assert_eq!(ask(&mut host, allow(MAX_INSTANCES + 2)), refused(FenceRefusal::Full));
    assert_eq!(ask(&mut host, stop(MAX_INSTANCES + 2)), refused(FenceRefusal::Full), "their places are kept");
    let again = FenceRequest::Allow { epoch: NodeEpoch(1), instance: instance(0), generation: Generation(2) };
    assert_eq!(ask(&mut host, again), FenceReply::Done, "the instance is already recorded");
    for number in [MAX_INSTANCES, MAX_INSTANCES + 1, 0] {
        assert_eq!(ask(&mut host, stop(number)), FenceReply::Done);
    }
}

#[test]
fn a_status_with_the_maximum_of_instances_fits_in_a_packet() {
    let mut host = Host::leased();
    let longest = |number: usize| format!("{}{number:05}-65535", "a".repeat(52)).parse::<InstanceId>().unwrap();
    let allow = |number| FenceRequest::Allow {
        epoch: NodeEpoch(1),
        instance: longest(number),
        generation: Generation(u64::MAX),
    };
    for number in 0..MAX_ALLOWED {
        assert_eq!(host.call(0, &allow(number)), FenceReply::Done);
    }
    assert_eq!(host.call(0, &allow(MAX_ALLOWED)), refused(FenceRefusal::Full));
    let packet = postcard::to_vec(&host.call(0, &FenceRequest::Status)).unwrap();
    assert!(packet.len() < 128 * 1024, "{}", packet.len());
}

/// An agent or a launcher may be newer than the fence that it calls.
#[test]
fn the_encoding_of_requests_and_replies_is_stable() {
    let epoch = NodeEpoch(2);
    let instance = web();
    let generation = Generation(3);
    let bytes = |request: &FenceRequest| postcard::to_vec(request).unwrap();
    assert_eq!(bytes(&FenceRequest::Status), [0]);
    let arm = bytes(&FenceRequest::Arm { nonce: FIRST, epoch, terms: FAST });
    assert_eq!(arm, [&[1][..], &[1; 16], &[2, 0x88, 0x27, 0xe8, 0x07, 0xb8, 0x17, 0xa8, 0x46]].concat());
    assert_eq!(bytes(&FenceRequest::Renewed { epoch, sent: BootTime(5) }), [2, 2, 5]);
    let named = |tag: &[u8]| [tag, &[5], b"web-0", &[3]].concat();
    assert_eq!(bytes(&FenceRequest::Allow { epoch, instance: instance.clone(), generation }), named(&[3, 2]));
    assert_eq!(bytes(&FenceRequest::Start { instance: instance.clone(), generation }), named(&[4]));
    assert_eq!(bytes(&FenceRequest::Stop { instance, generation }), named(&[5]));
    assert_eq!(bytes(&FenceRequest::End), [6]);
    assert_eq!(bytes(&FenceRequest::Level), [7]);
    assert_eq!(bytes(&FenceRequest::CanReset), [8]);
    let reply = |reply: &FenceReply| postcard::to_vec(reply).unwrap();
    assert_eq!(reply(&FenceReply::Done), [0]);
    assert_eq!(reply(&Host::placed().call(0, &FenceRequest::Status))[..7], [1, 3, 1, 0x88, 0x27, 0xe8, 0x07]);
    assert_eq!(reply(&refused(FenceRefusal::NotArmed)), [2, 0]);
    assert_eq!(reply(&refused(FenceRefusal::Unknown)), [2, 11]);
    assert_eq!(reply(&FenceReply::Level(Level(1))), [3, 1]);
}
