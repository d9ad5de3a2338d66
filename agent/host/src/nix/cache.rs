//! A temporary binary cache in a directory, filled with store paths from another host.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::StreamExt as _;
use tokio::fs::{self, File};
use tokio::io::{AsyncWriteExt as _, BufWriter};

use super::archives::Archives;
use super::contents::PathInfo;
use super::copies::remove;

/// Timeout for the next chunk from a peer.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
const BUFFER: usize = 1 << 20;

/// Why a fetch failed, with a user-facing message.
pub enum CacheFetchError {
    /// Another peer, or a retry with this peer, may succeed.
    Transient(String),
    /// The peer's copy differs from this host's list.
    Mismatch(String),
    /// A local failure, which no peer can fix.
    Local(String),
}

/// The cache directory, which is removed on drop.
pub struct Cache(PathBuf);

impl Cache {
    pub fn create(dir: &Path) -> Result<Self, CacheFetchError> {
        let cache = Self(dir.to_owned());
        let made = remove(dir).and_then(|()| std::fs::create_dir(dir));
        let made = made.and_then(|()| std::fs::write(dir.join("nix-cache-info"), "StoreDir: /nix/store\n"));
        made.map_err(|error| cache.cannot_write(&error))?;
        Ok(cache)
    }

    pub fn dir(&self) -> &Path {
        &self.0
    }

    /// Splits the stream into one archive for each path, using the listed sizes.
    pub async fn receive(&self, mut archives: Archives, paths: &[&PathInfo]) -> Result<(), CacheFetchError> {
        // A chunk may span several archives, so its remainder carries over to the next path.
        let mut chunk = Vec::new();
        for listed in paths {
            self.write_archive(listed, &mut archives, &mut chunk).await?;
            let narinfo = self.0.join(format!("{}.narinfo", listed.digest()));
            fs::write(narinfo, listed.narinfo()).await.map_err(|error| self.cannot_write(&error))?;
        }

        if !chunk.is_empty() || next(&mut archives).await?.is_some() {
            return Err(CacheFetchError::Mismatch(
                "the received copy is larger than this host's configuration specifies".to_owned(),
            ));
        }
        Ok(())
    }

    /// Writes the archive of one path, first from `chunk` and then from the stream. Leaves the unused bytes in `chunk`.
    async fn write_archive(
        &self,
        listed: &PathInfo,
        archives: &mut Archives,
        chunk: &mut Vec<u8>,
    ) -> Result<(), CacheFetchError> {
        let failed = |error: io::Error| self.cannot_write(&error);
        let file = File::create(self.0.join(format!("{}.nar", listed.digest()))).await.map_err(failed)?;
        let mut file = BufWriter::with_capacity(BUFFER, file);

        let mut remaining = listed.size;
        while remaining > 0 {
            if chunk.is_empty() {
                let Some(received) = next(archives).await? else {
                    return Err(CacheFetchError::Mismatch(format!(
                        "the received copy of {} does not match",
                        listed.path
                    )));
                };
                *chunk = received;
            }

            let taken = chunk.len().min(usize::try_from(remaining).unwrap_or(usize::MAX));
            file.write_all(&chunk[..taken]).await.map_err(failed)?;
            chunk.drain(..taken);
            remaining -= taken as u64;
        }

        file.flush().await.map_err(failed)
    }

    fn cannot_write(&self, error: &io::Error) -> CacheFetchError {
        CacheFetchError::Local(format!("cannot write to {}: {error}", self.0.display()))
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        // The next `create` removes any remainder.
        let _ = remove(&self.0);
    }
}

async fn next(archives: &mut Archives) -> Result<Option<Vec<u8>>, CacheFetchError> {
    let next = tokio::time::timeout(IDLE_TIMEOUT, archives.next()).await;
    let next =
        next.map_err(|_| CacheFetchError::Transient(format!("timed out: no data for {} s", IDLE_TIMEOUT.as_secs())))?;
    next.transpose().map_err(CacheFetchError::Transient)
}
