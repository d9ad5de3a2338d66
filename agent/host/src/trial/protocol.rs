//! The messages between a volume job and its sandbox, each a line of JSON: one [`Plan`], and then [`Report`]s.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use blixard_model::command::SavedFiles;
use blixard_model::unit::VmUnit;
use serde::{Deserialize, Serialize};

use crate::files::FileIdentity;
use crate::run_dir::Account;

/// The job's socket, in the trial's run directory.
pub const JOB_SOCKET: &str = "job.sock";

/// What a copy boots.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct System {
    pub unit: VmUnit,
    /// The addresses that the original was seen to use.
    pub known_addresses: Vec<IpAddr>,
    /// How long the readiness check must keep passing.
    pub settle: Duration,
}

#[derive(Serialize, Deserialize)]
pub struct Plan {
    pub system: System,
    pub account: Account,
    pub work_dir: PathBuf,
    /// The empty file in `work_dir` that stands for each export of the disk server.
    pub stand_ins: Vec<FileIdentity>,
    pub saved_files: Option<SavedFiles>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Report {
    /// The runner has started, and its console can be attached.
    Started {
        has_network: bool,
    },
    /// The guest accepts connections to its SSH port.
    Listening,
    /// The readiness check fails, for this reason.
    Waiting(String),
    Ready,
    /// The VM has no readiness check.
    Unchecked,
    /// The guest keeps running, but is not checked any longer.
    Unready(Failure),
    /// The runner has exited, or could not be started.
    Exited(Failure),
    /// The copy has ended for a reason that says nothing about its system or its data.
    Aborted(String),
}

/// Why a copy did not become ready. All text may come from the guest.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Failure {
    pub reason: String,
    /// The guest's units that have failed or are in a crash loop.
    pub units: Vec<String>,
    pub log: Vec<String>,
}

impl Failure {
    /// Returns whether `control` has failed in the same way, as far as their units show. If it has, the cause is
    /// probably the isolation.
    pub fn is_explained_by(&self, control: &Self) -> bool {
        self.units.iter().all(|unit| control.units.contains(unit))
    }
}

pub fn line(message: &impl Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(message).expect("messages have only string keys");
    line.push(b'\n');
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_control_explains_a_failure_unless_that_has_another_failed_unit() {
        let of = |units: &[&str]| Failure { units: units.iter().map(ToString::to_string).collect(), ..<_>::default() };
        assert!(of(&["acme"]).is_explained_by(&of(&["acme", "ntp"])) && of(&[]).is_explained_by(&of(&[])));
        assert!(!of(&["acme", "postgresql"]).is_explained_by(&of(&["acme"])));
    }
}
