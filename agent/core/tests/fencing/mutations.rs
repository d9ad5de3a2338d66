//! Mutations: bugs injected into single components, each of which the simulation must detect.

use blixard_core::driver::LogPosition;
use blixard_core::lease::renewal::RenewalStep;
use blixard_core::reconcile::UnitAction;
use blixard_core::state::{ClusterRecord, Instance, Lease, State, StateTable};
use blixard_model::command::{Command, LogEntry, Reply};
use blixard_model::format;
use blixard_model::types::{Availability, Failover, InstanceId, NodeId, Term};
use blixard_model::unit::{Observed, UnitChange};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// An injected bug.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Mutation {
    #[default]
    None,
    /// A lease deadline counts from the receipt of the renewal's response.
    CountsFromReceipt,
    /// A leader relies on renewals that it granted in an earlier term.
    KeepsGrants,
    /// A leader waits only for the lease duration, without the margins for a slow clock and for the fence.
    WaitsForTheLeaseOnly,
    /// A leader grants renewals without a quorum.
    GrantsWithoutQuorum,
    /// A leader renews an epoch that it is about to end.
    GrantsWhileFencing,
    /// A leader grants renewals before it has applied its predecessors' decisions.
    GrantsBeforeCatchingUp,
    /// A leader does not check which epoch a renewal is for.
    GrantsAnyEpoch,
    /// An `Arm` command is applied regardless of the epoch that it expects.
    IgnoresExpectedEpoch,
    /// A cloned machine arms without waiting.
    LetsClonesArm,
    /// A leader's decision is forwarded to its successor.
    ForwardsDecisions,
    /// A fence doesn't remember stopped instances.
    ForgetsTombstones,
    /// A fence allows starts until the last moment.
    StartsAtTheEnd,
    /// The launcher does not consult the fence.
    BypassesFence,
    /// A fence assumes that its slice is empty.
    ArmsBeforeItIsEmpty,
    /// Lease expiry releases the instances that are currently declared automatic, whatever they were placed as.
    FreesByDeclaration,
    /// Arming also releases instances with manual failover.
    FreesManualOnArm,
    /// A host's boot releases the instances placed on it.
    FreesAtBoot,
    /// A leader never fences a lease from before the host's reboot.
    SkipsFencingAfterBoot,
    /// An instance is reported as stopped while it is still running.
    AcknowledgesTooEarly,
    /// A node is dead as soon as an operator confirms it.
    ConfirmsDeadDespiteLease,
    /// An agent acts before it has seen everything that was acknowledged before it started.
    ActsOnStaleState,
    /// An agent acts before the cluster knows that its host has booted.
    ActsUnregistered,
    /// An agent reports on instances of an epoch other than its fence's.
    ReportsUnarmed,
    /// No hardware watchdog resets a host whose fence stops responding.
    LacksWatchdog,
    /// An agent arms its fence with the node's current epoch, even if that epoch was issued to another fence.
    ResumesEpochs,
    /// Neither systemd nor the next fence stops the processes that a fence leaves running.
    LeavesProcessesRunning,
    /// A fence that is asked to exit does so before its instances have stopped.
    ExitsBeforeEmpty,
    /// An instance is placed with its declared failover policy, even with too few servers.
    PlacesAsDeclared,
    /// A host suspends without stopping its fence first.
    SuspendsWithFenceRunning,
    /// A recovered or restored cluster forgets that absent hosts may be running instances.
    ForgetsTheAbsent,
    /// A recovered or restored cluster relies on earlier leases.
    KeepsLeasesAfterRecovery,
    /// A host's instances are released as soon as it announces its shutdown.
    FreesAtShutdownRequest,
    /// A server whose log lacks acknowledged entries is restarted from that log.
    IgnoresLostLog,
    /// An agent does not stop instances that are not placed on its node.
    KeepsUnplacedInstances,
    /// An agent treats a unit running as manual as satisfying an automatic placement, or vice versa.
    IgnoresUnitTemplate,
    /// A fence thaws its instances for a renewal whose lease has already expired.
    ResumesOnLateRenewal,
    /// An instance is thawed before it is killed, as systemd does with the cgroups that it manages.
    ThawsBeforeKilling,
    /// A fence does not wait for the kernel to confirm a freeze.
    TrustsTheFreezer,
    /// A fence keeps sending keepalives although an instance neither freezes nor dies.
    PetsWhileFreezing,
    /// A fence takes frozen instances for gone, and so resumes them in its next epoch.
    ArmsWhileSuspended,
    /// A fence suspends instances whose writes have yet to reach shared storage.
    SuspendsUnsyncedWrites,
    /// An agent does not tell its fence that the leader has denied a renewal.
    IgnoresDenials,
    /// A suspension has no limit.
    SuspendsForEver,
    /// A leader fences the remaining hosts as soon as failover is no longer frozen.
    FencesReturningHosts,
    /// A floating address has no lifetime in the kernel.
    HoldsAddressForEver,
    /// A network service renews an address with the lease of another epoch.
    HoldsAddressInAnyEpoch,
    /// A host without a lease reports the release of an address.
    ReleasesAddressUnarmed,
    /// A leader whose disk stalls gives way although it is waiting for a lease, as in version 0.4.0.
    GivesWayDuringFailover,
    /// A server that responds to heartbeats counts as working, as in version 0.4.0.
    TrustsHeartbeats,
}

impl Mutation {
    /// Mutates the initial state of a new cluster epoch.
    pub fn initial_state(self, before: &State, begun: State) -> State {
        let phase = |node| before.nodes().get(&node).map_or_default(|member| member.lease.phase);
        match self {
            Self::KeepsLeasesAfterRecovery => edited(&begun, StateTable::Leases, |key, lease: &mut Lease| {
                lease.phase = phase(NodeId(u64::from_be_bytes(key.try_into().expect("the key is a node ID"))));
            }),
            Self::ForgetsTheAbsent => {
                edited(&begun, StateTable::Cluster, |_, cluster: &mut ClusterRecord| cluster.absent.clear())
            }
            _ => begun,
        }
    }

    /// Mutates an agent's unit actions.
    pub fn actions(self, mut actions: Vec<UnitAction>, node: NodeId, state: &State) -> Vec<UnitAction> {
        if self == Self::KeepsUnplacedInstances {
            let is_placed = |id: &InstanceId| state.placed_on(node).any(|placed| placed == id);
            actions.retain(|action| !matches!(&action.change, UnitChange::StopVm(id) if !is_placed(id)));
        }
        actions
    }

    /// Mutates an agent's next lease step.
    pub fn step(self, step: RenewalStep, lease: Option<&Lease>) -> RenewalStep {
        match (self, step, lease.and_then(|lease| Some((lease.epoch, lease.arming()?.terms)))) {
            (Self::ResumesEpochs, RenewalStep::Arm { nonce, .. }, Some((epoch, terms))) => {
                RenewalStep::ArmFence { nonce, epoch, terms }
            }
            _ => step,
        }
    }

    /// Mutates the units that an agent observes.
    pub fn observed(self, mut observed: Observed, node: NodeId, state: &State) -> Observed {
        match self {
            Self::ReportsUnarmed => observed.armed = state.nodes().get(&node).map(|member| member.lease.epoch),
            Self::IgnoresUnitTemplate => {
                let placed = |id| state.instances().get(id).and_then(|instance| instance.placement.as_ref());
                for (id, vm) in &mut observed.vms {
                    if let (Some(unit), Some(placement)) = (&mut vm.installed, placed(id)) {
                        unit.failover = placement.unit.failover;
                    }
                }
            }
            _ => {}
        }
        observed
    }

    /// Applies an entry, or the entries that the mutation substitutes, and returns the last reply.
    pub fn apply(self, state: &mut State, LogPosition { index, term }: LogPosition, entry: &LogEntry) -> Reply {
        let mut entries = self.entries(state, Term(term), entry.clone());
        let last = entries.pop().expect("there is at least one");
        for entry in entries {
            state.apply(index, Term(term), &entry);
        }
        let reply = state.apply(index, Term(term), &last).answer.reply;
        if let (Command::Place { instance, .. }, Self::PlacesAsDeclared) = (&entry.command, self) {
            let declared = state.declaring_vm(instance).map_or_default(|vm| vm.spec.failover);
            *state = edited(state, StateTable::Placements, |key, of: &mut Instance| {
                if key == instance.to_string().as_bytes()
                    && let Some(placement) = &mut of.placement
                {
                    placement.unit.failover = declared;
                }
            });
        }
        reply
    }

    fn entries(self, state: &State, term: Term, entry: LogEntry) -> Vec<LogEntry> {
        let mut entries = Vec::new();
        match (&entry.command, self) {
            (Command::Arm { node, .. }, Self::FreesManualOnArm)
            | (
                Command::SetAvailability { node, availability: Availability::Rebooting, .. },
                Self::FreesAtShutdownRequest,
            ) => entries = free(*node, term, &entry),
            (Command::RegisterNode { node, boot, .. }, Self::FreesAtBoot)
                if state.nodes().get(node).is_some_and(|member| member.boot != Some(*boot)) =>
            {
                entries = free(*node, term, &entry);
            }
            (Command::Fence { node, .. }, Self::FreesByDeclaration) if has_flipped(state, *node) => {
                entries = free(*node, term, &entry);
            }
            (Command::Arm { node, nonce, machine, .. }, Self::IgnoresExpectedEpoch) => {
                if let Some(member) = state.nodes().get(node) {
                    let node = *node;
                    let nonce = *nonce;
                    let machine = *machine;
                    let command = Command::Arm { node, expected: member.lease.epoch, nonce, machine };
                    return vec![LogEntry { command, ..entry }];
                }
            }
            (Command::Fence { .. }, Self::ForwardsDecisions) => {
                return vec![LogEntry { decided_in: Some(term), ..entry }];
            }
            _ => {}
        }
        entries.push(entry);
        entries
    }
}

/// Returns `state` with `edit` applied to each row of `table`.
fn edited<T: Serialize + DeserializeOwned>(state: &State, table: StateTable, edit: impl Fn(&[u8], &mut T)) -> State {
    let rows = state.all_rows().into_iter().map(|row| {
        let value = row.value.expect("all rows have one");
        if row.table != table {
            return (row.table, row.key, value.to_vec());
        }
        let mut edited = format::decode_row(&value).expect("the row is valid");
        edit(&row.key, &mut edited);
        (row.table, row.key, format::encode_row(&edited))
    });
    State::from_rows(rows).expect("the rows are valid")
}

/// Returns the entries that release all placements on `node`.
fn free(node: NodeId, term: Term, entry: &LogEntry) -> Vec<LogEntry> {
    let unreachable = Command::SetNodeAlive { node, alive: false };
    let unreachable = LogEntry { decided_in: Some(term), command: unreachable, ..entry.clone() };
    let dead =
        LogEntry { command: Command::ConfirmDead { node, abandon_volumes: false }, decided_in: None, ..entry.clone() };
    let back = LogEntry { command: Command::SetNodeAlive { node, alive: true }, ..unreachable.clone() };
    vec![unreachable, dead, back]
}

/// Returns whether an instance on `node` is placed as manual but now declared automatic.
fn has_flipped(state: &State, node: NodeId) -> bool {
    state.placed_on(node).any(|id| {
        let placement = state.instances().get(id).and_then(|instance| instance.placement.as_ref());
        let is_manual = placement.is_some_and(|placement| placement.unit.failover == Failover::Manual);
        is_manual && state.declaring_vm(id).is_some_and(|vm| vm.spec.failover == Failover::Automatic)
    })
}
