//! The messages between a volume job and its sandbox, each a line of JSON: one [`SandboxPlan`], and then [`SandboxReport`]s. Any further
//! byte from the job requests a shutdown of the guest.
//!
//! A switch may happen during a job, so the two can be of different releases.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use blixard_model::command::SavedFiles;
use blixard_model::types::ExitCause;
use blixard_model::unit::VmUnit;
use serde::{Deserialize, Serialize};

use crate::files::FileIdentity;
use crate::health::CheckFailure;
use crate::run_dir::Account;
use crate::runner::data_directories::UnusedDirectory;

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

/// What a boot that is part of a rehearsal or boot test looks for.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Test {
    /// The units that are broken in the control too. Their failure does not end the boot early.
    pub excused_units: BTreeSet<String>,
    /// How much longer any other unit must be broken to end the boot, if the check does not report it.
    pub grace: Duration,
    /// The directories whose data the guest must migrate.
    pub replaced_directories: Vec<UnusedDirectory>,
}

#[derive(Serialize, Deserialize)]
pub struct SandboxPlan {
    pub system: System,
    pub account: Account,
    pub work_dir: PathBuf,
    /// The empty file in `work_dir` that stands for each export of the disk server.
    pub stand_ins: Vec<FileIdentity>,
    pub saved_files: Option<SavedFiles>,
    /// Always true. Without it, a sandbox of release 0.5.0 assumes that the disk server refuses writes.
    pub has_overlays: bool,
    #[serde(default)]
    pub test: Option<Test>,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SandboxReport {
    /// The runner has started, and its console can be attached.
    Started {
        has_network: bool,
    },
    /// The guest accepts connections to its SSH port.
    Listening,
    /// The copy has no verdict yet, for this reason.
    Waiting(String),
    Ready,
    /// The guest of a [`Test`] is ready, although these units are broken.
    ReadyDespite(BTreeSet<String>),
    /// The VM has no readiness check.
    Unchecked,
    /// The guest keeps running, but is not checked any longer.
    Unready(TrialFailure),
    /// The runner has exited, or could not be started.
    Exited(TrialFailure),
    /// The requested shutdown has not happened, for this reason.
    NotShutDown(ExitCause),
    /// The copy has ended for a reason that says nothing about its system or its data.
    Aborted(String),
}

/// Why a copy did not become ready. All text may come from the guest.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TrialFailure {
    pub reason: String,
    #[serde(default)]
    pub symptom: Symptom,
    /// What tells failures with this symptom apart, such as the last error of QEMU.
    #[serde(default)]
    pub detail: String,
    /// The guest's units that are broken or, if none is, those that are still starting.
    pub units: Vec<String>,
    pub log: Vec<String>,
}

/// The kind of a failure, by which two boots are compared.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Symptom {
    /// The runner was not started.
    #[default]
    NoStart,
    /// The runner has exited with this raw wait status. The cause is what the guest's kernel has announced.
    Exit {
        status: i32,
        cause: Option<ExitCause>,
    },
    OutOfMemory,
    /// The guest has halted, or has entered systemd's emergency mode.
    Stuck,
    Check(CheckFailure),
    DataLeftBehind,
}

impl TrialFailure {
    /// Returns whether `control` has failed in the same way. If it has, the cause is probably the isolation.
    pub fn is_explained_by(&self, control: &Self) -> bool {
        self.symptom == control.symptom
            && self.detail == control.detail
            && self.units.is_empty() == control.units.is_empty()
            && self.units.iter().all(|unit| control.units.contains(unit))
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

    fn failure(symptom: Symptom, units: &[&str]) -> TrialFailure {
        TrialFailure { symptom, units: units.iter().map(ToString::to_string).collect(), ..TrialFailure::default() }
    }

    #[test]
    fn a_control_explains_only_the_same_failure() {
        let refused = |units| failure(Symptom::Check(CheckFailure::NoResponse), units);
        let exit = |status, cause| failure(Symptom::Exit { status, cause }, &[]);
        let distinct = [
            refused(&[]),
            refused(&["acme"]),
            refused(&["postgresql"]),
            failure(Symptom::Check(CheckFailure::HttpStatus(500)), &[]),
            failure(Symptom::Check(CheckFailure::HttpStatus(502)), &[]),
            exit(0, Some(ExitCause::Shutdown)),
            exit(0, Some(ExitCause::KernelPanic)),
            exit(256, None),
            TrialFailure { detail: "no such device".to_owned(), ..exit(256, None) },
            failure(Symptom::OutOfMemory, &[]),
        ];
        for tested in &distinct {
            for control in &distinct {
                assert_eq!(tested.is_explained_by(control), tested == control, "{tested:?}, {control:?}");
            }
        }

        assert!(refused(&["acme"]).is_explained_by(&refused(&["acme", "ntp"])));
        assert!(!refused(&["acme", "postgresql"]).is_explained_by(&refused(&["acme"])));
    }
}
