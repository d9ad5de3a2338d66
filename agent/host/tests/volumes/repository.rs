//! A restic repository for tests.
//!
//! `restic/config` is from `restic init`. `restic/key.json` has its master key, encrypted again with the cheapest parameters
//! of scrypt, because each command would otherwise spend half a second on the password.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use blixard_host::backup::targets::restic::Repository;
use blixard_host::backup::targets::restic::client::ResticClient;
use blixard_host::backup::targets::restic::settings::ResticSettings;

use crate::host::Host;

/// The SHA-256 of the key file.
const KEY_NAME: &str = "01c9f5c821690be1f1b80a3f428810783fab38272039e2c160e114d79cfa2f45";

pub struct TestRepository {
    pub path: PathBuf,
    pub settings: ResticSettings,
}

impl TestRepository {
    /// Returns the repository in `root`, which is created if it does not exist.
    pub fn new(root: &Path) -> Self {
        let path = root.join("repository");
        if !path.exists() {
            for directory in ["keys", "locks", "snapshots", "index", "data"] {
                fs::create_dir_all(path.join(directory)).unwrap();
            }
            fs::write(path.join("config"), include_bytes!("restic/config")).unwrap();
            fs::write(path.join("keys").join(KEY_NAME), include_bytes!("restic/key.json")).unwrap();
            fs::write(root.join("password"), "secret").unwrap();
        }
        let settings = ResticSettings {
            repository: Some(path.display().to_string()),
            password_file: Some(root.join("password")),
            cache_dir: Some(root.join("cache")),
            ..ResticSettings::default()
        };
        Self { path, settings }
    }

    pub fn client<'a>(&'a self, host: &'a Host) -> ResticClient<'a> {
        ResticClient { settings: &self.settings, node: &host.node, cluster: host.cluster }
    }

    pub fn store<'a>(&'a self, host: &'a Host) -> Repository<'a> {
        Repository::new(self.client(host), &host.instance)
    }

    /// Returns plain restic with these arguments.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut restic = Command::new("restic");
        restic.current_dir(self.path.parent().unwrap());
        restic.args(["--no-cache", "-r", "repository", "-p", "password"]).args(arguments);
        restic
    }

    pub fn run(&self, arguments: &[&str]) -> Output {
        self.command(arguments).output().unwrap()
    }

    /// Returns the files of one kind, the largest last.
    pub fn files(&self, kind: &str) -> Vec<PathBuf> {
        let list = |directory: &Path| fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
        let below = |path: PathBuf| if path.is_dir() { list(&path).collect() } else { vec![path] };
        let mut files: Vec<_> = list(&self.path.join(kind)).flat_map(below).collect();
        files.sort_by_key(|file| file.metadata().map_or(0, |file| file.len()));
        files
    }
}

/// Changes one byte in the middle of a file, which may be read-only.
pub fn corrupt(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::remove_file(path).and_then(|()| fs::write(path, bytes)).unwrap();
}
