//! Checks that a guest has migrated the data of a directory that its service no longer uses.

use std::time::Duration;

use blixard_model::unit::GuestAccess;

use crate::guest::exec::{self, ExecConnection, ExecError};
use crate::runner::data_directories::UnusedDirectory;
use crate::shell::quoted;

const SCRIPT: &str = include_str!("data_check.sh");
/// The script may examine every file of both directories.
const TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DataState {
    /// The old directory had no data, or the guest has used that data.
    Migrated,
    /// Otherwise, the new directory has files from before this boot: of a migration by hand, or of an earlier attempt.
    Earlier,
    /// Otherwise, the service has created all files in the new directory.
    Fresh,
    Empty,
}

#[derive(Debug, thiserror::Error)]
pub enum DataCheckError {
    #[error(transparent)]
    Command(#[from] ExecError),
    #[error("the guest has printed no result")]
    NoResult,
}

pub async fn check(access: &GuestAccess, directory: &UnusedDirectory) -> Result<DataState, DataCheckError> {
    if !exec::runs_commands(access) {
        return Err(ExecError::NoKey.into());
    }

    let old = directory.visible_at.as_deref().unwrap_or_default();
    let new: Vec<_> = directory.successors.iter().map(|path| quoted(path)).collect();
    let command = format!("set -- {} {}\n{SCRIPT}", quoted(old), new.join(" "));
    match exec::output(access, &command, TIMEOUT, ExecConnection::Shared).await?.lines().next_back() {
        Some("migrated") => Ok(DataState::Migrated),
        Some("earlier") => Ok(DataState::Earlier),
        Some("fresh") => Ok(DataState::Fresh),
        Some("empty") => Ok(DataState::Empty),
        _ => Err(DataCheckError::NoResult),
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Returns the script's result after `migration`. A file counts as cached if it is listed in `cached`.
    fn result(migration: &str) -> String {
        let directory = tempfile::tempdir().unwrap();
        let prepare = r#"
            mkdir bin old new; seq 9999 > old/rows; echo 15 > old/version; touch -d @1000 old/*; touch cached
            printf '#!/bin/sh\nfor file; do grep -cx -- "$file" cached; done' > bin/fincore; chmod +x bin/fincore
            PATH=$PWD/bin:$PATH
        "#;
        let script = format!("{prepare}\n{migration}\nset -- old new\n{SCRIPT}");
        let output = Command::new("sh").args(["-c", &script]).current_dir(&directory).output().unwrap();
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    #[test]
    fn data_is_migrated_only_if_the_old_files_were_moved_or_used() {
        for (migration, expected) in [
            ("", "empty"),
            ("echo 17 > new/version", "fresh"),
            ("echo 17 > new/version; echo old/version > cached", "fresh"),
            ("echo template > new/settings; touch -d @1 new/settings", "fresh"),
            ("echo 17 > new/version; echo old/rows > cached", "migrated"),
            ("echo 17 > new/version; echo checkpoint >> old/rows", "migrated"),
            ("ln old/rows new", "migrated"),
            ("rm -r old", "migrated"),
        ] {
            assert_eq!(result(migration), expected, "{migration}");
        }
    }
}
