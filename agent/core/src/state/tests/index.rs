//! Checks that the indexes agree with a full scan of the rows.

use blixard_model::command::{InstancePhase, TaskPhase, TaskSpec};

use super::*;

pub fn usage_is_the_sum_of_placements(state: &State) {
    for node in state.nodes.keys() {
        let placed = state.instances.values().filter_map(|instance| instance.placement.as_ref());
        let instances = placed.filter(|placement| placement.node == *node).map(|placement| placement.reserved);
        let tasks = state.tasks.values().filter(|task| task.node == Some(*node) && task.is_active());
        let standbys = state.instances.keys().map(|id| state.standby_reservation(id, *node));
        let incoming = state.instances.keys().filter_map(|id| state.migration(id)).filter(|one| one.to == *node);
        let parts = instances
            .chain(standbys)
            .chain(incoming.map(|one| one.reserved))
            .chain(tasks.map(|task| task.spec.request));
        let sum =
            parts.fold(Resources::default(), |sum, part| sum.checked_add(part).expect("the sum does not overflow"));
        assert_eq!(state.used(*node), sum, "{node}");
    }
}

pub fn scheduler_indexes_match_a_full_scan(state: &State) {
    let is_seen = |(id, instance): &(&InstanceId, &Instance)| match (state.desired_spec(id), &instance.placement) {
        (None, _) => false,
        (Some(spec), None) => instance.final_exit(id, &spec).is_none(),
        (Some(spec), Some(placement)) => {
            let is_other = !state.awaits_update(id) && !placement.matches_spec(id, &spec);
            !placement.stopping
                && (state.is_evacuating(placement.node) || is_other || instance.should_move_for_crash_loop())
        }
    };
    let seen: Vec<_> = state.instances.iter().filter(is_seen).map(|(id, _)| id).collect();
    let order = |id| {
        QueueOrder::of(
            &state.instances[id],
            &state.desired_spec(id).expect("the instance is desired"),
            state.settings().scheduling.strategy,
        )
    };
    assert!(state.unplaced_instances(None).all(|(known, id)| known == order(id)));
    let known: BTreeSet<_> =
        state.outdated_instances(None).chain(state.unplaced_instances(None).map(|(_, id)| id)).collect();
    assert_eq!(known.into_iter().collect::<Vec<_>>(), seen);
    let waits = |task: &Task| task.node.is_none() && !task.is_finished();
    let waiting: Vec<_> = state.tasks.iter().filter(|(_, task)| waits(task)).map(|(id, _)| *id).collect();
    assert_eq!(state.pending_tasks(None).collect::<Vec<_>>(), waiting);
}

pub fn the_servers_are_the_nodes_that_have_a_raft_id(state: &State) {
    let servers: Vec<_> = state.nodes.iter().filter(|(_, node)| node.raft.is_some()).collect();
    assert_eq!(state.servers().collect::<Vec<_>>(), servers);
}

/// Applies `command` and returns the affected nodes.
fn nodes(fixture: &mut Fixture, decided_in: Option<Term>, command: Command) -> Vec<u64> {
    let entry = LogEntry { at: Timestamp(0), decided_in, request: None, command };
    fixture.index += 1;
    let outcome = fixture.state.apply(fixture.index, TERM, &entry);
    outcome.nodes.into_iter().map(|node| node.0).collect()
}

#[test]
fn the_outcome_lists_the_nodes_whose_placements_or_tasks_changed() {
    let mut fixture = Fixture::of_nodes(2);
    fixture.declare(&[("web", vm("web", 1))]);
    let place = |node| Command::Place { instance: id("web-0"), node: NodeId(node), generation: Generation(1) };
    assert_eq!(nodes(&mut fixture, Some(TERM), place(2)), [2]);
    assert_eq!(nodes(&mut fixture, Some(TERM), place(2)), [0; 0], "a stale decision");
    let unplace = Command::Unplace { instance: id("web-0"), generation: Generation(1), to: None };
    assert_eq!(nodes(&mut fixture, Some(TERM), unplace), [2]);
    let gone = VmReport {
        instance: id("web-0"),
        generation: Generation(1),
        phase: InstancePhase::Stopped,
        restarts: 0,
        message: String::new(),
        ends: 0,
        last_exit: None,
        mobility: None,
        finding: None,
    };
    let report = Command::Report { node: NodeId(2), vms: vec![gone], tasks: vec![] };
    assert_eq!(nodes(&mut fixture, None, report), [2], "also after it is gone");
    let request = Resources { cpus: 1, memory_mib: 1, disk_mib: 0 };
    let task = TaskSpec::new(vec!["true".to_owned()], request);
    assert_eq!(nodes(&mut fixture, None, Command::RunTask(task)), [0; 0]);
    let place = Command::PlaceTask { task: TaskId(1), node: NodeId(1) };
    assert_eq!(nodes(&mut fixture, Some(TERM), place), [1]);
    let over = blixard_model::command::TaskReport {
        task: TaskId(1),
        phase: TaskPhase::Ended(Exit::Exited(0)),
        message: String::new(),
    };
    assert_eq!(nodes(&mut fixture, None, Command::Report { node: NodeId(1), vms: vec![], tasks: vec![over] }), [1]);
    assert_eq!(nodes(&mut fixture, None, Command::SetNodeAlive { node: NodeId(1), alive: false }), [0; 0]);
}

#[test]
fn an_empty_node_is_notified_of_its_turn_to_reboot_and_of_a_server_that_returns() {
    let mut fixture = Fixture::of_nodes(3);
    fixture.propose(Command::BeginReboots { nodes: [].into() });
    assert_eq!(nodes(&mut fixture, Some(TERM), Command::RebootNode { node: NodeId(2) }), [2]);
    for alive in [false, true] {
        assert_eq!(nodes(&mut fixture, Some(TERM), Command::SetNodeAlive { node: NodeId(3), alive }), [2]);
    }
}
