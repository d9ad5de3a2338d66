//! A test fixture that applies entries to a state and checks the invariants after each one.

use std::collections::BTreeMap;
use std::sync::Arc;

use blixard_model::command::{InstancePhase, ManifestOrigin, VmReport};
use blixard_model::manifest::Manifest;
use blixard_model::types::{Failover, Hypervisor, NodeRole, Nonce, RaftId};

use super::super::*;
use super::{index, vms};
use crate::schedule::schedule;

/// A state and the log that produced it. Tests of other modules use it too.
#[derive(Clone, Default)]
pub struct Fixture {
    pub state: State,
    pub index: u64,
    pub log: Vec<LogEntry>,
    pub rows: BTreeMap<(StateTable, Vec<u8>), Arc<[u8]>>,
}

pub const TERM: Term = Term(1);
pub const TAG: u32 = 9;

impl Fixture {
    /// Returns a cluster of `count` registered nodes, each with 4 CPUs, 4096 MiB memory and 4096 MiB disk. Up to five
    /// are servers.
    pub fn of_nodes(count: u64) -> Self {
        Self::of(count, ROLE)
    }

    /// Returns a newly bootstrapped one-node cluster whose configuration lists `listed_servers` servers.
    pub fn bootstrapped(listed_servers: usize, role: NodeRole) -> Self {
        let mut fixture = Self::default();
        fixture.decide(Command::Bootstrap {
            cluster: ClusterId::from_bytes([7; 16]),
            ca_certificate: vec![1],
            sealed_ca_key: vec![2; 9],
            first: NewNode { role, ..new_node(1) },
            listed_servers,
        });
        fixture.register(1, role);
        fixture.arm(1);
        fixture
    }

    /// Like [`Self::of_nodes`], with `role` for all nodes.
    pub fn of(count: u64, role: NodeRole) -> Self {
        let mut fixture = Self::bootstrapped(1, role);
        for id in 2..=count {
            fixture.join(id, role);
        }
        fixture
    }

    /// Admits, registers and arms the next node. Returns its Raft id if it becomes a server immediately.
    pub fn join(&mut self, id: u64, role: NodeRole) -> Option<RaftId> {
        let reply = self.propose(Command::Admit(NewNode { role, ..new_node(id) }));
        let Reply::Admitted { node: NodeId(node), raft } = reply else { panic!("{reply:?}") };
        assert_eq!(node, id, "ids are counted");
        self.register(id, role);
        self.arm(id);
        raft
    }

    /// Begins a node's next epoch, as its fence would after verifying that nothing runs there.
    pub fn arm(&mut self, id: u64) -> Reply {
        let node = NodeId(id);
        let nonce = Nonce([9; 16]);
        let expected = self.state.nodes()[&node].lease.epoch;
        self.propose(Command::Arm { node, expected, nonce, machine: None })
    }

    /// Registers a node with `role`.
    pub fn register(&mut self, id: u64, role: NodeRole) {
        let Command::RegisterNode { node, address, understands, info, .. } = register(id, node_info()) else {
            unreachable!()
        };
        self.propose(Command::RegisterNode { node, address, understands, role, info, secrets: None, boot: BOOT });
    }

    /// Simulates the start of a node's agent in the given host boot.
    pub fn start_agent(&mut self, id: u64, in_boot: Hash) {
        if let Some(report) = crate::reconcile::report_lost_guests(NodeId(id), &self.state, in_boot) {
            self.propose(report);
        }
        let mut registering = register(id, node_info());
        if let Command::RegisterNode { boot, .. } = &mut registering {
            *boot = in_boot;
        }
        self.propose(registering);
    }

    /// Applies a command that any node may propose.
    pub fn propose(&mut self, command: Command) -> Reply {
        self.apply(None, command)
    }

    /// Applies a decision, which only the leader may propose.
    pub fn decide(&mut self, command: Command) -> Reply {
        self.apply(Some(TERM), command)
    }

    pub fn apply(&mut self, decided_in: Option<Term>, command: Command) -> Reply {
        self.apply_at(Timestamp((self.index + 1) * 1000), decided_in, command)
    }

    pub fn apply_at(&mut self, at: Timestamp, decided_in: Option<Term>, command: Command) -> Reply {
        self.index += 1;
        let entry = LogEntry { at, decided_in, request: None, command };
        let before = self.state.clone();
        let outcome = self.state.apply(self.index, TERM, &entry);
        if outcome.answer.reply.refusal().is_some() {
            assert_eq!(self.state, before, "a refusal leaves the state unchanged: {entry:?}");
            assert!(outcome.changes.is_empty(), "{entry:?}");
        }
        self.store_changes(outcome.changes);
        check_invariants(self, &before, &entry.command);
        self.log.push(entry);
        outcome.answer.reply
    }

    /// Applies the removal of a server from the Raft group.
    pub fn remove_server(&mut self, raft: RaftId) {
        self.index += 1;
        let outcome = self.state.apply_removal(self.index, raft);
        self.store_changes(outcome.changes);
        rows_match_state(self);
    }

    pub fn store_changes(&mut self, changes: Vec<RowChange>) {
        for change in changes {
            let key = (change.table, change.key);
            match change.value {
                Some(value) => self.rows.insert(key, value),
                None => self.rows.remove(&key),
            };
        }
    }

    /// Begins a new cluster epoch, which happens outside the log.
    ///
    /// # Errors
    /// As [`State::begin_epoch`].
    pub fn begin_epoch(&mut self, initial_node: InitialNode) -> Result<(NodeId, RaftId), BeginEpochError> {
        let before = self.state.clone();
        let begun = self.state.begin_epoch(EpochOrigin::Recovered, initial_node, TAG, Timestamp(self.index * 1000));
        if begun.is_err() {
            assert_eq!(self.state, before, "a refusal leaves the state unchanged");
        }
        let rows = self.state.all_rows().into_iter();
        self.rows = rows.map(|row| ((row.table, row.key), row.value.expect("the row has a value"))).collect();
        rows_match_state(self);
        begun
    }

    /// Applies a manifest with `vms`, as a user.
    pub fn declare(&mut self, vms: &[(&str, VmSpec)]) -> Reply {
        let manifest = manifest(vms);
        self.propose(Command::OfferManifest { manifest, from: ManifestOrigin::User("test".to_owned()) })
    }

    /// Runs the scheduler until it makes no more decisions.
    pub fn settle(&mut self) {
        for _ in 0..10 {
            let decisions = schedule(&self.state, self.later());
            if decisions.is_empty() {
                return;
            }
            for decision in decisions {
                let reply = self.decide(decision.clone());
                assert_eq!(reply, Reply::Done, "a decision on the newest state is carried out: {decision:?}");
            }
        }
        panic!("the scheduler does not come to rest: {:?}", schedule(&self.state, self.later()));
    }

    /// Applies the decisions that the scheduler makes `seconds` from now.
    pub fn run_after(&mut self, seconds: u64) {
        let at = Timestamp((self.index + seconds) * 1000);
        for decision in schedule(&self.state, at) {
            assert_eq!(self.apply_at(at, Some(TERM), decision.clone()), Reply::Done, "{decision:?}");
        }
    }

    /// Returns a time by which every running instance has run long enough to count as ready.
    pub fn later(&self) -> Timestamp {
        Timestamp(self.index * 1000 + 31_000)
    }

    /// Runs the scheduler and reports every placed instance as running, unless it is stopping.
    pub fn run(&mut self) {
        self.settle();
        for id in self.state.instances().keys().map(ToString::to_string).collect::<Vec<_>>() {
            if self.placement(&id).is_some_and(|placement| !placement.stopping) {
                self.report(&id, InstancePhase::Running);
            }
        }
    }

    /// Reports an instance as running, with this restart count.
    pub fn report_restarts(&mut self, instance: &str, restarts: u32) {
        self.report_all(instance, InstancePhase::Running, restarts, 0);
    }

    /// Reports `phase` for the placed generation of an instance.
    pub fn report(&mut self, instance: &str, phase: InstancePhase) {
        self.report_all(instance, phase, 0, 0);
    }

    /// Reports an instance as starting after this many consecutive exits.
    pub fn report_exits(&mut self, instance: &str, ends: u32) {
        self.report_all(instance, InstancePhase::Starting, ends, ends);
    }

    fn report_all(&mut self, instance: &str, phase: InstancePhase, restarts: u32, ends: u32) {
        let placement = self.placement(instance).expect("the instance is placed");
        let report = VmReport {
            instance: id(instance),
            generation: placement.unit.generation,
            phase,
            restarts,
            message: String::new(),
            ends,
            last_exit: None,
            mobility: None,
            finding: None,
        };
        let node = placement.node;
        assert_eq!(self.propose(Command::Report { node, vms: vec![report], tasks: vec![] }), Reply::Done);
    }

    pub fn placement(&self, instance: &str) -> Option<Box<Placement>> {
        self.state.instances().get(&id(instance))?.placement.clone()
    }

    pub fn node_of(&self, instance: &str) -> Option<u64> {
        self.placement(instance).map(|placement| placement.node.0)
    }
}

/// Asserts that `reply` is a refusal that contains all of `words`.
pub fn assert_refused(reply: &Reply, words: &[&str]) {
    let why = reply.refusal().unwrap_or_else(|| panic!("{reply:?}")).to_string();
    assert!(words.iter().all(|word| why.contains(word)), "{why}");
}

pub fn id(instance: &str) -> InstanceId {
    instance.parse().expect("a test names it right")
}

pub fn manifest(vms: &[(&str, VmSpec)]) -> Manifest {
    let vms = vms.iter().map(|(name, spec)| (name.parse().expect("a name"), spec.clone()));
    Manifest::new(vms.collect()).expect("a valid manifest")
}

/// Returns a VM of 1 CPU and 1024 MiB, including overhead and page tables. `name` determines the runner paths.
pub fn vm(name: &str, replicas: usize) -> VmSpec {
    let runner = |replica| format!("/nix/store/{}-{name}-{replica}", "a".repeat(32)).parse().expect("a store path");
    let runners = (0..replicas).map(runner).collect();
    VmSpec {
        kvm: false,
        memory_overhead_mib: Some(126),
        ..VmSpec::new(runners, "x86_64-linux", Hypervisor::Qemu, 1, 896)
    }
}

pub fn node_info() -> NodeInfo {
    let resources = Resources { cpus: 4, memory_mib: 4096, disk_mib: 4096 };
    NodeInfo { hypervisors: Hypervisor::ALL.to_vec(), ..NodeInfo::new(resources, "x86_64-linux") }
}

/// The default role, which makes up to five nodes servers.
const ROLE: NodeRole = NodeRole::Server;
/// The first boot of every host.
pub const BOOT: Hash = Hash::from_bytes([1; 32]);
pub const NEXT_BOOT: Hash = Hash::from_bytes([2; 32]);

pub fn register(id: u64, info: NodeInfo) -> Command {
    let node = NodeId(id);
    let address = address(id);
    let understands = Level::NEWEST;
    Command::RegisterNode { node, address, understands, role: ROLE, info, secrets: None, boot: BOOT }
}

pub fn new_node(id: u64) -> NewNode {
    NewNode {
        name: format!("node{id}").parse().expect("a label"),
        address: address(id),
        key: Hash::of(&id.to_be_bytes()),
        understands: Level::NEWEST,
        role: ROLE,
    }
}

pub fn address(id: u64) -> Address {
    format!("10.0.0.{id}:7420").parse().expect("an address")
}

/// Checks the invariants that must hold after every entry.
fn check_invariants(fixture: &Fixture, before: &State, command: &Command) {
    no_entry_exceeds_node_capacity(&fixture.state, before);
    declared_instances_exist_and_others_are_stopping(&fixture.state);
    vms::stopped_vms_are_unplaced_or_stopping(&fixture.state);
    vms::manifest_vms_match_the_current_manifest(&fixture.state);
    vms::no_instance_is_placed_off_its_volumes(&fixture.state, before, command);
    vms::only_the_cli_changes_cli_owned_vms(&fixture.state, before, command);
    index::usage_is_the_sum_of_placements(&fixture.state);
    index::scheduler_indexes_match_a_full_scan(&fixture.state);
    index::the_servers_are_the_nodes_that_have_a_raft_id(&fixture.state);
    automatic_instances_belong_to_a_live_epoch(&fixture.state);
    events::tests::every_change_has_an_event(&fixture.state, before, fixture.index);
    rows_match_state(fixture);
}

/// An automatic instance either belongs to a live epoch or has finished; the end of an epoch releases all others.
fn automatic_instances_belong_to_a_live_epoch(state: &State) {
    for (id, instance) in &state.instances {
        let Some(placement) = &instance.placement else { continue };
        let lease = &state.nodes[&placement.node].lease;
        let ended = matches!(lease.phase, EpochPhase::Fenced | EpochPhase::ConfirmedDead);
        let holds = !ended && lease.epoch == placement.epoch;
        let is_bound = placement.unit.failover == Failover::Automatic && !placement.is_finished();
        assert!(!is_bound || holds, "{id} on {}, {lease:?}", placement.node);
    }
}

/// A node whose capacity has shrunk may already be over capacity, and existing volumes take no additional space.
fn no_entry_exceeds_node_capacity(state: &State, before: &State) {
    for (node, member) in &state.nodes {
        let has = member.info.as_ref().map_or(Resources::default(), |info| info.resources);
        let placed = state.used(*node);
        let had = before.used(*node);
        let disk_mib = state.placed_on(*node).map(|id| state.existing_volumes_mib(id, *node)).sum();
        let placed = placed.saturating_sub(Resources { disk_mib, ..Resources::default() });
        assert!(placed.fits_in(has) || placed.fits_in(had), "{placed:?} on {node}, which has {has:?} and had {had:?}");
    }
}

fn declared_instances_exist_and_others_are_stopping(state: &State) {
    for (name, vm) in &state.vms {
        assert!(vm.value().spec.instances(name).all(|id| state.instances.contains_key(&id)), "{name}");
    }
    for (id, instance) in &state.instances {
        if state.declaring_vm(id).is_none() {
            let is_stopping = instance.placement.as_ref().is_some_and(|placement| placement.stopping);
            assert!(is_stopping || instance.incoming_copy().is_some(), "{id}");
        }
    }
}

fn rows_match_state(fixture: &Fixture) {
    let rows = fixture.rows.iter().map(|((table, key), value)| (*table, key, value));
    assert_eq!(State::from_rows(rows).expect("rows read back"), fixture.state);
}
