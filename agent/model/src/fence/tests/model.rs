//! Property test: the fence's invariants hold for any sequence of requests.

use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug)]
enum Event {
    Ask(FenceRequest),
    Pass(u64),
    Look(bool),
}

fn events() -> impl Strategy<Value = Vec<Event>> {
    let epoch = || (0..4_u64).prop_map(NodeEpoch);
    let generation = || (1..4_u64).prop_map(Generation);
    let event = prop_oneof![
        (0..4_u8, epoch()).prop_map(|(n, epoch)| Event::Ask(FenceRequest::Arm {
            nonce: Nonce([n; 16]),
            epoch,
            terms: FAST
        })),
        (epoch(), 0..20_000_u64).prop_map(|(epoch, ms)| Event::Ask(FenceRequest::Renewed { epoch, sent: at(ms) })),
        (epoch(), generation())
            .prop_map(|(epoch, generation)| { Event::Ask(FenceRequest::Allow { epoch, instance: web(), generation }) }),
        generation().prop_map(|generation| Event::Ask(FenceRequest::Start { instance: web(), generation })),
        generation().prop_map(|generation| Event::Ask(FenceRequest::Stop { instance: web(), generation })),
        (0..2_000_u64).prop_map(Event::Pass),
        any::<bool>().prop_map(Event::Look),
    ];
    proptest::collection::vec(event, 1..60)
}

proptest! {
    /// An instance starts only with a valid lease, a placement in that epoch, and no stop. After the lease expires, no
    /// earlier process is left when the fence is armed again.
    #[test]
    fn no_request_sequence_starts_an_instance_that_may_run_elsewhere(events in events()) {
        let mut fence = Fence::default();
        let mut now = 0;
let mut draws = 0;
let mut runs = false;
        let mut lease_until = 0;
let mut placed = None;
let mut buried = Generation(0);
        for event in events {
            match event {
                Event::Pass(ms) => now += ms,
                Event::Look(is_empty) => {
                    runs &= !is_empty;
                    if fence.tick(at(now), if runs { SliceState::Running } else { SliceState::Empty }).action == FenceAction::GenerateNonce {
                        prop_assert!(!runs, "a nonce implies that nothing runs");
                        fence.ready(Ok(Nonce([draws; 16])));
                        draws += 1;
                    }
                }
                Event::Ask(request) => {
                    let group = if runs { CgroupState::Populated } else { CgroupState::Empty };
                    let starts = matches!(request, FenceRequest::Start { .. });
                    let done = fence.handle(at(now), &request, |_| if starts { CgroupState::ContainsCaller } else { group });
                    if let (FenceRequest::Stop { generation, .. }, FenceReply::Refused(FenceRefusal::Runs)) = (&request, &done) {
                        prop_assert!(runs);
                        buried = buried.max(*generation);
                    }
                    if done != FenceReply::Done {
                        continue;
                    }
                    match request {
                        FenceRequest::Arm { .. } => {
                            prop_assert!(!runs, "armed with something of an epoch that is over");
                            lease_until = 0;
placed = None;
                        }
                        FenceRequest::Renewed { sent, .. } => {
                            prop_assert!(lease_until == 0 || now < lease_until, "renewed after its end");
                            prop_assert!(sent <= at(now));
                            lease_until = lease_until.max(sent.0 / 1_000_000 + 5_000);
                        }
                        FenceRequest::Allow { generation, .. } => {
                            prop_assert!(generation > buried);
                            placed = Some(generation);
                        }
                        FenceRequest::Start { generation, .. } => {
                            prop_assert!(now + 1_000 < lease_until);
                            prop_assert!(Some(generation) == placed && generation > buried);
                            runs = true;
                        }
                        FenceRequest::Stop { generation, .. } => {
                            prop_assert!(!runs);
                            buried = buried.max(generation);
                        }
                        _ => {}
                    }
                }
            }
        }
    }
}
