//! Reads a manifest file that was named on the command line.

use std::collections::BTreeMap;
use std::path::Path;

use blixard_host::runner::Runner;
use blixard_model::limits;
use blixard_model::manifest::{Manifest, ManifestError};
use blixard_model::types::VmName;
use blixard_sys::input;
use serde::Deserialize;

use crate::error::CliError;

/// What a manifest states, where [`Manifest`] has filled in a default.
#[derive(Deserialize)]
struct StatedManifest {
    vms: BTreeMap<VmName, StatedVm>,
}

#[derive(Deserialize)]
struct StatedVm {
    #[serde(rename = "diskMiB")]
    disk_mib: Option<u64>,
}

/// Returns a manifest file's text in UTF-8, and the parsed manifest.
pub fn read_manifest(path: &Path) -> Result<(Vec<u8>, Manifest), CliError> {
    let failed = |source| CliError::ReadManifest { path: path.to_owned(), source };
    let wrong = |source| CliError::Manifest { path: path.to_owned(), source };
    let json = input::read_text(path, limits::MANIFEST_FILE).map_err(failed)?.into_bytes();
    let manifest = Manifest::parse(&json).map_err(wrong)?;
    Ok((json, manifest))
}

/// Like [`read_manifest`], for a manifest that may take effect. Refuses a VM that omits `diskMiB` although its runner
/// creates an image, and one whose volume ignores flushes. A runner that this machine lacks cannot be checked.
pub fn read_new_manifest(path: &Path) -> Result<(Vec<u8>, Manifest), CliError> {
    let (json, manifest) = read_manifest(path)?;
    let invalid = |field: String, reason: String| CliError::Manifest {
        path: path.to_owned(),
        source: ManifestError::Invalid { path: field, reason },
    };
    let stated: StatedManifest =
        serde_json::from_slice(&json).map_err(|error| invalid("vms".to_owned(), error.to_string()))?;
    for (vm, spec) in &manifest.vms {
        if stated.vms[vm].disk_mib.is_none()
            && let Some(images) = spec.runners.iter().find_map(|runner| Runner::of(runner).unreserved_images())
        {
            let reason = format!("{images}; set diskMiB to that size, or to 0 if the VM may lose its data");
            return Err(invalid(format!("vms.{vm}.diskMiB"), reason));
        }
        if spec.disk_mib > 0
            && let Some(drive) = spec.runners.iter().find_map(|runner| Runner::of(runner).unflushed_drive())
        {
            let reason = format!("{drive}; set its cache_type to \"Writeback\" in microvm.firecracker.extraConfig");
            return Err(invalid(format!("vms.{vm}.runners"), reason));
        }
    }
    Ok((json, manifest))
}
