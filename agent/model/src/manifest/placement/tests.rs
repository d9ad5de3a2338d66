use blixard_testkit::random::Random;
use serde_json::{Value, json};

use super::*;
use crate::manifest::Manifest;

/// Parses a manifest whose VMs have these fields in addition to the required ones.
fn parse(vms: &Value) -> Result<Manifest, String> {
    let mut vms = vms.clone();
    for (name, vm) in vms.as_object_mut().unwrap() {
        let replicas = vm.as_object_mut().unwrap().remove("replicas").map_or(1, |count| count.as_u64().unwrap());
        let runner = |replica| format!("/nix/store/{}-{name}-{replica}", "a".repeat(32));
        vm["runners"] = (0..replicas).map(runner).collect();
        for (field, value) in [("system", json!("x86_64-linux")), ("hypervisor", json!("qemu"))] {
            vm[field] = value;
        }
        vm["vcpus"] = json!(1);
        vm["memoryMiB"] = json!(64);
    }
    Manifest::parse(json!({ "version": 1, "vms": vms }).to_string().as_bytes()).map_err(|error| error.to_string())
}

fn rule(field: &str, vms: &[&str]) -> Value {
    json!({ "placement": { field: vms } })
}

#[test]
fn compatible_rules_are_accepted_and_listed_as_declared() {
    let web = json!({ "replicas": 2, "placement": {
        "affinity": ["cache"], "antiAffinity": ["db", "web"], "after": ["cache", "db"],
        "preferredHosts": ["beta", "alpha"], "preferredLabels": { "disk": "ssd" }, "spread": "rack", "failback": true,
    } });
    let manifest = parse(&json!({ "web": web, "cache": { "replicas": 2 }, "db": rule("after", &["cache"]) })).unwrap();
    assert_eq!(
        manifest.vms[&"web".parse().unwrap()].placement.as_ref().unwrap().to_string(),
        "affinity cache; antiAffinity db, web; after cache, db; preferredHosts beta, alpha; preferredLabels disk=ssd; \
         spread rack; failback"
    );
}

#[test]
fn cycles_and_contradictions_are_rejected_with_their_path() {
    let pinned = |host: &str, placement: Value| json!({ "host": host, "placement": placement });
    for (vms, expected) in [
        (json!({ "a": rule("after", &["typo"]) }), "vms.a.placement.after: the manifest has no VM typo"),
        (json!({ "a": rule("after", &["a"]) }), "vms.a.placement.after: forms a cycle: a → a;"),
        (
            json!({ "a": rule("after", &["b"]), "b": rule("after", &["c"]), "c": rule("after", &["b"]) }),
            "vms.b.placement.after: forms a cycle: b → c → b;",
        ),
        (json!({ "a": rule("affinity", &["b"]), "b": rule("affinity", &["a"]) }), "affinity: forms a cycle: a → b → a"),
        (json!({ "a": rule("preferredAffinity", &["a"]) }), "must not name the VM itself"),
        (
            json!({ "a": rule("affinity", &["b"]), "b": rule("affinity", &["c"]), "c": rule("antiAffinity", &["a"]) }),
            "vms.c.placement.antiAffinity: contradicts an affinity rule that puts this VM on the same host as a",
        ),
        (
            json!({ "a": rule("affinity", &["b", "c"]), "b": rule("antiAffinity", &["c"]), "c": {} }),
            "vms.b.placement.antiAffinity: contradicts",
        ),
        (
            json!({ "a": { "placement": { "preferredAffinity": ["b"], "preferredAntiAffinity": ["b"] } }, "b": {} }),
            "vms.a.placement.preferredAntiAffinity: contradicts",
        ),
        (
            json!({ "a": pinned("alpha", json!({ "affinity": ["b"] })), "b": { "host": "beta" } }),
            "no host can run both this VM and b",
        ),
        (
            json!({ "a": { "requires": { "k": "1" }, "placement": { "affinity": ["b"] } }, "b": { "requires": { "k": "2" } } }),
            "no host can run both this VM and b",
        ),
        (
            json!({ "a": pinned("alpha", json!({ "antiAffinity": ["b"] })), "b": { "host": "alpha" } }),
            "both are pinned to the same host",
        ),
        (
            json!({ "a": { "replicas": 2, "placement": { "affinity": ["b"], "antiAffinity": ["a"] } }, "b": {} }),
            "b has too few replicas",
        ),
        (json!({ "a": { "placement": { "failback": true } } }), "failback: needs a preferred host"),
        (json!({ "a": { "placement": { "spread": "" } } }), "spread: label key"),
        (
            json!({ "a": { "diskMiB": 1, "volumes": { "replicas": 2 }, "placement": { "everywhere": true } } }),
            "cannot be combined with replicated volumes",
        ),
    ] {
        let error = parse(&vms).expect_err(expected);
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn a_start_order_may_be_as_long_as_the_manifest_but_an_affinity_chain_may_not() {
    let chain = |field: &str, length: usize| {
        let link = |number| (format!("vm{number}"), rule(field, &[&format!("vm{}", number + 1)]));
        parse(&Value::Object((0..length).map(link).chain([(format!("vm{length}"), json!({}))]).collect()))
    };
    chain("after", 10_000).unwrap();
    chain("affinity", 8).unwrap();
    assert!(chain("affinity", 9).unwrap_err().contains("more than 8 affinity rules"));
}

#[test]
fn the_fast_check_of_affinity_groups_finds_exactly_what_a_visit_of_each_group_finds() {
    let mut counts = [0; 2];
    for seed in 0..300 {
        let random = &mut Random::new(seed);
        // The larger manifests have more conflicts than one pass examines.
        let size = if seed % 10 == 0 { 400 } else { 12 };
        let name = |number: usize| format!("vm{number}").parse::<VmName>().unwrap();
        let mut vms = Vms::new();
        for number in 0..size {
            let mut some = |below: usize, percent| {
                let count = if below > 0 && random.percent(percent) { 1 + random.index(2) } else { 0 };
                (0..count).map(|_| name(random.index(below))).collect()
            };
            let rules = PlacementRules { affinity: some(number, 50), anti_affinity: some(size, 60), ..<_>::default() };
            let mut spec = crate::manifest::tests::vm(name(number).as_str(), 1 + random.index(2));
            spec.host = random.percent(10).then(|| format!("host{}", random.index(5)).parse().unwrap());
            spec.requires =
                random.percent(15).then(|| ("rack".to_owned(), random.index(3).to_string())).into_iter().collect();
            spec.system = if random.percent(2) { "aarch64-linux".to_owned() } else { spec.system };
            vms.insert(name(number), VmSpec { placement: Some(Box::new(rules)), ..spec });
        }
        let found = groups::contradictory(&vms, &longest_chains(&vms, "affinity", |rules| &rules.affinity).unwrap());
        for (vm, spec) in &vms {
            let is_invalid = validate_group(&vms, vm, spec, spec.placement.as_deref().unwrap()).is_err();
            assert_eq!(found.contains(vm), is_invalid, "seed {seed}, {vm}");
            counts[usize::from(is_invalid)] += 1;
        }
    }
    assert!(counts.iter().all(|count| *count > 500), "{counts:?}");
}
