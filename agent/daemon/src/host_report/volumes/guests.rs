//! Observes this host's guests that have a display or a channel for qemu-guest-agent.
//!
//! Each poll also thaws a guest that a killed backup has left frozen: see [`blixard_host::hypervisor::guest_agent`].

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use blixard_host::guest::agent_exec;
use blixard_host::hypervisor::guest_agent::{GuestAgent, GuestInterface, unconfirmed_freeze};
use blixard_host::run_dir::RunDir;
use blixard_host::runner::Runner;
use blixard_host::volumes::VolumeDir;
use blixard_model::limits;
use blixard_model::types::{InstanceId, StorePath};
use blixard_proto::api::{self as proto, Problem};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::{images, thaw};

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// A guest's addresses are forgotten after this many polls in a row have failed.
const MAX_FAILED_POLLS: u32 = 3;

/// The observers of the running instances.
#[derive(Default)]
pub struct GuestObservers(BTreeMap<InstanceId, Observer>);

struct Observer {
    runner: StorePath,
    latest: watch::Receiver<Option<proto::GuestReport>>,
    /// Dropping it stops the task.
    _task: JoinSet<()>,
}

impl GuestObservers {
    /// Observes exactly these instances, each with its runner, and returns what is known of them.
    pub fn update(
        &mut self,
        running: &BTreeMap<InstanceId, StorePath>,
        volumes: &VolumeDir,
        run_dir: &RunDir,
    ) -> Vec<proto::GuestReport> {
        self.0.retain(|id, observer| running.get(id) == Some(&observer.runner));
        for (id, runner) in running {
            self.0.entry(id.clone()).or_insert_with(|| {
                let (sender, latest) = watch::channel(None);
                let mut task = JoinSet::new();
                let directory = volumes.path(&id.to_string());
                task.spawn(observe(id.clone(), Runner::of(runner), directory, run_dir.clone(), sender));
                Observer { runner: runner.clone(), latest, _task: task }
            });
        }
        self.0.values().filter_map(|observer| observer.latest.borrow().clone()).collect()
    }

    pub fn problems(&self, run_dir: &RunDir, host: &str) -> impl Iterator<Item = Problem> {
        self.0.keys().flat_map(move |id| images::problems(run_dir, host, id).chain(thaw::problem(run_dir, id)))
    }
}

async fn observe(
    id: InstanceId,
    runner: Runner,
    directory: PathBuf,
    run_dir: RunDir,
    sender: watch::Sender<Option<proto::GuestReport>>,
) {
    while !runner.is_runnable() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    // Without a response of the guest, its static addresses are the best knowledge.
    let declared: Vec<_> = runner.static_addresses().iter().map(ToString::to_string).collect();
    let mut report = proto::GuestReport {
        instance: id.to_string(),
        has_display: runner.has_display(),
        addresses: declared.clone(),
        ..<_>::default()
    };
    if report.has_display {
        sender.send_replace(Some(report.clone()));
    }

    if !runner.has_guest_agent() {
        return;
    }
    let script = runner.script();
    let mut failed_polls = 0_u32;
    loop {
        let polled = agent_exec::call(&directory, GuestAgent::interfaces).await;
        let path = directory.clone();
        let freeze = tokio::task::spawn_blocking(move || unconfirmed_freeze(&path)).await.unwrap_or_default();
        thaw::record_poll(&run_dir, &id, polled.as_ref().err(), freeze);

        if let Ok(interfaces) = polled {
            failed_polls = 0;
            report.addresses = shown_addresses(&interfaces, |mac| script.contains(mac));
        } else {
            failed_polls = failed_polls.saturating_add(1);
        }
        if failed_polls >= MAX_FAILED_POLLS {
            report.addresses.clone_from(&declared);
        }

        sender.send_replace(Some(report.clone()));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the addresses at which other machines can reach a guest. Those of its containers and tunnels are left out.
fn shown_addresses(interfaces: &[GuestInterface], is_of_vm: impl Fn(&str) -> bool) -> Vec<String> {
    let is_reachable = |address: &&IpAddr| {
        let is_link_local = match address {
            IpAddr::V4(address) => address.is_link_local(),
            IpAddr::V6(address) => address.is_unicast_link_local(),
        };
        !(is_link_local || address.is_loopback() || address.is_unspecified())
    };
    let addresses = interfaces.iter().filter(|interface| is_of_vm(&interface.mac)).flat_map(|own| &own.addresses);
    addresses.filter(is_reachable).take(limits::GUEST_ADDRESSES.max).map(ToString::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_limited_number_of_reachable_addresses_of_the_vms_own_interfaces_is_shown() {
        let interface = |mac: &str, addresses: &[&str]| GuestInterface {
            mac: mac.to_owned(),
            addresses: addresses.iter().map(|address| address.parse().unwrap()).collect(),
        };
        let shown = |interfaces: &[GuestInterface]| shown_addresses(interfaces, |mac| mac == "own");
        let own = interface("own", &["fe80::1", "10.0.0.5", "169.254.0.1", "127.0.0.1", "fd00::5"]);
        assert_eq!(shown(&[interface("docker", &["172.17.0.1"]), own]), ["10.0.0.5", "fd00::5"]);
        assert_eq!(shown(&[interface("own", &["10.0.0.5"; 999])]).len(), limits::GUEST_ADDRESSES.max);
    }
}
