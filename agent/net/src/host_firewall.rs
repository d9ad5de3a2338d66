//! The host's nftables rules, for `blixard doctor`.
//!
//! Listing rules requires `CAP_NET_ADMIN`, which the agent lacks. The network service therefore writes the current listing
//! to every client of a socket that only root can open. It reads no input from clients.

pub mod listing;

use std::fs::{self, Permissions};
use std::io::{self, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::time::Duration;

use blixard_host::net::guests::InstalledGuests;
use blixard_host::run_dir::RunDir;
use blixard_model::firewall::FirewallDirectory;
use blixard_sys::ignore_missing;

use super::apply::nft;

const SOCKET_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the host's ruleset as `nft list ruleset` prints it.
///
/// # Errors
/// The network service does not respond, or cannot run `nft`.
pub fn ruleset(run_dir: &RunDir) -> io::Result<String> {
    let stream = UnixStream::connect(socket(run_dir))?;
    stream.set_read_timeout(Some(SOCKET_TIMEOUT))?;
    let listing: Result<String, String> = serde_json::from_reader(BufReader::new(stream))?;
    listing.map_err(io::Error::other)
}

/// Returns the taps on this host that need anti-spoofing rules.
pub fn antispoof_taps(run_dir: &RunDir) -> Vec<String> {
    let guests = InstalledGuests::read(run_dir, &FirewallDirectory::default(), &[]).unwrap_or_default();
    guests.ports.into_iter().map(|port| port.tap).collect()
}

/// Serves the ruleset from a separate thread, so that a large listing does not delay tap reconciliation.
pub(super) fn serve(run_dir: &RunDir) -> io::Result<()> {
    let path = socket(run_dir);
    ignore_missing(fs::remove_file(&path))?;
    let listener = UnixListener::bind(&path)?;
    fs::set_permissions(&path, Permissions::from_mode(0o600))?;
    let accept = move || {
        for stream in listener.incoming().map_while(Result::ok) {
            if let Err(error) = respond(&stream) {
                eprintln!("blixard network: cannot send the firewall rules to the agent: {error}");
            }
        }
    };
    std::thread::Builder::new().name("ruleset".to_owned()).spawn(accept).map(drop)
}

fn respond(stream: &UnixStream) -> io::Result<()> {
    stream.set_write_timeout(Some(SOCKET_TIMEOUT))?;
    let listing = nft::list_ruleset().map_err(|error| error.to_string());
    io::Write::write_all(&mut &*stream, &serde_json::to_vec(&listing)?)
}

fn socket(run_dir: &RunDir) -> PathBuf {
    run_dir.taps().with_file_name("ruleset.sock")
}
