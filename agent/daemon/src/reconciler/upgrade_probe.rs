//! A command of the level behind the newest, for builds that have it: each agent greets the others as soon as the
//! cluster has that level.

use blixard_cluster::server::Handle;
use blixard_core::command::Command;
use blixard_core::types::Level;

/// Asks how many have greeted before, and greets.
pub async fn greet(handle: &Handle) {
    let mut changes = handle.changes();
    while handle.read(|state, _| state.level() < Some(Level::NEWEST)).unwrap_or(false) {
        if changes.changed().await.is_err() {
            return;
        }
    }
    let greetings = handle.read(|state, _| state.greetings().len()).unwrap_or_default();
    let greeted = handle.propose(Command::Greet { node: handle.node(), words: "hello".to_owned() }).await;
    let reply = greeted.map(|answer| answer.reply).map_err(|error| blixard_sys::error_chain(&error));
    tracing::info!(greetings, ?reply, "this agent has greeted the others");
}
