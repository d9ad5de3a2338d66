//! Upgrade probe for `next-level` test builds: each agent proposes a command of the next feature level as soon as the
//! cluster reaches that level.

use blixard_cluster::server::Handle;
use blixard_model::command::Command;
use blixard_model::types::Level;

/// Waits for the level, counts the earlier probes, and proposes this agent's probe.
pub async fn run(handle: &Handle) {
    let mut changes = handle.changes();
    while handle.read(|state, _| state.level() < Some(Level::NEWEST)).unwrap_or(false) {
        if changes.changed().await.is_err() {
            return;
        }
    }
    let greetings = handle.read(|state, _| state.upgrade_probes().len()).unwrap_or_default();
    let greeted = handle.propose(Command::UpgradeProbe { node: handle.node(), words: "hello".to_owned() }).await;
    let reply = greeted.map(|answer| answer.reply).map_err(|error| blixard_sys::error_chain(&error));
    tracing::info!(greetings, ?reply, "sent an upgrade probe");
}
