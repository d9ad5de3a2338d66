//! Changes the values of a manifest that has every section, and checks what the parser makes of it.
//!
//! `core/tests/fuzz.rs` corrupts the bytes of a small manifest, which mostly breaks its syntax. These cases are always
//! JSON, so they reach the validation.

use std::collections::BTreeSet;

use blixard_testkit::random::Random;
use blixard_testkit::sim::seeds::run_seeds;
use serde_json::Value;

use crate::format;
use crate::manifest::{Manifest, ManifestError};

const SEEDS: u64 = 4_000;

const VALID: &str = r#"{
    "version": 1,
    "cluster": { "servers": 3, "updatesPerHost": 2 },
    "nodes": {
        "alpha": { "publicKey": "MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=" },
        "beta": { "publicKey": "MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuI=" } },
    "networks": { "lan": ["10.0.0.10-10.0.0.19/24"] },
    "privateNetworks": { "backend": { "subnet": "10.80.0.0/24", "mtu": 1300, "nat": true } },
    "antiSpoofing": { "lan": ["10.0.0.1"] },
    "vms": {
        "db": { "runners": ["/nix/store/aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa-db-0"],
            "system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 2, "memoryMiB": 512, "diskMiB": 100,
            "addresses": ["lan"], "volumes": { "replicas": 2 } },
        "web": { "runners": ["/nix/store/aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa-web-0",
                "/nix/store/aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa-web-1"],
            "system": "x86_64-linux", "hypervisor": "firecracker", "vcpus": 1, "memoryMiB": 96, "minAvailable": 1,
            "addresses": ["backend"], "ready": "http://10.80.0.2/", "placement": { "after": ["db"] } } },
    "services": { "web": { "network": "backend", "keepClientAddress": true,
        "publish": [{ "address": "10.0.0.100", "port": 80, "guestPort": 8080 }] } },
    "firewalls": { "db": { "inbound": [{ "peers": ["web"], "tcp": [5432] }] } },
    "defaultDeny": { "inbound": true }
}"#;

const NUMBERS: [u64; 5] = [0, 1, 2, 65_535, u64::MAX];

type Rule = fn(&Manifest) -> bool;

/// What the rest of the agent relies on, stated without the code that validates it.
const RULES: &[(&str, Rule)] = &[
    ("the number of servers is odd", |manifest| manifest.cluster.servers % 2 == 1),
    ("no hosts share a key", |manifest| are_distinct(manifest.nodes.values().map(|node| node.public_key))),
    ("no instances share a runner", |manifest| are_distinct(manifest.vms.values().flat_map(|vm| &vm.runners))),
    ("a VM has a runner", |manifest| manifest.vms.values().all(|vm| !vm.runners.is_empty())),
    ("a VM has a CPU and memory", |manifest| manifest.vms.values().all(|vm| vm.vcpus > 0 && vm.memory_mib > 0)),
    ("a VM can stop a replica", |manifest| {
        manifest.vms.values().all(|vm| vm.min_available.is_none_or(|least| usize::from(least) < vm.runners.len()))
    }),
    ("volumes have one or two replicas", |manifest| {
        manifest.vms.values().all(|vm| matches!(vm.volumes.replicas, 1 | 2))
    }),
    ("a VM's networks have addresses", |manifest| {
        manifest.vms.values().flat_map(|vm| &vm.addresses).all(|network| manifest.ranges(network).count() > 0)
    }),
    ("a VM starts after declared VMs", |manifest| {
        let placements = manifest.vms.values().filter_map(|vm| vm.placement.as_ref());
        placements.flat_map(|rules| &rules.after).all(|name| manifest.vms.contains_key(name))
    }),
    ("a service has a VM", |manifest| manifest.services.keys().all(|name| manifest.vms.contains_key(name))),
    ("a service publishes a port once", |manifest| {
        let published = manifest.services.values().flat_map(|service| &service.publish);
        are_distinct(published.map(|port| (port.address, port.protocol, port.port)))
    }),
    ("a firewall's peers are declared", |manifest| {
        let rules = manifest.firewalls.values().flat_map(|firewall| firewall.inbound.iter().flatten());
        rules.flat_map(crate::manifest::Rule::names).all(|name| manifest.vms.contains_key(name))
    }),
];

fn are_distinct<T: Ord>(mut items: impl Iterator<Item = T>) -> bool {
    let mut seen = BTreeSet::new();
    items.all(|item| seen.insert(item))
}

fn broken_rules(manifest: &Manifest) -> Vec<&'static str> {
    RULES.iter().filter(|(_, rule)| !rule(manifest)).map(|(name, _)| *name).collect()
}

/// Returns the JSON pointers of all values below `value`, which is at `pointer`.
fn pointers_below(value: &Value, pointer: &str) -> Vec<String> {
    let children: Vec<_> = match value {
        Value::Object(fields) => fields.iter().map(|(key, child)| (format!("{pointer}/{key}"), child)).collect(),
        Value::Array(items) => items.iter().enumerate().map(|(at, child)| (format!("{pointer}/{at}"), child)).collect(),
        _ => Vec::new(),
    };

    let mut pointers = Vec::new();
    for (pointer, child) in children {
        pointers.extend(pointers_below(child, &pointer));
        pointers.push(pointer);
    }
    pointers
}

/// Returns the name of the field that has the value at `pointer`, or the list with that value.
fn field_of(pointer: &str) -> Option<&str> {
    pointer.rsplit('/').find(|part| part.parse::<usize>().is_err())
}

/// Removes or replaces one value. Most replacements have its type, because the others never reach the validation.
fn mutate(document: &mut Value, random: &mut Random) {
    let pointers = pointers_below(document, "");
    let target = &pointers[random.index(pointers.len())];
    if random.percent(20) {
        return remove(document, target);
    }

    let value_at = |pointer: &String| document.pointer(pointer).unwrap().clone();
    let candidates: Vec<Value> = match value_at(target) {
        _ if random.percent(10) => pointers.iter().map(value_at).chain([Value::Null]).collect(),
        Value::Number(_) => NUMBERS.map(Value::from).into(),
        Value::Bool(flag) => vec![Value::Bool(!flag)],
        Value::Array(items) => vec![Value::Array([items.clone(), items].concat()), Value::Array(Vec::new())],
        Value::String(_) if random.percent(50) => pointers.iter().map(value_at).filter(Value::is_string).collect(),
        _ => pointers.iter().filter(|other| field_of(other) == field_of(target)).map(value_at).collect(),
    };
    *document.pointer_mut(target).unwrap() = candidates[random.index(candidates.len())].clone();
}

fn remove(document: &mut Value, pointer: &str) {
    let (parent, key) = pointer.rsplit_once('/').unwrap();
    match document.pointer_mut(parent).unwrap() {
        Value::Array(items) => items.remove(key.parse().unwrap()),
        object => object.as_object_mut().unwrap().remove(key).unwrap(),
    };
}

/// Returns whether the path of an error leads into `document`. Its last part may be a field that was omitted.
fn leads_into(document: &Value, path: &str) -> bool {
    let pointer = format!("/{path}").replace(['.', '['], "/").replace(']', "");
    let (parent, _) = pointer.rsplit_once('/').unwrap();
    document.pointer(parent).is_some()
}

/// Parses the mutated manifest of `seed`. Returns it if it is accepted, and otherwise the rules that it breaks.
fn check(valid: &Value, seed: u64) -> Result<Manifest, Vec<&'static str>> {
    let mut random = Random::new(seed);
    let mut document = valid.clone();
    for _ in 0..random.between(1, 2) {
        mutate(&mut document, &mut random);
    }
    let json = document.to_string();

    match Manifest::parse(json.as_bytes()) {
        Ok(manifest) => {
            let broken = broken_rules(&manifest);
            assert!(broken.is_empty(), "{json} was accepted, but breaks {broken:?}");
            assert_eq!(Manifest::parse(&serde_json::to_vec(&manifest).unwrap()).unwrap(), manifest);
            assert_eq!(format::decode_row::<Manifest>(&format::encode_row(&manifest)).unwrap(), manifest);
            Ok(manifest)
        }
        Err(error) => {
            if let ManifestError::Invalid { path, .. } = &error {
                assert!(leads_into(&document, path), "{json} does not have the path of this error: {error}");
            }
            let unvalidated = serde_json::from_str::<Manifest>(&json);
            Err(unvalidated.as_ref().map_or_default(broken_rules))
        }
    }
}

#[test]
fn a_mutated_manifest_is_consistent_and_round_trips_or_is_refused_with_a_path() {
    let valid: Value = serde_json::from_str(VALID).unwrap();
    let original = Manifest::parse(VALID.as_bytes()).unwrap();

    let mut accepted = 0;
    let mut unbroken: BTreeSet<_> = RULES.iter().map(|(name, _)| *name).collect();
    let mut count = |result: Result<Manifest, Vec<&str>>| match result {
        Ok(manifest) => accepted += u64::from(manifest != original),
        Err(broken) => unbroken.retain(|name| !broken.contains(name)),
    };
    for part in 0..4 {
        if run_seeds(part, SEEDS, |seed| check(&valid, seed), &mut count).is_none() {
            return;
        }
    }

    // A rule that no case breaks would also hold if the parser did not check it.
    assert!(unbroken.is_empty(), "no case breaks {unbroken:?}");
    assert!(accepted > SEEDS / 10, "only {accepted} changed manifests were accepted");
}
