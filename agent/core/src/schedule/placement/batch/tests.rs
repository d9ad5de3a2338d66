use blixard_model::command::{Command, NodeInfo};
use blixard_model::manifest::{Manifest, VmSpec};
use blixard_model::types::{Availability, NodeRole, Resources};
use blixard_testkit::random::Random;
use blixard_testkit::sim::seeds::run_seeds;
use serde_json::json;

use crate::predict::forecast::Forecast;
use crate::state::tests::{Fixture, node_info, register, ruled, vm};

const CLUSTERS: u64 = 4_000;

/// A random cluster, described without any type of the scheduler.
struct Problem {
    /// The CPUs and the memory of each host. Those at even positions have a GPU.
    hosts: Vec<[u64; 2]>,
    vms: Vec<Vm>,
}

struct Vm {
    size: [u64; 2],
    priority: &'static str,
    pin: Option<usize>,
    needs_gpu: bool,
    /// Earlier VMs.
    with: Vec<usize>,
    apart: Vec<usize>,
}

impl Problem {
    /// Returns up to 5 hosts and 12 VMs that need 60 to 100 % of their memory.
    fn random(random: &mut Random) -> Self {
        let host =
            |random: &mut Random| [random.one_of(&[4, 8, 16]).unwrap(), random.one_of(&[8192, 16384, 32768]).unwrap()];
        let hosts: Vec<_> = (0..random.between(2, 5)).map(|_| host(random)).collect();
        let weights: Vec<_> = (0..random.between(4, 12)).map(|_| random.one_of(&[1, 1, 2, 3, 4, 6]).unwrap()).collect();
        let memory = hosts.iter().map(|host| host[1]).sum::<u64>() * random.between(60, 100) / 100;
        let has_priorities = random.percent(30);
        let vm = |(number, weight): (usize, &u64)| {
            let earlier = |random: &mut Random, percent| (0..number).filter(|_| random.percent(percent)).collect();
            Vm {
                size: [random.one_of(&[1, 1, 2, 4]).unwrap(), (memory * weight / weights.iter().sum::<u64>()).max(600)],
                priority: if has_priorities { random.one_of(&["100", "500", "900"]).unwrap() } else { "500" },
                pin: random.percent(8).then(|| random.index(hosts.len())),
                needs_gpu: random.percent(10),
                with: earlier(random, 2),
                apart: earlier(random, 3),
            }
        };
        let vms = weights.iter().enumerate().map(vm).collect();
        Self { hosts, vms }
    }

    fn allows(&self, placed: &[usize], host: usize) -> bool {
        let vm = &self.vms[placed.len()];
        let used = |kind: usize| {
            (0..placed.len())
                .filter(|other| placed[*other] == host)
                .map(|other| self.vms[other].size[kind])
                .sum::<u64>()
        };
        (0..2).all(|kind| used(kind) + vm.size[kind] <= self.hosts[host][kind])
            && vm.pin.is_none_or(|pin| pin == host)
            && (!vm.needs_gpu || host.is_multiple_of(2))
            && vm.with.iter().all(|other| placed[*other] == host)
            && vm.apart.iter().all(|other| placed[*other] != host)
    }

    /// The exhaustive search.
    fn is_solvable(&self, placed: &mut Vec<usize>) -> bool {
        placed.len() == self.vms.len()
            || (0..self.hosts.len()).any(|host| {
                self.allows(placed, host) && {
                    placed.push(host);
                    let is_solvable = self.is_solvable(placed);
                    placed.pop();
                    is_solvable
                }
            })
    }

    /// Returns the host on which the scheduler places each VM, or `None` if it leaves one pending.
    fn schedule(&self) -> Option<Vec<usize>> {
        let gpu = |has: bool| has.then(|| ("gpu".to_owned(), "yes".to_owned())).into_iter().collect();
        let host = |(number, [cpus, memory_mib]): (usize, &[u64; 2])| {
            let resources = Resources { cpus: (*cpus).try_into().unwrap(), memory_mib: *memory_mib, disk_mib: 0 };
            (
                format!("host{number}").parse().unwrap(),
                NodeRole::Auto,
                NodeInfo { resources, labels: gpu(number.is_multiple_of(2)), ..node_info() },
            )
        };
        let name = |number: &usize| format!("vm{number:02}");
        let spec = |(number, one): (usize, &Vm)| {
            let spec = VmSpec {
                vcpus: one.size[0].try_into().unwrap(),
                memory_mib: 512,
                memory_overhead_mib: Some(one.size[1] - 513),
                priority: one.priority.parse().unwrap(),
                host: one.pin.map(|host| format!("host{host}").parse().unwrap()),
                requires: gpu(one.needs_gpu),
                ..vm(&name(&number), 1)
            };
            let names = |others: &[usize]| others.iter().map(name).collect::<Vec<_>>();
            (
                name(&number).parse().unwrap(),
                ruled(spec, json!({ "affinity": names(&one.with), "antiAffinity": names(&one.apart) })),
            )
        };
        let mut forecast = Forecast::of_hosts(self.hosts.iter().enumerate().map(host).collect()).unwrap();
        forecast.apply(Manifest::new(self.vms.iter().enumerate().map(spec).collect()).unwrap()).unwrap();
        forecast.settle().unwrap();
        let state = forecast.state();
        state.instances().keys().map(|id| usize::try_from(state.running_placement(id)?.node.0 - 1).ok()).collect()
    }
}

/// Returns whether the scheduler places everything, or `None` if nothing could.
fn places_all(seed: u64) -> Option<bool> {
    let problem = Problem::random(&mut Random::new(seed));
    if !problem.is_solvable(&mut Vec::new()) {
        return None;
    }
    let Some(placed) = problem.schedule() else { return Some(false) };
    assert!((0..placed.len()).all(|count| problem.allows(&placed[..count], placed[count])), "{placed:?}");
    Some(true)
}

#[expect(clippy::disallowed_macros, reason = "prints the counts")]
fn run_shard(part: u64) {
    let mut results = Vec::new();
    let Some(seeds) = run_seeds(part, CLUSTERS, places_all, |result| results.extend(result)) else { return };
    let placed = results.iter().filter(|is_placed| **is_placed).count();
    eprintln!("{seeds} clusters, {} solvable, {placed} placed completely", results.len());
    assert!(results.len() as u64 >= seeds / 4, "too few clusters are solvable");
    assert!(placed * 1000 >= results.len() * 995, "{placed} of {}", results.len());
}

mod nearly_every_cluster_that_an_exhaustive_search_can_fill_is_placed_completely {
    use super::run_shard;

    blixard_testkit::shard_tests!(run_shard);
}

fn with_cpus(name: &str, vcpus: u32) -> VmSpec {
    VmSpec { vcpus, memory_mib: 100, ..vm(name, 1) }
}

#[test]
fn a_pinned_or_large_instance_comes_before_those_with_earlier_names() {
    let mut fixture = Fixture::of_nodes(3);
    let nas = VmSpec { host: Some("node1".parse().unwrap()), ..with_cpus("nas", 2) };
    fixture.declare(&[("auth", with_cpus("auth", 1)), ("nas", nas), ("wiki", with_cpus("wiki", 4))]);
    let order: Vec<_> = fixture.state.unplaced_instances(None).map(|(_, id)| id.to_string()).collect();
    assert_eq!(order, ["nas-0", "wiki-0", "auth-0"]);
}

#[test]
fn an_instance_with_two_anchors_runs_and_keeps_them_together_through_a_drain() {
    let mut fixture = Fixture::of_nodes(3);
    let web = ruled(vm("web", 1), json!({ "affinity": ["cache", "db"] }));
    fixture.declare(&[("cache", vm("cache", 1)), ("db", vm("db", 1)), ("web", web)]);
    fixture.converge();
    let nodes = |fixture: &Fixture| ["cache", "db", "web"].map(|vm| fixture.nodes_of(vm)[0]);
    assert_eq!(nodes(&fixture), [1; 3]);
    fixture.set_node(1, Availability::Draining);
    fixture.converge();
    assert_eq!(nodes(&fixture), [2; 3]);
}

#[test]
fn what_ran_before_a_power_cut_runs_after_it_in_whichever_order_the_hosts_return() {
    for seed in 0..40 {
        let random = &mut Random::new(seed);
        let mut fixture = Fixture::of_nodes(5);
        let mut specs = Vec::new();
        for node in 1..=5 {
            // Every host is full.
            let mut cpus = 3 + u32::try_from(random.below(6)).unwrap();
            let resources = Resources { cpus, memory_mib: 4096, disk_mib: 0 };
            fixture.propose(register(node, NodeInfo { resources, ..node_info() }));
            while cpus > 0 {
                let vcpus = 1 + u32::try_from(random.below(cpus.into())).unwrap();
                cpus -= vcpus;
                let name = format!("vm{}", specs.len());
                specs.push((with_cpus(&name, vcpus), name, node));
            }
        }
        fixture.declare(&specs.iter().map(|(spec, name, _)| (name.as_str(), spec.clone())).collect::<Vec<_>>());
        for (_, name, node) in &specs {
            let instance = format!("{name}-0").parse().unwrap();
            fixture.decide(Command::Place {
                instance,
                node: blixard_model::types::NodeId(*node),
                generation: blixard_model::types::Generation(1),
            });
        }
        let mut down: Vec<u64> = (1..=5).collect();
        for node in &down {
            fixture.lose_node(*node);
        }
        while !down.is_empty() {
            fixture.revive(down.remove(random.index(down.len())));
            fixture.converge();
        }
        assert_eq!(fixture.state.unplaced_instances(None).count(), 0, "seed {seed}");
    }
}
