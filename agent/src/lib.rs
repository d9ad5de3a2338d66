//! The `blixard` command line.

// First, because its printing macros replace the standard ones in all later modules.
#[macro_use]
mod output;

pub mod cli;
mod client;
mod commands;
mod completion;
mod confirm;
mod error;
mod help;
mod manifest_file;
mod options;
mod services;
mod suggest;
mod trace;
mod values;
