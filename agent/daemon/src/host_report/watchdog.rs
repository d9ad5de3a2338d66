//! Detects that this host's fence lacks the watchdog that its configuration asks for.

use std::path::Path;
use std::time::Duration;

use blixard_cluster::server::Handle;
use blixard_host::inventory::devices;
use blixard_model::fence::{FenceStage, Unable};
use blixard_model::types::NodeName;
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};
use tokio::sync::watch;

use crate::config::{Config, FenceConfig};
use crate::doctor::watchdog_flaw;
use crate::reconciler::lease;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Runs until the agent stops.
pub async fn monitor(handle: Handle, config: Config, output: watch::Sender<Vec<Problem>>) {
    let host = config.name();
    while let Ok((has_fence, is_witness)) = handle.read(|state, own| (state.has_fence(), state.is_witness(own.node))) {
        // Nothing fails over from a witness, or from the only server.
        let problem = if config.fence.watchdog.is_none() || is_witness || handle.servers().is_empty() {
            None
        } else {
            match lease::status(&config.node.run_dir).await.ok().map(|status| status.stage) {
                Some(FenceStage::Armed { terms, .. }) => {
                    let active = devices::watchdogs(Path::new(devices::CLASSES), terms.device_timeout_seconds());
                    of_armed_fence(host, &config.fence, &active)
                }
                // Once another host has a fence, this is the error `fence-unavailable`.
                Some(FenceStage::Unable(cause @ Unable::Watchdog { .. })) if !has_fence => Some(Problem::new(
                    ProblemCode::WatchdogMissing,
                    Subject::Host(host.as_str()),
                    format!("{host} cannot run VMs with automatic failover: {cause}"),
                    format!("see `journalctl -u blixard-fence` on {host}"),
                )),
                Some(FenceStage::Unable(_)) => None,
                Some(FenceStage::Clearing | FenceStage::Idle { .. } | FenceStage::Suspended { .. }) | None => {
                    output.borrow().first().cloned()
                }
            }
        };
        output.send_replace(Vec::from_iter(problem));
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Evaluates the identities of the active watchdogs. An operator who names a device accepts it, whatever its kind.
fn of_armed_fence(host: &NodeName, settings: &FenceConfig, active: &[String]) -> Option<Problem> {
    let is_chosen = settings.watchdog != FenceConfig::default().watchdog && !active.is_empty();
    if is_chosen {
        return None;
    }

    let (flaw, fix) = watchdog_flaw(active)?;
    Some(Problem::new(ProblemCode::WatchdogMissing, Subject::Host(host.as_str()), format!("on {host}, {flaw}"), fix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_software_watchdog_is_reported_unless_the_operator_has_chosen_it() {
        for (device, active, is_reported) in [
            ("/dev/watchdog", Some("iTCO_wdt"), false),
            ("/dev/watchdog", Some("Software Watchdog"), true),
            ("/dev/watchdog0", Some("Software Watchdog"), false),
            ("/dev/watchdog0", None, true),
        ] {
            let settings = FenceConfig { watchdog: Some(device.into()), ..FenceConfig::default() };
            let problem = of_armed_fence(&"alpha".parse().unwrap(), &settings, active.map(str::to_owned).as_slice());
            assert_eq!(problem.is_some(), is_reported, "{device}: {active:?}");
        }
    }
}
