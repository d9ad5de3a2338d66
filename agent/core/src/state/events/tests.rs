use blixard_model::command::{InstancePhase, NodeInfo, VmReport};
use blixard_model::manifest::VmSpec;
use blixard_model::types::{Exit, Failover, Labels, NodeEpoch};
use proptest::prelude::*;

use super::super::tests::{Fixture, id, manifest, new_node, node_info, register, vm};
use super::super::*;
use super::*;

/// Checks that every change to placements and nodes in an entry has exactly one event, in order, and that there are no
/// spurious events.
pub fn every_change_has_an_event(state: &State, before: &State, index: u64) {
    let newest = before.events.retained.keys().next_back().copied().unwrap_or_default();
    let events: Vec<_> = state.events_after(newest).collect();
    for (place, (number, event)) in events.iter().enumerate() {
        assert_eq!((*number, event.index), (newest + 1 + place as u64, index), "{event:?}");
    }
    let recorded = |instance: &InstanceId, which: fn(&InstanceEvent) -> bool| {
        let of = events.iter().filter(|(_, event)| event.instance() == Some(instance));
        of.filter(|(_, event)| matches!(&event.what, EventKind::Instance { what, .. } if which(what))).count()
    };
    let placement = |state: &State, id: &InstanceId| state.instances.get(id).and_then(|all| all.placement.clone());
    for id in state.instances.keys().chain(before.instances.keys()) {
        let was = placement(before, id);
        let is = placement(state, id);
        let generation = |placement: &Option<Box<Placement>>| placement.as_ref().map(|at| at.unit.generation);
        let stops = |placement: &Option<Box<Placement>>| placement.as_ref().is_some_and(|at| at.stopping);
        let begins = is.is_some() && generation(&was) != generation(&is);
        let ends = was.is_some() && is.is_none();
        let arrivals = recorded(id, |what| {
            matches!(what, InstanceEvent::Placed { .. } | InstanceEvent::Migration(MigrationEvent::HandedOver { .. }))
        });
        assert_eq!(arrivals, usize::from(begins), "{id}");
        assert_eq!(recorded(id, InstanceEvent::is_departure), usize::from(ends), "{id}");
        let stopping = recorded(id, |what| matches!(what, InstanceEvent::Stopping(_)));
        assert_eq!(stopping, usize::from(!stops(&was) && stops(&is)), "{id}");
    }
    let names = |state: &State| state.nodes.values().map(|node| node.name.clone()).collect::<BTreeSet<_>>();
    for name in names(state).union(&names(before)) {
        let of = |state: &State| {
            let (id, node) = state.node_named(name)?;
            let alive = state.node_liveness(id).is_some_and(|status| status.alive);
            let is_away = state.absent().get(&id) == Some(&Absence::Away);
            // The first boot report causes no event.
            let boot = before.node_named(name).and_then(|(_, node)| node.boot).and(node.boot);
            let floating: Vec<_> = state.floating_on(id).map(|(address, _)| address).collect();
            Some((id, alive, is_away, node.availability, node.leaving, node.lease, node.raft.is_some(), boot, floating))
        };
        let is_changed = of(state) != of(before);
        let recorded = events.iter().any(|(_, event)| {
            event.node() == Some(name) && matches!(event.what, EventKind::Node { .. }) && event.kind() != "held"
        });
        assert_eq!(recorded, is_changed, "{name}: {:?} → {:?}, {events:?}", of(before), of(state));
    }
}

/// Formats the events numbered above `after`, one per line: kind, subject, reason.
fn lines(fixture: &Fixture, after: u64) -> Vec<String> {
    let line = |(_, event): (_, Event)| {
        let instance = event.instance().map(ToString::to_string);
        let node = event.node().map(ToString::to_string);
        let words = [Some(event.kind().to_owned()), instance, node, Some(event.reason())];
        words.into_iter().flatten().filter(|word| !word.is_empty()).collect::<Vec<_>>().join(" ")
    };
    fixture.state.events_after(after).map(line).collect()
}

fn newest(fixture: &Fixture) -> u64 {
    fixture.state.events.numbers().last().unwrap_or_default()
}

/// Returns the events that the closure causes.
fn events_from(fixture: &mut Fixture, action: impl FnOnce(&mut Fixture)) -> Vec<String> {
    let before = newest(fixture);
    action(fixture);
    lines(fixture, before)
}

fn mark_unreachable(fixture: &mut Fixture, node: u64) {
    fixture.decide(Command::SetNodeAlive { node: NodeId(node), alive: false });
}

fn restarted(fixture: &mut Fixture, restarts: u32) {
    let placement = fixture.placement("web-0").unwrap();
    let node = placement.node;
    let generation = placement.unit.generation;
    for phase in [InstancePhase::Starting, InstancePhase::Running] {
        let report = VmReport {
            instance: id("web-0"),
            generation,
            phase,
            restarts,
            message: String::new(),
            ends: 0,
            last_exit: None,
            mobility: None,
            finding: None,
        };
        fixture.propose(Command::Report { node, vms: vec![report], tasks: vec![] });
    }
}

#[test]
fn failover_events_name_the_lost_node_and_the_proof_of_loss() {
    let mut fixture = Fixture::of_nodes(3);
    let started = events_from(&mut fixture, |fixture| {
        fixture.declare(&[("web", vm("web", 1))]);
        fixture.settle();
        fixture.report("web-0", InstancePhase::Running);
    });
    let hash = manifest(&[("web", vm("web", 1))]).hash().short();
    assert_eq!(
        started,
        [
            &*format!("head manifest {hash} from test"),
            "placed web-0 node1 first placement (generation 1, automatic failover)",
            "started web-0 node1",
        ]
    );
    let failed_over = events_from(&mut fixture, |fixture| {
        mark_unreachable(fixture, 1);
        fixture.decide(Command::Fence { node: NodeId(1), epoch: NodeEpoch(1) });
        fixture.settle();
        fixture.report("web-0", InstancePhase::Starting);
        fixture.report("web-0", InstancePhase::Running);
    });
    assert_eq!(
        failed_over,
        [
            "silent node1 the host is unreachable",
            "fenced node1 lease expired (epoch 1)",
            "lost web-0 node1 the host's lease expired",
            "placed web-0 node2 previously lost on node1 (generation 2, automatic failover)",
            "started web-0 node2",
        ]
    );
    let back = events_from(&mut fixture, |fixture| {
        fixture.decide(Command::SetNodeAlive { node: NodeId(1), alive: true });
        fixture.arm(1);
    });
    assert_eq!(back, ["back node1 the host is reachable again", "armed node1 lease acquired (epoch 2)"]);
}

#[test]
fn each_lost_instance_event_has_a_reason() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.declare(&[("web", VmSpec { failover: Failover::Manual, ..vm("web", 1) }), ("x", vm("x", 1))]);
    fixture.settle();
    assert_eq!((fixture.node_of("web-0"), fixture.node_of("x-0")), (Some(1), Some(2)));
    let armed = events_from(&mut fixture, |fixture| {
        fixture.arm(2);
    });
    let lost = "lost x-0 node2 the host's fence was re-armed, so the instance no longer runs there";
    assert_eq!(armed, ["armed node2 lease acquired (epoch 2)", lost]);
    let dead = events_from(&mut fixture, |fixture| {
        mark_unreachable(fixture, 1);
        for _ in 0..2 {
            fixture.propose(Command::ConfirmDead { node: NodeId(1), abandon_volumes: false });
        }
    });
    assert_eq!(
        dead[1..],
        ["dead node1 confirmed by an operator", "lost web-0 node1 an operator confirmed that the host is dead"]
    );
    fixture.settle();
    let removed = events_from(&mut fixture, |fixture| {
        mark_unreachable(fixture, 2);
        fixture.propose(Command::RemoveNode { node: NodeId(2), dead: true, abandon_volumes: false });
    });
    assert!(removed.contains(&"lost web-0 node2 the host was removed as dead".to_owned()), "{removed:?}");
    assert_eq!(removed.last().unwrap(), "removed node2");
}

/// Runs the closure and returns the reason in the stopping event of `web-0`. Also checks the event of its next
/// placement.
fn stopped(fixture: &mut Fixture, action: impl FnOnce(&mut Fixture)) -> String {
    let lines = events_from(fixture, |fixture| {
        action(fixture);
        fixture.settle();
        fixture.report("web-0", InstancePhase::Stopped);
        fixture.propose(Command::SetVmRunning { name: "web".parse().unwrap(), running: true });
        fixture.settle();
    });
    let of_it = lines.iter().filter_map(|line| line.split_once(" web-0 "));
    let [("stopping", stopping), ("stopped", node), ("placed", placed)] = of_it.collect::<Vec<_>>()[..] else {
        panic!("{lines:?}")
    };
    assert!(placed.contains(&format!(" previously stopped on {node} (generation ")), "{placed}");
    stopping.to_owned()
}

#[test]
fn each_stop_records_its_reason_and_then_its_completion() {
    let mut fixture = Fixture::of_nodes(3);
    let name = || "web".parse().unwrap();
    let put = |spec| Command::PutVm { name: name(), spec, running: true, must: None };
    fixture.propose(put(vm("web", 1)));
    fixture.settle();
    let by_user = stopped(&mut fixture, |fixture| {
        fixture.propose(Command::SetVmRunning { name: name(), running: false });
    });
    assert_eq!(by_user, "node1 VM stopped by a user");
    let moved = stopped(&mut fixture, |fixture| {
        for _ in 0..2 {
            fixture.propose(Command::Move {
                instance: id("web-0"),
                to: NodeId(3),
                abandon_volumes: false,
                force: false,
            });
        }
    });
    assert_eq!(moved, "node1 moving to node3");
    let drained = stopped(&mut fixture, |fixture| {
        let node = NodeId(3);
        let availability = Availability::Draining;
        fixture.propose(Command::SetAvailability { node, availability, abandon_volumes: false });
    });
    assert_eq!(drained, "node3 the host is being drained");
    let unsuitable = stopped(&mut fixture, |fixture| {
        let labels: Labels = [("zone".to_owned(), "a".to_owned())].into_iter().collect();
        fixture.propose(register(2, NodeInfo { labels: labels.clone(), ..node_info() }));
        fixture.propose(put(VmSpec { requires: labels, ..vm("web", 1) }));
    });
    assert_eq!(unsuitable, "node1 the host cannot run the current declaration");
    fixture.propose(put(vm("web", 1)));
    let leaving = stopped(&mut fixture, |fixture| {
        fixture.propose(Command::RemoveNode { node: NodeId(2), dead: false, abandon_volumes: false });
    });
    assert_eq!(leaving, "node2 the host is being removed");
    let goes_down = stopped(&mut fixture, |fixture| {
        let node = NodeId(1);
        let availability = Availability::Rebooting;
        fixture.propose(Command::SetAvailability {
            node: NodeId(3),
            availability: Availability::Active,
            abandon_volumes: false,
        });
        fixture.propose(Command::SetAvailability { node, availability, abandon_volumes: false });
    });
    assert_eq!(goes_down, "node1 the host is being drained");
    let removed = events_from(&mut fixture, |fixture| {
        fixture.propose(Command::RemoveVm { name: name() });
        fixture.report("web-0", InstancePhase::Stopped);
    });
    assert_eq!(removed, ["stopping web-0 node3 no longer declared", "stopped web-0 node3"]);
}

#[test]
fn a_changed_spec_records_a_new_placement_on_the_same_node() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.settle();
    let changed = events_from(&mut fixture, |fixture| {
        fixture.declare(&[("web", vm("other", 1))]);
        fixture.settle();
    });
    let placed = "placed web-0 node1 declaration changed (generation 2, manual failover)";
    assert_eq!(changed[2..], [placed]);
    assert_eq!(changed[0], "updating updating the replicas one after another");
}

#[test]
fn restart_events_of_a_crash_loop_become_exponentially_rarer() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.settle();
    let lines = events_from(&mut fixture, |fixture| {
        for restarts in (0..=40).chain([200, 0, 1]) {
            restarted(fixture, restarts);
        }
        fixture.report("web-0", InstancePhase::Ended(Exit::Killed(9)));
    });
    let again = "restarted web-0 node1 exited and was restarted";
    let times = |times: u32| format!("{again} {times} times");
    let [first, all @ .., second, ended] = &lines[..] else { panic!("{lines:?}") };
    assert_eq!((&**first, &*all[0], &**second), ("started web-0 node1", again, again));
    assert_eq!(all[1..], [2, 4, 8, 16, 32, 200].map(times));
    assert_eq!(ended, "ended web-0 node1 killed by signal 9");
}

#[test]
fn membership_and_availability_changes_are_recorded() {
    let mut fixture = Fixture::default();
    let bootstrapped = events_from(&mut fixture, |fixture| *fixture = Fixture::of_nodes(2));
    assert_eq!(
        bootstrapped,
        [
            "joined node1",
            "armed node1 lease acquired (epoch 1)",
            "joined node2",
            "armed node2 lease acquired (epoch 1)"
        ]
    );
    let set = |availability| Command::SetAvailability { node: NodeId(2), availability, abandon_volumes: false };
    let used = events_from(&mut fixture, |fixture| {
        for availability in [Availability::Cordoned, Availability::Draining, Availability::Active, Availability::Active]
        {
            fixture.propose(set(availability));
        }
    });
    assert_eq!(used, ["cordoned node2", "draining node2", "uncordoned node2"]);
    let gone = events_from(&mut fixture, |fixture| {
        for _ in 0..2 {
            fixture.propose(Command::RemoveNode { node: NodeId(2), dead: false, abandon_volumes: false });
        }
        fixture.decide(Command::ForgetNode { node: NodeId(2) });
        fixture.propose(Command::Admit(new_node(2)));
    });
    assert_eq!(gone, ["leaving node2", "removed node2", "joined node2"], "its name outlives it");
}

#[test]
fn freezing_and_resuming_failover_is_recorded() {
    let mut fixture = Fixture::of_nodes(1);
    let lines = events_from(&mut fixture, |fixture| {
        for is_frozen in [true, true, false] {
            fixture.decide(Command::SetFailoverFrozen { is_frozen });
        }
        fixture.decide(Command::SetFailoverFrozen { is_frozen: true });
        fixture.propose(Command::ResumeFailover);
        fixture.propose(Command::ResumeFailover);
    });
    let kinds: Vec<_> = lines.iter().map(|line| line.split(' ').next().unwrap()).collect();
    assert_eq!(kinds, ["frozen", "free", "frozen", "resumed"]);
}

#[test]
fn a_new_epoch_keeps_the_history_and_records_an_event() {
    let mut fixture = Fixture::of_nodes(2);
    let before = lines(&fixture, 0);
    fixture.begin_epoch(InitialNode::Survivor(NodeId(1))).unwrap();
    let rejoin = Command::Rejoin { host: new_node(2), was_in: ClusterEpoch::FIRST };
    fixture.propose(rejoin.clone());
    fixture.propose(rejoin);
    let after = lines(&fixture, 0);
    assert_eq!(after[..before.len()], before);
    let epoch = fixture.state.cluster().unwrap().epoch;
    assert_eq!(
        after[before.len()..],
        [format!("renewed recovered: epoch {epoch} started"), "rejoined node2".to_owned()]
    );
    let events: Vec<_> = fixture.state.events_after(0).collect();
    assert_eq!(events[before.len()].1.index, 0);
}

#[test]
fn a_reader_gets_unread_events_and_can_detect_gaps() {
    let mut fixture = Fixture::of_nodes(2);
    assert_eq!(fixture.state.oldest_event(), Some(1));
    let all: Vec<_> = fixture.state.events_after(0).collect();
    assert_eq!(all.iter().map(|(number, _)| *number).collect::<Vec<_>>(), (1..=4).collect::<Vec<_>>());
    let rest: Vec<_> = fixture.state.events_after(3).collect();
    assert_eq!(rest, all[3..]);
    assert_eq!(fixture.state.events_after(4).chain(fixture.state.events_after(u64::MAX)).count(), 0);
    mark_unreachable(&mut fixture, 2);
    let [(number, event)] = fixture.state.events_after(4).collect::<Vec<_>>().try_into().unwrap();
    assert_eq!((number, event.index, event.at), (5, fixture.index, Timestamp(fixture.index * 1000)));
}

fn event(instance: u64, what: InstanceEvent) -> Event {
    let instance = id(&format!("web-{instance}"));
    let node = "node1".parse().unwrap();
    Event { index: 1, at: Timestamp(2), what: EventKind::Instance { instance, node, what } }
}

#[test]
fn the_oldest_events_and_their_rows_are_evicted() {
    let mut events = EventLog::default();
    let most = MAX_EVENTS as u64;
    for number in 1..=most {
        assert_eq!(events.add(&event(0, InstanceEvent::Started)).collect::<Vec<_>>(), [number]);
    }
    for number in most + 1..most + 10 {
        let touched: Vec<_> = events.add(&event(0, InstanceEvent::Started)).collect();
        assert_eq!(touched, [number - most, number]);
        assert!(events.row(number).is_some() && events.row(number - most).is_none());
        assert_eq!(events.retained.len(), MAX_EVENTS);
    }
}

#[test]
fn the_event_encoding_is_stable() {
    let event = event(7, InstanceEvent::Lost(LostReason::Fenced));
    assert_eq!(*Packed::of(&event).bytes(), [&[1, 2, 0, 5][..], b"web-7", &[5], b"node1", &[6, 0]].concat());
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 8, ..ProptestConfig::default() })]

    /// The round trip must hold however many events have been evicted.
    #[test]
    fn events_round_trip_through_their_rows(turns in prop::collection::vec((0..300_u64, 0..3_u8), 1..200)) {
        let mut events = EventLog::default();
        let others = std::iter::repeat_n(&(300, 0), MAX_EVENTS - turns.len() / 2);
        for (instance, what) in turns.iter().chain(others) {
            let what = match what {
                0 => InstanceEvent::Started,
                1 => InstanceEvent::Stopped,
                _ => InstanceEvent::Lost(LostReason::Armed),
            };
            events.add(&event(*instance, what)).count();
        }
        let mut rows: Vec<_> = events.retained.iter().map(|(number, event)| (*number, event.clone())).collect();
        rows.reverse();
        prop_assert_eq!(EventLog::from_rows(rows), events);
    }
}
