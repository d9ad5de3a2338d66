//! Tests of VM ownership and of the changes that the CLI may make to its own VMs.

use blixard_model::command::InstancePhase;
use blixard_model::manifest::MAX_VMS;
use blixard_model::migration::MigrationReport;

use super::*;

pub fn stopped_vms_are_unplaced_or_stopping(state: &State) {
    for (id, instance) in &state.instances {
        if state.declaring_vm(id).is_some_and(|vm| !vm.running) {
            assert!(instance.placement.as_ref().is_none_or(|placement| placement.stopping), "{id}");
        }
    }
}

pub fn manifest_vms_match_the_current_manifest(state: &State) {
    let owned: BTreeMap<_, _> = state.manifest_vms().map(|(name, vm)| (name.clone(), vm.value().spec)).collect();
    assert_eq!(owned, state.load_current_manifest().unwrap_or_default().vms);
}

pub fn only_the_cli_changes_cli_owned_vms(state: &State, before: &State, command: &Command) {
    let own = |state: &State| {
        let own = state.vms.iter().map(|(name, vm)| (name.clone(), vm.value()));
        own.filter(|(_, vm)| vm.owner == Owner::Cli).collect::<Vec<_>>()
    };
    if !matches!(command, Command::PutVm { .. } | Command::SetVmRunning { .. } | Command::RemoveVm { .. }) {
        assert_eq!(own(state), own(before), "{command:?}");
    }
}

pub fn no_instance_is_placed_off_its_volumes(state: &State, before: &State, command: &Command) {
    // An operator can exchange an instance's volumes for a copy on another host.
    let is_exchanged = |id| matches!(command, Command::Move { instance, to, abandon_volumes: true, .. } if instance == id && before.has_added_copy(id, *to));
    for id in before.instances.keys().filter(|id| !is_exchanged(*id)) {
        if let (Some(on), Some(after)) = (before.volumes_on(id), state.volumes_on(id)) {
            let is_received = matches!(command, Command::ReportMigration { report: MigrationReport::Received, .. })
                && before.standby(id).is_some_and(|standby| standby.node == after && standby.copy.is_current());
            assert!(on == after || before.is_promotable(id, after) || is_received, "{id}");
        }
    }
}

pub fn step() -> impl Strategy<Value = Step> {
    let vm = 0..NAMES.len();
    let must = prop_oneof![Just(None), Just(Some(Presence::Absent)), Just(Some(Presence::Present))];
    prop_oneof![
        (vm.clone(), 1..4_usize, any::<bool>(), must).prop_map(|(vm, replicas, running, must)| Step::Put {
            vm,
            replicas,
            running,
            must
        }),
        (vm.clone(), any::<bool>()).prop_map(|(vm, running)| Step::Run { vm, running }),
        vm.prop_map(|vm| Step::Remove { vm }),
    ]
}

pub fn perform(fixture: &mut Fixture, step: &Step) {
    let name = |vm: usize| NAMES[vm].parse().expect("a name");
    fixture.propose(match *step {
        Step::Put { vm, replicas, running, must } => {
            let disk_mib = if vm % 2 == 0 { 0 } else { 10 };
            let spec = VmSpec { disk_mib, ..super::vm(NAMES[vm], replicas) };
            Command::PutVm { name: name(vm), spec, running, must }
        }
        Step::Run { vm, running } => Command::SetVmRunning { name: name(vm), running },
        Step::Remove { vm } => Command::RemoveVm { name: name(vm) },
        _ => unreachable!("the others are performed elsewhere"),
    });
}

fn put(name: &str, spec: VmSpec, must: Option<Presence>) -> Command {
    Command::PutVm { name: name.parse().unwrap(), spec, running: true, must }
}

fn run(name: &str, running: bool) -> Command {
    Command::SetVmRunning { name: name.parse().unwrap(), running }
}

fn remove(name: &str) -> Command {
    Command::RemoveVm { name: name.parse().unwrap() }
}

/// Returns the reason for a refusal. The fixture has already checked that the refusal changed nothing.
fn refusal(reply: &Reply) -> String {
    reply.refusal().unwrap_or_else(|| panic!("the command was not refused: {reply:?}")).to_string()
}

#[test]
fn a_cli_owned_vm_runs_and_is_unaffected_by_manifests() {
    let mut fixture = Fixture::of_nodes(2);
    assert_eq!(fixture.propose(put("web", vm("web", 2), Some(Presence::Absent))), Reply::Done);
    fixture.settle();
    let before = (fixture.placement("web-0").unwrap(), fixture.placement("web-1").unwrap());
    for vms in [&[("db", vm("db", 1))] as &[_], &[]] {
        assert!(result_of(&fixture.declare(vms)).is_some());
        fixture.settle();
        assert_eq!((fixture.placement("web-0").unwrap(), fixture.placement("web-1").unwrap()), before);
    }
    let diffs: Vec<_> = fixture.state.manifests().values().map(crate::state::ManifestRecord::diff_lines).collect();
    assert_eq!(diffs, [["add db"], ["remove db"]], "no manifest's diff contains the VM");
}

#[test]
fn a_manifest_that_conflicts_with_a_cli_owned_vm_is_refused_with_a_hint() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("wiki", vm("wiki", 1))]);
    fixture.declare(&[]);
    fixture.propose(put("wiki", vm("wiki", 1), None));
    let refused = fixture.declare(&[("db", vm("db", 1)), ("wiki", vm("other", 1))]);
    assert!(refusal(&refused).contains("blixard vm rm wiki"), "{refused:?}");
    let refused = fixture.declare(&[("db", vm("wiki", 1))]);
    assert!(refusal(&refused).contains("wiki-0, which is the runner of wiki"), "{refused:?}");
    let refused = fixture.propose(Command::RollBackManifest { from: "test".to_owned() });
    assert!(refusal(&refused).contains("blixard vm rm wiki"), "{refused:?}");
    // A host may offer such a manifest. Accepting it is refused, and it stays pending.
    assert_eq!(offer(&mut fixture, &[("wiki", vm("wiki", 1))], true, false), Some(ManifestReply::Held));
    let refused = fixture.propose(Command::AcceptManifest { node: NodeId(1) });
    assert!(refusal(&refused).contains("blixard vm rm wiki"), "{refused:?}");
    assert_eq!(fixture.state.pending_manifests().len(), 1);
    fixture.propose(remove("wiki"));
    assert_eq!(result_of(&fixture.propose(Command::AcceptManifest { node: NodeId(1) })), Some(ManifestReply::Applied));
}

#[test]
fn the_cli_cannot_change_a_manifest_owned_vm() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", vm("web", 1))]);
    for command in [put("web", vm("web", 1), None), put("web", vm("x", 1), Some(Presence::Absent))] {
        let refused = fixture.propose(command);
        assert!(refusal(&refused).contains("the manifest declares web"), "{refused:?}");
    }
    let refused = fixture.propose(remove("web"));
    assert!(refusal(&refused).contains("the manifest declares web"), "{refused:?}");
    let refused = fixture.propose(put("db", vm("web", 1), None));
    assert!(refusal(&refused).contains("is the runner of web"), "{refused:?}");
}

#[test]
fn a_manifest_owned_vm_stays_stopped_until_a_user_starts_it() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", vm("web", 1))]);
    fixture.run();
    assert_eq!(fixture.propose(run("web", false)), Reply::Done);
    fixture.report("web-0", InstancePhase::Stopped);
    fixture.declare(&[("web", vm("other", 1))]);
    fixture.run();
    assert_eq!(fixture.node_of("web-0"), None);
    assert_eq!(fixture.propose(run("web", true)), Reply::Done);
    fixture.run();
    assert_eq!(fixture.placement("web-0").unwrap().unit.runner, vm("other", 1).runners[0]);
}

#[test]
fn presence_preconditions_are_enforced() {
    let mut fixture = Fixture::of_nodes(1);
    for command in [put("web", vm("web", 1), Some(Presence::Present)), run("web", true), remove("web")] {
        let refused = fixture.propose(command);
        assert!(refusal(&refused).contains("there is no VM web"), "{refused:?}");
    }
    assert_eq!(fixture.propose(put("web", vm("web", 1), Some(Presence::Absent))), Reply::Done);
    let refused = fixture.propose(put("web", vm("other", 1), Some(Presence::Absent)));
    assert!(refusal(&refused).contains("VM web already exists"), "{refused:?}");
    assert_eq!(fixture.propose(put("web", vm("other", 1), Some(Presence::Present))), Reply::Done);
    assert_eq!(fixture.propose(put("web", vm("web", 1), None)), Reply::Done);
}

#[test]
fn an_invalid_spec_is_refused_with_the_field_name() {
    let mut fixture = Fixture::of_nodes(1);
    let twice = [vm("web", 1).runners, vm("web", 1).runners].concat();
    for (spec, expected) in [
        (VmSpec { vcpus: 0, ..vm("web", 1) }, "invalid VM: vms.web.vcpus: must be at least 1"),
        (vm("web", 0), "invalid VM: vms.web.runners"),
        (VmSpec { runners: twice, ..vm("web", 1) }, "invalid VM: vms.web.runners[1]"),
        (VmSpec { memory_mib: u64::MAX, ..vm("web", 1) }, "invalid VM: vms.web.memoryMiB"),
    ] {
        let refused = fixture.propose(put("web", spec, None));
        assert!(refusal(&refused).contains(expected), "{refused:?}");
    }
}

#[test]
fn a_stopped_vm_is_placed_nowhere_until_it_is_started_again() {
    let mut fixture = Fixture::of_nodes(1);
    let stopped = Command::PutVm { name: "db".parse().unwrap(), spec: vm("db", 1), running: false, must: None };
    fixture.propose(stopped);
    fixture.propose(put("web", vm("web", 1), None));
    fixture.settle();
    assert_eq!((fixture.node_of("db-0"), fixture.node_of("web-0")), (None, Some(1)));
    fixture.propose(run("web", false));
    assert!(fixture.placement("web-0").unwrap().stopping);
    assert_eq!(schedule(&fixture.state, fixture.later()), []);
    fixture.propose(run("web", true));
    assert_eq!(schedule(&fixture.state, fixture.later()), [], "the instance must stop first");
    fixture.propose(run("web", false));
    fixture.report("web-0", InstancePhase::Stopped);
    assert_eq!((fixture.node_of("web-0"), fixture.state.used(NodeId(1)).cpus), (None, 0));
    assert_eq!(schedule(&fixture.state, fixture.later()), []);
    let place = Command::Place { instance: id("web-0"), node: NodeId(1), generation: Generation(2) };
    assert!(refusal(&fixture.decide(place)).contains("is stopped or not declared"));
    fixture.propose(run("web", true));
    fixture.settle();
    assert_eq!(fixture.placement("web-0").unwrap().unit.generation, Generation(2));
}

#[test]
fn a_redundant_start_or_stop_changes_no_row() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.propose(put("web", vm("web", 1), None));
    fixture.settle();
    for running in [true, false] {
        fixture.propose(run("web", running));
        let entry = LogEntry { at: Timestamp(99), decided_in: None, request: None, command: run("web", running) };
        assert_eq!(fixture.state.apply(fixture.index + 1, TERM, &entry).changes, []);
    }
}

#[test]
fn replacing_a_cli_owned_vm_updates_its_instances_in_place() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.propose(put("web", vm("web", 2), None));
    fixture.settle();
    for instance in ["web-0", "web-1"] {
        fixture.report(instance, InstancePhase::Running);
    }
    let first = fixture.placement("web-0").unwrap();
    fixture.propose(put("web", VmSpec { vcpus: 2, ..vm("web", 1) }, Some(Presence::Present)));
    assert!(fixture.placement("web-1").unwrap().stopping, "the removed replica");
    fixture.settle();
    let second = fixture.placement("web-0").unwrap();
    assert_eq!((second.unit.cpus, &second.unit.runner), (2, &first.unit.runner), "in place");
    fixture.report("web-1", InstancePhase::Stopped);
    fixture.propose(remove("web"));
    fixture.report("web-0", InstancePhase::Stopped);
    assert!(fixture.state.instances().is_empty() && fixture.state.vms.is_empty());
}

#[test]
fn removing_a_vm_does_not_affect_vms_that_share_its_name_prefix() {
    let mut fixture = Fixture::of_nodes(2);
    for name in ["we", "web", "web-0", "web-00", "weba"] {
        fixture.propose(put(name, VmSpec { vcpus: 1, memory_mib: 100, ..vm(name, 1) }, None));
    }
    fixture.settle();
    let entry = LogEntry { at: Timestamp(99), decided_in: None, request: None, command: remove("web") };
    let changes = fixture.state.apply(fixture.index + 1, TERM, &entry).changes;
    let rows = changes.iter().filter(|change| change.table != StateTable::Events);
    let touched: Vec<_> = rows.map(|change| (change.table, &*change.key)).collect();
    assert_eq!(
        touched,
        [(StateTable::Vms, &b"web"[..]), (StateTable::Placements, b"web-0"), (StateTable::Releases, b"web")]
    );
}

#[test]
fn at_the_vm_limit_creation_is_refused_and_replacement_is_allowed() {
    let mut state = Fixture::of_nodes(1).state;
    let mut propose = |command| {
        let entry = LogEntry { at: Timestamp(99), decided_in: None, request: None, command };
        state.apply(100, TERM, &entry).answer.reply
    };
    for number in 0..MAX_VMS {
        let name = format!("vm{number}");
        assert_eq!(propose(put(&name, vm(&name, 1), None)), Reply::Done);
    }
    let why = propose(put("more", vm("more", 1), None)).refusal().expect("a VM over the limit is refused").to_string();
    assert!(why.contains("reached the limit of 200000 VMs"), "{why}");
    assert_eq!(propose(put("vm7", VmSpec { vcpus: 3, ..vm("vm7", 1) }, None)), Reply::Done);
}

#[test]
fn the_vm_header_matches_the_fully_decoded_vm() {
    let mut fixture = Fixture::of_nodes(1);
    fixture.declare(&[("web", vm("web", 2))]);
    let put = |running| Command::PutVm { name: "db".parse().unwrap(), spec: vm("db", 1), running, must: None };
    for running in [true, false] {
        fixture.propose(put(running));
        for name in ["web", "db"] {
            let name = name.parse().expect("a name");
            let head = fixture.state.vm_header(&name).unwrap();
            let vm = fixture.state.vm(&name).unwrap();
            let runners: Vec<_> = vm.spec.runners.iter().map(StorePath::as_str).collect();
            assert_eq!((head.owner, head.running, head.runners), (vm.owner, vm.running, runners));
        }
    }
}

#[test]
fn an_instance_has_a_row_once_it_was_placed() {
    let mut fixture = Fixture::of_nodes(1);
    let rows = |fixture: &Fixture| fixture.rows.keys().filter(|(table, _)| *table == StateTable::Placements).count();
    fixture.declare(&[("web", vm("web", 2))]);
    assert_eq!((rows(&fixture), fixture.state.instances().len()), (0, 2));
    fixture.settle();
    assert_eq!(rows(&fixture), 2);
    // Generations are never reused, even by a recreated instance.
    fixture.declare(&[]);
    fixture.report("web-0", InstancePhase::Stopped);
    fixture.report("web-1", InstancePhase::Stopped);
    assert_eq!(rows(&fixture), 0);
    fixture.declare(&[("web", vm("web", 1))]);
    assert_eq!(rows(&fixture), 1);
}
