//! Reads a manifest file that was named on the command line.

use std::path::Path;

use blixard_host::runner::Runner;
use blixard_model::limits;
use blixard_model::manifest::{Manifest, ManifestError, strip_bom};
use blixard_sys::input;

use crate::error::CliError;

/// Returns a manifest file's bytes and the parsed manifest.
pub fn read_manifest(path: &Path) -> Result<(Vec<u8>, Manifest), CliError> {
    let failed = |source| CliError::ReadManifest { path: path.to_owned(), source };
    let wrong = |source| CliError::Manifest { path: path.to_owned(), source };
    let json = input::read_file(path, limits::MANIFEST_FILE).map_err(failed)?;
    let manifest = Manifest::parse(&json).map_err(wrong)?;
    // The agent may be from an older release.
    let unmarked = strip_bom(&json).expect("the manifest was parsed above").to_vec();
    Ok((unmarked, manifest))
}

/// Like [`read_manifest`], for a manifest that may take effect. Refuses a VM that omits `diskMiB` although its runner
/// creates an image, and one whose volume ignores flushes. A runner that this machine lacks cannot be checked.
pub fn read_new_manifest(path: &Path) -> Result<(Vec<u8>, Manifest), CliError> {
    let (json, manifest) = read_manifest(path)?;
    let stated: serde_json::Value = serde_json::from_slice(&json).expect("the manifest was parsed above");
    for (vm, spec) in &manifest.vms {
        if stated["vms"][vm.as_str()].get("diskMiB").is_none()
            && let Some(images) = spec.runners.iter().find_map(|runner| Runner::of(runner).unreserved_images())
        {
            let reason = format!("{images}; set diskMiB to that size, or to 0 if the VM may lose its data");
            let source = ManifestError::Invalid { path: format!("vms.{vm}.diskMiB"), reason };
            return Err(CliError::Manifest { path: path.to_owned(), source });
        }
        if spec.disk_mib > 0
            && let Some(drive) = spec.runners.iter().find_map(|runner| Runner::of(runner).unflushed_drive())
        {
            let reason = format!("{drive}; set its cache_type to \"Writeback\" in microvm.firecracker.extraConfig");
            let source = ManifestError::Invalid { path: format!("vms.{vm}.runners"), reason };
            return Err(CliError::Manifest { path: path.to_owned(), source });
        }
    }
    Ok((json, manifest))
}
