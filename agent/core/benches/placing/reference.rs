//! Reference algorithms on plain arrays, with no state machine and no names.

use blixard_model::types::Resources;

use crate::workload::{Host, Vm};

/// Returns the utilisation of the scarcer resource, in thousandths.
fn utilisation(host: &Host, free: Resources) -> u64 {
    let part = |free: u64, total: u64| (total - free) * 1000 / total;
    part(free.cpus.into(), host.resources.cpus.into()).max(part(free.memory_mib, host.resources.memory_mib))
}

fn is_feasible(host: &Host, free: Resources, vm: &Vm) -> bool {
    vm.request.fits_in(free) && !host.is_cordoned && (host.has_gpu || !vm.needs_gpu)
}

/// Places each replica on the best of the next tenth of the hosts, by the rules that the scheduler has for it. Returns
/// the number of replicas placed.
pub fn sample(hosts: &[Host], vms: &[Vm]) -> usize {
    let mut free: Vec<_> = hosts.iter().map(|host| host.resources).collect();
    let size = hosts.len() / 10;
    let mut start = 0;
    let mut placed = 0;
    let mut taken = Vec::<usize>::new();
    for vm in vms {
        taken.clear();
        for _ in 0..vm.replicas {
            let feasible =
                (start..start + size).filter(|at| is_feasible(&hosts[*at], free[*at], vm) && !taken.contains(at));
            let in_rack = |at: usize| taken.iter().filter(|other| hosts[**other].rack == hosts[at].rack).count();
            if let Some(at) = feasible.min_by_key(|at| (in_rack(*at), utilisation(&hosts[*at], free[*at]))) {
                free[at] = free[at].saturating_sub(vm.request);
                taken.push(at);
                placed += 1;
            }
            start = (start + size) % (size * 10);
        }
    }
    placed
}

/// Returns the hosts that best fit needs for single-replica VMs. It starts with `first` hosts, and adds one after another.
pub fn best_fit(series: impl Iterator<Item = Host>, first: usize, vms: &[Vm]) -> usize {
    let mut hosts = Vec::new();
    let mut pending = vms.to_vec();
    for host in series {
        hosts.push((host, host.resources));
        if hosts.len() < first {
            continue;
        }
        // What is still pending fits on none of the earlier hosts.
        let new = if hosts.len() == first { 0 } else { hosts.len() - 1 };
        pending.retain(|vm| {
            let feasible = hosts[new..].iter_mut().filter(|(host, free)| is_feasible(host, *free, vm));
            let best = feasible.max_by_key(|(host, free)| utilisation(host, free.saturating_sub(vm.request)));
            best.map(|(_, free)| *free = free.saturating_sub(vm.request)).is_none()
        });
        if pending.is_empty() {
            break;
        }
    }
    hosts.len()
}
