//! The errors of restic, and what their text says about the repository.
//!
//! Only restic 0.17 and later have exit statuses for some causes, and none has one for damage.

use std::io;

use crate::backup::error::REPAIR_HINT;

/// restic removes a lock that has not been refreshed for this long.
pub(super) const LOCK_EXPIRY_MINUTES: u32 = 30;

/// The ways in which restic and its backends say that a file is absent.
const ABSENT: [&str; 3] = ["does not exist", "no such file", "not found"];
/// Likewise, that a file is not what was written.
const CORRUPT: [&str; 10] = [
    "verification failed",
    "invalid data",
    "wrong data",
    "too short",
    "decompress",
    "input/output error",
    // A server says so for a file that is too short.
    "not satisfiable",
    "(416)",
    "invalidrange",
    "invalid range",
];

/// The ways in which a prune says that the index and the data disagree.
const INCONSISTENT: [&str; 3] = ["packs from index missing", "index is not complete", "pack size does not match"];

#[derive(Debug, thiserror::Error)]
pub enum ResticError {
    #[error("cannot run restic\nhint: check that it is in the PATH of the job's unit")]
    Spawn(#[source] io::Error),
    #[error("restic {command} failed: {message}")]
    Failed { command: &'static str, message: String },
    #[error(
        "restic finds no repository: {message}\nhint: check its address and its storage; to create it, set \
         services.blixard.backups.restic.initialize"
    )]
    Missing { message: String },
    #[error(
        "the repository is locked by {holder}\nhint: the lock of a process that has died expires after \
         {LOCK_EXPIRY_MINUTES} minutes"
    )]
    Locked { holder: String, is_expired: bool },
    #[error(
        "restic {command} failed: {message}\nhint: free space for the repository, for example with `blixard volume prune`"
    )]
    Full { command: &'static str, message: String },
    #[error("restic has found damage in {location}: {message}\nhint: {REPAIR_HINT}")]
    Damaged { location: String, message: String },
    #[error("the repository changed during each attempt to read it\nhint: try again after the prune")]
    Changing,
    #[error(
        "restic forget failed: {0}\nhint: if the repository is append-only, set \
         services.blixard.backups.restic.forget = false"
    )]
    NotRemoved(String),
    #[error("cannot parse the output of restic {command}")]
    Output { command: &'static str, source: serde_json::Error },
}

impl ResticError {
    /// Classifies the failure of `command` by the end of its error output.
    pub(super) fn of(command: &'static str, message: String) -> Self {
        if let Some((_, lock)) = message.split_once("repository is already locked") {
            let holder = lock.split_once("by ").map_or(lock, |(_, holder)| holder);
            let holder = holder.split(" (UID").next().unwrap_or(holder).to_owned();
            return Self::Locked { holder, is_expired: is_expired(lock) };
        }
        if says_missing(&message) {
            Self::Missing { message }
        } else if mentions_any(&message, &["no space left on device", "disk quota exceeded"]) {
            Self::Full { command, message }
        } else {
            Self::Failed { command, message }
        }
    }

    /// Returns whether a file of the repository was absent or corrupt. An unreachable server shows neither.
    pub(super) fn suggests_damage(&self) -> bool {
        let Self::Failed { message, .. } = self else { return false };
        says_absent(message) || mentions_any(message, &CORRUPT) || mentions_any(message, &INCONSISTENT)
    }
}

/// Returns whether a message says that the repository's configuration, or its bucket, does not exist.
pub(super) fn says_missing(message: &str) -> bool {
    mentions_any(message, &["unable to open config file", "<config/"]) && says_absent(message)
}

/// S3 uses the same words for an unknown access key.
fn says_absent(message: &str) -> bool {
    mentions_any(message, &ABSENT) && !mentions_any(message, &["access key"])
}

fn mentions_any(message: &str, phrases: &[&str]) -> bool {
    let message = message.to_lowercase();
    phrases.iter().any(|phrase| message.contains(phrase))
}

/// Reads the age in the description of a lock, such as `(1h2m3.5s ago)`.
fn is_expired(lock: &str) -> bool {
    let age = lock.split_once(" ago)").and_then(|(before, _)| before.rsplit('(').next());
    let Some(age) = age.filter(|age| !age.starts_with('-') && !age.ends_with("ms")) else { return false };
    let minutes = age.split_once('m').and_then(|(minutes, _)| minutes.parse::<u32>().ok());
    age.contains('h') || minutes >= Some(LOCK_EXPIRY_MINUTES)
}

#[cfg(test)]
mod tests;
