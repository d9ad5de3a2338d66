//! No manifest within the limits makes one step of a server's event loop expensive.

use blixard_core::predict::plan::plan;
use blixard_model::command::{Command, ManifestOrigin, NodeInfo};
use blixard_model::format;
use blixard_model::limits::{self, Limit};
use blixard_model::manifest::{Manifest, VmSpec};
use blixard_model::types::{Availability, Hash, Level, Need, NodeId, VmName};
use blixard_testkit::random::Random;
use blixard_testkit::samples::offer;
use blixard_testkit::sim::seeds::run_seeds;

use crate::allocations::measure;
use crate::cluster::{Cluster, host, labels, register, vm};

/// The most work in one step. This is about 10 ms in a release build; the shortest election timeout is 200 ms.
const MAX_WORK: usize = 150_000;
const DEFAULT_SEEDS: u64 = 16;
/// The size of the seeded manifests. They vary what each VM declares; one separate test has the most VMs.
const FILE_BYTES: usize = 4 << 20;
const INSTANCES: usize = 20_000;

/// Returns a size that is usually at one end of its range.
fn size(random: &mut Random, limit: Limit) -> usize {
    [0, limit.max, random.index(limit.max + 1)][random.index(3)]
}

/// Returns the highest count up to `most` that is allowed. A count of 1 must be.
fn largest(most: usize, is_allowed: impl Fn(usize) -> bool) -> usize {
    (1..=most).collect::<Vec<_>>().partition_point(|count| is_allowed(*count))
}

/// Returns a VM with random settings, and as many replicas as the limits allow if it is replicated.
fn heavy_vm(random: &mut Random) -> VmSpec {
    let path = "p".repeat(size(random, limits::USE).saturating_sub(10));
    let replicas = size(random, limits::REPLICAS).max(1);
    let spec = VmSpec {
        requires: labels(size(random, limits::LABELS), size(random, limits::LABEL_VALUE)),
        uses: vec![path.clone(); size(random, limits::USES)],
        needs: (0..size(random, limits::USES)).map(|number| Need::File(format!("/{path}{number}"))).collect(),
        addresses: vec!["default".to_owned(); if random.percent(50) { size(random, limits::INTERFACES) } else { 0 }],
        ready: random.percent(30).then(|| format!("http://:80/{}", path.repeat(4)).parse().unwrap()),
        ..vm("vm0", replicas)
    };
    let with = |replicas: usize| VmSpec { runners: spec.runners[..replicas].to_vec(), ..spec.clone() };
    with(largest(replicas, |replicas| limits::check_vm(&name(0), &with(replicas)).is_ok()))
}

fn name(number: usize) -> VmName {
    format!("vm{number}").parse().unwrap()
}

/// Returns a manifest with as many copies of `spec` as the limits allow.
fn largest_manifest(spec: &VmSpec, release: &str) -> Manifest {
    let json = br#"{ "version": 1, "vms": {}, "networks": { "default": ["10.0.0.1-10.0.255.254/16"] } }"#;
    let mut manifest = Manifest::parse(json).unwrap();
    let replicas = spec.runners.len();
    let file_bytes = serde_json::to_vec(spec).unwrap().len();
    for number in 0..(FILE_BYTES / file_bytes).min(INSTANCES / replicas) {
        let runners = vm(&format!("{release}{number}"), replicas).runners;
        manifest.vms.insert(name(number), VmSpec { runners, ..spec.clone() });
    }
    while limits::check_manifest(&manifest).is_err() {
        let kept = manifest.vms.len() * 9 / 10;
        manifest.vms = manifest.vms.into_iter().take(kept).collect();
    }
    manifest
}

/// Declares, places, updates, drains, stops and removes the VMs of a largest manifest.
fn history(seed: u64) {
    let spec = heavy_vm(&mut Random::new(seed));
    let info = NodeInfo { capabilities: spec.needs.iter().cloned().collect(), ..host(spec.requires.clone()) };
    let mut cluster = Cluster::new(&info);
    let run = |cluster: &mut Cluster, command| {
        cluster.apply(command);
        cluster.schedule(3, 4);
        cluster.report();
    };
    let manifest = largest_manifest(&spec, "a");
    let small = Manifest::new([(name(0), vm("small", 1))].into()).unwrap();
    run(&mut cluster, offer(manifest));
    assert!(cluster.placed() > 0, "the history tests nothing");
    run(&mut cluster, register(1, NodeInfo { kvm: true, ..info }));
    run(&mut cluster, offer(largest_manifest(&spec, "b")));
    run(&mut cluster, Command::SetVmRunning { name: name(0), running: false });
    let availability = Availability::Draining;
    run(&mut cluster, Command::SetAvailability { node: NodeId(1), availability, abandon_volumes: false });
    run(&mut cluster, offer(small));
    let (work, step) = &cluster.longest;
    assert!(*work <= MAX_WORK, "{step} took {work} units of work");
}

#[test]
fn no_step_is_expensive_in_the_first_half_of_the_seeds() {
    for part in [0, 1] {
        run_seeds(part, DEFAULT_SEEDS, history, drop);
    }
}

#[test]
fn no_step_is_expensive_in_the_second_half_of_the_seeds() {
    for part in [2, 3] {
        run_seeds(part, DEFAULT_SEEDS, history, drop);
    }
}

#[test]
fn no_step_is_expensive_with_as_many_vms_as_the_state_holds() {
    let mut cluster = Cluster::new(&host(labels(0, 0)));
    let vms = (0..limits::VMS.max).map(|number| (name(number), vm(&number.to_string(), 1)));
    let manifest = Manifest::new(vms.collect()).unwrap();
    limits::check_manifest(&manifest).unwrap();
    let hash = manifest.hash();
    let encoded = format::encode_row(&manifest);
    let offer = Command::OfferManifestHash { hash, from: ManifestOrigin::User(String::new()), author: <_>::default() };
    let parts = encoded.chunks(limits::MANIFEST_PART.max);
    cluster.apply(offer.clone());
    cluster.apply(Command::ListManifestParts {
        hash,
        parts: parts.clone().map(Hash::of).collect(),
        level: Level::OLDEST,
    });
    parts.for_each(|part| cluster.apply(Command::PutManifestPart { hash, bytes: part.to_vec() }));
    cluster.apply(offer.clone());
    cluster.apply(offer);
    cluster.schedule(3, 4);
    assert!(cluster.state.instances().len() == limits::VMS.max && cluster.placed() > 0);
    let (work, step) = &cluster.longest;
    assert!(*work <= MAX_WORK, "{step} took {work} units of work");
}

#[test]
fn changing_every_replica_of_the_largest_vm_in_place_is_not_expensive() {
    let mut cluster = Cluster::new(&host(labels(0, 0)));
    let spec = vm("web", limits::REPLICAS.max);
    let put = |spec| Command::PutVm { name: name(0), spec, running: true, must: None };
    cluster.apply(put(spec.clone()));
    cluster.schedule(limits::REPLICAS.max, usize::MAX);
    cluster.report();
    assert_eq!(cluster.placed(), limits::REPLICAS.max);
    // This change needs no rollout, so the scheduler examines all replicas in one pass.
    cluster.apply(put(VmSpec { notifies: true, ..spec }));
    cluster.schedule(3, 4);
    let (work, step) = &cluster.longest;
    assert!(*work <= MAX_WORK, "{step} took {work} units of work");
}

#[test]
fn planning_does_not_decode_a_vm_once_per_replica() {
    let mut cluster = Cluster::new(&host(labels(0, 0)));
    let manifest = |release| Manifest::new([(name(0), vm(release, limits::REPLICAS.max))].into()).unwrap();
    let next = manifest("b");
    cluster.apply(offer(manifest("a")));
    let (planned, work) = measure(|| plan(&cluster.state, &next).unwrap());
    assert_eq!(planned.len(), limits::REPLICAS.max);
    assert!(work <= MAX_WORK, "planning took {work} units of work");
}
