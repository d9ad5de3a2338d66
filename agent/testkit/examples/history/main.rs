//! Linearizability test: clients record a cluster's responses, and `history-checker` checks them.
//!
//! ```text
//! history load --agent /run/blixard/api.sock --prefix try --history try.history --seconds 10
//! history close --agent /run/blixard/api.sock --history try.history
//! history-checker try.history
//! ```
//!
//! `tests/scenarios/cluster/what_was_answered_is_linearizable` runs it against three hosts while injecting faults.

use std::process::ExitCode;

use clap::{Parser, Subcommand};

mod api;
mod load;
mod member;
mod vm;

#[derive(Parser)]
struct Options {
    #[command(subcommand)]
    tool: Tool,
}

#[derive(Subcommand)]
enum Tool {
    /// Change and read registers with concurrent clients
    Load(load::Options),
    /// After the cluster has recovered, read every register on every agent, then remove the registers
    Close(load::CloseOptions),
}

fn main() -> ExitCode {
    let done = match Options::parse().tool {
        Tool::Load(options) => block_on(load::run(&options)),
        Tool::Close(options) => block_on(load::close(&options)),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn block_on(done: impl Future<Output = Result<(), String>>) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.expect("the runtime can be created").block_on(done)
}
