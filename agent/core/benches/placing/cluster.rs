//! The real state machine and scheduler, without Raft.

use std::time::{Duration, Instant};

use blixard_core::schedule::{Capacity, Pass, SLICE_BUDGET};
use blixard_core::state::State;
use blixard_model::command::{Command, ManifestOrigin, NodeInfo};
use blixard_model::manifest::{Manifest, PlacementRules, SchedulingPolicy, VmSpec};
use blixard_model::types::{
    Availability, Hypervisor, Labels, NodeEpoch, NodeId, NodeRole, Nonce, Term, Timestamp, VmName,
};
use blixard_testkit::fixture::{self, ANONYMOUS_KEY, store_path};

use crate::workload::{Host, Vm};

const TERM: Term = Term(1);
const SYSTEM: &str = "x86_64-linux";

#[derive(Default)]
pub struct Cluster {
    pub state: State,
    index: u64,
}

/// The work of the scheduler's passes.
#[derive(Default)]
pub struct Timing {
    pub placed: usize,
    pub deciding: Duration,
    pub applying: Duration,
    /// The longest time to decide one slice or to apply one decision, neither of which the leader's loop can interrupt.
    pub longest: Duration,
}

fn gpu(is_set: bool) -> impl Iterator<Item = (String, String)> {
    is_set.then(|| ("gpu".to_owned(), "yes".to_owned())).into_iter()
}

impl Cluster {
    fn apply(&mut self, command: Command) {
        self.index += 1;
        let entry = fixture::entry(command, TERM, Timestamp(self.index));
        let reply = self.state.apply(self.index, TERM, &entry).answer.reply;
        assert!(reply.refusal().is_none(), "{reply:?}");
    }

    pub fn add(&mut self, host: Host) {
        let node = NodeId(self.state.nodes().len() as u64 + 1);
        let new = fixture::host(node.0, NodeRole::Auto);
        let boot = new.key;
        self.apply(if node.0 == 1 {
            fixture::bootstrap(new.clone(), 3, &ANONYMOUS_KEY)
        } else {
            Command::Admit(new.clone())
        });
        let labels: Labels = gpu(host.has_gpu).chain([("rack".to_owned(), host.rack.to_string())]).collect();
        let info = NodeInfo { hypervisors: Hypervisor::ALL.to_vec(), labels, ..NodeInfo::new(host.resources, SYSTEM) };
        self.apply(fixture::register(node, new, info, boot));
        self.apply(Command::Arm { node, expected: NodeEpoch(0), nonce: Nonce([9; 16]), machine: None });
        if host.is_cordoned {
            self.apply(Command::SetAvailability { node, availability: Availability::Cordoned, abandon_volumes: false });
        }
    }

    /// Returns a cluster in which `vms` are declared, with names in their order.
    pub fn new(hosts: impl IntoIterator<Item = Host>, vms: &[Vm], scheduling: SchedulingPolicy) -> Self {
        let mut cluster = Self::default();
        hosts.into_iter().for_each(|host| cluster.add(host));
        let spec = |(number, vm): (usize, &Vm)| {
            let name: VmName = format!("vm{number:06}").parse().expect("a name");
            let runner = |replica| store_path(&format!("{name}-{replica}"));
            let rules = || PlacementRules {
                anti_affinity: [name.clone()].into(),
                spread: Some("rack".to_owned()),
                ..<_>::default()
            };
            let spec = VmSpec {
                kvm: false,
                // The guest's 512 MiB need 1 MiB of page tables.
                memory_overhead_mib: Some(vm.request.memory_mib - 513),
                requires: gpu(vm.needs_gpu).collect(),
                placement: (vm.replicas > 1).then(|| Box::new(rules())),
                ..VmSpec::new((0..vm.replicas).map(runner).collect(), SYSTEM, Hypervisor::Qemu, vm.request.cpus, 512)
            };
            (name, spec)
        };
        let declare = || {
            let mut manifest =
                Manifest::new(vms.iter().enumerate().map(spec).collect()).expect("the manifest is valid");
            manifest.cluster.scheduling = scheduling;
            cluster.apply(Command::OfferManifest { manifest, from: ManifestOrigin::User("bench".to_owned()) });
        };
        // On another thread, as on a server. Otherwise the allocator tidies up after the manifest in the first slice.
        std::thread::scope(|scope| _ = scope.spawn(declare));
        cluster
    }

    /// Runs one pass, in slices.
    pub fn pass(&mut self, timing: &mut Timing) {
        let mut pass = Pass::at(Timestamp(self.index));
        while !pass.is_finished() {
            let begun = Instant::now();
            let decisions = pass.decide(&self.state, SLICE_BUDGET);
            let decided = begun.elapsed();
            timing.placed += decisions.iter().filter(|decision| matches!(decision, Command::Place { .. })).count();
            timing.deciding += decided;
            timing.longest = timing.longest.max(decided);
            for decision in decisions {
                let begun = Instant::now();
                self.apply(decision);
                let applied = begun.elapsed();
                timing.applying += applied;
                timing.longest = timing.longest.max(applied);
            }
        }
    }

    pub fn pending(&self) -> usize {
        self.state.unplaced_instances(None).count()
    }

    /// Returns the number of pending instances that some host could run.
    pub fn wrongly_rejected(&self) -> usize {
        let state = &self.state;
        let capacity = Capacity::new(&self.state);
        let fits =
            |id| capacity.explain_if_infeasible(state, id, &state.desired_spec(id).expect("it is pending")).is_none();
        state.unplaced_instances(None).filter(|(_, id)| fits(id)).count()
    }
}
