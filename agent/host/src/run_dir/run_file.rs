//! The path of a file in the run directory, with the type of its content.

use std::marker::PhantomData;
use std::ops::Deref;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::FileError;

/// A file that holds a `T` as JSON. With `()`, only its existence counts.
pub struct RunFile<T> {
    path: PathBuf,
    content: PhantomData<fn() -> T>,
}

/// The content of a file that is not JSON.
pub enum Raw {}

impl<T> RunFile<T> {
    pub(super) const fn new(path: PathBuf) -> Self {
        Self { path, content: PhantomData }
    }

    pub fn into_path(self) -> PathBuf {
        self.path
    }
}

impl<T: Serialize + DeserializeOwned> RunFile<T> {
    /// Returns the content, or `None` if the file does not exist.
    ///
    /// # Errors
    /// [`FileError::Read`], [`FileError::Decode`].
    pub fn read(&self) -> Result<Option<T>, FileError> {
        super::read(&self.path)
    }

    /// Replaces the content atomically.
    ///
    /// # Errors
    /// [`FileError::Write`].
    pub fn write(&self, content: &T) -> Result<(), FileError> {
        super::write(&self.path, content)
    }

    /// Replaces the content, or removes the file if there is none.
    pub(crate) fn set(&self, content: Option<&T>) -> Result<(), FileError> {
        content.map_or_else(|| super::remove(&self.path), |content| self.write(content))
    }
}

impl<T> Deref for RunFile<T> {
    type Target = Path;

    fn deref(&self) -> &Path {
        &self.path
    }
}

impl<T> AsRef<Path> for RunFile<T> {
    fn as_ref(&self) -> &Path {
        &self.path
    }
}
