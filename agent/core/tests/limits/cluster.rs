//! A state machine and scheduler that are driven as a server's event loop drives them, and the work of each step.

use std::collections::BTreeMap;

use blixard_core::command::{Command, Entry, InstancePhase, NewNode, NodeInfo, VmReport};
use blixard_core::limits::BACKGROUND_APPLY_BYTES;
use blixard_core::manifest::VmSpec;
use blixard_core::schedule::{Pass, SLICE_BUDGET};
use blixard_core::state::State;
use blixard_core::types::{
    ClusterId, Failover, Hash, Hypervisor, Labels, Level, NodeId, NodeRole, Resources, Term, Timestamp,
};

use crate::allocations::measure;

const TERM: Term = Term(1);
const SYSTEM: &str = "x86_64-linux";
pub const HOSTS: u64 = 3;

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
    let runner = |replica| format!("/nix/store/{}-{name}-{replica}", "a".repeat(32)).parse().unwrap();
    let spec = VmSpec::new((0..replicas).map(runner).collect(), SYSTEM, Hypervisor::Qemu, 1, 1);
    VmSpec { kvm: false, failover: Failover::Manual, min_healthy_seconds: Some(0), ..spec }
}

pub fn host(labels: Labels) -> NodeInfo {
    let resources = Resources { cpus: 1 << 20, memory_mib: 1 << 40, disk_mib: 0 };
    NodeInfo { hypervisors: vec![Hypervisor::Qemu], labels, ..NodeInfo::new(resources, SYSTEM) }
}

pub fn register(node: u64, info: NodeInfo) -> Command {
    let address = format!("192.0.2.{node}:1").parse().unwrap();
    let boot = Hash::of(b"a boot");
    let node = NodeId(node);
    let understands = Level::NEWEST;
    let role = NodeRole::Auto;
    Command::RegisterNode { node, address, understands, role, info, secrets: None, boot }
}

impl Cluster {
    pub fn new(info: &NodeInfo) -> Self {
        let mut cluster = Self::default();
        for id in 1..=HOSTS {
            let name = format!("host{id}").parse().unwrap();
            let address = format!("192.0.2.{id}:1").parse().unwrap();
            let key = Hash::of(&id.to_be_bytes());
            let first = NewNode { name, address, key, understands: Level::NEWEST, role: NodeRole::Auto };
            cluster.apply(if id == 1 {
                let cluster = ClusterId::from_bytes([7; 16]);
                let ca_certificate = vec![1];
                let sealed_ca_key = vec![2];
                Command::Bootstrap { cluster, ca_certificate, sealed_ca_key, first, listed_servers: 1 }
            } else {
                Command::Admit(first)
            });
            cluster.apply(register(id, info.clone()));
        }
        cluster
    }

    /// Applies a command, which must succeed unless it is a decision. Counts the work that the event loop would do.
    pub fn apply(&mut self, command: Command) {
        self.index += 1;
        let decided_in = command.is_decision().then_some(TERM);
        let entry = Entry { at: Timestamp(self.index), decided_in, request: None, command };
        let is_inline = entry.encode().len() <= BACKGROUND_APPLY_BYTES && !self.state.is_expensive(&entry.command);
        let (outcome, work) = measure(|| self.state.apply(self.index, TERM, &entry));
        assert!(decided_in.is_some() || outcome.answer.reply.refusal().is_none(), "{:?}", outcome.answer.reply);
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
