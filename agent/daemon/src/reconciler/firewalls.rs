//! Delays the start of a VM until the directory has its firewall. The launcher learns from there that it must wait for rules.

use blixard_core::reconcile::UnitAction;
use blixard_core::state::State;
use blixard_model::network::Directory;
use blixard_model::types::NodeId;
use blixard_model::unit::UnitChange;
use tokio::sync::watch;

pub struct FirewallWait {
    directory: watch::Receiver<Directory>,
    is_waiting: bool,
}

impl FirewallWait {
    pub const fn new(directory: watch::Receiver<Directory>) -> Self {
        Self { directory, is_waiting: false }
    }

    /// Removes the starts that have to wait from `actions`.
    pub fn hold_back(&mut self, actions: &mut Vec<UnitAction>, state: &State, node: NodeId) {
        let published = self.directory.borrow_and_update();
        let current = std::cell::LazyCell::new(|| state.firewall_directory(node));
        let waiting = actions.extract_if(.., |action| {
            matches!(&action.change, UnitChange::StartVm(unit, ..) if !current.agrees_on(&published.firewalls, &unit.instance.vm))
        });
        self.is_waiting = waiting.count() > 0;
    }

    /// Returns whether a start may proceed now. It returns false at once if none is waiting.
    pub async fn changed(&mut self) -> bool {
        self.is_waiting && self.directory.changed().await.is_ok()
    }
}
