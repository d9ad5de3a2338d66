//! Finds the backups that this host cannot list. A target on a host's own disk stays behind when the volumes move.

use super::catalog::CatalogEntry;
use super::operation::Operation;
use super::targets::BackupStore;
use crate::volumes::backup_history::{BackupHistory, TargetKind};

impl Operation<'_> {
    /// Returns a warning for each other place with backups of these volumes. `listed` are the backups in `store`.
    pub fn backups_elsewhere<'e>(
        &self,
        store: &dyn BackupStore,
        listed: impl IntoIterator<Item = &'e CatalogEntry>,
    ) -> Vec<String> {
        let Some(kind) = self.target else { return Vec::new() };
        let history = self.history();
        let own = self.scope_of(store);
        let target = kind.as_str();
        let is_host = |scope: &str| scope.parse().is_ok_and(|host| self.guest.is_member(&host));
        let command = |host: &str| format!("`blixard volume backups {} --target {target} --on {host}`", self.instance);

        let mut warnings = Vec::new();
        if let Some((scope, name)) = latest_elsewhere(&history, kind, &own, listed) {
            let hint = if is_host(&scope) { format!("; {} lists it", command(&scope)) } else { String::new() };
            warnings.push(format!("the latest backup, {name}, is in the {target} target of {scope}{hint}"));
        }
        for host in history.left_in.get(&kind).into_iter().flatten().filter(|scope| **scope != own && is_host(scope)) {
            warnings
                .push(format!("earlier backups are in the {target} target of {host}; {} lists them", command(host)));
        }
        warnings
    }
}

/// Returns where the latest backup was made and its name, if that was not in the target `own`, which also lacks it.
/// Hosts may share a target without knowing that.
pub(super) fn latest_elsewhere<'e>(
    history: &BackupHistory,
    kind: TargetKind,
    own: &str,
    listed: impl IntoIterator<Item = &'e CatalogEntry>,
) -> Option<(String, String)> {
    let scope = history.made_in.get(&kind).filter(|scope| *scope != own)?;
    let latest = history.latest.get(&kind)?;
    let is_listed = listed.into_iter().any(|entry| latest.is_covered_by(&entry.name, entry.sequence));
    (!is_listed).then(|| (scope.clone(), latest.name.clone()))
}
