//! The settings of a restic repository, named as in NixOS's `services.restic.backups`.

use std::path::PathBuf;

use blixard_model::limits;
use blixard_sys::input;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use crate::volumes::checksum::Checksum;

/// A repository that these settings do not name comes from restic's environment, as does its password.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ResticSettings {
    pub repository: Option<String>,
    pub repository_file: Option<PathBuf>,
    pub password_file: Option<PathBuf>,
    pub cache_dir: Option<PathBuf>,
    /// Whether to create the repository if it does not exist.
    pub initialize: bool,
    /// Whether to remove surplus backups, which an append-only repository refuses.
    pub forget: bool,
    /// Values for `--option`.
    #[serde(deserialize_with = "shell_words")]
    pub extra_options: Vec<String>,
    #[serde(deserialize_with = "shell_words")]
    pub extra_backup_args: Vec<String>,
    /// A policy for `restic forget`, which can only keep more backups than `keep` does.
    #[serde(deserialize_with = "shell_words")]
    pub prune_opts: Vec<String>,
}

impl Default for ResticSettings {
    fn default() -> Self {
        Self {
            repository: None,
            repository_file: None,
            password_file: None,
            cache_dir: None,
            initialize: false,
            forget: true,
            extra_options: Vec::new(),
            extra_backup_args: Vec::new(),
            prune_opts: Vec::new(),
        }
    }
}

impl ResticSettings {
    /// Returns the repository's directory, if it is on this host or on one of its mounts.
    pub fn local_path(&self) -> Option<PathBuf> {
        let in_file = || input::read_text(self.repository_file.as_ref()?, limits::KEY_FILE).ok();
        let address = self.repository.clone().or_else(in_file).or_else(|| std::env::var("RESTIC_REPOSITORY").ok())?;
        Some(PathBuf::from(address.trim().trim_start_matches("local:"))).filter(|path| path.is_absolute())
    }

    /// Returns what messages and notes call the repository. An address other than a path may contain a password.
    pub fn location(&self) -> String {
        self.local_path().map_or("the restic repository".to_owned(), |path| path.display().to_string())
    }

    /// Returns a name that two hosts have in common only if they have the same repository. There is none for a path, or for
    /// an address that is not in these settings.
    pub fn shared_name(&self) -> Option<String> {
        let address = self.repository.as_ref()?;
        if self.local_path().is_some() {
            return None;
        }

        // The name is not secret, so it must not be derived from a password.
        let without_password = match address.split_once("://") {
            Some((scheme, rest)) => format!("{scheme}://{}", rest.rsplit('@').next().unwrap_or(rest)),
            None => address.clone(),
        };
        Some(Checksum::of(without_password.trim_end_matches('/').as_bytes()).to_string())
    }
}

/// Splits each string as a shell would, because NixOS users write `"--keep-daily 7"`. Nothing is expanded.
fn shell_words<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let split =
        |text: &String| shlex::split(text).ok_or_else(|| D::Error::custom(format!("unclosed quote in {text:?}")));
    Ok(Vec::<String>::deserialize(deserializer)?.iter().map(split).collect::<Result<Vec<_>, _>>()?.concat())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_hosts_with_the_same_server_share_a_name() {
        let name = |address: &str| ResticSettings { repository: Some(address.into()), ..<_>::default() }.shared_name();
        assert_eq!(name("rest:https://alpha:a@nas/vms").unwrap(), name("rest:https://beta:b@nas/vms/").unwrap());
        assert_ne!(name("rest:https://nas/vms"), name("rest:https://nas/staging"));
        assert_eq!(name("local:/srv/restic"), None);
    }

    #[test]
    fn arguments_are_split_as_on_nixos() {
        let written = json!({ "prune_opts": ["--keep-daily 7"], "extra_options": ["sftp.command='ssh nas -s sftp'"] });
        let settings: ResticSettings = serde_json::from_value(written).unwrap();
        assert_eq!(settings.prune_opts, ["--keep-daily", "7"]);
        assert_eq!(settings.extra_options, ["sftp.command=ssh nas -s sftp"]);
        let error = serde_json::from_value::<ResticSettings>(json!({ "prune_opts": ["'open"] })).unwrap_err();
        assert!(error.to_string().contains("unclosed quote"), "{error}");
    }
}
