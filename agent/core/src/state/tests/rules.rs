//! A cluster with placement rules, whose hosts do at once what they are told.

use blixard_model::command::{Command, InstancePhase, ManifestOrigin, NodeInfo, Reply, RunnerInventory};
use blixard_model::manifest::VmSpec;
use blixard_model::types::{InstanceId, NodeId, StorePath, Timestamp};
use serde_json::Value;

use crate::predict::forecast::{Drain, DrainOutcome, DrainedVolumes, Forecast, drain_plan};
use crate::schedule::{Pass, schedule};
use crate::state::tests::{Fixture, manifest, node_info, register};

/// Returns `spec` with the rules of a manifest's `placement` field.
pub fn ruled(spec: VmSpec, rules: Value) -> VmSpec {
    VmSpec { placement: Some(serde_json::from_value(rules).expect("the rules are valid")), ..spec }
}

impl Fixture {
    /// Gives the nodes these values of a label, in their order.
    pub fn label(&mut self, key: &str, values: &[&str]) {
        for (node, value) in (1..).zip(values) {
            let labels = [(key.to_owned(), (*value).to_owned())].into_iter().collect();
            self.propose(register(node, NodeInfo { labels, ..node_info() }));
        }
    }

    /// Like [`Self::declare`], with a manifest's `cluster.scheduling` field.
    pub fn declare_with(&mut self, scheduling: Value, vms: &[(&str, VmSpec)]) {
        let mut manifest = manifest(vms);
        manifest.cluster.scheduling = serde_json::from_value(scheduling).expect("the policy is valid");
        self.propose(Command::OfferManifest { manifest, from: ManifestOrigin::User("test".to_owned()) });
    }

    pub fn now(&self) -> Timestamp {
        Timestamp(self.index * 1000)
    }

    pub fn pass_time(&mut self, seconds: u64) {
        self.index += seconds;
    }

    /// Returns the decisions that the scheduler would make now.
    pub fn decisions(&self) -> Vec<Command> {
        schedule(&self.state, self.now())
    }

    /// Runs passes in slices of `budget`, a minute apart, until neither the scheduler nor a host has anything to do.
    pub fn converge_in_slices(&mut self, budget: usize) {
        for _ in 0..100 {
            self.pass_time(61);
            let mut pass = Pass::at(self.now());
            let before = self.index;
            while !pass.is_finished() {
                pass.set_clock(self.now().into());
                for decision in pass.decide(&self.state, budget) {
                    assert_eq!(self.decide(decision.clone()), Reply::Done, "{decision:?}");
                }
            }
            let is_idle = self.index == before;
            if !self.obey() && is_idle {
                return;
            }
        }
        panic!("the scheduler does not come to rest: {:?}", self.decisions());
    }

    pub fn converge(&mut self) {
        self.converge_in_slices(usize::MAX);
    }

    /// Makes the reachable hosts report their stops and starts. Returns whether there were any.
    pub fn obey(&mut self) -> bool {
        let before = self.index;
        for id in self.state.instances().keys().map(ToString::to_string).collect::<Vec<_>>() {
            match self.placement(&id).filter(|placed| self.state.is_alive(placed.node)) {
                Some(placed) if placed.stopping => self.report(&id, InstancePhase::Stopped),
                Some(placed) if placed.phase == InstancePhase::Starting && !placed.is_held => {
                    self.report(&id, InstancePhase::Running);
                }
                _ => {}
            }
        }
        self.index > before
    }

    /// Returns the node of each replica of a VM, with 0 for none.
    pub fn nodes_of(&self, vm: &str) -> Vec<u64> {
        let instances = self.state.instances_of(&vm.parse().expect("a VM name"));
        instances.map(|(_, instance)| instance.placement.as_ref().map_or(0, |placed| placed.node.0)).collect()
    }

    /// Lets a lost node return.
    pub fn revive(&mut self, node: u64) {
        self.set_alive(node, true);
        self.arm(node);
    }
}

impl Fixture {
    pub fn forecast(&self) -> Forecast {
        Forecast::new(self.state.clone(), self.index, self.now())
    }

    /// Returns what the plan of a node's drain says about each instance.
    pub fn drain_outcomes(&self, node: u64, volumes: DrainedVolumes) -> Vec<(InstanceId, DrainOutcome)> {
        let plan =
            drain_plan(&self.forecast(), &Drain { volumes, ..Drain::of(NodeId(node)) }).expect("the drain is allowed");
        plan.departures.into_iter().map(|departure| (departure.instance, departure.outcome)).collect()
    }

    /// Registers a node that has failed to fetch these runners, and has all others.
    pub fn lack_runners(&mut self, node: u64, runners: &[StorePath]) {
        let examined = self.state.runners_digest();
        let inventory = RunnerInventory { examined, unavailable: runners.iter().cloned().collect(), ..<_>::default() };
        let known = self.state.nodes()[&NodeId(node)].info.clone().expect("the node is registered");
        self.propose(register(node, NodeInfo { runners: Some(Box::new(inventory)), ..known }));
    }
}
