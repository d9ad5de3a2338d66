//! Checks recorded histories for linearizability with two independent checkers.
//!
//! ```text
//! history-checker --least 100 try.history
//! ```
//!
//! The `history` load generator records the files.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;

mod replay;
mod report;
mod search;
#[cfg(test)]
mod tests;

/// Check each history separately; exit with status 1 if any is not linearizable
#[derive(Parser)]
struct CheckOptions {
    /// Minimum number of successful operations, so that an empty history does not pass
    #[arg(long, default_value_t = 1)]
    least: usize,
    #[arg(required = true)]
    histories: Vec<PathBuf>,
}

fn main() -> ExitCode {
    match check(&CheckOptions::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn check(options: &CheckOptions) -> Result<(), String> {
    let mut all = report::Report::default();
    for path in &options.histories {
        let report = report::Report::of(&blixard_history::read(path)?);
        report.print_violations(path);
        all.add(report);
    }
    println!("{all}");
    if all.violations() > 0 {
        return Err("the history is not linearizable".to_owned());
    }
    if all.is_undecided() {
        return Err("too many checks have no verdict: use shorter histories".to_owned());
    }
    if all.succeeded < options.least {
        return Err(format!("{} operations succeeded, fewer than {}", all.succeeded, options.least));
    }
    Ok(())
}
