use blixard_model::command::{Command, InstancePhase, Reply};
use blixard_model::manifest::UpdatePolicy;
use blixard_model::replication::CopyReport;
use blixard_model::types::{Availability, Failover, NodeId};

use super::*;
use crate::state::tests::{Fixture, db, id, vm};

/// Returns a release of `db` with a root volume, of which there are `copies`.
fn stateful(release: &str, copies: u8) -> VmSpec {
    VmSpec { root_volume: true, runners: vm(release, 1).runners, ..db(copies) }
}

fn name() -> VmName {
    id("db-0").vm
}

fn phase(fixture: &Fixture) -> Option<RolloutPhase> {
    fixture.state.rollout(&name()).map(|rollout| rollout.phase)
}

fn runs(state: &State, spec: &VmSpec) -> bool {
    state.running_placement(&id("db-0")).is_some_and(|placement| placement.matches_spec(&id("db-0"), spec))
}

fn declare(fixture: &mut Fixture, spec: &VmSpec) {
    fixture.declare(&[("db", spec.clone())]);
    fixture.settle();
    if fixture.is_db_stopping() {
        fixture.report("db-0", InstancePhase::Stopped);
        fixture.settle();
    }
}

/// Returns the state once hosts on which everything succeeds have nothing left to do.
fn outcome(fixture: &Fixture) -> State {
    let mut forecast = fixture.forecast();
    forecast.settle().unwrap();
    forecast.state().clone()
}

fn restart(fixture: &mut Fixture) {
    let generation = fixture.placement("db-0").unwrap().unit.generation;
    fixture.decide(Command::Unplace { instance: id("db-0"), generation, to: None });
    fixture.report("db-0", InstancePhase::Stopped);
    fixture.settle();
}

fn fail(fixture: &mut Fixture) {
    fixture.report_exits("db-0", 3);
    fixture.settle();
}

#[test]
fn an_update_that_drops_the_root_volume_waits_for_a_user() {
    let before = stateful("a", 1);
    for (other_volumes_mib, policy) in
        [(0, UpdatePolicy::Rolling), (50, UpdatePolicy::Live), (50, UpdatePolicy::OnRestart)]
    {
        let scaled = VmSpec { disk_mib: other_volumes_mib, update_policy: Some(policy), ..vm("b", 2) };
        let mut fixture = Fixture::with_db(3, &before);
        let home = fixture.node_of("db-0");
        declare(&mut fixture, &scaled);
        declare(&mut fixture, &VmSpec { vcpus: 2, ..scaled.clone() });
        declare(&mut fixture, &scaled);
        restart(&mut fixture);
        assert!(fixture.state.awaits_root_volume_drop(&name()) && runs(&fixture.state, &before));
        assert_eq!((fixture.node_of("db-0"), fixture.node_of("db-1")), (home, None));

        assert_eq!(fixture.propose(Command::ControlRollout { vm: name(), back: false }), Reply::Done);
        let after = outcome(&fixture);
        assert!(runs(&after, &scaled) && after.placement(&id("db-1")).is_some());
        assert_eq!(
            after.node_with_volumes(&id("db-0")).or(after.retained_volumes(&id("db-0")).map(|kept| kept.node)),
            home.map(NodeId)
        );
    }
}

#[test]
fn restoring_the_declaration_ends_the_wait() {
    let before = stateful("a", 1);
    let mut fixture = Fixture::with_db(2, &before);
    let generation = fixture.placement("db-0").unwrap().unit.generation;
    declare(&mut fixture, &vm("b", 2));
    declare(&mut fixture, &before);
    assert_eq!((phase(&fixture), fixture.placement("db-0").unwrap().unit.generation), (None, generation));
}

#[test]
fn a_stopped_vm_starts_with_its_root_volume() {
    let before = stateful("a", 1);
    let mut fixture = Fixture::with_db(2, &before);
    fixture.propose(Command::SetVmRunning { name: name(), running: false });
    fixture.report("db-0", InstancePhase::Stopped);
    declare(&mut fixture, &vm("b", 2));
    fixture.propose(Command::SetVmRunning { name: name(), running: true });
    assert!(runs(&outcome(&fixture), &before));
}

#[test]
fn a_waiting_instance_fails_over_only_to_its_copy() {
    let mut fixture = Fixture::with_db(3, &stateful("a", 1));
    declare(&mut fixture, &vm("b", 2));
    fixture.lose_node(1);
    assert_eq!(outcome(&fixture).running_placement(&id("db-0")).filter(|placed| placed.node != NodeId(1)), None);

    let replicated = stateful("a", 2);
    let mut fixture = Fixture::with_db(3, &replicated);
    fixture.report_copy(1, CopyReport::InSync);
    declare(&mut fixture, &vm("b", 2));
    let standby = fixture.standby().node;
    fixture.lose_node(1);
    let after = outcome(&fixture);
    assert!(runs(&after, &replicated) && after.awaits_root_volume_drop(&name()));
    assert_eq!(after.volumes_on(&id("db-0")), Some(standby));
    assert!(after.standby(&id("db-0")).is_some(), "it gets a new standby");
}

#[test]
fn a_waiting_update_does_not_block_a_drain() {
    let replicated = stateful("a", 2);
    let mut fixture = Fixture::with_db(3, &replicated);
    fixture.report_copy(1, CopyReport::InSync);
    declare(&mut fixture, &vm("b", 2));
    fixture.set_node(1, Availability::Draining);
    let after = outcome(&fixture);
    assert!(runs(&after, &replicated));
    assert_ne!(after.volumes_on(&id("db-0")), Some(NodeId(1)));
}

#[test]
fn after_a_halted_update_the_instance_waits_with_the_release_that_has_used_its_data() {
    let mut fixture = Fixture::with_db(2, &stateful("a", 1));
    declare(&mut fixture, &stateful("b", 1));
    fail(&mut fixture);
    assert_eq!(phase(&fixture), Some(RolloutPhase::Halted));
    declare(&mut fixture, &vm("c", 1));
    restart(&mut fixture);
    assert!(fixture.state.awaits_root_volume_drop(&name()) && runs(&fixture.state, &stateful("b", 1)));
}

#[test]
fn an_instance_that_gets_its_root_volume_back_returns_to_it() {
    for has_moved in [false, true] {
        let mut fixture = Fixture::with_db(3, &stateful("a", 1));
        let volumes = fixture.state.volumes_of(&id("db-0"));
        declare(&mut fixture, &vm("b", 1));
        fixture.propose(Command::ControlRollout { vm: name(), back: false });
        fixture.run();
        fixture.run();
        if has_moved {
            fixture.set_node(1, Availability::Cordoned);
            restart(&mut fixture);
            fixture.run();
            fixture.set_node(1, Availability::Active);
        }
        assert_eq!(fixture.node_of("db-0") != Some(1), has_moved);

        fixture.declare(&[("db", stateful("c", 1))]);
        let after = outcome(&fixture);
        assert!(runs(&after, &stateful("c", 1)));
        assert_eq!((after.volumes_on(&id("db-0")), after.volumes_of(&id("db-0"))), (Some(NodeId(1)), volumes));
    }
}

#[test]
fn a_rollback_returns_to_the_kept_root_volume() {
    let mut fixture = Fixture::with_db(3, &stateful("a", 1));
    declare(&mut fixture, &vm("b", 1));
    fixture.propose(Command::ControlRollout { vm: name(), back: false });
    fixture.run();
    fixture.set_node(1, Availability::Cordoned);
    restart(&mut fixture);
    fixture.run();
    fixture.set_node(1, Availability::Active);

    assert_eq!(fixture.propose(Command::ControlRollout { vm: name(), back: true }), Reply::Done);
    let after = outcome(&fixture);
    assert!(runs(&after, &stateful("a", 1)));
    assert_eq!(after.placement(&id("db-0")).unwrap().node, NodeId(1));
}

#[test]
fn a_rollback_to_a_replicated_root_volume_gets_a_standby_again() {
    let mut fixture = Fixture::with_db(3, &stateful("a", 2));
    declare(&mut fixture, &vm("b", 1));
    fixture.propose(Command::ControlRollout { vm: name(), back: false });
    let mut forecast = fixture.forecast();
    forecast.settle().unwrap();
    assert!(runs(forecast.state(), &vm("b", 1)));

    forecast.request(Command::ControlRollout { vm: name(), back: true }).unwrap();
    forecast.settle().unwrap();
    assert!(runs(forecast.state(), &stateful("a", 2)));
    assert!(forecast.state().standby(&id("db-0")).is_some_and(|standby| standby.copy.is_current()));
}

#[test]
fn a_user_is_not_asked_again_once_the_root_volume_is_dropped() {
    let mut fixture = Fixture::with_db(2, &stateful("a", 1));
    declare(&mut fixture, &vm("b", 1));
    fixture.propose(Command::ControlRollout { vm: name(), back: false });
    fixture.settle();
    fail(&mut fixture);
    declare(&mut fixture, &vm("c", 1));
    assert!(runs(&outcome(&fixture), &vm("c", 1)));
}

fn stateless(nodes: u64) -> Fixture {
    let mut fixture = Fixture::of_nodes(nodes);
    declare(&mut fixture, &vm("a", 1));
    fixture.run();
    fixture
}

#[test]
fn a_running_vm_gets_its_first_volume_even_if_its_host_has_no_room() {
    for (copies, is_full) in [(1, false), (2, false), (1, true), (2, true)] {
        let mut fixture = stateless(3);
        let home = fixture.placement("db-0").unwrap().node;
        let host = Some(fixture.state.nodes()[&home].name.clone());
        let filler = VmSpec { disk_mib: if is_full { 4090 } else { 1 }, host, ..vm("filler", 1) };
        fixture.declare(&[("db", vm("a", 1)), ("filler", filler.clone())]);
        fixture.run();

        let spec = stateful("b", copies);
        fixture.declare(&[("db", spec.clone()), ("filler", filler)]);
        let after = outcome(&fixture);
        assert!(runs(&after, &spec) && after.rollouts().next().is_none(), "{copies} copies, full: {is_full}");
        assert!(!is_full || after.volumes_on(&id("db-0")) != Some(home));
        assert_eq!(after.placement(&id("db-0")).unwrap().unit.failover == Failover::Automatic, copies == 2);
        assert_eq!(after.standby(&id("db-0")).is_some(), copies == 2);
    }
}

#[test]
fn a_failed_update_to_the_first_volume_is_rolled_back_and_the_vm_still_fails_over() {
    for copies in [1, 2] {
        let mut fixture = stateless(3);
        declare(&mut fixture, &stateful("b", copies));
        fail(&mut fixture);
        assert_eq!(phase(&fixture), Some(RolloutPhase::RollingBack));
        declare(&mut fixture, &VmSpec { stop_timeout_seconds: 9.try_into().ok(), ..stateful("b", copies) });

        let mut forecast = fixture.forecast();
        forecast.settle().unwrap();
        let home = forecast.state().placement(&id("db-0")).unwrap().node;
        forecast.lose(&[home].into());
        forecast.settle().unwrap();
        let placement = forecast.state().running_placement(&id("db-0")).unwrap();
        assert!(placement.has_runner_of(&vm("a", 1)) && placement.node != home, "{copies} copies: {placement:?}");
    }
}

#[test]
fn a_first_volume_that_fits_nowhere_leaves_the_vm_as_it_is() {
    let mut fixture = stateless(2);
    let generation = fixture.placement("db-0").unwrap().unit.generation;
    declare(&mut fixture, &VmSpec { disk_mib: 5000, ..stateful("b", 1) });
    fixture.run_after(400);
    fixture.run();
    assert_eq!(phase(&fixture), Some(RolloutPhase::RolledBack));
    assert_eq!(fixture.placement("db-0").unwrap().unit.generation, generation);
}

#[test]
fn a_first_volume_that_has_served_clients_is_neither_rolled_back_nor_dropped() {
    let mut fixture = stateless(2);
    declare(&mut fixture, &stateful("b", 1));
    fixture.run();
    fixture.settle();
    fail(&mut fixture);
    assert_eq!(phase(&fixture), Some(RolloutPhase::Halted));
    declare(&mut fixture, &vm("a", 1));
    assert!(fixture.state.awaits_root_volume_drop(&name()));
}
