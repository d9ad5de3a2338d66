//! `blixard check-config`, `check-manifest` and `check-image`.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use blixard_daemon::config::Config;
use blixard_host::import::boot::{DiskHardware, Firmware, Mismatch};
use blixard_host::import::{ImportSourceError, seed};
use blixard_host::launcher;
use blixard_host::runner::Runner;
use blixard_host::volumes::progress::VolumeProgress;
use blixard_model::manifest::ManifestError;
use blixard_sys::amounts;
use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser as _};

use crate::error::CliError;
use crate::manifest_file::read_new_manifest;
use crate::options::OutputFormat;
use crate::output::width;
use crate::output::wrap::fold;
use crate::values::size_mib;

#[derive(Args, Debug)]
pub struct CheckImageArgs {
    /// Disk image in raw, qcow2, VMDK, VHD, VHDX or VDI format, which may be compressed
    file: PathBuf,
    /// Size of the disk that the image must fit, such as 512M or 20G
    #[arg(long, value_name = "SIZE", value_parser = size_mib)]
    size: Option<u64>,
    /// Firmware that must be able to boot the image
    #[arg(long, conflicts_with = "cdrom")]
    firmware: Option<Firmware>,
    /// Sector size that the image's partition table must be for
    #[arg(long, value_name = "BYTES", conflicts_with = "cdrom")]
    #[arg(value_parser = PossibleValuesParser::new(["512", "4096"]).try_map(|bytes| bytes.parse::<u64>()))]
    sector_size: Option<u64>,
    /// Check a CD-ROM image instead
    #[arg(long, conflicts_with = "size")]
    cdrom: bool,
    #[command(flatten)]
    output: OutputFormat,
}

pub fn check_image(args: &CheckImageArgs) -> Result<ExitCode, CliError> {
    let CheckImageArgs { file, cdrom, output, .. } = args;
    let checked = if *cdrom { seed::check_cdrom(file) } else { check_disk(args) };
    let mib = checked.map_err(|source| CliError::Image { path: file.clone(), source })?;
    output.print_message(&format!("{}: an image of {mib} MiB", file.display()))
}

/// Returns the disk's size in MiB. A mismatch is an error only with hardware that the arguments state.
fn check_disk(args: &CheckImageArgs) -> Result<u64, ImportSourceError> {
    let mut contents = seed::check(&args.file, args.size, &std::env::temp_dir(), &VolumeProgress::default())?;
    let hardware = DiskHardware { firmware: args.firmware, sector_bytes: args.sector_size };
    if let Some(mismatch) = contents.layout.and_then(|layout| layout.mismatch(hardware)) {
        // The guest may boot from another disk.
        if mismatch != Mismatch::NoBootLoader && hardware != DiskHardware::default() {
            return Err(ImportSourceError::Hardware(mismatch));
        }
        contents.warnings.push(format!("it {mismatch}\nhint: {}", mismatch.remedy()));
    }
    for warning in &contents.warnings {
        eprintln!("warning: {}: {warning}", args.file.display());
    }
    Ok(contents.bytes.div_ceil(1 << 20))
}

pub fn check_config(file: &Path, output: OutputFormat) -> Result<ExitCode, CliError> {
    let config = Config::check(file).map_err(CliError::Config)?;
    let servers = amounts::count(config.servers().len(), "server");
    output.print_message(&format!("{}: configures {}, one of {servers}", file.display(), config.name()))
}

pub fn check_manifest(file: &Path, output: OutputFormat) -> Result<ExitCode, CliError> {
    let (_, manifest) = read_new_manifest(file)?;
    for (vm, spec) in &manifest.vms {
        for (replica, runner) in spec.runners.iter().enumerate() {
            // The runners exist where the manifest is built, but may be absent elsewhere.
            if let Some(reason) = launcher::runner_check::unsupported_reason(&Runner::of(runner), spec) {
                let source = ManifestError::Invalid { path: format!("vms.{vm}.runners[{replica}]"), reason };
                return Err(CliError::Manifest { path: file.to_owned(), source });
            }
        }
    }
    let hash = manifest.hash();
    let message = format!(
        "{}: {}, {}, {}",
        file.display(),
        amounts::count(manifest.vms.len(), "VM"),
        amounts::count(manifest.instances().count(), "instance"),
        hash.short()
    );
    let json = || serde_json::json!({ "message": message, "hash": hash.to_string() });
    output.print_result(&fold(&message, width::stdout()), json)
}
