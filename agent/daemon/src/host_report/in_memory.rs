//! Detects that this host would create volumes in memory, as it does if their disk is not mounted on a tmpfs root.

use std::time::Duration;

use blixard_cluster::server::Handle;
use blixard_host::inventory::persistence::is_in_memory;
use blixard_host::volumes::VolumeDir;
use blixard_model::types::Resources;
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::config::Config;
use crate::disk_task::DiskTask;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Starts to watch the directory of the volumes. The result has a problem while this host must offer no disk space.
pub fn watch(
    handle: &Handle,
    config: &Config,
    offered: Resources,
    tasks: &mut JoinSet<()>,
) -> watch::Receiver<Vec<Problem>> {
    let is_witness = offered.cpus == 0;
    let is_exempt = is_witness || config.node.allow_volatile_data;

    // The first registration must already know, or a VM could be placed before the next.
    let (output, problems) = watch::channel(if is_exempt { Vec::new() } else { examine(config) });
    let handle = handle.clone();
    let config = config.clone();
    tasks.spawn(async move {
        // The registration ends if the channel is closed.
        if is_exempt { output.closed().await } else { monitor(handle, config, output).await }
    });
    problems
}

/// Runs until the agent stops, because a disk may be mounted or unmounted at any time.
async fn monitor(handle: Handle, config: Config, output: watch::Sender<Vec<Problem>>) {
    let mut disk = DiskTask::new(CHECK_INTERVAL);
    while handle.read(|_, _| ()).is_ok() {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let config = config.clone();
        if let Some(found) = disk.run(|| tokio::task::spawn_blocking(move || examine(&config))).await {
            output.send_if_modified(|known| std::mem::replace(known, found) != *known);
        }
    }
}

fn examine(config: &Config) -> Vec<Problem> {
    let volumes = VolumeDir::new(&config.node.data_dir);
    let root = volumes.root();
    if !is_in_memory(if root.exists() { root } else { &config.node.data_dir }) {
        return Vec::new();
    }

    let host = config.name().as_str();
    let message =
        format!("{host} offers no disk space: {} is in memory, so a reboot erases any volumes there", root.display());
    let hint = "move or back up the VMs that `blixard volume ls` lists on that host, and mount a disk there; if its volumes \
                are disposable, set settings.node.allow_volatile_data = true";
    vec![Problem::new(ProblemCode::VolumesInMemory, Subject::Host(host), message, hint)]
}
