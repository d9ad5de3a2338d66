//! The key and the peers of this host's tunnel.
//!
//! The private key exists only in the run directory and in the kernel, so each boot has a new one.

use std::fmt::Write as _;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use blixard_host::net::link;
use blixard_host::run_dir::{self, RunDir};
use blixard_model::network::{Directory, TunnelEndpoint, TunnelPeer};
use blixard_model::types::TunnelKey;

use super::{Applied, run, run_batch};
use crate::facts::links::TUNNEL;

pub struct AppliedTunnel {
    port: u16,
    key_file: PathBuf,
    keys: Option<Keys>,
    config: Applied<String>,
}

struct Keys {
    private: String,
    public: TunnelKey,
}

impl AppliedTunnel {
    pub fn new(run_dir: &RunDir, port: u16) -> Self {
        Self { port, key_file: run_dir.path().join("tunnel-key"), keys: None, config: Applied::default() }
    }

    /// Returns `None` until [`Self::sync`] has read or created the key.
    pub fn endpoint(&self) -> Option<TunnelEndpoint> {
        Some(TunnelEndpoint { key: self.keys.as_ref()?.public, port: self.port })
    }

    fn load_keys(&self) -> io::Result<Keys> {
        let private = if let Ok(Some(key)) = run_dir::read::<String>(&self.key_file) {
            key
        } else {
            let key = run("wg genkey", "")?.trim().to_owned();
            run_dir::write(&self.key_file, &key).map_err(io::Error::other)?;
            key
        };
        Ok(Keys { public: run("wg pubkey", &private)?.trim().parse().map_err(io::Error::other)?, private })
    }

    /// Runs the commands for the tunnel's link, and sets the peers. The sessions of those that stay continue.
    pub fn sync(&mut self, link_commands: &str, directory: &Directory) -> io::Result<()> {
        let keys = self.keys.take().map_or_else(|| self.load_keys(), Ok)?;
        let key = &self.keys.insert(keys).private;
        if directory.networks.is_empty() {
            return Ok(());
        }
        run_batch("ip", link_commands)
            .map_err(|error| io::Error::other(format!("cannot set up the WireGuard link {TUNNEL}: {error}")))?;
        // A recreated link has no peers. Its new index changes the text.
        let mut config =
            format!("# {:?}\n[Interface]\nPrivateKey={key}\nListenPort={}\n", link::index(TUNNEL), self.port);
        for TunnelPeer { slot, endpoint, address, .. } in directory.peers.values() {
            _ = writeln!(config, "[Peer]\nPublicKey={}\nAllowedIPs={}/32", endpoint.key, slot.tunnel_ip());
            config.extend(address.ip().map(|ip| format!("Endpoint={}\n", SocketAddr::new(ip, endpoint.port))));
        }
        self.config.sync(config, |config| run(&format!("wg syncconf {TUNNEL} /dev/stdin"), config).map(drop))
    }
}
