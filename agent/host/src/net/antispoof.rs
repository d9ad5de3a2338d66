//! Filters what guests send, in one nftables chain per tap, and remembers which guest has tried to forge what.

mod attempts;
mod rules;

use std::io;
use std::time::Instant;

pub use attempts::{Attempt, Forgery};
use blixard_core::network::Directory;
use blixard_sys::boot_time;

use super::exchange::POLL_INTERVAL;
use super::nft::{OnChange, Table};
use super::port::Port;

/// The rules that are installed on this host.
pub(super) struct Filter {
    pub table: Table,
    pub attempts: Vec<Attempt>,
    read_at: Instant,
}

impl Filter {
    pub fn new(attempts: Vec<Attempt>) -> Self {
        Self { table: Table::new("netdev blixard", OnChange::Reset), attempts, read_at: Instant::now() }
    }

    /// Installs rules for `ports`, and removes all others.
    pub fn sync(&mut self, directory: &Directory, ports: &[Port<'_>]) -> io::Result<()> {
        let body = rules::table(directory, ports);
        let mut records = Ok(Vec::new());
        // A new table has no records.
        if self.table.is_installed() && (!self.table.has(&body) || self.read_at.elapsed() >= POLL_INTERVAL) {
            self.read_at = Instant::now();
            records = attempts::read(&self.table);
        }
        let seen = records.inspect_err(|error| eprintln!("blixard gate: cannot list the forged packets: {error}"));
        attempts::update(&mut self.attempts, &seen.unwrap_or_default(), directory, ports, boot_time::now());
        self.table.sync(body)
    }
}
