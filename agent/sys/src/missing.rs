//! Treats a missing file as a result instead of an error.

use std::io;

/// Returns `None` if an operation has failed because its file does not exist.
///
/// # Errors
/// Any other error of the operation.
pub fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Like [`if_exists`], for an operation without a value, such as a removal.
///
/// # Errors
/// As [`if_exists`].
pub fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    if_exists(result).map(drop)
}
