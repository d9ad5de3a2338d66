//! Decides whether this host offers its pool of huge pages to VMs.
//!
//! The scheduler knows one kind of memory, and a VM's declaration does not say which kind it uses. So the pool is
//! withheld only while the runners show that no VM could use it.

use std::collections::{BTreeMap, BTreeSet};

use blixard_cluster::server::Handle;
use blixard_host::runner::Runner;
use blixard_proto::api as proto;

/// Returns what a starting agent withholds until it has examined the runners, so that a restart changes no capacity.
pub fn withheld_at_start_mib(handle: &Handle, total_mib: u64) -> u64 {
    let pool_mib = blixard_host::inventory::huge_page_pool_mib();
    let registered =
        handle.read(|state, _| Some(state.nodes().get(&handle.node())?.info.as_ref()?.resources.memory_mib));
    registered.ok().flatten().map_or(pool_mib, |offered_mib| total_mib.saturating_sub(offered_mib).min(pool_mib))
}

#[derive(Default)]
pub struct HugePages {
    /// Whether each listed runner that this host has uses huge pages.
    examined: BTreeMap<String, bool>,
    /// The instances for which the pool is offered until the host has one of their runners.
    unknown: BTreeSet<String>,
}

impl HugePages {
    /// Returns how much of the pool the host does not offer. `runners` is `None` if the servers do not list them.
    pub fn withheld_mib(&mut self, pool_mib: u64, runners: Option<&[proto::InstanceRunner]>) -> u64 {
        if pool_mib == 0 {
            return 0;
        }
        let Some(runners) = runners else { return 0 };

        let known = runners.iter().filter_map(|one| Some((one.runner.clone(), self.examine(&one.runner)?)));
        self.examined = known.collect();

        // The host does not fetch the runner of a VM that it is too small for, which may be only for lack of the pool.
        // Offering the pool makes that runner wanted, which must not withdraw the offer.
        let unknown = runners.chunk_by(|one, next| one.instance == next.instance).filter(|own| {
            let is_about_to_know = own.iter().any(|one| one.is_wanted && !self.unknown.contains(&one.instance));
            !is_about_to_know && own.iter().all(|one| !self.examined.contains_key(&one.runner))
        });
        self.unknown = unknown.map(|own| own[0].instance.clone()).collect();

        if self.unknown.is_empty() && !self.examined.values().any(|uses_pool| *uses_pool) { pool_mib } else { 0 }
    }

    fn examine(&self, path: &str) -> Option<bool> {
        let runner = Runner::new(path);
        self.examined.get(path).copied().or_else(|| runner.is_runnable().then(|| runner.script().uses_huge_pages()))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_pool_is_withheld_unless_a_vm_may_use_it() {
        let store = tempfile::tempdir().unwrap();
        for (name, memory) in [("plain", "size=512M"), ("huge", "hugepages=on,size=512M")] {
            let program = Runner::new(store.path().join(name)).run_program();
            fs::create_dir_all(program.parent().unwrap()).unwrap();
            fs::write(program, format!("exec cloud-hypervisor --memory '{memory}'\n")).unwrap();
        }
        let listed = |instance: &str, name: &str| proto::InstanceRunner {
            instance: instance.to_owned(),
            runner: store.path().join(name).display().to_string(),
            ..<_>::default()
        };
        let mut pages = HugePages::default();
        for (second, withheld_mib, why) in [
            (listed("db-0", "huge"), 0, "a VM uses the pool"),
            (listed("db-0", "plain"), 4096, "it no longer does"),
            (listed("db-0", "absent"), 0, "the host cannot know"),
            (proto::InstanceRunner { is_wanted: true, ..listed("db-0", "absent") }, 0, "it still cannot"),
            (proto::InstanceRunner { is_wanted: true, ..listed("new-0", "absent") }, 4096, "it is about to know"),
            (listed("app-0", "absent"), 4096, "only the runner of an update is missing"),
        ] {
            assert_eq!(pages.withheld_mib(4096, Some(&[listed("app-0", "plain"), second])), withheld_mib, "{why}");
        }
        assert_eq!(pages.withheld_mib(4096, None), 0);
    }
}
