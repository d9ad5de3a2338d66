//! The `blixard` binary.

use std::process::ExitCode;

use blixard::cli::{Cli, run};

pub(crate) fn main() -> ExitCode {
    // Abort on a panic in every build profile. systemd then restarts the process from its state on disk.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::abort();
    }));
    run(Cli::read())
}
