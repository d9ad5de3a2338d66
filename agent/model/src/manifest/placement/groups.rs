//! Finds the VMs whose affinity groups are contradictory. A VM's *group* is itself and all VMs that its chains of
//! `affinity` rules lead to.
//!
//! Groups overlap, so visiting each would take quadratic time. Instead each possible contradiction is a pair of marks on
//! VMs, and one pass over the rules passes 128 such pairs from anchors on to their dependents.

use std::collections::{BTreeMap, BTreeSet};

use super::Vms;
use crate::manifest::VmSpec;
use crate::types::VmName;

type Marks = u128;

/// A VM that has an affinity, or is the target of one.
struct Member<'a> {
    name: &'a VmName,
    spec: &'a VmSpec,
    /// Positions of earlier members.
    anchors: Vec<usize>,
}

/// Members that cannot share a host: each of `one` with each of `other`.
struct Conflict {
    one: Vec<usize>,
    other: Vec<usize>,
    /// Whether it counts anywhere in a group. Otherwise it counts only for the groups of `one`.
    is_inherited: bool,
}

/// What must be equal on VMs that share a host.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Attribute<'a> {
    System,
    Host,
    Label(&'a str),
}

/// Returns the VMs with a contradictory group. `depths` has the length of each VM's longest chain, and no cycle exists.
pub(super) fn contradictory<'a>(vms: &'a Vms, depths: &BTreeMap<&'a VmName, usize>) -> BTreeSet<&'a VmName> {
    let anchors = |vm: &VmName| vms[vm].placement.iter().flat_map(|rules| &rules.affinity);
    let dependents = depths.iter().filter(|(_, depth)| **depth > 0).map(|(vm, _)| *vm);
    let names: BTreeSet<_> = dependents.flat_map(|vm| anchors(vm).chain([vm])).collect();
    let mut names = Vec::from_iter(names);
    names.sort_by_cached_key(|vm| depths[vm]);
    let positions: BTreeMap<_, _> = names.iter().copied().zip(0..).collect();
    let member = |name| Member { name, spec: &vms[name], anchors: anchors(name).map(|vm| positions[vm]).collect() };
    let members: Vec<_> = names.into_iter().map(member).collect();

    let mut found = with_too_few_replicas(&members);
    let mut conflicts = anti_affinities(&members, &positions);
    conflicts.extend(differing_attributes(&members));
    for chunk in conflicts.chunks(Marks::BITS as usize) {
        found.extend(with_conflicts(&members, chunk));
    }
    found
}

fn with_too_few_replicas<'a>(members: &[Member<'a>]) -> BTreeSet<&'a VmName> {
    let mut found = BTreeSet::new();
    let mut fewest: Vec<usize> = Vec::new();
    for Member { name, spec, anchors } in members {
        let least = anchors.iter().map(|anchor| fewest[*anchor]).fold(spec.runners.len(), usize::min);
        let is_separated =
            spec.placement.as_ref().is_some_and(|rules| !rules.everywhere && rules.separates_replicas(name));
        found.extend((is_separated && least < spec.runners.len()).then_some(*name));
        fewest.push(least);
    }
    found
}

fn anti_affinities(members: &[Member<'_>], positions: &BTreeMap<&VmName, usize>) -> Vec<Conflict> {
    let conflict = |(position, member): (usize, &Member<'_>)| {
        let excluded = member.spec.placement.as_ref()?.anti_affinity.iter().filter(|other| *other != member.name);
        let other: Vec<_> = excluded.filter_map(|other| positions.get(other).copied()).collect();
        (!other.is_empty()).then(|| Conflict { one: vec![position], other, is_inherited: true })
    };
    members.iter().enumerate().filter_map(conflict).collect()
}

/// Numbers the values of each attribute. Two numbers differ if any bit does, so each bit gives one conflict per direction.
fn differing_attributes(members: &[Member<'_>]) -> Vec<Conflict> {
    let mut attributes: BTreeMap<Attribute<'_>, BTreeMap<&str, Vec<usize>>> = BTreeMap::new();
    for (position, Member { spec, .. }) in members.iter().enumerate() {
        let host = spec.host.iter().map(|host| (Attribute::Host, host.as_str()));
        let labels = spec.requires.iter().map(|(key, value)| (Attribute::Label(key), value.as_str()));
        for (attribute, value) in host.chain(labels).chain([(Attribute::System, spec.system.as_str())]) {
            attributes.entry(attribute).or_default().entry(value).or_default().push(position);
        }
    }
    let mut conflicts = Vec::new();
    for values in attributes.values() {
        for bit in (0..usize::BITS).take_while(|bit| 1 << bit < values.len()) {
            let having = |wanted: usize| -> Vec<usize> {
                let numbered = values.values().enumerate().filter(|(number, _)| number >> bit & 1 == wanted);
                numbered.flat_map(|(_, positions)| positions).copied().collect()
            };
            conflicts.push(Conflict { one: having(0), other: having(1), is_inherited: false });
            conflicts.push(Conflict { one: having(1), other: having(0), is_inherited: false });
        }
    }
    conflicts
}

fn with_conflicts<'a>(members: &[Member<'a>], conflicts: &[Conflict]) -> Vec<&'a VmName> {
    let mut ones: Vec<Marks> = vec![0; members.len()];
    let mut others = ones.clone();
    let mut inherited: Marks = 0;
    for (bit, conflict) in conflicts.iter().enumerate() {
        conflict.one.iter().for_each(|position| ones[*position] |= 1 << bit);
        conflict.other.iter().for_each(|position| others[*position] |= 1 << bit);
        inherited |= Marks::from(conflict.is_inherited) << bit;
    }
    let mut found = Vec::new();
    for (position, member) in members.iter().enumerate() {
        for &anchor in &member.anchors {
            ones[position] |= ones[anchor] & inherited;
            others[position] |= others[anchor];
        }
        found.extend((ones[position] & others[position] != 0).then_some(member.name));
    }
    found
}
