//! Finds out which runners have used each instance's data, and which data directories its next runner would leave.

use std::collections::BTreeSet;

use blixard_core::reconcile::UnitAction;
use blixard_host::runner::{Runner, data_directories};
use blixard_host::systemd::HostUnits;
use blixard_model::command::MAX_MESSAGE_CHARS;
use blixard_model::runner_history::NextUse;
use blixard_model::types::InstanceId;
use blixard_model::unit::{Observed, VmUnit};

use super::attempts::name_of;

/// What one pass has examined.
#[derive(Default)]
pub struct DataExamination {
    /// In the order of the instances.
    uses: Vec<NextUse>,
    /// The instances whose next runners have yet to be fetched, and so could not be compared.
    unfetched: BTreeSet<InstanceId>,
}

impl DataExamination {
    /// Adds to `observed` what is known about these `uses` of data.
    pub async fn run(units: &impl HostUnits, uses: Vec<NextUse>, observed: &mut Observed) -> Self {
        observed.runner_histories = units.runner_histories(uses.clone()).await;

        let mut unfetched = BTreeSet::new();
        for NextUse { instance, runner, .. } in &uses {
            let recorded = observed.runner_histories.get(instance).map(|history| &history.runner);
            let installed = observed.vms.get(instance).and_then(|vm| vm.installed.as_ref()).map(|unit| &unit.runner);
            let Some(last) = recorded.or(installed).filter(|last| *last != runner) else { continue };

            if !units.is_prepared(&VmUnit::new(instance.clone(), runner.clone())) {
                unfetched.insert(instance.clone());
            } else if let Some(unused) = data_directories::unused(&Runner::of(last), &Runner::of(runner)).first() {
                let path = unused.path.chars().take(MAX_MESSAGE_CHARS).collect();
                observed.unused_directories.insert(instance.clone(), (runner.clone(), path));
            }
        }
        Self { uses, unfetched }
    }

    /// Removes the actions of the instances whose `current` use has changed since the examination. That change starts
    /// another pass.
    pub fn hold_back(&self, actions: &mut Vec<UnitAction>, current: impl Iterator<Item = NextUse>) {
        for next in current {
            let found = self.uses.binary_search_by(|examined| examined.instance.cmp(&next.instance));
            if !found.is_ok_and(|index| self.uses[index] == next) {
                let name = next.instance.to_string();
                actions.retain(|action| name_of(&action.change) != name);
            }
        }
    }

    /// Returns whether the next runner of an instance was missing. If it has arrived since, it is still not compared.
    pub fn lacked_runner(&self, instance: &InstanceId) -> bool {
        self.unfetched.contains(instance)
    }
}
