//! Cluster-wide settings. They are part of the manifest, so that no option has to change on all hosts simultaneously.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Difference, InvalidField, Violation, changed};
use crate::format::{self, MinLevel};
use crate::types::{LeaseTerms, Level};

/// Maximum number of voters. Each voter adds cost to every write, and five survive the loss of two.
pub const MAX_SERVERS: usize = 5;
/// Lower bound of `replace_servers_after_seconds`. Restarting or upgrading a server takes less than this.
pub(super) const MIN_REPLACE_AFTER_SECONDS: u32 = 10;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct ClusterSettings {
    /// The number of voters, given enough hosts: 1, 3 or 5.
    pub servers: usize,
    /// How long a server must be unreachable before another host replaces it.
    pub replace_servers_after_seconds: u32,
    /// The lease terms for nodes that arm from now on.
    pub lease: LeaseTerms,
    /// Which hosts must declare a new manifest before it becomes current.
    #[serde(with = "format::since_2")]
    pub adopt: AdoptionPolicy,
    /// The update policy of VMs that do not set their own.
    #[serde(with = "format::grown_since_3")]
    pub update_policy: UpdatePolicy,
    #[serde(with = "format::since_3")]
    pub updates_per_host: UpdatesPerHost,
    #[serde(with = "format::since_4")]
    pub keep_tasks_seconds: TaskRetention,
    #[serde(with = "format::since_7")]
    pub scheduling: SchedulingPolicy,
}

/// The `cluster.scheduling` field of a manifest. Its fields are documented in docs/reference/formats.md.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct SchedulingPolicy {
    pub strategy: Strategy,
    /// Whether an instance that fits nowhere may stop instances with a lower priority.
    pub preemption: bool,
    /// Whether the scheduler moves running instances to restore spread and balance.
    pub rebalance: bool,
    /// Whether new instances must leave enough capacity for the loss of any one host.
    pub reserve_failover_capacity: bool,
}

/// How the scheduler chooses among hosts that suit an instance equally well.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Strategy {
    /// The least utilised host.
    #[default]
    Balance,
    /// The first host that has room, so that the others stay empty.
    Pack,
}

impl fmt::Display for SchedulingPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.strategy == Strategy::Pack { "pack" } else { "balance" })?;
        let flags = [
            ("preemption", self.preemption),
            ("rebalance", self.rebalance),
            ("reserveFailoverCapacity", self.reserve_failover_capacity),
        ];
        flags.iter().filter(|(_, is_set)| *is_set).try_for_each(|(name, _)| write!(f, ", {name}"))
    }
}

/// How a change that requires a restart is applied to a VM's running instances.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum UpdatePolicy {
    /// One replica at a time; each must be ready before the next is updated.
    #[default]
    Rolling,
    /// Each replica when it restarts for another reason.
    OnRestart,
    /// When an operator starts the rollout.
    Manual,
    /// Like `Rolling`, but the guest switches to its new system without a restart where possible.
    Live,
}

impl MinLevel for UpdatePolicy {
    fn since(&self) -> Level {
        Level(if *self == Self::Live { 5 } else { 3 })
    }
}

impl MinLevel for Option<UpdatePolicy> {
    fn since(&self) -> Level {
        self.map_or(Level(3), |policy| policy.since())
    }
}

/// Maximum number of instances per host that restart concurrently for an update.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UpdatesPerHost(pub u16);

impl Default for UpdatesPerHost {
    fn default() -> Self {
        Self(4)
    }
}

/// How long a finished task is retained, in seconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TaskRetention(pub u32);

impl Default for TaskRetention {
    fn default() -> Self {
        Self(7 * 24 * 60 * 60)
    }
}

/// Which hosts must declare a new manifest before it becomes current.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AdoptionPolicy {
    #[default]
    FirstHost,
    /// More than half of all members.
    MostHosts,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self {
            servers: 3,
            replace_servers_after_seconds: 300,
            lease: LeaseTerms::DEFAULT,
            adopt: AdoptionPolicy::FirstHost,
            update_policy: UpdatePolicy::Rolling,
            updates_per_host: UpdatesPerHost::default(),
            keep_tasks_seconds: TaskRetention::default(),
            scheduling: SchedulingPolicy::default(),
        }
    }
}

impl ClusterSettings {
    pub(super) fn validate(self) -> Result<(), InvalidField> {
        let Self { servers, replace_servers_after_seconds: seconds, updates_per_host, .. } = self;
        if servers % 2 == 0 || servers > MAX_SERVERS {
            return Err(InvalidField::new("cluster.servers", Violation::ServerCount(servers)));
        }
        if updates_per_host.0 == 0 {
            return Err(InvalidField::new("cluster.updatesPerHost", Violation::NoUpdatesPerHost));
        }
        if seconds < MIN_REPLACE_AFTER_SECONDS {
            return Err(InvalidField::new("cluster.replaceServersAfterSeconds", Violation::EarlyReplacement(seconds)));
        }
        Ok(())
    }

    /// Returns one difference for each setting that `after` changes.
    pub fn differences(self, after: &Self) -> Vec<Difference> {
        let settings = [
            changed(self.servers, after.servers).map(Difference::Servers),
            changed(self.replace_servers_after_seconds, after.replace_servers_after_seconds)
                .map(Difference::ReplaceServersAfterSeconds),
            changed(self.lease, after.lease).map(Difference::Lease),
            changed(self.adopt, after.adopt).map(Difference::Adopt),
            changed(self.update_policy, after.update_policy).map(Difference::UpdatePolicy),
            changed(self.updates_per_host.0, after.updates_per_host.0).map(Difference::UpdatesPerHost),
            changed(self.keep_tasks_seconds.0, after.keep_tasks_seconds.0).map(Difference::KeepTasksSeconds),
            changed(self.scheduling, after.scheduling).map(Difference::Scheduling),
        ];
        settings.into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::Manifest;
    use super::*;

    fn parse(cluster: &str) -> Result<ClusterSettings, String> {
        let json = format!(r#"{{ "version": 1, "cluster": {cluster}, "vms": {{}} }}"#);
        Manifest::parse(json.as_bytes()).map(|manifest| manifest.cluster).map_err(|error| error.to_string())
    }

    #[test]
    fn unset_settings_have_their_documented_defaults() {
        let without = Manifest::parse(br#"{ "version": 1, "vms": {} }"#).unwrap();
        assert_eq!(
            without.cluster,
            ClusterSettings {
                servers: 3,
                replace_servers_after_seconds: 300,
                lease: LeaseTerms::DEFAULT,
                adopt: AdoptionPolicy::FirstHost,
                update_policy: UpdatePolicy::Rolling,
                updates_per_host: UpdatesPerHost(4),
                keep_tasks_seconds: TaskRetention(604_800),
                scheduling: SchedulingPolicy::default(),
            }
        );
        assert_eq!(parse("{}").unwrap(), without.cluster);
        assert_eq!(parse(r#"{ "servers": 5 }"#).unwrap().servers, 5);
    }

    #[test]
    fn a_changed_setting_is_shown_as_the_manifest_spells_it() {
        let after = parse(
            r#"{ "servers": 5, "replaceServersAfterSeconds": 60, "lease": "fast", "adopt": "most-hosts",
                 "updatePolicy": "onRestart", "updatesPerHost": 2, "keepTasksSeconds": 3600,
                 "scheduling": { "strategy": "pack", "rebalance": true } }"#,
        );
        let differences = ClusterSettings::default().differences(&after.unwrap());
        assert_eq!(
            differences.iter().map(ToString::to_string).collect::<Vec<_>>(),
            [
                "change cluster.servers: 3 → 5",
                "change cluster.replaceServersAfterSeconds: 300 → 60",
                "change cluster.lease: default → fast",
                "change cluster.adopt: first-host → most-hosts",
                "change cluster.updatePolicy: rolling → onRestart",
                "change cluster.updatesPerHost: 4 → 2",
                "change cluster.keepTasksSeconds: 604800 → 3600",
                "change cluster.scheduling: balance → pack, rebalance",
            ]
        );
    }

    #[test]
    fn invalid_settings_are_rejected_with_their_path() {
        for (cluster, path) in [
            (r#"{ "servers": 0 }"#, "cluster.servers"),
            (r#"{ "servers": 2 }"#, "cluster.servers"),
            (r#"{ "servers": 7 }"#, "cluster.servers"),
            (r#"{ "replaceServersAfterSeconds": 9 }"#, "cluster.replaceServersAfterSeconds"),
            (r#"{ "updatesPerHost": 0 }"#, "cluster.updatesPerHost"),
            (r#"{ "server": 3 }"#, "cluster"),
            (r#"{ "lease": "slow" }"#, "cluster.lease"),
            (r#"{ "lease": { "leaseMs": 5000, "renewMs": 1000, "killMs": 3000, "waitMs": 8000 } }"#, "cluster.lease"),
        ] {
            let error = parse(cluster).expect_err(cluster);
            assert!(error.contains(path), "{cluster}: {error}");
        }
    }
}
