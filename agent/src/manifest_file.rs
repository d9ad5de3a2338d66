//! Reads a manifest file that was named on the command line.

use std::path::Path;

use blixard_model::limits;
use blixard_model::manifest::{Manifest, strip_bom};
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
