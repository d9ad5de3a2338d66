//! `blixard check-config` and `blixard check-manifest`.

use std::path::Path;
use std::process::ExitCode;

use blixard_core::manifest::ManifestError;
use blixard_daemon::config::Config;
use blixard_host::launcher;
use blixard_host::runner::Runner;
use blixard_sys::amounts;

use crate::error::CliError;
use crate::manifest_file::read_manifest;
use crate::options::OutputFormat;

pub fn check_config(file: &Path, output: OutputFormat) -> Result<ExitCode, CliError> {
    let config = Config::check(file).map_err(CliError::Config)?;
    let servers = amounts::count(config.servers().len(), "server");
    output.print_message(&format!("{}: configures {}, one of {servers}", file.display(), config.name()))
}

pub fn check_manifest(file: &Path, output: OutputFormat) -> Result<ExitCode, CliError> {
    let (_, manifest) = read_manifest(file)?;
    for (vm, spec) in &manifest.vms {
        for (replica, runner) in spec.runners.iter().enumerate() {
            // The runners exist where the manifest is built, but may be absent elsewhere.
            if let Some(reason) = launcher::runner_check::unsupported_reason(&Runner::of(runner), spec) {
                let source = ManifestError::Invalid { path: format!("vms.{vm}.runners[{replica}]"), reason };
                return Err(CliError::Manifest { path: file.to_owned(), source });
            }
        }
    }
    output.print_message(&format!(
        "{}: {}, {}, {}",
        file.display(),
        amounts::count(manifest.vms.len(), "VM"),
        amounts::count(manifest.instances().count(), "instance"),
        manifest.hash().short()
    ))
}
