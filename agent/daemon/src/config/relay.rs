//! Settings of the relay, which copies volumes between hosts.

use std::net::{IpAddr, SocketAddr};
use std::num::{NonZeroU16, NonZeroU32};
use std::time::Duration;

use blixard_model::types::Address;
use serde::Deserialize;

use super::Config;

const DEFAULT_PORT: NonZeroU16 = NonZeroU16::new(7424).expect("the port is not zero");

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RelayConfig {
    pub port: NonZeroU16,
    /// This host's address on a storage network. Default: the addresses of the agent.
    pub address: Option<IpAddr>,
    /// The limit of each background copy, in MiB/s.
    pub bandwidth_mib: Option<NonZeroU32>,
    /// The limit of a live migration, in MiB/s. Default: a share of the link between the two hosts.
    pub migration_bandwidth_mib: Option<NonZeroU32>,
    /// The interval at which each replica is compared with its volumes; 0 for never.
    pub compare_interval_hours: u32,
}

impl RelayConfig {
    pub fn compare_interval(&self) -> Option<Duration> {
        (self.compare_interval_hours > 0).then(|| Duration::from_secs(u64::from(self.compare_interval_hours) * 3600))
    }
}

impl Default for RelayConfig {
    fn default() -> Self {
        Self {
            port: DEFAULT_PORT,
            address: None,
            bandwidth_mib: None,
            migration_bandwidth_mib: None,
            compare_interval_hours: 7 * 24,
        }
    }
}

impl Config {
    /// Returns the address that the relay listens on.
    pub fn relay_listen(&self) -> SocketAddr {
        SocketAddr::new(self.relay.address.unwrap_or(self.node.listen.ip()), self.relay.port.get())
    }

    /// Returns the address at which other hosts reach the relay.
    pub fn relay_address(&self) -> Address {
        let agent = self.advertised().address;
        let address = match self.relay.address.filter(|address| !address.is_unspecified()) {
            Some(_) => self.relay_listen().to_string(),
            None => {
                format!("{}:{}", agent.as_str().rsplit_once(':').expect("an address has a port").0, self.relay.port)
            }
        };
        address.parse().expect("the host and the port are valid")
    }
}
