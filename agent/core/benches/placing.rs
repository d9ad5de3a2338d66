//! Measures the scheduler's placements per second, and the longest time to decide or apply one slice of placements,
//! during which the leader's event loop is blocked.

#![allow(clippy::disallowed_types, clippy::disallowed_macros, reason = "a benchmark reads the clock and prints")]

use std::time::{Duration, Instant};

use blixard_core::command::{Command, Entry, ManifestOrigin, NewNode, NodeInfo};
use blixard_core::manifest::{Manifest, VmSpec};
use blixard_core::schedule::{Pass, SLICE_BUDGET};
use blixard_core::state::State;
use blixard_core::types::{
    ClusterId, Hash, Hypervisor, Level, NodeEpoch, NodeId, NodeRole, Nonce, Resources, Term, Timestamp,
};

const TERM: Term = Term(1);
/// Minimum placements per second, and maximum time for which the event loop is blocked.
const GOAL: (u64, Duration) = (50_000, Duration::from_millis(20));

struct Log {
    state: State,
    index: u64,
}

impl Log {
    fn apply(&mut self, command: Command) {
        self.index += 1;
        let decided_in = command.is_decision().then_some(TERM);
        let entry = Entry { at: Timestamp(self.index), decided_in, request: None, command };
        let reply = self.state.apply(self.index, TERM, &entry).answer.reply;
        assert!(reply.refusal().is_none(), "{reply:?}");
    }

    fn of_nodes(count: u64) -> Self {
        let mut log = Self { state: State::default(), index: 0 };
        for id in 1..=count {
            let (name, address) = (format!("node{id}"), format!("10.0.0.1:{id}"));
            let node = NewNode {
                name: name.parse().expect("a name"),
                address: address.parse().expect("an address"),
                key: Hash::of(name.as_bytes()),
                understands: Level::NEWEST,
                role: NodeRole::Auto,
            };
            log.apply(if id == 1 {
                let cluster = ClusterId::from_bytes([7; 16]);
                let (ca_certificate, sealed_ca_key) = (vec![1], vec![2]);
                Command::Bootstrap { cluster, ca_certificate, sealed_ca_key, first: node.clone(), listed_servers: 3 }
            } else {
                Command::Admit(node.clone())
            });
            let resources = Resources { cpus: 64, memory_mib: 256 << 10, disk_mib: 1 << 20 };
            let worker = NodeInfo { hypervisors: Hypervisor::ALL.to_vec(), ..NodeInfo::new(resources, "x86_64-linux") };
            log.apply(Command::RegisterNode {
                node: NodeId(id),
                address: node.address,
                understands: Level::NEWEST,
                role: node.role,
                worker,
                secrets: None,
                boot: Hash::of(b"a boot"),
            });
            let (node, expected) = (NodeId(id), NodeEpoch(0));
            log.apply(Command::Arm { node, expected, nonce: Nonce([9; 16]), machine: None });
        }
        log
    }

    /// Applies a manifest with `vms` VMs, and returns how long that took. Every tenth VM requires a label that no node
    /// has.
    fn declare(&mut self, vms: u64) -> Duration {
        let spec = |id: u64| {
            let runner = format!("/nix/store/{}-vm{id}", "a".repeat(32)).parse().expect("a store path");
            let mut spec =
                VmSpec { kvm: false, ..VmSpec::new(vec![runner], "x86_64-linux", Hypervisor::Qemu, 1, 1024) };
            if id.is_multiple_of(10) {
                spec.requires.insert("disk".to_owned(), "ssd".to_owned());
            }
            (format!("vm{id}").parse().expect("a name"), spec)
        };
        let manifest = Manifest::new((0..vms).map(spec).collect()).expect("the manifest is valid");
        let begun = Instant::now();
        self.apply(Command::OfferManifest { manifest, from: ManifestOrigin::User("bench".to_owned()) });
        begun.elapsed()
    }

    /// Places all placeable instances, in slices. Returns their number, the total decision time, and the longest time
    /// for which the leader's event loop is blocked.
    fn place(&mut self) -> (u64, Duration, Duration) {
        let (mut pass, mut placed) = (Pass::at(Timestamp(0)), 0);
        let (mut all, mut longest) = (Duration::ZERO, Duration::ZERO);
        while !pass.is_finished() {
            let begun = Instant::now();
            let decisions = pass.decide(&self.state, SLICE_BUDGET);
            let took = begun.elapsed();
            (all, longest) = (all + took, longest.max(took));
            placed += decisions.len() as u64;
            let begun = Instant::now();
            for decision in decisions {
                self.apply(decision);
            }
            longest = longest.max(begun.elapsed());
        }
        (placed, all, longest)
    }
}

fn main() {
    let mut is_reached = true;
    for (nodes, vms) in [(50, 3_000), (1_000, 20_000), (1_000, 60_000)] {
        let mut log = Log::of_nodes(nodes);
        let declared = log.declare(vms);
        let (placed, all, longest) = log.place();
        let rate = u128::from(placed) * 1_000_000_000 / all.as_nanos().max(1);
        println!(
            "{nodes} nodes, {vms} VMs: {placed} placed, {rate} per second, blocked for {longest:.1?} at most; the manifest took {declared:.1?}"
        );
        assert_eq!(placed, vms - vms / 10, "VMs without a suitable node stay pending");
        is_reached &= rate >= u128::from(GOAL.0) && longest <= GOAL.1;
    }
    println!(
        "goal ({} per second, blocked for {:?} at most): {}",
        GOAL.0,
        GOAL.1,
        if is_reached { "met" } else { "missed" }
    );
}
