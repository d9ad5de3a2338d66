//! Mistakes of single parts: the simulation has to see each.

use blixard_core::command::{Command, Entry, Reply};
use blixard_core::driver::Position;
use blixard_core::format;
use blixard_core::lease::renewal::Step;
use blixard_core::reconcile::{UnitAction, UnitChange};
use blixard_core::state::{Cluster, Instance, Lease, State, Table};
use blixard_core::types::{Availability, Failover, InstanceId, NodeId, Term};
use blixard_core::unit::Observed;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A mistake that the world makes on purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Mutation {
    #[default]
    None,
    /// A deadline counts from when the answer to the renewal came.
    CountsFromReceipt,
    /// A leader relies on renewals that it granted in an earlier term.
    KeepsGrants,
    /// A leader waits only for the length of a lease, and not for its end on a slow clock and for the fence.
    WaitsForTheLeaseOnly,
    /// A leader grants without a quorum.
    GrantsWithoutQuorum,
    /// A leader renews an epoch that it is about to end.
    GrantsAfterItsMark,
    /// A leader grants before it has applied the decisions of its predecessors.
    GrantsBeforeItKnowsAll,
    /// A leader doesn't check which epoch is to be renewed.
    GrantsAnyEpoch,
    /// An arming is applied whatever epoch it expects.
    TakesAnyArming,
    /// Another machine arms without a wait.
    LetsClonesArm,
    /// A leader's decision is forwarded to its successor.
    ForwardsDecisions,
    /// A fence doesn't remember stopped instances.
    ForgetsTombstones,
    /// A fence allows starts until the last moment.
    StartsAtTheEnd,
    /// A gate doesn't ask the fence.
    StartsUnasked,
    /// A fence takes its slice for empty.
    ArmsBeforeItIsEmpty,
    /// The end of a fence's lease frees the instances that are declared as automatic by then.
    FreesByDeclaration,
    /// An arming frees what is manual, too.
    FreesManualOnArm,
    /// The boot of a host frees the instances that were placed there.
    FreesAtBoot,
    /// A leader doesn't wait for the end of a lease from before the host booted.
    SparesWhoHasBooted,
    /// An instance is reported as stopped before it has.
    AcknowledgesTooEarly,
    /// A node is dead as soon as a person says so.
    ConfirmsWhoIsGranted,
    /// An agent acts before it knows all that was acknowledged before it started.
    ActsOnWhatIsOld,
    /// An agent acts before the cluster knows that its host has booted.
    ActsUnregistered,
    /// An agent speaks for instances of another epoch than its fence's.
    SpeaksUnarmed,
    /// Nothing resets a host whose fence gives no sign of life.
    LacksItsDevice,
    /// An agent arms its host's fence with the epoch of its node, even if that was raised for another fence.
    ResumesEpochs,
    /// Processes that a fence leaves running are stopped neither by systemd nor by the next fence.
    SparesWhatRuns,
    /// A fence that is told to end does so before its instances have stopped.
    EndsBeforeItIsEmpty,
    /// An instance is placed with its declared policy, however few servers there are.
    PlacesAsDeclared,
    /// A host sleeps without ending its fence before.
    SleepsAsItIs,
    /// A cluster that begins anew forgets that others may run something.
    ForgetsTheAbsent,
    /// A cluster that begins anew relies on earlier leases.
    ArmsNobodyAnew,
    /// The instances of a host that is to go down are free as soon as that is said.
    FreesWhatIsToGoDown,
    /// A server whose log lacks what it has acknowledged is started again from that log.
    ForgetsThatItsLogIsLost,
    /// An agent lets instances run on that aren't placed on its node.
    SparesStrays,
    /// An agent takes a unit that runs as manual for one that is placed as automatic, or the other way.
    TakesEitherTemplate,
}

impl Mutation {
    /// The state with which a cluster begins anew, instead of the right one.
    pub fn begins(self, before: &State, begun: State) -> State {
        let phase = |node| before.nodes().get(&node).map(|member| member.lease.phase).unwrap_or_default();
        match self {
            Self::ArmsNobodyAnew => edited(&begun, Table::Leases, |key, lease: &mut Lease| {
                lease.phase = phase(NodeId(u64::from_be_bytes(key.try_into().expect("it is a node's"))));
            }),
            Self::ForgetsTheAbsent => edited(&begun, Table::Cluster, |_, cluster: &mut Cluster| cluster.absent.clear()),
            _ => begun,
        }
    }

    /// The changes to its node's units that an agent makes, instead of the right ones.
    pub fn actions(self, mut actions: Vec<UnitAction>, node: NodeId, state: &State) -> Vec<UnitAction> {
        if self == Self::SparesStrays {
            let is_placed = |id: &InstanceId| state.placed_on(node).any(|placed| placed == id);
            actions.retain(|action| !matches!(&action.change, UnitChange::StopVm(id) if !is_placed(id)));
        }
        actions
    }

    /// The next step towards a lease that an agent takes, instead of the right one.
    pub fn step(self, step: Step, lease: Option<&Lease>) -> Step {
        match (self, step, lease.and_then(|lease| Some((lease.epoch, lease.arming()?.terms)))) {
            (Self::ResumesEpochs, Step::Arm { nonce, .. }, Some((epoch, terms))) => {
                Step::TellFence { nonce, epoch, terms }
            }
            _ => step,
        }
    }

    /// The units that an agent sees, instead of the real ones.
    pub fn observed(self, mut observed: Observed, node: NodeId, state: &State) -> Observed {
        match self {
            Self::SpeaksUnarmed => observed.armed = state.nodes().get(&node).map(|member| member.lease.epoch),
            Self::TakesEitherTemplate => {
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

    /// Applies an entry, or what takes its place; returns the last reply.
    pub fn apply(self, state: &mut State, Position { index, term }: Position, entry: &Entry) -> Reply {
        let mut entries = self.entries(state, Term(term), entry.clone());
        let last = entries.pop().expect("there is one at least");
        for entry in entries {
            state.apply(index, Term(term), &entry);
        }
        let reply = state.apply(index, Term(term), &last).answer.reply;
        if let (Command::Place { instance, .. }, Self::PlacesAsDeclared) = (&entry.command, self) {
            let declared = state.declared(instance).map(|vm| vm.spec.failover).unwrap_or_default();
            *state = edited(state, Table::Placements, |key, of: &mut Instance| {
                if let Some(placement) = of.placement.as_mut().filter(|_| key == instance.to_string().as_bytes()) {
                    placement.unit.failover = declared;
                }
            });
        }
        reply
    }

    fn entries(self, state: &State, term: Term, entry: Entry) -> Vec<Entry> {
        let mut entries = Vec::new();
        match (&entry.command, self) {
            (Command::Arm { node, .. }, Self::FreesManualOnArm)
            | (
                Command::SetAvailability { node, availability: Availability::Rebooting, .. },
                Self::FreesWhatIsToGoDown,
            ) => entries = free(*node, term, &entry),
            (Command::RegisterWorker { node, boot, .. }, Self::FreesAtBoot)
                if state.nodes().get(node).is_some_and(|member| member.boot != Some(*boot)) =>
            {
                entries = free(*node, term, &entry);
            }
            (Command::Fence { node, .. }, Self::FreesByDeclaration) if has_flipped(state, *node) => {
                entries = free(*node, term, &entry);
            }
            (Command::Arm { node, nonce, machine, .. }, Self::TakesAnyArming) => {
                if let Some(member) = state.nodes().get(node) {
                    let (node, nonce, machine) = (*node, *nonce, *machine);
                    let command = Command::Arm { node, expected: member.lease.epoch, nonce, machine };
                    return vec![Entry { command, ..entry }];
                }
            }
            (Command::Fence { .. }, Self::ForwardsDecisions) => {
                return vec![Entry { decided_in: Some(term), ..entry }];
            }
            _ => {}
        }
        entries.push(entry);
        entries
    }
}

/// The state after `edit` has changed the rows of a table.
fn edited<T: Serialize + DeserializeOwned>(state: &State, table: Table, edit: impl Fn(&[u8], &mut T)) -> State {
    let rows = state.all_rows().into_iter().map(|row| {
        let value = row.value.expect("all rows have one");
        if row.table != table {
            return (row.table, row.key, value.to_vec());
        }
        let mut edited = format::read_row(&value).expect("it is a row");
        edit(&row.key, &mut edited);
        (row.table, row.key, format::row(&edited))
    });
    State::from_rows(rows).expect("they are rows")
}

/// The entries that free all that is placed on a node.
fn free(node: NodeId, term: Term, entry: &Entry) -> Vec<Entry> {
    let silent = Command::SetWorkerAlive { node, alive: false };
    let silent = Entry { decided_in: Some(term), command: silent, ..entry.clone() };
    let dead =
        Entry { command: Command::ConfirmDead { node, abandon_volumes: false }, decided_in: None, ..entry.clone() };
    let back = Entry { command: Command::SetWorkerAlive { node, alive: true }, ..silent.clone() };
    vec![silent, dead, back]
}

/// Whether an instance is placed there as manual and declared as automatic by now.
fn has_flipped(state: &State, node: NodeId) -> bool {
    state.placed_on(node).any(|id| {
        let placement = state.instances().get(id).and_then(|instance| instance.placement.as_ref());
        let is_manual = placement.is_some_and(|placement| placement.unit.failover == Failover::Manual);
        is_manual && state.declared(id).is_some_and(|vm| vm.spec.failover == Failover::Automatic)
    })
}
