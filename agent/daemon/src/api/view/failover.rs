//! Describes what happens to instances when their nodes are lost.

use blixard_core::lease::failover_wait;
use blixard_core::state::{CachedState, EpochPhase, FailoverState, ManualFailoverReason, Node, Placement, State};
use blixard_model::manifest::VmSpec;
use blixard_model::types::{Failover, InstanceId, Need, NodeId};
use blixard_proto::api::{self as proto, Problem};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_proto::state::{LeaseState, copy_date};

use super::observations::Observations;
use super::standbys::accept_command;
use super::surviving_copies::safe_step_on;
use super::suspension;

/// Returns the state of a node's lease.
pub fn lease(member: &Node) -> LeaseState {
    match member.lease.phase {
        EpochPhase::ConfirmedDead => LeaseState::Dead,
        EpochPhase::Armed(_) => LeaseState::Armed,
        EpochPhase::Fenced => LeaseState::Fenced,
        _ if member.info.as_ref().is_some_and(|info| info.no_fence.is_some()) => LeaseState::NoFence,
        EpochPhase::Unarmed | EpochPhase::Rebooted(_) => LeaseState::Unarmed,
    }
}

/// Returns the label for the cluster's failover state.
pub fn status_label(state: &State) -> &'static str {
    match state.failover_state() {
        FailoverState::Enabled => "free",
        FailoverState::Frozen { .. } => "frozen",
        FailoverState::Resumed => "resumed",
    }
}

/// Returns a problem, with the remedy, if failover is frozen.
pub fn frozen(state: &State) -> Option<Problem> {
    matches!(state.failover_state(), FailoverState::Frozen { .. }).then(|| {
        Problem::new(
            ProblemCode::FailoverFrozen,
            Subject::Cluster,
            "failover is frozen, because more than a third of the hosts are unreachable",
            "check the network; failover resumes when enough hosts return, or immediately after `blixard cluster resume`",
        )
    })
}

/// Returns a problem for each reachable node that cannot arm its fence, except for witnesses. If no node can, the
/// cluster uses only manual failover and there is no problem.
pub fn unfenced(state: &State, nodes: &[proto::Node]) -> impl Iterator<Item = Problem> {
    let why = |node: &proto::Node| Some(node.worker.as_ref()?.no_fence.clone()).filter(|why| !why.is_empty());
    let answering = nodes.iter().filter(|node| node.alive && state.has_fence() && !state.is_witness(NodeId(node.id)));
    answering.filter_map(move |node| {
        let name = &node.name;
        Some(Problem::new(
            ProblemCode::FenceUnavailable,
            Subject::Host(name),
            format!("host {name} has no fence, so it cannot run VMs with automatic failover: {}", why(node)?),
            format!("see `journalctl -u blixard-fence` on {name}"),
        ))
    })
}

/// Returns a notice for an instance that was placed before it could have automatic failover, as in a smaller cluster.
///
/// Its host must have a lease, because the instance could otherwise not start there again.
pub fn awaited_restart(state: &CachedState<'_>, id: &InstanceId) -> Option<Problem> {
    let placement = state.running_placement(id)?;
    if placement.unit.failover == Failover::Automatic || placement.is_finished() || state.runs_everywhere(&id.vm) {
        return None;
    }
    let spec = state.desired_spec(id)?;
    let has_lease = state.is_alive(placement.node) && state.nodes().get(&placement.node)?.lease.arming().is_some();
    (has_lease && state.failover(&spec) == Failover::Automatic).then(|| {
        Problem::new(
            ProblemCode::FailoverNeedsRestart,
            Subject::Instance(&id.to_string()),
            format!("{id} was started with manual failover, and gets automatic failover only after a restart"),
            format!("run `blixard vm restart {id}` when convenient"),
        )
    })
}

/// Returns whether an instance is known to have stopped permanently on its unreachable node.
pub fn is_known_stopped(state: &State, placement: &Placement) -> bool {
    let phase = state.nodes().get(&placement.node).map(|node| node.lease.phase);
    match phase {
        Some(EpochPhase::ConfirmedDead) => true,
        Some(EpochPhase::Fenced) => placement.unit.failover == Failover::Automatic,
        _ => false,
    }
}

/// Returns the reason for the `unknown` state: the node is unreachable, and what the instance is waiting for.
pub fn unknown(state: &State, seen: &Observations, id: &InstanceId, placement: &Placement) -> String {
    let node = state.name_of(placement.node);
    let may_run = format!("{node} is unreachable, so the instance may still be running there");
    let standby = state.failover_standby(id).filter(|standby| standby.copy.is_current());
    match (placement.unit.failover, state.failover_state()) {
        (Failover::Manual, _) if placement.constraints.host.is_some() => {
            format!("{may_run}; it is pinned to {node}, so it waits for that host")
        }
        (_, _) if state.volumes_on(id).is_some() && standby.is_none() => {
            format!(
                "{may_run}; it waits for {node}, which has its volumes; if {node} is lost, see `blixard explain {id}`"
            )
        }
        _ if seen.lacks_quorum => format!("{may_run}; nothing fails over without a quorum"),
        (Failover::Manual, _) if Need::mount_point(&placement.constraints.needs).is_some() => {
            format!(
                "{may_run} and write to its shared storage; power {node} off, then run `blixard node confirm-dead {node}`"
            )
        }
        (Failover::Manual, _) => {
            format!("{may_run}; if {node} is dead, run `blixard node confirm-dead {node}`")
        }
        (Failover::Automatic, FailoverState::Frozen { .. }) => format!("{may_run}; failover is frozen"),
        (Failover::Automatic, _) => format!("{may_run} until its lease expires"),
    }
}

/// Returns the failover mode that an instance is placed with, or would be placed with.
pub fn failover(state: &State, placement: Option<&Placement>, spec: Option<&VmSpec>) -> Option<Failover> {
    placement.map(|placement| placement.unit.failover).or_else(|| Some(state.failover(spec?)))
}

/// Describes an instance's failover: what happens when its node is lost, why, and at what cost.
pub fn explained(state: &State, id: &InstanceId, placement: Option<&Placement>, spec: Option<&VmSpec>) -> String {
    let mode = explained_mode(state, id, placement, spec);
    if !spec.is_some_and(|spec| spec.volumes.is_replicated()) {
        return mode;
    }
    let Some(standby) = state.failover_standby(id) else {
        return format!("{mode}. That requires an in-sync copy of its volumes, and it has no standby yet");
    };
    let host = state.name_of(standby.node);
    match standby.complete_at {
        _ if standby.copy.is_current() => {
            let condition = unmet_needs(state, id, standby.node).map(|needs| format!(", once {host} provides {needs}"));
            format!("{mode}. It then starts on its standby {host}, with its volumes{}", condition.unwrap_or_default())
        }
        None => format!("{mode}. Until its copy on {host} is in sync, it waits for its host instead"),
        Some(at) => format!(
            "{mode}. Until its copy on {host} is in sync, it waits for its host instead, unless an operator accepts \
             the copy of {} with {}",
            copy_date(at.0),
            accept_command(id, at)
        ),
    }
}

/// Names what a running instance needs to start again, and `node` lacks.
pub fn unmet_needs(state: &State, id: &InstanceId, node: NodeId) -> Option<String> {
    let provided = &state.nodes().get(&node)?.info.as_ref()?.capabilities;
    let needs = &state.running_placement(id)?.constraints.needs;
    let unmet: Vec<_> = needs.iter().filter(|need| !provided.contains(*need)).map(ToString::to_string).collect();
    (!unmet.is_empty()).then(|| unmet.join(", "))
}

/// Describes an instance's failover mode, apart from what depends on its standby.
fn explained_mode(state: &State, id: &InstanceId, placement: Option<&Placement>, spec: Option<&VmSpec>) -> String {
    let manual_cause = spec.and_then(|spec| state.manual_failover_reason(spec));
    match failover(state, placement, spec) {
        None => String::new(),
        Some(Failover::Automatic) => explain_automatic(state, placement, spec, manual_cause),
        Some(Failover::Manual) if manual_cause == Some(ManualFailoverReason::Pinned) => {
            format!("no failover, {}: if that host is lost, the instance does not start elsewhere", pinned(spec))
        }
        Some(Failover::Manual) if spec.is_some_and(|spec| spec.disk_mib > 0 && !spec.volumes.is_replicated()) => {
            explain_local_volumes(state, id)
        }
        Some(Failover::Manual) => {
            let why = match manual_cause {
                Some(cause) => manual_reason(cause),
                None if placement.is_some() && spec.is_some() => {
                    "until its next placement, which `blixard vm restart` triggers".to_owned()
                }
                None => "as set at placement".to_owned(),
            };
            let node = placement.and_then(|placement| state.nodes().get(&placement.node));
            let name = node.map_or("HOST", |node| node.name.as_str());
            format!(
                "manual failover, {why}: if its host is unreachable, the instance keeps running and starts elsewhere \
                 only after an operator confirms that the host is dead (`blixard node confirm-dead {name}`)"
            )
        }
    }
}

/// Describes automatic failover. With a `manual_cause`, the next placement makes the failover manual.
fn explain_automatic(
    state: &State,
    placement: Option<&Placement>,
    spec: Option<&VmSpec>,
    manual_cause: Option<ManualFailoverReason>,
) -> String {
    let arming = placement.and_then(|placed| state.nodes().get(&placed.node)?.lease.arming());
    let terms = arming.map_or(state.settings().lease, |arming| arming.terms);
    let lease = terms.lease().as_secs_f64();
    let wait = placement.map_or(terms.wait(), |placed| failover_wait(state, placed.node, terms)).as_secs_f64();

    let later = match manual_cause {
        Some(cause) => format!("; failover becomes manual at its next placement, {}", manual_reason(cause)),
        None => String::new(),
    };
    if manual_cause == Some(ManualFailoverReason::Pinned) {
        return format!(
            "no failover, {}: if that host is unreachable for {lease} s, the instance is stopped and waits \
             for the host{later}",
            pinned(spec)
        );
    }

    let summary = format!(
        "automatic failover: if its host is unreachable for {lease} s, the instance is stopped there and starts \
         elsewhere after {wait} s{later}"
    );
    let Some(placement) = placement else { return summary };
    match suspension::limit_seconds(state, placement.node) {
        Ok(limit) => format!(
            "{summary}. It is suspended first, and resumes with its memory if the host returns within {limit} s and \
             nothing has failed over, as after a loss of the quorum"
        ),
        Err(why) => format!("{summary}. It is killed without being suspended first, because {why}"),
    }
}

/// Describes the manual failover of an instance whose volumes are not replicated.
fn explain_local_volumes(state: &State, id: &InstanceId) -> String {
    let primary = state.volumes_on(id);
    let name = primary.map_or_else(|| "HOST".to_owned(), |node| state.name_of(node));
    let otherwise = match primary.and_then(|node| safe_step_on(state, node)) {
        Some(step) => format!(". {step}"),
        None => format!(
            ", or start all of its VMs with empty volumes with `blixard node confirm-dead {name} --abandon-volumes`"
        ),
    };
    format!(
        "manual failover, {}: if that host is unreachable, the instance waits for it. If the host is lost for \
         good, restore a backup elsewhere with `blixard node confirm-dead {name} && blixard volume restore \
         {id} --restart --on HOST`{otherwise}",
        manual_reason(ManualFailoverReason::LocalState)
    )
}

/// Explains why an instance is pinned, listing the host resources that tie it to its node.
fn pinned(spec: Option<&VmSpec>) -> String {
    match spec.map(|spec| spec.uses.join(", ")) {
        Some(used) if !used.is_empty() => format!("because it uses resources of one host ({used})"),
        _ => manual_reason(ManualFailoverReason::Pinned),
    }
}

pub(super) fn manual_reason(why: ManualFailoverReason) -> String {
    match why {
        ManualFailoverReason::Declared => "as declared".to_owned(),
        ManualFailoverReason::LocalState => "because its volumes are on one host".to_owned(),
        ManualFailoverReason::SharedStorage => {
            "because a host that is not powered off may still write to its shared storage (see sharedStorage.fencing)"
                .to_owned()
        }
        ManualFailoverReason::Pinned => "because it is pinned to one host".to_owned(),
        ManualFailoverReason::FewServers { servers } => {
            format!(
                "because there are fewer than 3 servers ({servers}), so the loss of one server would stop it on \
                 every host"
            )
        }
        ManualFailoverReason::NoFence => "because no host has a fence (`blixard node show HOST` shows why)".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use blixard_model::command::{Command, InstancePhase, LogEntry, NewNode, NodeInfo, VmReport};
    use blixard_model::types::{
        ClusterId, Exit, Generation, Hash, Hypervisor, Level, NodeEpoch, NodeId, NodeRole, Nonce, Resources,
        RestartPolicy, Term, Timestamp,
    };

    use super::*;

    /// A state and the index of its last entry.
    struct Cluster(State, u64);

    impl Cluster {
        /// Creates a cluster of `servers` nodes, which are armed if `fence` is set.
        fn of(servers: u64, fence: bool) -> Self {
            let mut cluster = Self(State::default(), 0);
            for id in 1..=servers {
                let first = NewNode {
                    name: format!("node{id}").parse().unwrap(),
                    address: "127.0.0.1:1".parse().unwrap(),
                    key: Hash::of(&id.to_be_bytes()),
                    understands: Level(1),
                    role: NodeRole::Auto,
                };
                let address = first.address.clone();
                let node = NodeId(id);
                let cluster_id = ClusterId::from_bytes([7; 16]);
                let ca_certificate = vec![1];
                let sealed_ca_key = vec![2];
                cluster.apply(if id == 1 {
                    Command::Bootstrap { cluster: cluster_id, ca_certificate, sealed_ca_key, first, listed_servers: 1 }
                } else {
                    Command::Admit(first)
                });
                let resources = Resources { cpus: 4, memory_mib: 4096, disk_mib: 4096 };
                let hypervisors = vec![Hypervisor::Qemu];
                let no_fence = (!fence).then(|| "it has none".to_owned());
                let info = NodeInfo { hypervisors, no_fence, ..NodeInfo::new(resources, "x86_64-linux") };
                let understands = Level(1);
                let role = NodeRole::Auto;
                let secrets = None;
                cluster.apply(Command::RegisterNode {
                    node,
                    address,
                    understands,
                    role,
                    info,
                    secrets,
                    boot: Hash::of(b"a boot"),
                });
                if fence {
                    let expected = NodeEpoch(0);
                    let nonce = Nonce([1; 16]);
                    cluster.apply(Command::Arm { node, expected, nonce, machine: None });
                }
            }
            cluster
        }

        #[track_caller]
        fn apply(&mut self, command: Command) {
            self.1 += 1;
            let decided_in = command.is_decision().then_some(Term(1));
            let entry = LogEntry { at: Timestamp(self.1), decided_in, request: None, command };
            let reply = self.0.apply(self.1, Term(1), &entry).answer.reply;
            assert!(reply.refusal().is_none(), "{reply:?}");
        }

        fn declare(&mut self, spec: VmSpec) {
            self.apply(Command::PutVm { name: "web".parse().unwrap(), spec, running: true, must: None });
        }

        /// Declares the VM and runs it on node `on`.
        fn running(&mut self, spec: VmSpec, on: u64) {
            self.declare(spec);
            let node = NodeId(on);
            let generation = Generation(1);
            self.apply(Command::Place { instance: "web-0".parse().unwrap(), node, generation });
            self.report(InstancePhase::Running);
        }

        fn report(&mut self, phase: InstancePhase) {
            let instance = "web-0".parse().unwrap();
            let generation = Generation(1);
            let report = VmReport {
                instance,
                generation,
                phase,
                restarts: 0,
                message: String::new(),
                ends: 0,
                last_exit: None,
                mobility: None,
                finding: None,
            };
            let node = self.placement().unwrap().node;
            self.apply(Command::Report { node, vms: vec![report], tasks: vec![] });
        }

        fn placement(&self) -> Option<&Placement> {
            self.0.instances()[&"web-0".parse().unwrap()].placement.as_deref()
        }

        fn explained(&self) -> String {
            let spec = self.0.vm(&"web".parse().unwrap()).map(|vm| vm.spec);
            explained(&self.0, &"web-0".parse().unwrap(), self.placement(), spec.as_ref())
        }

        /// Returns the instance's displayed state and reason.
        fn shown(&self) -> (String, String) {
            let mut all = Vec::new();
            crate::api::view::explain(&self.0, &<_>::default(), &[].into(), "web", &mut all);
            let shown = all.remove(0).instance.unwrap();
            (shown.state, shown.reason)
        }
    }

    fn spec() -> VmSpec {
        VmSpec { restart: RestartPolicy::Never, ..super::super::instances::tests::spec("web", 1) }
    }

    fn manual() -> VmSpec {
        VmSpec { failover: Failover::Manual, ..spec() }
    }

    #[test]
    fn explain_describes_the_failover_mode_and_its_cause() {
        let mut cluster = Cluster::of(3, true);
        cluster.declare(spec());
        let automatic = "automatic failover: if its host is unreachable for 10 s, the instance is stopped there and \
             starts elsewhere after 17.8 s";
        assert_eq!(cluster.explained(), automatic);
        cluster.declare(manual());
        let told = cluster.explained();
        assert!(told.starts_with("manual failover, as declared: "), "{told}");
        assert!(told.ends_with("(`blixard node confirm-dead HOST`)"), "{told}");
        cluster.declare(VmSpec { host: Some("node2".parse().unwrap()), ..spec() });
        assert!(cluster.explained().starts_with("no failover, because it is pinned to one host"));
        let uses = ["/persist/git", "the interface eth0"].map(str::to_owned).into();
        cluster.declare(VmSpec { host: Some("node2".parse().unwrap()), uses, ..spec() });
        let told = cluster.explained();
        assert!(
            told.contains("because it uses resources of one host (/persist/git, the interface eth0): if"),
            "{told}"
        );
        cluster.running(spec(), 2);
        let killed = "It is killed without being suspended first, because ";
        assert!(cluster.explained().starts_with(&format!("{automatic}. {killed}")), "{}", cluster.explained());
        cluster.declare(manual());
        let later = format!("{automatic}; failover becomes manual at its next placement, as declared. {killed}");
        assert!(cluster.explained().starts_with(&later), "{}", cluster.explained());
        for (mut cluster, why) in [
            (
                Cluster::of(1, true),
                "because there are fewer than 3 servers (1), so the loss of one server would stop it on every host",
            ),
            (Cluster::of(3, false), "because no host has a fence (`blixard node show HOST` shows why)"),
        ] {
            cluster.running(spec(), 1);
            let told = cluster.explained();
            assert!(told.starts_with(&format!("manual failover, {why}: ")), "{told}");
            assert!(told.ends_with("(`blixard node confirm-dead node1`)"), "{told}");
        }
        let mut cluster = Cluster::of(3, true);
        cluster.running(manual(), 1);
        cluster.declare(spec());
        let told = cluster.explained();
        assert!(
            told.starts_with("manual failover, until its next placement, which `blixard vm restart` triggers: "),
            "{told}"
        );
        cluster.apply(Command::RemoveVm { name: "web".parse().unwrap() });
        assert!(cluster.explained().starts_with("manual failover, as set at placement: "));
    }

    #[test]
    fn a_lost_host_says_what_happens_without_an_operator_and_when() {
        for (spec, expected) in [
            (spec(), "the failover of 1 VM begins automatically about 18 s after the loss"),
            (manual(), "1 VM will wait for the host"),
        ] {
            let mut cluster = Cluster::of(3, true);
            cluster.running(spec, 1);
            assert_eq!(super::super::lost_host::outlook(&cluster.0, NodeId(1)), [expected]);
        }
    }

    #[test]
    fn an_instance_on_an_unreachable_node_shows_what_it_waits_for() {
        let mark_unreachable = Command::SetNodeAlive { node: NodeId(1), alive: false };
        let mut cluster = Cluster::of(3, true);
        cluster.running(manual(), 1);
        cluster.apply(mark_unreachable.clone());
        let (state, reason) = cluster.shown();
        assert_eq!(state, "unknown");
        assert!(reason.ends_with("if node1 is dead, run `blixard node confirm-dead node1`"), "{reason}");

        let mut cluster = Cluster::of(3, true);
        cluster.running(spec(), 1);
        cluster.apply(mark_unreachable);
        let (state, reason) = cluster.shown();
        assert!(state == "unknown" && reason.ends_with("until its lease expires"), "{reason}");
        assert_eq!((status_label(&cluster.0), frozen(&cluster.0)), ("free", None));
        cluster.apply(Command::SetFailoverFrozen { is_frozen: true });
        assert!(cluster.shown().1.ends_with("; failover is frozen"));
        let problem = frozen(&cluster.0).unwrap().line();
        assert!(status_label(&cluster.0) == "frozen" && problem.contains("`blixard cluster resume`"), "{problem}");
        cluster.apply(Command::ResumeFailover);
        assert_eq!((status_label(&cluster.0), frozen(&cluster.0)), ("resumed", None));
    }

    #[test]
    fn confirming_the_host_dead_is_not_the_advice_for_an_instance_that_is_tied_to_it() {
        let mut cluster = Cluster::of(3, true);
        cluster.running(VmSpec { disk_mib: 1, ..spec() }, 1);
        cluster.apply(Command::SetNodeAlive { node: NodeId(1), alive: false });
        let (_, reason) = cluster.shown();
        assert!(reason.contains("it waits for node1") && !reason.contains("confirm-dead"), "{reason}");
        cluster.apply(Command::ConfirmDead { node: NodeId(1), abandon_volumes: false });
        let told = cluster.explained();
        let commands: Vec<_> = told.split('`').skip(1).step_by(2).collect();
        let restore = "blixard node confirm-dead node1 && blixard volume restore web-0 --restart --on HOST";
        assert_eq!(commands, [restore, "blixard node confirm-dead node1 --abandon-volumes"]);
    }

    #[test]
    fn an_exited_instance_on_a_fenced_node_is_not_unknown() {
        for (spec, shown) in [(spec(), "stopped"), (manual(), "unknown")] {
            let mut cluster = Cluster::of(3, true);
            cluster.running(spec, 1);
            cluster.report(InstancePhase::Ended(Exit::Exited(0)));
            cluster.apply(Command::SetNodeAlive { node: NodeId(1), alive: false });
            assert_eq!(cluster.shown().0, "unknown");
            cluster.apply(Command::Fence { node: NodeId(1), epoch: NodeEpoch(1) });
            assert_eq!(cluster.shown().0, shown);
            cluster.apply(Command::ConfirmDead { node: NodeId(1), abandon_volumes: false });
            assert_eq!(cluster.shown().0, "stopped");
        }
    }

    #[test]
    fn a_missing_fence_is_a_problem_only_if_another_node_has_one() {
        let shown = |why: &str| {
            let worker = proto::Worker { no_fence: why.to_owned(), ..proto::Worker::default() };
            proto::Node { name: "node3".to_owned(), alive: true, worker: Some(worker), ..proto::Node::default() }
        };
        let problems = |fence, why| unfenced(&Cluster::of(3, fence).0, &[shown(why)]).collect::<Vec<_>>();
        assert!(problems(false, "it is a VM").is_empty() && problems(true, "").is_empty());
        let [problem] = problems(true, "it is a VM").try_into().unwrap();
        assert!(problem.message.starts_with("host node3 ") && problem.message.ends_with(": it is a VM"), "{problem:?}");
    }

    #[test]
    fn a_witness_needs_no_fence() {
        let mut cluster = Cluster::of(3, true);
        cluster.apply(Command::RegisterNode {
            node: NodeId(3),
            address: "127.0.0.1:1".parse().unwrap(),
            understands: Level(1),
            role: NodeRole::Auto,
            info: NodeInfo::new(Resources::default(), "aarch64-linux"),
            secrets: None,
            boot: Hash::of(b"a boot"),
        });
        for (id, problems) in [(2, 1), (3, 0)] {
            let worker = Some(proto::Worker { no_fence: "it is a VM".to_owned(), ..proto::Worker::default() });
            let node = proto::Node { id, alive: true, worker, ..proto::Node::default() };
            assert_eq!(unfenced(&cluster.0, &[node]).count(), problems, "node{id}");
        }
    }

    #[test]
    fn a_restart_is_advised_only_if_it_would_make_failover_automatic() {
        let hint = |cluster: &Cluster| {
            awaited_restart(&CachedState::new(&cluster.0), &"web-0".parse().unwrap()).map(|problem| problem.hint)
        };
        for servers in [1, 3] {
            let mut cluster = Cluster::of(servers, true);
            cluster.running(spec(), 1);
            assert_eq!(hint(&cluster), None, "{servers} servers");
        }
        let mut cluster = Cluster::of(3, true);
        cluster.running(manual(), 1);
        assert_eq!(hint(&cluster), None);
        cluster.declare(spec());
        assert!(hint(&cluster).unwrap().contains("`blixard vm restart web-0`"));
        cluster.apply(Command::SetNodeAlive { node: NodeId(1), alive: false });
        assert_eq!(hint(&cluster), None);
    }

    #[test]
    fn a_pending_instance_is_about_to_be_placed_only_if_a_host_fits() {
        for (system, fits) in [("x86_64-linux", true), ("aarch64-linux", false)] {
            let mut cluster = Cluster::of(1, false);
            cluster.declare(VmSpec { system: system.to_owned(), ..manual() });
            let shown = crate::api::view::page(&cluster.0, &<_>::default(), None, |_| true).instances.remove(0);
            assert_eq!(shown.about_to_be_placed, Some(fits), "{}", shown.reason);
            assert_eq!(shown.reason == "about to be placed", fits);
        }
    }

    #[test]
    fn lease_labels_follow_the_lease_phase() {
        let word = |cluster: &Cluster| lease(&cluster.0.nodes()[&NodeId(1)]);
        assert_eq!(word(&Cluster::of(1, false)), LeaseState::NoFence);
        let mut cluster = Cluster::of(3, true);
        assert_eq!(word(&cluster), LeaseState::Armed);
        cluster.apply(Command::SetNodeAlive { node: NodeId(1), alive: false });
        cluster.apply(Command::Fence { node: NodeId(1), epoch: NodeEpoch(1) });
        assert_eq!(word(&cluster), LeaseState::Fenced);
        cluster.apply(Command::ConfirmDead { node: NodeId(1), abandon_volumes: false });
        assert_eq!(word(&cluster), LeaseState::Dead);
    }
}
