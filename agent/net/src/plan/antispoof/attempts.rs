//! The forged packets that the rules have recorded in dynamic sets.

use std::net::IpAddr;
use std::time::Duration;

use blixard_host::net::exchange::{Forgery, SpoofingAttempt};
use blixard_host::net::guests::{Port, Segment};
use blixard_model::network::Directory;
use blixard_model::types::BootTime;

use super::SpoofingPolicy;

/// How long an attempt is reported after its last packet, unless the VM stops.
const MEMORY: Duration = Duration::from_mins(5);

/// Returns the name of the sets that record `forgery`, without the IP version.
pub(crate) const fn set_name(forgery: Forgery) -> &'static str {
    match forgery {
        Forgery::HostAddress => "seen-host",
        Forgery::ForeignAddress => "seen-foreign",
        Forgery::DhcpReply => "seen-dhcp",
        Forgery::RouterAdvertisement => "seen-advertisement",
    }
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SpoofingRecord {
    pub tap_index: u32,
    pub forgery: Forgery,
    pub ip: IpAddr,
}

/// Adds the `records` to the `known` attempts, and removes those that are over or allowed by now.
pub fn update(
    known: &mut Vec<SpoofingAttempt>,
    records: &[SpoofingRecord],
    directory: &Directory,
    ports: &[Port],
    now: BootTime,
) {
    let before = std::mem::take(known);
    for port in ports {
        let policy = SpoofingPolicy::of(directory, port);
        for forgery in Forgery::ALL {
            let is_of_host = forgery == Forgery::HostAddress;
            let recorded = records.iter().filter(|record| record.tap_index == port.index && record.forgery == forgery);
            let earlier = before.iter().find(|known| known.tap_index == port.index && known.forgery == forgery);
            let latest =
                recorded.map(|record| (record.ip, now)).min().or(earlier.map(|known| (known.ip, known.seen_at)));
            let Some((ip, seen_at)) = latest else { continue };
            let is_forged = if is_of_host {
                directory.protected_addresses().any(|own| own == ip)
            } else {
                policy != SpoofingPolicy::Allow
            };
            if is_forged && seen_at.until(now) < MEMORY {
                known.push(SpoofingAttempt {
                    instance: port.unit.instance.clone(),
                    forgery,
                    ip,
                    lan: if let Segment::Lan(name) = &port.segment { Some(name.clone()) } else { None },
                    is_dropped: is_of_host || policy == SpoofingPolicy::Drop,
                    tap_index: port.index,
                    seen_at,
                });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use blixard_host::net::guests::RunnerAddresses;
    use blixard_model::unit::VmUnit;

    use super::*;

    #[test]
    fn an_attempt_is_reported_until_it_is_old_or_allowed_or_its_guest_restarts() {
        let runner = format!("/nix/store/{}-web", "a".repeat(32));
        let unit = VmUnit::new("web-0".parse().unwrap(), runner.parse().unwrap());
        let segment = Segment::Lan("default".to_owned());
        let port = Port {
            unit: unit.clone(),
            tap: "vm-web".to_owned(),
            index: 7,
            segment,
            default_bridge: None,
            mac: None,
            ips: Vec::new(),
            login_port: None,
            in_runner: RunnerAddresses::default(),
        };
        let records = [SpoofingRecord { tap_index: 7, forgery: Forgery::DhcpReply, ip: [10, 0, 0, 9].into() }];
        let plain = Directory::default();
        let later = |directory: &Directory, index, age| {
            let mut known = Vec::new();
            update(&mut known, &records, &plain, std::slice::from_ref(&port), BootTime(0));
            update(&mut known, &[], directory, &[Port { index, ..port.clone() }], BootTime(0).after(age));
            known.first().map(|attempt| attempt.is_dropped)
        };
        let filtered = Directory { anti_spoofing: [("default".to_owned(), Vec::new())].into(), ..plain.clone() };
        let exempt = Directory { routers: [unit.instance.vm.clone()].into(), ..filtered.clone() };
        assert_eq!(
            [&plain, &filtered, &exempt].map(|directory| later(directory, 7, MEMORY / 2)),
            [Some(false), Some(true), None]
        );
        assert_eq!([later(&plain, 7, MEMORY), later(&plain, 8, Duration::ZERO)], [None, None]);
    }
}
