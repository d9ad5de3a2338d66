//! A state machine and scheduler that are driven as a server's event loop drives them, and the work of each step.

use std::collections::BTreeMap;

use blixard_core::schedule::{Pass, SLICE_BUDGET};
use blixard_core::state::State;
use blixard_model::command::{Command, InstancePhase, NodeInfo, VmReport};
use blixard_model::limits::BACKGROUND_APPLY_BYTES;
use blixard_model::manifest::VmSpec;
use blixard_model::types::{Failover, Hash, Hypervisor, Labels, NodeId, NodeRole, Resources, Term, Timestamp};
use blixard_testkit::fixture::{self, ANONYMOUS_KEY, store_path};

use crate::allocations::measure;

const TERM: Term = Term(1);
const SYSTEM: &str = "x86_64-linux";
const HOSTS: u64 = 3;

#[derive(Default)]
pub struct Cluster {
    pub state: State,
    index: u64,
    /// The most work that the event loop has done in one step, and that step.
    pub longest: (usize, String),
}

pub fn labels(count: usize, value_bytes: usize) -> Labels {
    (0..count).map(|number| (format!("k{number}"), "v".repeat(value_bytes))).collect()
}

/// Returns a VM that fits on any host. Each `name` has its own runners.
pub fn vm(name: &str, replicas: usize) -> VmSpec {
    let runner = |replica| store_path(&format!("{name}-{replica}"));
    let spec = VmSpec::new((0..replicas).map(runner).collect(), SYSTEM, Hypervisor::Qemu, 1, 1);
    VmSpec { kvm: false, failover: Failover::Manual, min_healthy_seconds: Some(0), ..spec }
}

pub fn host(labels: Labels) -> NodeInfo {
    let resources = Resources { cpus: 1 << 20, memory_mib: 1 << 40, disk_mib: 0 };
    NodeInfo { hypervisors: vec![Hypervisor::Qemu], labels, ..NodeInfo::new(resources, SYSTEM) }
}

pub fn register(node: u64, info: NodeInfo) -> Command {
    fixture::register(NodeId(node), fixture::host(node, NodeRole::Auto), info, Hash::of(b"a boot"))
}

impl Cluster {
    pub fn new(info: &NodeInfo) -> Self {
        let mut cluster = Self::default();
        let hosts = (1..=HOSTS).map(|id| fixture::host(id, NodeRole::Auto));
        for (id, admission) in (1..).zip(fixture::found(hosts, 1, &ANONYMOUS_KEY)) {
            cluster.apply(admission);
            cluster.apply(register(id, info.clone()));
        }
        cluster
    }

    /// Applies a command, which must succeed unless it is a decision. Counts the work that the event loop would do.
    pub fn apply(&mut self, command: Command) {
        self.index += 1;
        let entry = fixture::entry(command, TERM, Timestamp(self.index));
        let is_inline = entry.encode().len() <= BACKGROUND_APPLY_BYTES && !self.state.is_expensive(&entry.command);
        let (outcome, work) = measure(|| self.state.apply(self.index, TERM, &entry));
        assert!(entry.decided_in.is_some() || outcome.answer.reply.refusal().is_none(), "{:?}", outcome.answer.reply);
        if is_inline && work > self.longest.0 {
            self.longest = (work, format!("{:?}", entry.command).chars().take(80).collect());
        }
    }

    /// Runs up to `slices` slices of one scheduler pass, and applies the first `decisions` of each.
    pub fn schedule(&mut self, slices: usize, decisions: usize) {
        let mut pass = Pass::at(Timestamp(self.index));
        for _ in 0..slices {
            let (decided, work) = measure(|| pass.decide(&self.state, SLICE_BUDGET));
            if work > self.longest.0 {
                self.longest = (work, format!("a scheduler slice after entry {}", self.index));
            }
            decided.into_iter().take(decisions).for_each(|decision| self.apply(decision));
        }
    }

    /// Has each host report that its instances have started or stopped.
    pub fn report(&mut self) {
        let mut reports: BTreeMap<NodeId, Vec<VmReport>> = BTreeMap::new();
        for placement in self.state.instances().values().filter_map(|instance| instance.placement.as_ref()) {
            let phase = if placement.stopping { InstancePhase::Stopped } else { InstancePhase::Running };
            if phase != placement.phase {
                let instance = placement.unit.instance.clone();
                let generation = placement.unit.generation;
                let message = String::new();
                let report = VmReport {
                    instance,
                    generation,
                    phase,
                    restarts: 0,
                    message,
                    ends: 0,
                    last_exit: None,
                    mobility: None,
                    finding: None,
                };
                reports.entry(placement.node).or_default().push(report);
            }
        }
        for (node, vms) in reports {
            self.apply(Command::Report { node, vms, tasks: Vec::new() });
        }
    }

    pub fn placed(&self) -> usize {
        self.state.instances().values().filter(|instance| instance.placement.is_some()).count()
    }
}
