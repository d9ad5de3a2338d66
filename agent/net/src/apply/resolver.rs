//! Makes systemd-resolved ask dnsmasq for the domains of private networks, and for no others. No guest depends on this.

use std::io;
use std::path::Path;

use super::background::BackgroundStep;
use super::steps::Steps;
use super::{Applied, run};
use crate::plan::private::dns::Zone;

/// It exists if the host uses systemd-resolved.
const RESOLVED_SOCKET: &str = "/run/systemd/resolve/io.systemd.Resolve";

#[derive(Default)]
pub struct DnsResolver(Applied<Vec<Zone>>);

impl BackgroundStep for DnsResolver {
    const NAME: &str = "resolver";
    type Input = Vec<Zone>;
    type Output = ();

    fn run(&mut self, zones: &Vec<Zone>, steps: &mut Steps) {
        if !Path::new(RESOLVED_SOCKET).exists() {
            return;
        }
        if !zones.iter().all(is_routed) {
            self.0 = Applied::default();
        }
        let result = self.0.sync(zones.clone(), |zones| zones.iter().try_for_each(route));
        _ = steps.record("resolve the names of private networks on this host", result);
    }
}

fn is_routed(Zone { name, .. }: &Zone) -> bool {
    run(&format!("resolvectl domain {}", name.bridge()), "").is_ok_and(|domains| domains.contains(&name.domain()))
}

fn route(Zone { name, settings, .. }: &Zone) -> io::Result<()> {
    for (setting, value) in [
        ("default-route", "no"),
        ("llmnr", "no"),
        ("dnssec", "no"),
        ("dnsovertls", "no"),
        ("domain", &format!("~{}", name.domain())),
        ("dns", &settings.subnet.gateway().to_string()),
    ] {
        run(&format!("resolvectl {setting} {} {value}", name.bridge()), "")?;
    }
    Ok(())
}
