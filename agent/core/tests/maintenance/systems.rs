//! The NixOS generations of a host, and the offers of their manifests. This follows the agent's `manifest_offer`.

use std::collections::BTreeMap;

use blixard_core::predict::rollback::Rollback;
use blixard_core::state::State;
use blixard_model::command::{ManifestOrigin, ManifestReply};
use blixard_model::runner_history::ChoiceNumber;
use blixard_model::types::{Hash, NodeId};

/// An offer that the agent has yet to get a final reply to.
#[derive(Clone, Copy, Debug)]
struct Offer {
    is_activated: bool,
    /// Whether the cluster has replied to it as to an offer at boot, because too few hosts had switched back.
    has_waited: bool,
    /// The kind of the command that was last sent.
    sent: Option<OfferKind>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum OfferKind {
    /// A switch back that too few hosts have made.
    Waiting,
    Final,
}

#[derive(Clone, Debug)]
pub struct System {
    /// The manifests of the installed generations, oldest first.
    pub generations: Vec<Hash>,
    /// The generation that runs, and the one that the next boot starts.
    pub running: usize,
    pub default: usize,
    /// The manifest that was last offered since the boot, and the log index at which it was current, or 0.
    marker: Option<(Hash, u64)>,
    /// The manifests that this host has both declared and seen to be current. They outlast a boot.
    numbers: BTreeMap<Hash, ChoiceNumber>,
    offer: Option<Offer>,
}

impl System {
    pub fn new(manifest: Hash) -> Self {
        let mut system = Self {
            generations: vec![manifest],
            running: 0,
            default: 0,
            marker: None,
            numbers: BTreeMap::new(),
            offer: None,
        };
        system.start_agent();
        system
    }

    pub fn declared(&self) -> Hash {
        self.generations[self.running]
    }

    /// Returns whether the host has seen that the manifest which it declares was current.
    pub fn has_seen_applied(&self) -> bool {
        self.numbers.contains_key(&self.declared())
    }

    /// Adds a generation for the next boot, as `nixos-rebuild boot` does, and returns its number.
    pub fn install(&mut self, manifest: Hash) -> usize {
        self.generations.push(manifest);
        self.default = self.generations.len() - 1;
        self.default
    }

    pub fn switch_to(&mut self, generation: usize) {
        self.running = generation;
        self.default = generation;
        self.begin_offer(true);
    }

    pub fn boot(&mut self) {
        self.running = self.default;
        self.marker = None;
        self.start_agent();
    }

    pub fn start_agent(&mut self) {
        self.begin_offer(self.marker.is_some_and(|(hash, _)| hash != self.declared()));
    }

    fn begin_offer(&mut self, is_activated: bool) {
        self.offer = Some(Offer { is_activated, has_waited: false, sent: None });
    }

    pub fn remember_number(&mut self, state: &State) {
        if let Some(current) = state.numbered_manifest()
            && current.hash == self.declared()
        {
            let known = self.numbers.entry(current.hash).or_default();
            *known = current.number.max(*known);
        }
    }

    /// Returns the origin of the offer that is due, if there is one. `sends_number` is false only for a mutation.
    pub fn next_offer(&mut self, node: NodeId, state: &State, sends_number: bool) -> Option<ManifestOrigin> {
        let declared = self.declared();
        let number =
            if sends_number { self.numbers.get(&declared).copied().unwrap_or_default() } else { ChoiceNumber(0) };
        let offer = self.offer.as_mut()?;

        let is_lost = number > ChoiceNumber(0) && !state.is_earlier_manifest(declared);
        let must_wait = is_lost || Rollback::of(state, node, declared).is_some_and(|rollback| rollback.waits());
        let previous = self.marker.filter(|_| offer.is_activated);
        let kind = if previous.is_some() && must_wait { OfferKind::Waiting } else { OfferKind::Final };
        if kind == OfferKind::Waiting && offer.has_waited {
            self.finish_offer(0);
            return None;
        }

        let carried = match (previous, state.manifests().last_key_value()) {
            (Some((hash, _)), Some((index, current))) if !must_wait && current.hash == hash => *index,
            (Some((_, index)), _) if !must_wait => index,
            _ => 0,
        };
        offer.sent = Some(kind);
        Some(ManifestOrigin::Host { node, activated: offer.is_activated, authority: false, carried, number })
    }

    /// Handles the reply to the offer at the log index `index`. A switch or a boot has discarded any earlier offer.
    pub fn receive_reply(&mut self, result: ManifestReply, index: u64) {
        let Some(offer) = self.offer.as_mut().filter(|offer| offer.sent.is_some()) else { return };
        match result {
            // Hosts that are switched at the same time see each other only once their offers are recorded.
            ManifestReply::Held if offer.sent == Some(OfferKind::Waiting) => offer.has_waited = true,
            ManifestReply::Held => self.finish_offer(0),
            _ => self.finish_offer(index),
        }
    }

    fn finish_offer(&mut self, current_index: u64) {
        self.marker = Some((self.declared(), current_index));
        self.offer = None;
    }
}
