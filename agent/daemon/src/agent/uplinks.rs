//! Watches the carrier of the bridges and macvtap links that VMs use.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use blixard_cluster::server::Handle;
use blixard_core::state::State;
use blixard_host::inventory::devices;
use blixard_host::net::macvtap;
use blixard_host::runner::Runner;
use blixard_model::command::NodeInfo;
use blixard_model::manifest::networks::DEFAULT_LAN;
use blixard_model::types::{Need, NodeId, NodeName, StorePath};
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};
use tokio::sync::watch;

use crate::config::Config;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The readings in a row after which a change counts. A link that flaps stays unplugged, and causes few log entries.
const LOSS_READINGS: u32 = 2;
const RECOVERY_READINGS: u32 = 5;

/// Whether each watched link is unplugged.
pub type Unplugged = BTreeMap<String, bool>;

/// Adds the unplugged LANs to a registration. A link that is not watched yet is read now, or a new VM could be placed first.
pub fn register(info: &mut NodeInfo, default_bridge: Option<&str>, watched: &Unplugged) {
    let is_unplugged = |link: &str| watched.get(link).copied().unwrap_or_else(|| devices::is_unplugged(link));
    let named: Vec<_> = info.capabilities.iter().filter_map(Need::lan).map(str::to_owned).collect();
    for lan in named.iter().filter(|lan| is_unplugged(lan)) {
        info.set_unplugged(lan);
    }
    if default_bridge.is_some_and(is_unplugged) {
        info.set_unplugged(DEFAULT_LAN);
    }
}

/// Runs until the node stops.
pub async fn monitor(
    handle: Handle,
    config: Config,
    unplugged: watch::Sender<Unplugged>,
    problems: watch::Sender<Vec<Problem>>,
) {
    let mut carriers = BTreeMap::<String, Carrier>::new();
    let mut macvtap_links = BTreeMap::<StorePath, Vec<String>>::new();

    while let Ok(Uses { bridges, links, runners }) = handle.read(|state, _| Uses::of(state, handle.node())) {
        macvtap_links.retain(|runner, _| runners.contains(runner));
        for runner in runners {
            macvtap_links.entry(runner).or_insert_with_key(read_macvtap_links);
        }

        // An interface that no VM uses here may be a spare port with the same name as another host's.
        let expected: BTreeSet<_> =
            bridges.iter().chain(&config.vms.bridge).chain(macvtap_links.values().flatten()).collect();
        let watched: BTreeSet<_> = expected.iter().copied().chain(&links).collect();
        carriers.retain(|link, _| watched.contains(link));

        let mut latest = Unplugged::new();
        for link in watched {
            let is_unplugged = devices::is_unplugged(link);
            let carrier = carriers.entry(link.clone()).or_insert(Carrier { is_unplugged, contrary_readings: 0 });
            latest.insert(link.clone(), carrier.record(is_unplugged));
        }

        let found = expected.into_iter().filter(|link| latest[*link]).map(|link| problem(config.name(), link));
        problems.send_if_modified(|known| std::mem::replace(known, found.collect()) != *known);
        unplugged.send_if_modified(|known| std::mem::replace(known, latest) != *known);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The bridges and links that any VM needs, and the runners that have started on this host.
#[derive(Default)]
struct Uses {
    bridges: Vec<String>,
    links: Vec<String>,
    runners: BTreeSet<StorePath>,
}

impl Uses {
    fn of(state: &State, node: NodeId) -> Self {
        let started =
            state.placed_on(node).filter_map(|id| state.placement(id)).filter(|one| one.health().has_started());
        let mut uses = Self { runners: started.map(|one| one.unit.runner.clone()).collect(), ..Self::default() };
        for need in state.needs() {
            match need {
                Need::Bridge(name) => uses.bridges.push(name.clone()),
                Need::Link(name) => uses.links.push(name.clone()),
                _ => {}
            }
        }
        uses
    }
}

/// The manifest omits the links of a pinned VM. The launcher reports a runner that is unreadable.
fn read_macvtap_links(runner: &StorePath) -> Vec<String> {
    macvtap::from_runner(&Runner::of(runner)).unwrap_or_default().into_iter().map(|macvtap| macvtap.link).collect()
}

struct Carrier {
    is_unplugged: bool,
    contrary_readings: u32,
}

impl Carrier {
    /// Returns whether the link counts as unplugged after this reading.
    const fn record(&mut self, is_unplugged: bool) -> bool {
        self.contrary_readings += 1;
        let required = if is_unplugged { LOSS_READINGS } else { RECOVERY_READINGS };
        if is_unplugged == self.is_unplugged || self.contrary_readings >= required {
            *self = Self { is_unplugged, contrary_readings: 0 };
        }
        self.is_unplugged
    }
}

fn problem(host: &NodeName, link: &str) -> Problem {
    let message = format!("{host} has no carrier on {link}, so its VMs are cut off from that LAN");
    let hint = format!(
        "check the cable and the switch port; if other hosts still have that LAN, `blixard node drain {host}` moves the VMs"
    );
    Problem {
        resource: link.to_owned(),
        ..Problem::new(ProblemCode::UplinkDown, Subject::Host(host.as_str()), message, hint)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_brief_loss_is_ignored_and_a_flapping_link_stays_unplugged() {
        let mut carrier = Carrier { is_unplugged: false, contrary_readings: 0 };
        let readings = ".x.xx....x.....".chars();
        let verdicts: String = readings.map(|one| if carrier.record(one == 'x') { 'x' } else { '.' }).collect();
        assert_eq!(verdicts, "....xxxxxxxxxx.");
    }
}
