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

/// Check histories, each on its own; the exit status is 1 if one isn't linearizable
#[derive(Parser)]
struct CheckOptions {
    /// How many questions have to be answered, so that nothing isn't taken for good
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
        return Err("what was answered is not linearizable".to_owned());
    }
    if all.is_undecided() {
        return Err("too much has no verdict: give the checkers shorter histories".to_owned());
    }
    if all.answered < options.least {
        return Err(format!("{} questions were answered, fewer than {}", all.answered, options.least));
    }
    Ok(())
}
