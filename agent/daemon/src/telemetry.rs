//! Logging setup: journald under systemd, otherwise standard error.

use std::io::IsTerminal as _;

use tracing_subscriber::filter::{EnvFilter, LevelFilter};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

mod journald;
pub mod traces;

use journald::Journald;

/// Initialises logging. `BLIXARD_LOG` sets the filter in tracing's `EnvFilter` syntax (default `info`).
pub fn start() {
    let filter = EnvFilter::builder()
        .with_default_directive(LevelFilter::INFO.into())
        .with_env_var("BLIXARD_LOG")
        .from_env_lossy();
    let registry = tracing_subscriber::registry().with(filter);
    // systemd sets this variable when standard error is connected to the journal.
    let under_journald = std::env::var_os("JOURNAL_STREAM").is_some() && !std::io::stderr().is_terminal();
    match Journald::open() {
        Ok(journald) if under_journald => registry.with(journald).init(),
        _ => {
            let plain = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
            registry.with(plain.with_ansi(std::io::stderr().is_terminal())).init();
        }
    }
}
