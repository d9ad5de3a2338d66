//! The systemd units that keep a guest from being ready, and their logs. All of it is text from the guest.

use std::collections::BTreeSet;
use std::time::Duration;

use blixard_model::unit::GuestAccess;

use super::exec::{self, ExecConnection};
use crate::shell::quoted;

/// The numbers of units whose logs are read, and of lines for each.
pub const MAX_LOGGED_UNITS: usize = 5;
pub const LOG_LINES: usize = 15;
const TIMEOUT: Duration = Duration::from_secs(20);
const LIST_SCRIPT: &str = include_str!("units.sh");

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct FaultyUnits {
    /// The units that have failed or are in a crash loop.
    pub broken: BTreeSet<String>,
    pub starting: BTreeSet<String>,
}

impl FaultyUnits {
    /// Asks the guest. Returns `None` if it runs no commands of its host, or does not respond.
    pub async fn read(access: &GuestAccess) -> Option<Self> {
        Some(Self::parse(&output(access, LIST_SCRIPT).await?))
    }

    fn parse(listing: &str) -> Self {
        let mut units = Self::default();
        for line in listing.lines() {
            match line.split_once(' ') {
                Some(("broken", unit)) => units.broken.insert(unit.to_owned()),
                Some(("starting", unit)) => units.starting.insert(unit.to_owned()),
                _ => continue,
            };
        }
        units
    }

    /// Returns all units, the broken ones first.
    pub fn all(&self) -> impl Iterator<Item = &String> {
        self.broken.iter().chain(&self.starting)
    }
}

/// Returns the last lines that a unit has logged since the guest booted.
pub async fn log_of(access: &GuestAccess, unit: &str) -> String {
    let command = format!("journalctl --boot --quiet --output=cat --lines={LOG_LINES} --unit={}", quoted(unit));
    output(access, &command).await.unwrap_or_default()
}

/// Makes the guest write the last lines of each faulty unit to its console, unless it has done that before. Its own journal
/// is usually in memory, whereas its console's output stays in the host's journal.
pub async fn log_to_console(access: &GuestAccess) {
    let Some(units) = FaultyUnits::read(access).await else { return };
    for unit in units.all().take(MAX_LOGGED_UNITS) {
        // The guest may be going down. The next attempt continues at the cursor.
        _ = output(access, &console_command(unit)).await;
    }
}

fn console_command(unit: &str) -> String {
    format!(
        "unit={}; mkdir -p /run/blixard-logged; \
         journalctl --boot --quiet --output=cat --unit=\"$unit\" --cursor-file=\"/run/blixard-logged/$unit\" \
         | tail -n {LOG_LINES} | while IFS= read -r line; do printf '%s: %s\\n' \"$unit\" \"$line\"; done > /dev/console",
        quoted(unit)
    )
}

async fn output(access: &GuestAccess, command: &str) -> Option<String> {
    if !exec::runs_commands(access) {
        return None;
    }
    exec::output(access, command, TIMEOUT, ExecConnection::Shared).await.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_may_have_other_lines_and_broken_units_come_first() {
        let units =
            FaultyUnits::parse("Welcome!\nstarting app.service\n\nbroken db.service\nbroken\nbroken db.service");
        assert_eq!(units.all().collect::<Vec<_>>(), ["db.service", "app.service"]);
        assert_eq!(units.broken.len(), 1);
    }
}
