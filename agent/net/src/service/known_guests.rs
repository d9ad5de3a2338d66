//! The guests that have rules, which the service keeps in a file across its restarts.
//!
//! A guest can outlive its own file in the run directory, which may be deleted or damaged. Without this record, a new
//! process would take its tap or cgroup for that of another program, and remove its rules.

use std::path::PathBuf;

use blixard_host::net::guests::{KnownTap, Port};
use blixard_host::net::user_networks::UserNetwork;
use blixard_host::run_dir::{self, FileError, RunDir};
use serde::{Deserialize, Serialize};

#[derive(PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KnownGuests {
    pub taps: Vec<KnownTap>,
    pub user_networks: Vec<UserNetwork>,
}

impl KnownGuests {
    pub fn new(ports: &[Port], user_networks: &[UserNetwork]) -> Self {
        Self { taps: ports.iter().map(KnownTap::from).collect(), user_networks: user_networks.to_vec() }
    }

    pub fn read(run_dir: &RunDir) -> Result<Self, FileError> {
        Ok(run_dir::read(&path(run_dir))?.unwrap_or_default())
    }

    /// Writes the file, unless it has this content already.
    pub fn save(&self, run_dir: &RunDir) -> Result<(), FileError> {
        if Self::read(run_dir).is_ok_and(|saved| saved == *self) {
            return Ok(());
        }
        run_dir::write(&path(run_dir), self)
    }
}

fn path(run_dir: &RunDir) -> PathBuf {
    run_dir.path().join("network-guests.json")
}
