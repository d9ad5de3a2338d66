//! A VM's placement rules and start order, and their validation.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::num::NonZeroU16;

use serde::{Deserialize, Serialize};

use super::{InvalidField, MAX_LABEL_KEY_BYTES, Violation, VmSpec, unique_keys};
use crate::types::{Labels, NodeName, VmName};

mod groups;

const DEFAULT_AFTER_TIMEOUT_SECONDS: u16 = 300;
/// The longest chain of `affinity` rules. The scheduler follows a whole chain for one decision.
const MAX_AFFINITY_DEPTH: usize = 8;
/// Maximum number of VMs that an error lists for a cycle.
const MAX_LISTED_VMS: usize = 10;

/// The `placement` field of a VM. Its fields are documented in docs/reference/formats.md.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct PlacementRules {
    /// The VMs of which an instance must be on the same host.
    pub affinity: BTreeSet<VmName>,
    /// The VMs of which no instance may be on the same host. It may name the VM itself.
    pub anti_affinity: BTreeSet<VmName>,
    pub preferred_affinity: BTreeSet<VmName>,
    pub preferred_anti_affinity: BTreeSet<VmName>,
    /// In order of preference.
    pub preferred_hosts: Vec<NodeName>,
    #[serde(deserialize_with = "unique_keys")]
    pub preferred_labels: Labels,
    /// Whether a running instance moves when a host that it prefers becomes available.
    pub failback: bool,
    /// The label over whose values replicas and volume copies are spread.
    pub spread: Option<String>,
    /// Whether each eligible host gets one instance. The replicas are then a maximum.
    pub everywhere: bool,
    /// The VMs that must be ready before an instance starts.
    pub after: BTreeSet<VmName>,
    pub after_timeout_seconds: Option<NonZeroU16>,
}

/// How a VM's rules are invalid. Append new variants at the end: the position is part of the encoding.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RuleViolation {
    UnknownVm(VmName),
    NamesItself,
    /// The VMs of the cycle, starting with the one whose rule is reported.
    Cycle(Vec<VmName>),
    LongChain,
    /// The VM that is both wanted and excluded as a neighbour.
    Contradiction(VmName),
    /// The VM that must share a host, but is pinned to another host or requires another system or label value.
    NoCommonHost(VmName),
    /// The VM that must not share a host, but is pinned to the same one.
    PinnedTogether(VmName),
    /// The VM that has too few replicas for all the replicas that follow it on separate hosts.
    TooFewReplicas(VmName),
    FailbackWithoutPreference,
    EverywhereWithReplication,
}

impl PlacementRules {
    pub fn after_timeout_ms(&self) -> u64 {
        u64::from(self.after_timeout_seconds.map_or(DEFAULT_AFTER_TIMEOUT_SECONDS, NonZeroU16::get)) * 1000
    }

    /// Returns whether no two replicas of `vm`, whose rules these are, may share a host.
    pub fn separates_replicas(&self, vm: &VmName) -> bool {
        self.everywhere || self.anti_affinity.contains(vm)
    }

    /// Returns the lists of VMs, each with its field's name.
    pub fn lists(&self) -> [(&'static str, &BTreeSet<VmName>); 5] {
        [
            ("affinity", &self.affinity),
            ("antiAffinity", &self.anti_affinity),
            ("preferredAffinity", &self.preferred_affinity),
            ("preferredAntiAffinity", &self.preferred_anti_affinity),
            ("after", &self.after),
        ]
    }

    fn has_preference(&self) -> bool {
        let vms = self.preferred_affinity.len() + self.preferred_anti_affinity.len();
        vms + self.preferred_hosts.len() + self.preferred_labels.len() > 0 || self.spread.is_some()
    }
}

impl fmt::Display for PlacementRules {
    /// Lists the rules as a manifest names them.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let labels = self.preferred_labels.iter().map(|(key, value)| format!("{key}={value}"));
        let lists = self.lists().map(|(field, vms)| (field, joined(vms, ", "))).into_iter().chain([
            ("preferredHosts", joined(&self.preferred_hosts, ", ")),
            ("preferredLabels", joined(labels, ", ")),
            ("spread", self.spread.clone().unwrap_or_default()),
        ]);
        let lists = lists.filter(|(_, values)| !values.is_empty()).map(|(field, values)| format!("{field} {values}"));
        let flags = [("failback", self.failback), ("everywhere", self.everywhere)];
        let flags = flags.into_iter().filter(|(_, is_set)| *is_set).map(|(field, _)| field.to_owned());
        f.write_str(&joined(lists.chain(flags), "; "))
    }
}

impl fmt::Display for RuleViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnknownVm(vm) => write!(f, "the manifest has no VM {vm}"),
            Self::NamesItself => f.write_str("must not name the VM itself"),
            Self::Cycle(vms) => write!(f, "forms a cycle: {}; remove one of these rules", joined(vms, " → ")),
            Self::LongChain => write!(f, "starts a chain of more than {MAX_AFFINITY_DEPTH} affinity rules"),
            Self::Contradiction(vm) => {
                write!(f, "contradicts an affinity rule that puts this VM on the same host as {vm}")
            }
            Self::NoCommonHost(vm) => {
                write!(f, "no host can run both this VM and {vm}; compare their host, system and requires")
            }
            Self::PinnedTogether(vm) => {
                write!(f, "cannot separate this VM from {vm}: both are pinned to the same host")
            }
            Self::TooFewReplicas(vm) => {
                write!(f, "{vm} has too few replicas, because the replicas of this VM must be on separate hosts")
            }
            Self::FailbackWithoutPreference => f.write_str("needs a preferred host, label or VM, or a spread label"),
            Self::EverywhereWithReplication => f.write_str("cannot be combined with replicated volumes"),
        }
    }
}

fn joined(items: impl IntoIterator<Item = impl ToString>, separator: &str) -> String {
    items.into_iter().map(|item| item.to_string()).collect::<Vec<_>>().join(separator)
}

fn invalid(vm: &VmName, field: &str, violation: RuleViolation) -> InvalidField {
    InvalidField::new(format!("vms.{vm}.placement.{field}"), Violation::Rule(violation))
}

type Vms = BTreeMap<VmName, VmSpec>;

/// Checks that the rules of all VMs can hold together.
pub(super) fn validate(vms: &Vms) -> Result<(), InvalidField> {
    let ruled = || vms.iter().filter_map(|(vm, spec)| Some((vm, spec, spec.placement.as_deref()?)));
    ruled().try_for_each(|(vm, spec, rules)| validate_own(vms, vm, spec, rules))?;
    longest_chains(vms, "after", |rules| &rules.after)?;
    let chains = longest_chains(vms, "affinity", |rules| &rules.affinity)?;
    if let Some((vm, _)) = chains.iter().find(|(_, length)| **length > MAX_AFFINITY_DEPTH) {
        return Err(invalid(vm, "affinity", RuleViolation::LongChain));
    }
    let contradictory = groups::contradictory(vms, &chains);
    ruled().try_for_each(|(vm, spec, rules)| {
        validate_pin(vms, vm, spec, rules)?;
        if contradictory.contains(vm) { validate_group(vms, vm, spec, rules) } else { Ok(()) }
    })
}

fn validate_own(vms: &Vms, vm: &VmName, spec: &VmSpec, rules: &PlacementRules) -> Result<(), InvalidField> {
    for (field, named) in rules.lists() {
        if let Some(unknown) = named.iter().find(|other| !vms.contains_key(*other)) {
            return Err(invalid(vm, field, RuleViolation::UnknownVm(unknown.clone())));
        }
    }
    let is_bad_key = |key: &&String| key.is_empty() || key.len() > MAX_LABEL_KEY_BYTES;
    let keys = rules.spread.iter().map(|key| ("spread", key));
    let mut keys = keys.chain(rules.preferred_labels.keys().map(|key| ("preferredLabels", key)));
    if let Some((field, key)) = keys.find(|(_, key)| is_bad_key(key)) {
        return Err(InvalidField::new(format!("vms.{vm}.placement.{field}"), Violation::LabelKey(key.clone())));
    }
    let is_wanted = |other: &&VmName| rules.affinity.contains(*other) || rules.preferred_affinity.contains(*other);
    let (field, violation) = if rules.preferred_affinity.contains(vm) {
        ("preferredAffinity", RuleViolation::NamesItself)
    } else if let Some(other) = rules.anti_affinity.iter().find(is_wanted) {
        ("antiAffinity", RuleViolation::Contradiction(other.clone()))
    } else if let Some(other) = rules.preferred_anti_affinity.iter().find(is_wanted) {
        ("preferredAntiAffinity", RuleViolation::Contradiction(other.clone()))
    } else if rules.failback && !rules.has_preference() {
        ("failback", RuleViolation::FailbackWithoutPreference)
    } else if rules.everywhere && spec.volumes.is_replicated() {
        ("everywhere", RuleViolation::EverywhereWithReplication)
    } else {
        return Ok(());
    };
    Err(invalid(vm, field, violation))
}

/// Returns the length of the longest chain of `edges` from each VM that has rules.
///
/// The search keeps its own stack, because a chain may be as long as the manifest.
fn longest_chains<'a>(
    vms: &'a Vms,
    field: &str,
    edges: fn(&PlacementRules) -> &BTreeSet<VmName>,
) -> Result<BTreeMap<&'a VmName, usize>, InvalidField> {
    let targets_of = |vm: &VmName| vms[vm].placement.as_deref().into_iter().flat_map(edges);
    let mut lengths = BTreeMap::new();
    let mut entered = BTreeSet::new();

    for (start, spec) in vms {
        if spec.placement.is_none() || !entered.insert(start) {
            continue;
        }

        let mut path = vec![start];
        while let Some(&vm) = path.last() {
            match targets_of(vm).find(|target| !lengths.contains_key(target)) {
                Some(target) if entered.insert(target) => path.push(target),
                // A VM that was entered but has no length yet is still on the path, so this rule closes a cycle.
                Some(target) => return Err(invalid(target, field, cycle_through(target, &path))),
                // All targets have their lengths, so that of this VM follows from them.
                None => {
                    let length = targets_of(vm).map(|target| lengths[target] + 1).max().unwrap_or(0);
                    lengths.insert(vm, length);
                    path.pop();
                }
            }
        }
    }
    Ok(lengths)
}

/// Describes the cycle that leads from `first` along the rest of `path` and back to `first`.
fn cycle_through(first: &VmName, path: &[&VmName]) -> RuleViolation {
    let members = path.iter().copied().skip_while(|member| *member != first).take(MAX_LISTED_VMS);
    RuleViolation::Cycle(members.chain([first]).cloned().collect())
}

/// Checks that no VM which must avoid `vm` is pinned to the same host.
fn validate_pin(vms: &Vms, vm: &VmName, spec: &VmSpec, rules: &PlacementRules) -> Result<(), InvalidField> {
    let is_pinned_beside = |other: &&VmName| spec.host.is_some() && vms[*other].host == spec.host;
    let others = rules.anti_affinity.iter().filter(|other| *other != vm || spec.runners.len() > 1);
    if let Some(other) = others.into_iter().find(is_pinned_beside) {
        return Err(invalid(vm, "antiAffinity", RuleViolation::PinnedTogether(other.clone())));
    }
    Ok(())
}

/// Checks the VMs that must share a host with an instance of `vm`. This visits all of them, so it only names an error that
/// [`groups`] has found.
fn validate_group(vms: &Vms, vm: &VmName, spec: &VmSpec, rules: &PlacementRules) -> Result<(), InvalidField> {
    let mut together = BTreeSet::from([vm]);
    let mut unvisited = vec![vm];
    while let Some(member) = unvisited.pop() {
        let anchors = vms[member].placement.iter().flat_map(|rules| &rules.affinity);
        unvisited.extend(anchors.filter(|anchor| together.insert(*anchor)));
    }
    for member in &together {
        let other = &vms[*member];
        let mut excluded = other.placement.iter().flat_map(|rules| &rules.anti_affinity);
        if let Some(excluded) = excluded.find(|excluded| excluded != member && together.contains(excluded)) {
            return Err(invalid(member, "antiAffinity", RuleViolation::Contradiction(excluded.clone())));
        }
        if !can_share_host(spec, other) {
            return Err(invalid(vm, "affinity", RuleViolation::NoCommonHost((*member).clone())));
        }
        if !rules.everywhere && rules.separates_replicas(vm) && other.runners.len() < spec.runners.len() {
            return Err(invalid(vm, "affinity", RuleViolation::TooFewReplicas((*member).clone())));
        }
    }
    Ok(())
}

fn can_share_host(one: &VmSpec, other: &VmSpec) -> bool {
    one.system == other.system
        && one.host.as_ref().zip(other.host.as_ref()).is_none_or(|(one, other)| one == other)
        && one.requires.iter().all(|(key, value)| other.requires.get(key).is_none_or(|needed| needed == value))
}

#[cfg(test)]
mod tests;
