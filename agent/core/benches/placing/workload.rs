//! Synthetic hosts and VMs. A quarter of the hosts have a GPU, which 5 % of the VMs require.

use blixard_model::types::Resources;
use blixard_testkit::random::Random;

const HOSTS_PER_RACK: usize = 40;
/// CPUs and GiB of memory.
const HOST_TYPES: [(u32, u64); 3] = [(64, 256), (32, 256), (96, 384)];

#[derive(Clone, Copy)]
pub struct Host {
    pub resources: Resources,
    pub rack: usize,
    pub has_gpu: bool,
    pub is_cordoned: bool,
}

#[derive(Clone, Copy)]
pub struct Vm {
    /// Of one replica, including the hypervisor's overhead.
    pub request: Resources,
    /// Several replicas must be on different hosts, and are spread over the racks.
    pub replicas: usize,
    pub needs_gpu: bool,
}

/// Returns an endless series of hosts of the first `types` types, of which `cordoned_percent` take no VMs.
pub fn hosts(seed: u64, types: usize, cordoned_percent: u64) -> impl Iterator<Item = Host> {
    let mut random = Random::new(seed);
    (0..).map(move |number: usize| {
        let (cpus, memory_gib) = HOST_TYPES[random.index(types)];
        Host {
            resources: Resources { cpus, memory_mib: memory_gib << 10, disk_mib: 0 },
            rack: number / HOSTS_PER_RACK,
            has_gpu: random.percent(25),
            is_cordoned: random.percent(cordoned_percent),
        }
    })
}

/// Returns VMs with at least `instances` replicas, of 1 to 16 vCPUs and 1 to 8 GiB per vCPU. `replicated_percent` of the
/// VMs have three replicas.
pub fn vms(seed: u64, instances: usize, replicated_percent: u64) -> Vec<Vm> {
    let mut random = Random::new(!seed);
    let mut vms = Vec::new();
    let mut count = 0;
    while count < instances {
        let cpus: u32 = if random.percent(2) { 16 } else { [1, 1, 1, 1, 2, 2, 2, 4, 4, 8][random.index(10)] };
        let memory_mib = u64::from(cpus) * [1024, 2048, 4096, 4096, 8192][random.index(5)];
        let replicas = if random.percent(replicated_percent) { 3 } else { 1 };
        vms.push(Vm { request: Resources { cpus, memory_mib, disk_mib: 0 }, replicas, needs_gpu: random.percent(5) });
        count += replicas;
    }
    vms
}

/// Returns the fewest of the first `hosts` whose total CPUs and memory would hold `vms`.
pub fn lower_bound(hosts: impl Iterator<Item = Host>, vms: &[Vm]) -> usize {
    let requests = vms.iter().flat_map(|vm| std::iter::repeat_n(vm.request, vm.replicas));
    let mut left =
        requests.fold(Resources::default(), |sum, request| sum.checked_add(request).expect("the sum is small"));
    let is_needed = |host: &Host| {
        let is_needed = left != Resources::default();
        left = left.saturating_sub(host.resources);
        is_needed
    };
    hosts.take_while(is_needed).count()
}
