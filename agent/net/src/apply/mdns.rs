//! Publishes this host's VMs over multicast DNS, so that machines on their networks can resolve `web-0.local`.
//!
//! Replica 0 is also published under the VM's name. While a VM moves, two hosts may briefly respond for the same name,
//! but both return the same address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use blixard_host::net::link;
use blixard_host::net::link::is_private;
use blixard_model::types::InstanceId;
use blixard_model::unit::VmUnit;
use mdns_sd::{Error, IfKind, IfPredicate, ServiceDaemon, ServiceInfo};

use super::background::BackgroundStep;
use super::steps::Steps;

/// The service type to register. Host names are published as part of a service.
const SERVICE: &str = "_blixard._tcp.local.";

type Records = BTreeMap<String, Vec<IpAddr>>;

/// An mDNS responder, and the names and addresses that it has published.
#[derive(Default)]
pub struct MdnsResponder {
    daemon: Option<ServiceDaemon>,
    published: Records,
}

impl BackgroundStep for MdnsResponder {
    const NAME: &str = "mdns";
    type Input = Records;
    type Output = ();

    fn run(&mut self, wanted: &Records, steps: &mut Steps) {
        _ = steps.record("publish VM names over mDNS, so some may not resolve", self.sync(wanted));
    }
}

impl MdnsResponder {
    /// Publishes these names, and withdraws all others.
    fn sync(&mut self, wanted: &Records) -> Result<(), Error> {
        let daemon = self.daemon.take().map_or_else(start_on_bridges, Ok)?;
        let daemon = self.daemon.insert(daemon);
        for name in self.published.keys().filter(|name| !wanted.contains_key(*name)) {
            retry_while_full(|| daemon.unregister(&format!("{name}.{SERVICE}")).map(drop))?;
        }
        for (name, addresses) in wanted.iter().filter(|(name, addresses)| self.published.get(*name) != Some(*addresses))
        {
            let host = format!("{name}.local.");
            let mut service = ServiceInfo::new(SERVICE, name, &host, &addresses[..], 0, &[("", ""); 0][..])?;
            // The cluster guarantees that the name is unique.
            service.set_requires_probe(false);
            retry_while_full(|| daemon.register(service.clone()))?;
        }
        self.published.clone_from(wanted);
        Ok(())
    }
}

fn start_on_bridges() -> Result<ServiceDaemon, Error> {
    let daemon = ServiceDaemon::new()?;
    daemon.disable_interface(IfKind::All)?;
    let is_bridge = IfPredicate::new(|link| link::is_bridge(&link.name) && !is_private(&link.name));
    daemon.enable_interface(IfKind::Predicate(is_bridge))?;
    Ok(daemon)
}

/// Retries while the daemon's queue is full. A large host has more VMs than the queue holds.
fn retry_while_full(mut send: impl FnMut() -> Result<(), Error>) -> Result<(), Error> {
    loop {
        match send() {
            Err(Error::Again) => std::thread::sleep(Duration::from_millis(10)),
            result => return result,
        }
    }
}

pub fn name_records(vms: &[&VmUnit]) -> Records {
    let known = vms.iter().map(|unit| (&unit.instance, unit.ips())).filter(|(_, ips)| !ips.is_empty());
    let names = known.flat_map(|(id, ips)| {
        // A VM's name may look like an instance name of another VM.
        let is_ambiguous = id.vm.to_string().parse::<InstanceId>().is_ok();
        let own = (id.replica == 0 && !is_ambiguous).then(|| (id.vm.to_string(), ips.clone()));
        own.into_iter().chain([(id.to_string(), ips)])
    });
    names.collect()
}

#[cfg(test)]
mod tests {
    use blixard_model::unit::UnitAddresses;

    use super::*;

    #[test]
    fn replica_0_is_also_published_under_the_vm_name() {
        let ip = |last| IpAddr::from([10, 0, 0, last]);
        let vms =
            [("web-0", vec!["10.0.0.1/24".to_owned()]), ("web-1", vec!["10.0.0.2/24".to_owned()]), ("db-0", vec![])];
        let runner = format!("/nix/store/{}-web", "a".repeat(32));
        let units = vms.map(|(id, own)| VmUnit {
            addresses: Some(Box::new(UnitAddresses { own, ..UnitAddresses::default() })),
            ..VmUnit::new(id.parse().unwrap(), runner.parse().unwrap())
        });
        let named = name_records(&units.each_ref());
        let expected = [("web", vec![ip(1)]), ("web-0", vec![ip(1)]), ("web-1", vec![ip(2)])];
        assert_eq!(named, expected.map(|(name, addresses)| (name.to_owned(), addresses)).into());
    }
}
