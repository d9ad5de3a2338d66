//! Brings the kernel and dnsmasq to a [`Plan`](super::plan::NetworkPlan), and reads back what they have observed.
//!
//! Each step adopts what exists, and nothing is removed at exit, so a restart interrupts no traffic.

pub mod address_conflicts;
pub mod background;
pub mod conntrack;
pub mod counters;
pub mod dns;
mod fdb;
mod floating;
pub mod garp;
pub mod mdns;
mod mtu;
pub mod networks;
pub mod nft;
pub mod open_connections;
pub mod probes;
pub mod provider_routes;
pub mod resolver;
pub mod services;
pub mod steps;
pub mod taps;
mod tunnel;
pub mod watchdog;

use std::io;
use std::process::Command;
use std::time::Duration;

use blixard_sys::program::run_tool_within;

/// The programs normally take milliseconds.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a program whose arguments contain no spaces, and returns its output.
fn run(command: &str, input: &str) -> io::Result<String> {
    run_within(command, input, PROGRAM_TIMEOUT)
}

fn run_within(command: &str, input: &str, timeout: Duration) -> io::Result<String> {
    watchdog::extend(timeout);
    let mut words = command.split(' ');
    run_tool_within(Command::new(words.next().unwrap_or_default()).args(words), input, timeout)
}

/// Runs `ip` or `bridge` with any number of commands.
fn run_batch(program: &str, commands: &str) -> io::Result<()> {
    if commands.is_empty() { Ok(()) } else { run(&format!("{program} -batch -"), commands).map(drop) }
}

/// Remembers the input of the last step that has succeeded.
#[derive(Default)]
struct Applied<T>(Option<T>);

impl<T: PartialEq> Applied<T> {
    /// Runs `step` unless it has already succeeded with this input.
    fn sync(&mut self, input: T, step: impl FnOnce(&T) -> io::Result<()>) -> io::Result<()> {
        if self.0.as_ref() != Some(&input) {
            self.0 = None;
            step(&input)?;
            self.0 = Some(input);
        }
        Ok(())
    }
}
