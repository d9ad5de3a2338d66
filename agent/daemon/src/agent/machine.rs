//! Binds a host's data to its machine, because a copy of the data on another machine would duplicate the node.
//!
//! The `machine` file in the data directory records the firmware id of the machine that created the data. The agent
//! refuses to start on any other machine. An operator who has moved the disk removes the file.
//!
//! Machines with no id or with identical ids cannot be distinguished here. The transport detects that case by
//! comparing the incarnations of their processes.

use std::io;
use std::path::{Path, PathBuf};

use blixard_core::REPLACE_NODE_HINT;
use blixard_host::inventory::MachineId;
use blixard_model::NEWER_AGENT_HINT;
use blixard_sys::durable;

/// File name in the data directory. The file has one line: the id of the machine that owns the data.
const FILE: &str = "machine";
/// Marker written when other members have seen two agents for this host at the same time.
const COPIED: &str = "none, as there is a copy";
/// Marker written when a leader detects that this server acknowledged entries that its WAL lacks.
const OUTDATED: &str = "none, as its log is lost";

/// Why a host's data must not be used until an operator intervenes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QuarantineReason {
    /// Another agent has the same identity. An operator must choose one of the two.
    Copied,
    /// The WAL lacks entries that this server acknowledged. Restarting without a leader to detect this would violate
    /// Raft's guarantees.
    Outdated,
}

/// Why a host's data cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    #[error(
        "the data in {dir} belongs to machine {made_on}, but this is machine {this}\n\
         hint: if the data is a copy, move that directory away to join as a new host; if the disk was moved here and \
         the other machine is permanently off, remove {file}"
    )]
    WrongMachine { dir: PathBuf, file: PathBuf, made_on: String, this: MachineId },
    #[error(
        "two hosts have run an agent with the data in {dir}\n\
         hint: on one host, move that directory away to join as a new host; on the other, remove {file} to continue \
         as before"
    )]
    Copied { dir: PathBuf, file: PathBuf },
    #[error(
        "the data in {dir} is older than what this server has acknowledged: its disk was replaced or restored to an \
         earlier time\n\
         hint: {REPLACE_NODE_HINT}"
    )]
    Outdated { dir: PathBuf },
    #[error(
        "{file} blocks the use of this data for a reason that this agent does not recognise: the file was \
         {NEWER_AGENT_HINT}"
    )]
    Unknown { file: PathBuf },
    #[error(
        "cannot read {path}, which identifies the machine that owns the data\nhint: check that the disk is healthy"
    )]
    Read { path: PathBuf, source: io::Error },
    #[error("cannot write {path}\nhint: check that the disk is healthy and has free space")]
    Write { path: PathBuf, source: io::Error },
}

/// Rejects data that belongs to another machine or is quarantined. Unbound data is bound to this machine.
/// A machine without an id may use the data of any machine.
///
/// # Errors
/// Fails if the data must not be used here, or on a disk error.
pub fn check(dir: &Path, machine: Option<&MachineId>) -> Result<(), MachineError> {
    let file = dir.join(FILE);
    let recorded = match std::fs::read_to_string(&file) {
        Ok(recorded) => Some(recorded.trim_end().to_owned()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(source) => return Err(MachineError::Read { path: file, source }),
    };
    match (recorded, machine) {
        (Some(recorded), _) if recorded == COPIED => Err(MachineError::Copied { dir: dir.to_owned(), file }),
        (Some(recorded), _) if recorded == OUTDATED => Err(MachineError::Outdated { dir: dir.to_owned() }),
        // Machine ids contain no spaces, so this is an unknown marker.
        (Some(recorded), _) if recorded.contains(' ') => Err(MachineError::Unknown { file }),
        (Some(made_on), Some(this)) if made_on != this.as_str() => {
            Err(MachineError::WrongMachine { dir: dir.to_owned(), file, made_on, this: this.clone() })
        }
        (None, Some(this)) => write(dir, this.as_str()),
        _ => Ok(()),
    }
}

/// Quarantines the data, so that no agent starts from it.
///
/// # Errors
/// Fails on a disk error.
pub fn quarantine(dir: &Path, why: QuarantineReason) -> Result<(), MachineError> {
    write(
        dir,
        match why {
            QuarantineReason::Copied => COPIED,
            QuarantineReason::Outdated => OUTDATED,
        },
    )
}

fn write(dir: &Path, line: &str) -> Result<(), MachineError> {
    let written = durable::replace(&dir.join(FILE), format!("{line}\n").as_bytes());
    written.map_err(|source| MachineError::Write { path: dir.join(FILE), source })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(digit: char) -> MachineId {
        MachineId::parse(&"4c4c4544-0042-4a10-8056-b3c04f4e3532".replace('5', &digit.to_string())).unwrap()
    }

    #[test]
    fn data_is_usable_only_on_the_machine_that_created_it() {
        let dir = tempfile::tempdir().unwrap();
        let own = machine('7');
        let other = machine('8');
        for _ in 0..2 {
            check(dir.path(), Some(&own)).unwrap();
        }
        let refused = check(dir.path(), Some(&other)).unwrap_err().to_string();
        let file = dir.path().join(FILE).display().to_string();
        for word in [own.as_str(), other.as_str(), &format!("remove {file}"), "move that directory away"] {
            assert!(refused.contains(word), "{word}: {refused}");
        }
        check(dir.path(), Some(&own)).unwrap();
        std::fs::remove_file(file).unwrap();
        check(dir.path(), Some(&other)).unwrap();
        check(dir.path(), Some(&own)).unwrap_err();
    }

    #[test]
    fn a_machine_without_an_id_keeps_the_recorded_id() {
        let dir = tempfile::tempdir().unwrap();
        check(dir.path(), None).unwrap();
        check(dir.path(), Some(&machine('7'))).unwrap();
        check(dir.path(), None).unwrap();
        check(dir.path(), Some(&machine('8'))).unwrap_err();
    }

    #[test]
    fn copied_data_is_rejected_until_an_operator_removes_the_marker() {
        for own in [None, Some(machine('7'))] {
            let dir = tempfile::tempdir().unwrap();
            check(dir.path(), own.as_ref()).unwrap();
            quarantine(dir.path(), QuarantineReason::Copied).unwrap();
            let refused = check(dir.path(), own.as_ref()).unwrap_err().to_string();
            let file = dir.path().join(FILE);
            assert!(refused.contains(&format!("remove {}", file.display())), "{refused}");
            std::fs::remove_file(file).unwrap();
            check(dir.path(), own.as_ref()).unwrap();
        }
    }

    #[test]
    fn data_that_lacks_acknowledged_entries_is_never_used_again() {
        for own in [None, Some(machine('7'))] {
            let dir = tempfile::tempdir().unwrap();
            check(dir.path(), own.as_ref()).unwrap();
            quarantine(dir.path(), QuarantineReason::Outdated).unwrap();
            for _ in 0..2 {
                let refused = check(dir.path(), own.as_ref()).unwrap_err().to_string();
                assert!(refused.contains("earlier time") && refused.contains("blixard node replace"), "{refused}");
            }
        }
    }
}
