//! A temporary binary cache in a directory, filled with store paths from another host.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures_util::StreamExt as _;
use tokio::fs::{self, File};
use tokio::io::{AsyncWriteExt as _, BufWriter};

use super::archives::Archives;
use super::contents::Listed;
use super::copies::remove;

/// Timeout for the next chunk from a peer.
const SILENCE: Duration = Duration::from_secs(20);
const BUFFER: usize = 1 << 20;

/// Why a fetch failed, with a user-facing message.
pub enum Fault {
    /// Another peer, or a retry with this peer, may succeed.
    Passing(String),
    /// The peer's copy differs from this host's list.
    Wrong(String),
    /// A local failure, which no peer can fix.
    Here(String),
}

/// The cache directory, which is removed on drop.
pub struct Cache(PathBuf);

impl Cache {
    pub fn make(dir: &Path) -> Result<Self, Fault> {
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
    pub async fn receive(&self, mut archives: Archives, paths: &[&Listed]) -> Result<(), Fault> {
        let failed = |error: io::Error| self.cannot_write(&error);
        let mut part = Vec::new();
        for listed in paths {
            let file = File::create(self.0.join(format!("{}.nar", listed.digest()))).await.map_err(failed)?;
            let (mut file, mut left) = (BufWriter::with_capacity(BUFFER, file), listed.size);
            while left > 0 {
                if part.is_empty() {
                    let ended = || Fault::Wrong(format!("its copy of {} is another one", listed.path));
                    part = next(&mut archives).await?.ok_or_else(ended)?;
                }
                let taken = part.len().min(usize::try_from(left).unwrap_or(usize::MAX));
                file.write_all(&part[..taken]).await.map_err(failed)?;
                part.drain(..taken);
                left -= taken as u64;
            }
            file.flush().await.map_err(failed)?;
            let narinfo = self.0.join(format!("{}.narinfo", listed.digest()));
            fs::write(narinfo, listed.narinfo()).await.map_err(failed)?;
        }
        if !part.is_empty() || next(&mut archives).await?.is_some() {
            return Err(Fault::Wrong(
                "its copy is larger than the one that this host's configuration lists".to_owned(),
            ));
        }
        Ok(())
    }

    fn cannot_write(&self, error: &io::Error) -> Fault {
        Fault::Here(format!("cannot write to {}: {error}", self.0.display()))
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        // The next `create` removes any remainder.
        let _ = remove(&self.0);
    }
}

async fn next(archives: &mut Archives) -> Result<Option<Vec<u8>>, Fault> {
    let next = tokio::time::timeout(SILENCE, archives.next()).await;
    let next = next.map_err(|_| Fault::Passing(format!("nothing came for {} s", SILENCE.as_secs())))?;
    next.transpose().map_err(Fault::Passing)
}
