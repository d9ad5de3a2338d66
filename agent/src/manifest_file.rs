//! Reads a manifest file that was named on the command line.

use std::path::Path;

use blixard_core::manifest::{MAX_BYTES, Manifest, ManifestError, unmarked};

use crate::error::AskError;

/// The file's bytes, and what they mean.
pub fn read_manifest(path: &Path) -> Result<(Vec<u8>, Manifest), AskError> {
    let failed = |source| AskError::ReadManifest { path: path.to_owned(), source };
    let wrong = |source| AskError::Manifest { path: path.to_owned(), source };
    let size = std::fs::metadata(path).map_err(failed)?.len();
    let bytes = usize::try_from(size).unwrap_or(usize::MAX);
    if bytes > MAX_BYTES {
        return Err(wrong(ManifestError::TooLarge { bytes }));
    }
    let json = std::fs::read(path).map_err(failed)?;
    let manifest = Manifest::parse(&json).map_err(wrong)?;
    // An agent of an earlier release may be the one that answers.
    let unmarked = unmarked(&json).expect("it was parsed").to_vec();
    Ok((unmarked, manifest))
}
