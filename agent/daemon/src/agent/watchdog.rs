//! Feeds the systemd watchdog, but only while the node's event loop responds.

use std::time::Duration;

use blixard_cluster::server::Handle;
use sd_notify::NotifyState;
use tokio::sync::watch;

/// The node whose liveness is checked; `None` while the agent waits for other hosts.
type MonitoredNode = Option<Handle>;

/// Feeds systemd's watchdog from `runtime`, if the unit has one, until the returned sender is dropped.
pub fn start(runtime: &tokio::runtime::Handle) -> watch::Sender<MonitoredNode> {
    let (sender, mut receiver) = watch::channel(None::<Handle>);
    if let Some(limit) = sd_notify::watchdog_enabled() {
        runtime.spawn(async move {
            let mut beats = tokio::time::interval((limit / 3).max(Duration::from_millis(100)));
            loop {
                tokio::select! {
                    _ = beats.tick() => {}
                    gone = receiver.wait_for(|_| false) => if gone.is_err() { return },
                }
                let handle = receiver.borrow().clone();
                let is_responsive = match handle {
                    Some(handle) => handle.is_responsive().await,
                    None => true,
                };
                if is_responsive {
                    super::notify(&[NotifyState::Watchdog]);
                }
            }
        });
    }
    sender
}
