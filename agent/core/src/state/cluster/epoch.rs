//! Cluster epochs: restarting the cluster on one node, from a survivor's data or from a backup.
//!
//! The other members' last entries are lost, so their workloads are unknown: one may run an instance that this state
//! places elsewhere or lacks. These members are *absent*. Nothing starts anywhere until each has returned and runs only
//! what is placed on it, or an operator has declared it dead.
//!
//! ```text
//!  begin_epoch ─▶ away ── Rejoin: a fresh Raft id ─▶ rejoined ── ReturnNode: its strays are stopped ─▶ a member
//!                   ├── ConfirmDead, if it is a primary ─▶ a dead member
//!                   └── RemoveNode{dead} ─▶ removed
//! ```
//!
//! A host that discards its data from an earlier epoch rejoins as the same node, identified by its key, with a fresh
//! Raft id if it becomes a server. It stays absent until it has stopped every instance that is not placed on it, and
//! every instance whose failover mode differs from its placement's. Proof that one kind stopped does not cover both.
//!
//! Earlier leases are void, so every node arms again. Each epoch has a random tag. If two hosts each begin an epoch,
//! they form two clusters whose members reject each other.

use std::collections::BTreeMap;

use blixard_model::command::{NewNode, Reply};
use blixard_model::refusal::Refusal;
use blixard_model::types::{Address, ClusterEpoch, Generation, NodeId, NodeName, NodeRole, RaftId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::state::rows::Dirty;
use crate::state::{ClusterEvent, EpochPhase, FailoverState, NodeEvent, NodeLiveness, State};

/// How an epoch other than the first began.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum EpochOrigin {
    /// From a surviving node's data.
    Recovered,
    /// From a backup.
    Restored,
}

/// The progress of a member of an earlier epoch in returning to the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Absence {
    /// The node has not rejoined and may be running anything.
    Away,
    /// The node has rejoined, but has not yet confirmed that it runs only what is placed on it.
    Rejoined,
}

/// The first node of a new epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum InitialNode<'a> {
    /// The member that owns the data. Its instances stay placed on it.
    Survivor(NodeId),
    /// A host that was not a member. With `replaces`, it takes the name of a member that is dead and whose volumes are
    /// lost.
    Newcomer { host: &'a NewNode, replaces: bool },
}

/// The reason why a new epoch cannot begin.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum BeginEpochError {
    #[error("the data contains no cluster")]
    NoCluster,
    #[error("host ID {node} is no longer a member of the cluster")]
    NotAMember { node: NodeId },
    #[error(
        "the name {name} is taken by a member at {address}; if nothing runs on that host any more, use --replace to \
         replace it with this host"
    )]
    NameTaken { name: NodeName, address: Address },
    #[error("{0}")]
    Refused(Refusal),
}

impl State {
    /// Begins a new epoch with one node, which gets a fresh Raft id and becomes the only server.
    ///
    /// No log entry does this; only the agent that rebuilds the node's data may call it. `tag` must be random.
    ///
    /// # Errors
    /// Fails if there is no cluster, the survivor is not a member, or the newcomer cannot be admitted.
    pub fn begin_epoch(
        &mut self,
        how: EpochOrigin,
        initial_node: InitialNode,
        tag: u32,
        at: Timestamp,
    ) -> Result<(NodeId, RaftId), BeginEpochError> {
        let cluster = self.cluster.as_mut().ok_or(BeginEpochError::NoCluster)?;
        // All other members get a certificate from the issuing CA when they rejoin, so a CA rotation need not continue.
        cluster.rotation = None;

        let first = match initial_node {
            InitialNode::Survivor(node) if self.nodes.contains_key(&node) => node,
            InitialNode::Survivor(node) => return Err(BeginEpochError::NotAMember { node }),
            InitialNode::Newcomer { host, replaces } => self.admit_newcomer(host, replaces, at)?,
        };

        let absent: BTreeMap<_, _> =
            self.nodes.keys().filter(|node| **node != first).map(|node| (*node, Absence::Away)).collect();
        for node in absent.keys() {
            if self.node_liveness(*node).is_none_or(|status| status.alive) {
                self.node_liveness.insert(*node, NodeLiveness { alive: false, since: at });
            }
        }

        for node in self.nodes.values_mut() {
            // The Raft group is new.
            node.raft = None;
            // Cancel removals: a node must not be dropped merely because nothing is known to run on it.
            node.leaving = false;
            // Leases are void: every node must arm again before automatic instances are placed on it.
            node.lease.phase = EpochPhase::Unarmed;
        }
        self.advance_generations(at);
        self.advance_choices(at);
        let raft = self.assign_raft_id(first);
        self.consistency_check = None;

        let cluster = self.cluster.as_mut().expect("the cluster was checked above");
        cluster.epoch = cluster.epoch.next(tag);
        cluster.epoch_origin = Some((how, at));
        cluster.absent = absent;
        cluster.failover_state = FailoverState::Enabled;
        cluster.shutdown = None;
        let epoch = cluster.epoch;

        // Lost entries may have changed any copy, migration or floating address, so their records cannot be trusted.
        self.invalidate_all_copies();
        self.forget_all_migrations();
        self.forget_floating();

        self.record_cluster_event(ClusterEvent::EpochStarted { how, epoch });
        self.commit_without_entry(at);
        Ok((first, raft))
    }

    /// Admits a host as the first node of a new epoch. With `replaces`, a member of the same name is removed as dead.
    fn admit_newcomer(&mut self, host: &NewNode, replaces: bool, at: Timestamp) -> Result<NodeId, BeginEpochError> {
        if let Some((node, member)) = self.node_named(&host.name) {
            if !replaces {
                return Err(BeginEpochError::NameTaken { name: host.name.clone(), address: member.address.clone() });
            }
            // No copy counts as current, so all volumes of the member are abandoned.
            self.invalidate_all_copies();
            self.abandon_volumes(node);
            self.release_dead_node(node, at);
        }

        match self.admit(host, at) {
            Ok(Reply::Admitted { node, .. }) => Ok(node),
            Ok(reply) => unreachable!("a new node is either admitted or refused: {reply:?}"),
            Err(refusal) => Err(BeginEpochError::Refused(refusal)),
        }
    }

    /// Completes changes that no log entry has made. The caller stores all rows.
    pub(in crate::state) fn commit_without_entry(&mut self, at: Timestamp) {
        self.commit_events(0, at);
        self.dirty = Dirty::default();
        self.rebuild_indexes();
    }

    /// Returns the members of an earlier epoch whose workloads are unknown. Nothing starts while there are any.
    pub fn absent(&self) -> &BTreeMap<NodeId, Absence> {
        const NOBODY: &BTreeMap<NodeId, Absence> = &BTreeMap::new();
        self.cluster.as_ref().map_or(NOBODY, |cluster| &cluster.absent)
    }

    /// Returns whether `node` is still in an earlier epoch. One that is confirmed dead no longer counts as absent.
    pub fn must_rejoin(&self, node: NodeId) -> bool {
        if let Some(absence) = self.absent().get(&node) {
            return *absence == Absence::Away;
        }
        let Some((_, began)) = self.cluster.as_ref().and_then(|cluster| cluster.epoch_origin) else { return false };
        self.may_rejoin_after_death(node) && self.node_liveness(node).is_some_and(|status| status.since <= began)
    }

    /// Readmits a member of an earlier epoch by the cluster secret, unless the member has a declared key.
    pub(in crate::state) fn rejoin_by_secret(
        &mut self,
        host: &NewNode,
        previous_epoch: ClusterEpoch,
    ) -> Result<Reply, Refusal> {
        self.check_undeclared(&host.name)?;
        self.rejoin(host, previous_epoch, |bound| bound)
    }

    /// Readmits a member of an earlier epoch that has discarded its data and presents the same key.
    ///
    /// The closure maps the role fixed by the member's earlier token to the fixed role from now on.
    pub(in crate::state) fn rejoin(
        &mut self,
        host: &NewNode,
        previous_epoch: ClusterEpoch,
        bound: impl FnOnce(Option<NodeRole>) -> Option<NodeRole>,
    ) -> Result<Reply, Refusal> {
        self.check_level(&host.name, host.understands)?;

        let cluster = self.cluster.as_ref().expect("this command is applied only after the bootstrap");
        let name = &host.name;
        let Some((node, _)) = self.node_named(name).filter(|(_, known)| known.key == host.key) else {
            return Err(Refusal::RejoinNotMember { node: name.clone() });
        };
        // The host may already have voted in this epoch, and has lost the record of its vote.
        if previous_epoch == cluster.epoch {
            return Err(Refusal::RejoinSameEpoch { node: name.clone(), epoch: previous_epoch });
        }
        let absence = match cluster.absent.get(&node) {
            Some(absence) => *absence,
            None if self.may_rejoin_after_death(node) => Absence::Away,
            None => return Err(Refusal::AlreadyRejoined { node: name.clone() }),
        };

        let member = self.node_mut(node)?;
        member.address.clone_from(&host.address);
        member.token_role = bound(member.token_role);
        let role = member.token_role.unwrap_or(host.role);
        member.supported_level = host.understands;
        member.role = role;
        member.raft = None;
        let raft = self.needs_server(role).then(|| self.assign_raft_id(node));

        self.set_absence(node, Some(Absence::Rejoined));
        if absence == Absence::Away {
            self.record_node_event(node, NodeEvent::Rejoined);
        }
        Ok(Reply::Admitted { node, raft })
    }

    /// Records that a rejoined node runs only what is placed on it.
    pub(in crate::state) fn return_node(&mut self, node: NodeId, at: Timestamp) -> Result<Reply, Refusal> {
        self.member(node)?;
        if self.absent().get(&node) == Some(&Absence::Away) {
            return Err(Refusal::NotRejoined { node: self.node_ref(node) });
        }
        self.adopt_newer_volumes(at);
        self.set_absence(node, None);
        Ok(Reply::Done)
    }

    pub(in crate::state) fn set_absence(&mut self, node: NodeId, absence: Option<Absence>) {
        let cluster = self.cluster.as_mut().expect("this command is applied only after the bootstrap");
        let before = match absence {
            Some(absence) => cluster.absent.insert(node, absence),
            None => cluster.absent.remove(&node),
        };
        self.dirty.cluster |= before != absence;
    }

    /// Refuses to start anything while an absent member may be running it.
    pub(in crate::state) fn check_none_absent(&self) -> Result<(), Refusal> {
        match self.absent().keys().next() {
            Some(node) => Err(Refusal::NodeAbsent { node: self.node_ref(*node) }),
            None => Ok(()),
        }
    }

    /// Raises all generations to the current time in seconds, so that later placements reuse no generation, not even
    /// one from a lost entry. Otherwise a host would apply its record of an earlier placement to the new one, in
    /// particular that the instance was permanently stopped.
    fn advance_generations(&mut self, at: Timestamp) {
        let floor = self.counters.generation_floor.max(Generation(at.0 / 1000));
        self.counters.generation_floor = floor;
        for instance in self.instances.values_mut() {
            instance.generation = instance.generation.max(floor);
        }
    }

    fn assign_raft_id(&mut self, node: NodeId) -> RaftId {
        let raft = self.allocate_raft_id();
        self.dirty.nodes.insert(node);
        self.nodes.get_mut(&node).expect("only members are assigned a raft id").raft = Some(raft);
        raft
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::command::{Command, InstancePhase, TaskSpec};
    use blixard_model::manifest::VmSpec;
    use blixard_model::service::ServiceReport;
    use blixard_model::types::{BootTime, Hash, Resources, TaskId, TokenId};
    use blixard_model::unit::Observed;

    use super::*;
    use crate::lease::Grants;
    use crate::reconcile::{KnownAttempts, reconcile};
    use crate::schedule::schedule;
    use crate::state::tests::{Fixture, TAG, assert_refused, id, new_node, vm};

    const HERE: NodeId = NodeId(1);

    const FIRST: ClusterEpoch = ClusterEpoch::FIRST;

    fn rejoin(node: u64, previous_epoch: ClusterEpoch) -> Command {
        Command::Rejoin { host: new_node(node), was_in: previous_epoch }
    }

    fn remove_dead(node: u64) -> Command {
        Command::RemoveNode { node: NodeId(node), dead: true, abandon_volumes: false }
    }

    #[track_caller]
    /// Returns three nodes recovered on the first, with an instance on each of two nodes and one unplaced instance.
    fn recovered() -> Fixture {
        let mut fixture = Fixture::of_nodes(3);
        fixture.declare(&[("web", vm("web", 2))]);
        fixture.settle();
        fixture.report("web-0", InstancePhase::Running);
        fixture.declare(&[("web", vm("web", 3))]);
        let request = Resources { cpus: 1, memory_mib: 1, disk_mib: 0 };
        fixture.propose(Command::RunTask(TaskSpec::new(vec!["true".to_owned()], request)));
        assert_eq!(fixture.begin_epoch(InitialNode::Survivor(HERE)), Ok((HERE, RaftId(4))));
        fixture
    }

    fn starts(fixture: &Fixture) -> usize {
        let observed = Observed { armed: Some(fixture.state.nodes()[&HERE].lease.epoch), ..Observed::default() };
        reconcile(HERE, &fixture.state, &observed, &KnownAttempts::default()).len()
    }

    #[test]
    fn a_survivor_begins_the_next_epoch_alone_and_the_others_are_away() {
        let fixture = recovered();
        let cluster = fixture.state.cluster().unwrap();
        assert_eq!((cluster.epoch, cluster.epoch_origin.unwrap().0), (FIRST.next(TAG), EpochOrigin::Recovered));
        assert_eq!(*fixture.state.absent(), [(NodeId(2), Absence::Away), (NodeId(3), Absence::Away)].into());
        let alive = |node| fixture.state.node_liveness(NodeId(node)).unwrap().alive;
        assert_eq!([1, 2, 3].map(alive), [true, false, false]);
        assert_eq!(["web-0", "web-1", "web-2"].map(|id| fixture.node_of(id)), [Some(1), Some(2), None]);
    }

    #[test]
    fn nothing_starts_while_an_absent_member_may_run_it() {
        let mut fixture = recovered();
        let place = Command::Place { instance: id("web-2"), node: HERE, generation: Generation(1) };
        assert_refused(&fixture.decide(place), &["the VMs on host node2 are unknown"]);
        assert_refused(&fixture.decide(Command::PlaceTask { task: TaskId(1), node: HERE }), &["the VMs on host node2"]);
        assert_eq!((schedule(&fixture.state, fixture.later()), starts(&fixture)), (vec![], 0));
        assert_eq!(fixture.propose(remove_dead(2)), Reply::Done);
        assert_eq!((schedule(&fixture.state, fixture.later()), starts(&fixture)), (vec![], 0), "the third may run it");
        assert_eq!(fixture.propose(remove_dead(3)), Reply::Done);
        assert_eq!(starts(&fixture), 1);
        fixture.settle();
        assert_eq!(["web-0", "web-1", "web-2"].map(|id| fixture.node_of(id)), [Some(1); 3]);
        assert_eq!(fixture.state.tasks()[&TaskId(1)].node, Some(HERE));
    }

    #[test]
    fn placements_in_a_new_epoch_reuse_no_generation() {
        let mut fixture = Fixture::of_nodes(1);
        fixture.declare(&[("web", vm("web", 1))]);
        fixture.settle();
        let began = fixture.index;
        fixture.begin_epoch(InitialNode::Survivor(HERE)).unwrap();
        let generation = |fixture: &Fixture, id| fixture.placement(id).unwrap().unit.generation.0;
        assert_eq!(generation(&fixture, "web-0"), 1, "the VM keeps running");
        fixture.declare(&[("web", vm("other", 1)), ("db", vm("db", 1))]);
        fixture.settle();
        assert_eq!(["web-0", "db-0"].map(|id| generation(&fixture, id)), [began + 1; 2]);
    }

    #[test]
    fn an_undeclared_instance_is_stopped_even_while_members_are_absent() {
        let mut fixture = recovered();
        fixture.declare(&[]);
        assert!(fixture.placement("web-0").unwrap().stopping);
        fixture.report("web-0", InstancePhase::Stopped);
        assert_eq!(fixture.placement("web-0"), None);
    }

    #[test]
    fn a_rejoined_node_returns_only_without_floating_addresses() {
        let node = NodeId(2);
        let mut fixture = recovered();
        fixture.propose(rejoin(2, FIRST));
        let state = &mut fixture.state;
        let is_rejected = [Some([192, 0, 2, 80].into()), None].map(|held| {
            let report = ServiceReport { held: held.into_iter().collect(), ..ServiceReport::default() };
            state.nodes.get_mut(&node).unwrap().info.as_mut().unwrap().services = Some(Box::new(report));
            Grants::default().rejection_reason(state, &Command::ReturnNode { node }, BootTime(0)).is_some()
        });
        assert_eq!(is_rejected, [true, false]);
    }

    #[test]
    fn a_rejoining_node_keeps_its_id_gets_a_fresh_raft_id_and_returns_once_its_strays_stop() {
        let mut fixture = recovered();
        assert_refused(&fixture.propose(Command::ReturnNode { node: NodeId(2) }), &["has not rejoined"]);
        assert_eq!(fixture.propose(rejoin(2, FIRST)), Reply::Admitted { node: NodeId(2), raft: Some(RaftId(5)) });
        assert_eq!(fixture.state.absent()[&NodeId(2)], Absence::Rejoined);
        assert_eq!(
            fixture.propose(rejoin(2, FIRST)),
            Reply::Admitted { node: NodeId(2), raft: Some(RaftId(6)) },
            "the request is idempotent"
        );
        assert_eq!(schedule(&fixture.state, fixture.later()), []);
        assert_eq!(fixture.propose(Command::ReturnNode { node: NodeId(2) }), Reply::Done);
        assert_eq!(fixture.state.absent().keys().collect::<Vec<_>>(), [&NodeId(3)]);
        assert_eq!(fixture.node_of("web-1"), Some(2), "the node keeps its placements");
        assert_eq!(
            fixture.propose(Command::ReturnNode { node: NodeId(2) }),
            Reply::Done,
            "a repeated return is accepted"
        );
        assert_refused(&fixture.propose(rejoin(2, FIRST)), &["node2 has already rejoined the cluster"]);
    }

    #[test]
    fn a_node_rejoins_with_the_role_fixed_by_its_token() {
        let mut fixture = Fixture::of_nodes(1);
        let token = TokenId(7);
        let secret = Hash::of(b"secret");
        fixture.propose(Command::CreateToken { token, secret, ttl_ms: 3_600_000, role: Some(NodeRole::Worker) });
        let expires = fixture.state.tokens()[&token].expires;
        let host = new_node(2);
        fixture.propose(Command::RedeemToken { token, secret, expires, host, was_in: None });
        fixture.begin_epoch(InitialNode::Survivor(HERE)).unwrap();
        assert_eq!(fixture.propose(rejoin(2, FIRST)), Reply::Admitted { node: NodeId(2), raft: None });
    }

    #[test]
    fn rejoin_is_refused_for_the_current_epoch_another_key_or_a_non_member() {
        let mut fixture = recovered();
        assert_refused(&fixture.propose(rejoin(2, FIRST.next(TAG))), &["the current cluster epoch"]);
        let elsewhere = fixture.clone().propose(rejoin(2, FIRST.next(TAG + 1)));
        assert_eq!(
            elsewhere,
            Reply::Admitted { node: NodeId(2), raft: Some(RaftId(5)) },
            "the node started over on another host"
        );
        let host = NewNode { key: Hash::of(b"another key"), ..new_node(2) };
        assert_refused(&fixture.propose(Command::Rejoin { host, was_in: FIRST }), &["is no longer a member"]);
        fixture.propose(remove_dead(2));
        assert_refused(&fixture.propose(rejoin(2, FIRST)), &["is no longer a member"]);
    }

    #[test]
    fn an_absent_node_can_only_be_removed_as_dead() {
        let mut fixture = Fixture::of_nodes(2);
        let remove = Command::RemoveNode { node: NodeId(2), dead: false, abandon_volumes: false };
        assert_eq!(fixture.propose(remove.clone()), Reply::Done);
        fixture.begin_epoch(InitialNode::Survivor(HERE)).unwrap();
        assert_eq!(fixture.state.removable_nodes().next(), None, "the node was being removed");
        assert_refused(&fixture.propose(remove), &["node2", "rejoin", "--dead"]);
        assert_eq!(fixture.propose(remove_dead(2)), Reply::Done);
        assert!(fixture.state.absent().is_empty());
    }

    #[test]
    fn a_newcomer_takes_a_members_name_only_when_replacing_it() {
        let mut fixture = Fixture::of_nodes(2);
        fixture.declare(&[("web", VmSpec { disk_mib: 10, ..vm("web", 2) })]);
        fixture.settle();
        let host = NewNode { key: Hash::of(b"another key"), ..new_node(2) };
        let newcomer = |replaces| InitialNode::Newcomer { host: &host, replaces };
        let taken = fixture.begin_epoch(newcomer(false)).unwrap_err().to_string();
        assert!(taken.contains("node2 is taken by a member at 10.0.0.2"), "{taken}");
        assert_eq!(fixture.begin_epoch(newcomer(true)), Ok((NodeId(3), RaftId(4))));
        assert_eq!(fixture.state.absent().keys().collect::<Vec<_>>(), [&NodeId(1)]);
        assert_eq!((fixture.node_of("web-0"), fixture.node_of("web-1")), (Some(1), None));
        assert_eq!(fixture.state.volumes_on(&id("web-1")), None);
    }

    #[test]
    fn a_new_epoch_requires_a_cluster_and_a_valid_first_node() {
        let mut fixture = Fixture::default();
        assert_eq!(fixture.begin_epoch(InitialNode::Survivor(HERE)), Err(BeginEpochError::NoCluster));
        let mut fixture = Fixture::of_nodes(1);
        let nobody = fixture.begin_epoch(InitialNode::Survivor(NodeId(2)));
        assert_eq!(nobody, Err(BeginEpochError::NotAMember { node: NodeId(2) }));
        let host = NewNode { understands: blixard_model::types::Level(0), ..new_node(3) };
        let old = fixture.begin_epoch(InitialNode::Newcomer { host: &host, replaces: false });
        assert!(matches!(old, Err(BeginEpochError::Refused(Refusal::AgentTooOld { .. }))));
    }
}
