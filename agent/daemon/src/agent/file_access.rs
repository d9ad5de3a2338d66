//! Tracks which of the files and directories that VMs need are readable on this host.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use blixard_cluster::server::Handle;
use blixard_core::state::State;
use blixard_host::requirements::{self, access};
use blixard_host::run_dir::{Account, RunDir};
use blixard_model::types::{Need, NodeId};
use tokio::sync::watch;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The result of the last successful access check, by need.
pub type Readable = BTreeMap<Need, bool>;

/// Returns the needs that this host meets.
///
/// A file that has not been checked yet keeps the value that the host last registered. Otherwise an agent restart would
/// evict every VM that has a secret.
pub fn met(handle: &Handle, readable: &Readable, run_dir: &RunDir, can_reset: bool) -> BTreeSet<Need> {
    let read = handle.read(|state, _| (state.needs().clone(), registered(state, handle.node())));
    let (all, registered) = read.unwrap_or_default();
    let is_readable = |need: &Need| readable.get(need).copied().unwrap_or_else(|| registered.contains(need));
    requirements::met(all, run_dir, can_reset, is_readable)
}

fn registered(state: &State, node: NodeId) -> BTreeSet<Need> {
    let info = state.nodes().get(&node).and_then(|node| node.info.as_ref());
    info.map_or_default(|info| info.capabilities.clone())
}

/// Checks the files periodically and whenever the needs change. Returns when the node stops.
pub async fn monitor(handle: Handle, run_dir: PathBuf, account: Account, results: watch::Sender<Readable>) {
    let mut changes = handle.changes();
    let mut is_failing = false;

    while let Ok(needs) = handle.read(|state, _| state.needs().clone()) {
        let paths: BTreeSet<_> = needs.iter().filter(|need| access::path_of(need).is_some()).cloned().collect();
        if !paths.is_empty() {
            let run_dir = run_dir.clone();
            let account = account.clone();
            let requested = paths.clone();
            let checked = tokio::task::spawn_blocking(move || access::readable(&run_dir, account, &requested)).await;
            let Ok(checked) = checked else { return };

            match &checked {
                Ok(readable) => {
                    let latest: Readable = paths.iter().map(|path| (path.clone(), readable.contains(path))).collect();
                    results.send_if_modified(|known| std::mem::replace(known, latest) != *known);
                }
                Err(error) if !is_failing => {
                    tracing::warn!(%error, "cannot check access to secrets and directories; see blixard-access.service");
                }
                Err(_) => {}
            }
            is_failing = checked.is_err();
        }

        let other_needs = async {
            while changes.changed().await.is_ok() && handle.read(|state, _| *state.needs() == needs).unwrap_or(false) {}
        };
        tokio::select! {
            () = other_needs => {}
            () = tokio::time::sleep(CHECK_INTERVAL), if !paths.is_empty() => {}
        }
        if changes.has_changed().is_err() {
            return;
        }
    }
}
