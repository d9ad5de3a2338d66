//! The shell around `blixard-core`: it does all IO. Rooms that stand for something outside meet only in `node`,
//! `worker` and `agent`.

use std::error::Error;

pub mod agent;
pub mod api;
mod background;
pub mod boot_time;
pub mod checks;
pub mod cli;
pub mod config;
pub mod fence;
pub mod gate;
pub mod identity;
mod inside;
pub mod journal;
mod live_update;
pub mod log;
pub mod memory;
mod metrics;
pub mod nix;
pub mod node;
mod port;
pub mod probe;
pub mod seat;
pub mod store;
pub mod telemetry;
pub mod transport;
pub mod units;
pub mod volumes;
mod web;
pub mod worker;

/// An error and its causes on one line, each once.
pub fn error_chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        let next = inner.to_string();
        // Some errors print their cause themselves.
        if !text.ends_with(&next) {
            text = format!("{text}: {next}");
        }
        cause = inner.source();
    }
    text
}
