//! The key and the peers of this host's tunnel.
//!
//! The private key exists only in the run directory and in the kernel, so each boot has a new one.

use std::fmt::Write as _;
use std::io;
use std::net::SocketAddr;
use std::process::Command;

use blixard_core::network::{Directory, Endpoint, Peer};
use blixard_sys::program::run_tool;

use super::Applied;
use super::links::TUNNEL;
use crate::net::link;
use crate::run_dir::{self, RunDir};

pub struct Tunnel {
    pub endpoint: Endpoint,
    private_key: String,
    config: Applied,
}

impl Tunnel {
    pub fn new(run_dir: &RunDir, port: u16) -> io::Result<Self> {
        let path = run_dir.taps().with_file_name("tunnel-key");
        let private_key = if let Ok(Some(key)) = run_dir::read::<String>(&path) {
            key
        } else {
            let key = run_tool(Command::new("wg").arg("genkey"), "")?.trim().to_owned();
            run_dir::write(&path, &key).map_err(io::Error::other)?;
            key
        };
        let key = run_tool(Command::new("wg").arg("pubkey"), &private_key)?.trim().parse().map_err(io::Error::other)?;
        Ok(Self { endpoint: Endpoint { key, port }, private_key, config: Applied::default() })
    }

    /// Sets the peers. The sessions of those that stay continue.
    pub fn sync(&mut self, directory: &Directory) -> io::Result<()> {
        // A recreated link has no peers. Its new index changes the text.
        let mut config = format!(
            "# {:?}\n[Interface]\nPrivateKey={}\nListenPort={}\n",
            link::index(TUNNEL),
            self.private_key,
            self.endpoint.port
        );
        for Peer { slot, endpoint, address, .. } in directory.peers.values() {
            _ = writeln!(config, "[Peer]\nPublicKey={}\nAllowedIPs={}/32", endpoint.key, slot.tunnel_ip());
            config.extend(address.ip().map(|ip| format!("Endpoint={}\n", SocketAddr::new(ip, endpoint.port))));
        }
        self.config.sync(config, |config| {
            run_tool(Command::new("wg").args(["syncconf", TUNNEL, "/dev/stdin"]), config).map(drop)
        })
    }
}
