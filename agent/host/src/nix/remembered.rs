//! The hashes of the runners that this host has had, so that it can copy one back from another host.
//!
//! A snapshot keeps its runner only on its own host. The VM's next host and its standby may have collected that runner
//! by the time of a rollback, and their configurations no longer list it. They trust no hash from another host, so each
//! host stores those of its own store while it has the runner.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use blixard_model::limits;
use blixard_model::types::StorePath;
use blixard_sys::{durable, ignore_missing};

use super::is_complete;
use super::program::NixProgram;

/// The number of runners that a host remembers besides the current ones. Each takes some tens of KiB.
const MAX_EARLIER: usize = 2000;

/// A directory with a compressed list for each runner, in the format of [`super::contents`].
#[derive(Clone, Debug)]
pub struct RememberedRunners(pub PathBuf);

impl RememberedRunners {
    fn path(&self, runner: &StorePath) -> PathBuf {
        self.0.join(Path::new(runner.as_str()).file_name().unwrap_or_default())
    }

    pub fn has(&self, runner: &StorePath) -> bool {
        self.path(runner).exists()
    }

    /// Returns the list of a runner's closure.
    pub fn read(&self, runner: &StorePath) -> io::Result<String> {
        let limit = limits::STORE_PATHS_FILE.max as u64;
        io::read_to_string(io::Read::take(zstd::Decoder::new(fs::File::open(self.path(runner))?)?, limit))
    }

    /// Stores the lists of the `current` runners that are present and new, and forgets the oldest others.
    pub async fn update(&self, nix: &NixProgram, current: BTreeSet<StorePath>) -> io::Result<()> {
        let own = self.clone();
        let is_new = move |runner: &StorePath| !own.has(runner) && is_complete(Path::new(runner.as_str()));
        let mut new = current.clone();
        let new = on_disk(move || {
            new.retain(is_new);
            Ok(new)
        });

        for runner in new.await? {
            // A garbage collection may have taken the runner, and then there is nothing to remember.
            let Ok(list) = nix.dump_closure(runner.as_str()).await else { continue };
            let own = self.clone();
            let current = current.clone();
            on_disk(move || own.add(&runner, &list, &current)).await?;
        }
        Ok(())
    }

    fn add(&self, runner: &StorePath, list: &str, current: &BTreeSet<StorePath>) -> io::Result<()> {
        fs::create_dir_all(&self.0)?;
        durable::replace(&self.path(runner), &zstd::encode_all(list.as_bytes(), 0)?)?;

        let current: BTreeSet<_> = current.iter().map(|runner| self.path(runner)).collect();
        let mut earlier = Vec::new();
        for entry in fs::read_dir(&self.0)? {
            let entry = entry?;
            if !current.contains(&entry.path()) {
                earlier.push((entry.metadata()?.modified()?, entry.path()));
            }
        }
        earlier.sort();
        earlier.truncate(earlier.len().saturating_sub(MAX_EARLIER));
        earlier.into_iter().try_for_each(|(_, path)| ignore_missing(fs::remove_file(path)))
    }
}

async fn on_disk<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    fn runner(number: usize) -> StorePath {
        format!("/nix/store/{}-db-{number}", "a".repeat(32)).parse().unwrap()
    }

    #[test]
    fn the_oldest_runner_is_forgotten_unless_it_is_current() {
        let dir = tempfile::tempdir().unwrap();
        let remembered = RememberedRunners(dir.path().to_owned());
        for number in 0..MAX_EARLIER + 2 {
            let file = fs::File::create(remembered.path(&runner(number))).unwrap();
            file.set_modified(SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(number as u64)).unwrap();
        }

        let new = runner(MAX_EARLIER + 2);
        remembered.add(&new, "its closure", &[runner(0), new.clone()].into()).unwrap();
        assert_eq!([0, 1, 2].map(|number| remembered.has(&runner(number))), [true, false, true]);
        assert_eq!(remembered.read(&new).unwrap(), "its closure");
    }
}
