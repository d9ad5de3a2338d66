use blixard_model::command::{
    InstancePhase, MAX_MESSAGE_CHARS, ManifestOrigin, ManifestReply, Presence, TaskPhase, TaskSpec, VmReport,
};
use blixard_model::runner_history::ChoiceNumber;
use blixard_model::types::{Exit, StorePath};
use proptest::prelude::*;

use super::*;
use crate::schedule::schedule;

mod fixture;
mod index;
mod migration;
mod refusals;
mod requests;
mod rules;
mod standby;
mod vms;

pub use fixture::*;
pub use migration::{DB, relay_host};
pub use rules::ruled;
pub use standby::db;

#[test]
fn a_decision_that_commits_in_another_term_is_refused() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", vm("web", 1))]);
    let place = Command::Place { instance: id("web-0"), node: NodeId(1), generation: Generation(1) };
    assert!(fixture.apply(Some(Term(0)), place.clone()).refusal().is_some());
    assert!(fixture.apply(None, place.clone()).refusal().is_some());
    assert_eq!(fixture.decide(place), Reply::Done);
}

#[test]
fn a_placement_of_a_stale_generation_is_refused() {
    let mut fixture = Fixture::of_nodes(2);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.settle();
    let node = fixture.placement("web-0").unwrap().node;
    for generation in [0, 1, 3] {
        let place = Command::Place { instance: id("web-0"), node, generation: Generation(generation) };
        assert!(fixture.decide(place).refusal().is_some(), "{generation}");
    }
}

#[test]
fn an_instance_that_may_still_run_elsewhere_is_not_placed() {
    let mut fixture = Fixture::of_nodes(2);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.settle();
    assert_eq!(fixture.node_of("web-0"), Some(1));
    let elsewhere = Command::Place { instance: id("web-0"), node: NodeId(2), generation: Generation(2) };
    assert!(fixture.decide(elsewhere.clone()).refusal().is_some());
    fixture.decide(Command::Unplace { instance: id("web-0"), generation: Generation(1), to: None });
    assert!(fixture.decide(elsewhere.clone()).refusal().is_some(), "the instance is stopping, not stopped");
    fixture.report("web-0", InstancePhase::Stopped);
    assert_eq!(fixture.decide(elsewhere), Reply::Done);
}

#[test]
fn a_stale_report_changes_nothing() {
    let mut fixture = Fixture::of_nodes(2);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.settle();
    let before = fixture.state.clone();
    let report = |node, generation, phase| Command::Report {
        node: NodeId(node),
        vms: vec![VmReport {
            instance: id("web-0"),
            generation: Generation(generation),
            phase,
            restarts: 3,
            message: String::new(),
            ends: 0,
            last_exit: None,
            mobility: None,
            finding: None,
        }],
        tasks: vec![],
    };
    fixture.propose(report(1, 0, InstancePhase::Running));
    fixture.propose(report(2, 1, InstancePhase::Running));
    fixture.propose(report(1, 1, InstancePhase::Stopped));
    assert_eq!(fixture.state, before);
    fixture.propose(report(1, 1, InstancePhase::Ended(Exit::Exited(3))));
    assert_eq!(fixture.placement("web-0").unwrap().phase, InstancePhase::Ended(Exit::Exited(3)));
}

#[test]
fn a_repeated_report_changes_no_row() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.settle();
    let report = VmReport {
        instance: id("web-0"),
        generation: Generation(1),
        phase: InstancePhase::Ended(Exit::NotStarted),
        restarts: 0,
        message: "é".repeat(3 * MAX_MESSAGE_CHARS),
        ends: 0,
        last_exit: None,
        mobility: None,
        finding: None,
    };
    let command = Command::Report { node: NodeId(1), vms: vec![report], tasks: vec![] };
    fixture.propose(command.clone());
    assert_eq!(fixture.placement("web-0").unwrap().message.chars().count(), MAX_MESSAGE_CHARS);
    let entry = LogEntry { at: Timestamp(99), decided_in: None, request: None, command };
    assert_eq!(fixture.state.apply(fixture.index + 1, TERM, &entry).changes, []);
}

#[test]
fn the_old_reservation_is_kept_until_the_new_generation_runs() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", VmSpec { vcpus: 3, ..vm("web", 1) })]);
    fixture.settle();
    fixture.report("web-0", InstancePhase::Running);
    fixture.declare(&[("web", vm("other", 1))]);
    fixture.settle();
    fixture.report("web-0", InstancePhase::Starting);
    assert_eq!(fixture.state.used(NodeId(1)).cpus, 3);
    fixture.report("web-0", InstancePhase::Running);
    assert_eq!(fixture.state.used(NodeId(1)).cpus, 1);
}

#[test]
fn a_removed_vm_is_gone_only_once_it_is_confirmed_stopped() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", vm("web", 1)), ("db", vm("db", 1))]);
    fixture.settle();
    fixture.declare(&[("db", vm("db", 1))]);
    assert!(fixture.placement("web-0").unwrap().stopping);
    assert_eq!(fixture.state.used(NodeId(1)).cpus, 2, "the instance uses capacity until it has stopped");
    fixture.report("web-0", InstancePhase::Stopped);
    assert_eq!(fixture.state.instances().len(), 1);
    assert_eq!(fixture.state.used(NodeId(1)).cpus, 1);
}

#[test]
fn a_redeclared_vm_never_reuses_a_generation() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.settle();
    let first = fixture.placement("web-0").unwrap().unit.generation;
    fixture.declare(&[]);
    fixture.report("web-0", InstancePhase::Stopped);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.settle();
    assert!(fixture.placement("web-0").unwrap().unit.generation > first);
}

fn offer(fixture: &mut Fixture, vms: &[(&str, VmSpec)], activated: bool, authority: bool) -> Option<ManifestReply> {
    let from =
        ManifestOrigin::Host { node: NodeId(1), activated, authority, carried: 0, number: ChoiceNumber::default() };
    result_of(&fixture.propose(Command::OfferManifest { manifest: manifest(vms), from }))
}

fn result_of(reply: &Reply) -> Option<ManifestReply> {
    if let Reply::Manifest { result, .. } = reply { Some(*result) } else { None }
}

#[test]
fn a_rollback_by_three_hosts_is_applied_once_and_a_late_offer_stays_pending() {
    let mut fixture = Fixture::of_nodes(3);
    let [old, new, newest] = [1, 2, 3].map(|replicas| [("web", vm("web", replicas))]);
    let mut switch = |node, vms: &[(&str, VmSpec)], declared_at| {
        let from = ManifestOrigin::Host {
            node: NodeId(node),
            activated: true,
            authority: false,
            carried: declared_at,
            number: ChoiceNumber::default(),
        };
        let reply = fixture.propose(Command::OfferManifest { manifest: manifest(vms), from });
        (result_of(&reply).unwrap(), fixture.index)
    };
    switch(1, &old, 0);
    let declared_at = [1, 2, 3].map(|node| switch(node, &new, 0).1);
    assert_eq!(switch(2, &old, declared_at[1]).0, ManifestReply::Applied, "the manifest is reverted");
    for node in [1, 3] {
        assert_eq!(switch(node, &old, declared_at[usize::try_from(node - 1).unwrap()]).0, ManifestReply::Equal);
    }
    switch(1, &newest, 0);
    assert_eq!(switch(3, &new, declared_at[2]).0, ManifestReply::Held, "the host declared an earlier current manifest");
}

#[test]
fn with_most_hosts_adoption_a_new_manifest_waits_for_a_majority_or_an_operator() {
    let mut fixture = Fixture::of_nodes(4);
    let with = |replicas| {
        let mut manifest = manifest(&[("web", vm("web", replicas))]);
        manifest.cluster.adopt = blixard_model::manifest::AdoptionPolicy::MostHosts;
        manifest
    };
    let mut offer = |node, replicas| {
        let from = ManifestOrigin::Host {
            node: NodeId(node),
            activated: true,
            authority: false,
            carried: 0,
            number: ChoiceNumber::default(),
        };
        result_of(&fixture.propose(Command::OfferManifest { manifest: with(replicas), from })).unwrap()
    };
    assert_eq!(offer(1, 1), ManifestReply::Applied, "the first manifest is applied");
    let offered = [(1, 2), (1, 2), (2, 2), (3, 3), (3, 2), (4, 2)].map(|(node, replicas)| offer(node, replicas));
    let [held, applied, equal] = [ManifestReply::Held, ManifestReply::Applied, ManifestReply::Equal];
    assert_eq!(offered, [held, held, held, held, applied, equal]);
    assert_eq!(offer(2, 4), held);
    assert_eq!(result_of(&fixture.propose(Command::AcceptManifest { node: NodeId(2) })), Some(applied));
    assert!(fixture.state.pending_manifests().is_empty());
}

#[test]
fn a_previously_applied_manifest_stays_pending_and_a_new_one_is_applied() {
    let mut fixture = Fixture::of_nodes(1);
    let old = [("web", vm("web", 1))];
    let new = [("web", vm("web", 2))];
    assert_eq!(offer(&mut fixture, &old, true, false), Some(ManifestReply::Applied));
    assert_eq!(offer(&mut fixture, &old, true, false), Some(ManifestReply::Equal));
    assert_eq!(offer(&mut fixture, &new, false, false), Some(ManifestReply::Applied));
    assert_eq!(offer(&mut fixture, &old, true, false), Some(ManifestReply::Held));
    assert_eq!(offer(&mut fixture, &old, false, true), Some(ManifestReply::Held), "never at boot");
    assert_eq!(fixture.state.instances().len(), 2);
    assert_eq!(result_of(&fixture.propose(Command::AcceptManifest { node: NodeId(1) })), Some(ManifestReply::Applied));
    assert_eq!(fixture.state.instances().len(), 1);
    assert!(fixture.state.pending_manifests().is_empty());
    assert_eq!(offer(&mut fixture, &new, true, true), Some(ManifestReply::Applied), "an authority");
}

#[test]
fn a_hosts_manifest_is_recognised_after_any_number_of_later_manifests() {
    let mut fixture = Fixture::of_nodes(1);
    let release = |vcpus| [("web", VmSpec { vcpus, ..vm("web", 1) })];
    let apply = |fixture: &mut Fixture, vcpus| {
        let from = ManifestOrigin::User("a test".to_owned());
        fixture.propose(Command::OfferManifest { manifest: manifest(&release(vcpus)), from });
    };
    assert_eq!(offer(&mut fixture, &release(1), true, false), Some(ManifestReply::Applied));
    apply(&mut fixture, 2);
    assert_eq!(offer(&mut fixture, &release(2), true, false), Some(ManifestReply::Equal));
    apply(&mut fixture, 3);
    apply(&mut fixture, 4);
    assert_eq!(offer(&mut fixture, &release(3), true, false), Some(ManifestReply::Held));

    for round in 0..2 * u32::try_from(MAX_LISTED_MANIFESTS).unwrap() {
        apply(&mut fixture, 4 + round % 2);
    }
    assert_eq!(fixture.state.manifests().len(), MAX_LISTED_MANIFESTS + 3, "the other manifests of users are dropped");
    for vcpus in 1..=3 {
        assert_eq!(offer(&mut fixture, &release(vcpus), false, false), Some(ManifestReply::Held), "{vcpus}");
    }
}

#[test]
fn a_pending_manifest_is_cleared_when_the_host_offers_the_current_one() {
    let mut fixture = Fixture::of_nodes(1);
    let old = [("web", vm("web", 1))];
    let new = [("web", vm("web", 2))];
    offer(&mut fixture, &old, true, false);
    offer(&mut fixture, &new, true, false);
    offer(&mut fixture, &old, true, false);
    assert_eq!(fixture.state.pending_manifests().len(), 1);
    offer(&mut fixture, &new, true, false);
    assert!(fixture.state.pending_manifests().is_empty());
}

#[test]
fn a_rollback_restores_the_previous_manifest() {
    let mut fixture = Fixture::of_nodes(1);
    let back = Command::RollBackManifest { from: "test".to_owned() };
    assert!(fixture.propose(back.clone()).refusal().is_some());
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.declare(&[("web", vm("web", 2))]);
    assert_eq!(result_of(&fixture.propose(back)), Some(ManifestReply::Applied));
    assert_eq!(fixture.state.instances().len(), 1);
}

#[test]
fn a_task_runs_once_and_its_exit_is_kept() {
    let mut fixture = Fixture::of_nodes(1);
    let request = Resources { cpus: 1, memory_mib: 64, disk_mib: 0 };
    let spec = TaskSpec::new(vec!["true".to_owned()], request);
    assert_eq!(fixture.propose(Command::RunTask(spec)), Reply::Task(TaskId(1)));
    fixture.settle();
    let report = |phase| blixard_model::command::TaskReport { task: TaskId(1), phase, message: String::new() };
    let over = TaskPhase::Ended(Exit::Exited(3));
    for phase in [TaskPhase::Running, over, TaskPhase::Running] {
        fixture.propose(Command::Report { node: NodeId(1), vms: vec![], tasks: vec![report(phase)] });
    }
    assert_eq!(fixture.state.tasks()[&TaskId(1)].phase, Some(over), "a final state is permanent");
    assert_eq!(fixture.state.used(NodeId(1)), Resources::default());
}

/// A step of a random history. The value ranges are small so that steps collide.
#[derive(Clone, Debug)]
enum Step {
    Declare(Vec<(usize, u32)>),
    Schedule,
    Report { instance: usize, phase: u8 },
    Alive { node: u64, alive: bool },
    Capacity { node: u64, cpus: u32 },
    Task { cpus: u32 },
    Put { vm: usize, replicas: usize, running: bool, must: Option<Presence> },
    Run { vm: usize, running: bool },
    Remove { vm: usize },
}

const NAMES: [&str; 4] = ["web", "db", "mail", "wiki"];

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        prop::collection::vec((0..4_usize, 1..4_u32), 0..3).prop_map(Step::Declare),
        Just(Step::Schedule),
        Just(Step::Schedule),
        (0..8_usize, 0..4_u8).prop_map(|(instance, phase)| Step::Report { instance, phase }),
        (1..4_u64, any::<bool>()).prop_map(|(node, alive)| Step::Alive { node, alive }),
        (1..4_u64, 1..8_u32).prop_map(|(node, cpus)| Step::Capacity { node, cpus }),
        (1..3_u32).prop_map(|cpus| Step::Task { cpus }),
        vms::step(),
    ];
    prop::collection::vec(step, 0..40)
}

fn perform(fixture: &mut Fixture, step: &Step) {
    match step {
        Step::Declare(vms) => {
            let vms: Vec<_> = (NAMES.into_iter().zip(vms))
                .map(|(name, (replicas, vcpus))| (name, VmSpec { vcpus: *vcpus, ..vm(name, (*replicas).max(1)) }))
                .collect();
            fixture.declare(&vms);
        }
        Step::Schedule => fixture.settle(),
        Step::Report { instance, phase } => {
            let placed = fixture.state.instances().iter().filter(|(_, instance)| instance.placement.is_some());
            let Some(name) = placed.map(|(id, _)| id.to_string()).nth(*instance) else { return };
            let exit = InstancePhase::Ended(Exit::Exited(1));
            let phases = [InstancePhase::Starting, InstancePhase::Running, exit, InstancePhase::Stopped];
            fixture.report(&name, phases[usize::from(*phase)]);
        }
        Step::Alive { node, alive } => {
            fixture.decide(Command::SetNodeAlive { node: NodeId(*node), alive: *alive });
        }
        Step::Capacity { node, cpus } => {
            let info = NodeInfo { resources: Resources { cpus: *cpus, ..node_info().resources }, ..node_info() };
            fixture.propose(register(*node, info));
        }
        Step::Task { cpus } => {
            let request = Resources { cpus: *cpus, memory_mib: 64, disk_mib: 0 };
            fixture.propose(Command::RunTask(TaskSpec::new(vec!["true".to_owned()], request)));
        }
        Step::Put { .. } | Step::Run { .. } | Step::Remove { .. } => vms::perform(fixture, step),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn any_history_keeps_the_invariants(steps in steps()) {
        let mut fixture = Fixture::of_nodes(3);
        for step in &steps {
            perform(&mut fixture, step);
        }
    }

    #[test]
    fn equal_logs_make_equal_states(steps in steps()) {
        let mut fixture = Fixture::of_nodes(3);
        for step in &steps {
            perform(&mut fixture, step);
        }
        let mut replayed = State::default();
        for (index, entry) in (1..).zip(&fixture.log) {
            let read = LogEntry::decode(&entry.encode()).expect("what was encoded decodes");
            replayed.apply(index, TERM, &read);
        }
        prop_assert_eq!(replayed, fixture.state);
    }
}
